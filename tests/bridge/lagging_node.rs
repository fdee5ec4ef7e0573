//! An incoming bridge does not overflow a queue whose subscriber is connected to a node with a slow disk.

use super::catch_up::{expect_numbers, start_with_backlog};
use super::support::cluster::Cluster;
use super::support::{Connect, Disk, missing, secs};

const BACKLOG: usize = 1_200;

#[test]
fn a_bridge_waits_until_the_node_of_a_subscriber_has_applied_its_messages() {
    let hub = Cluster::prepare_with_settings(3, &["session.queue_messages=400"]);
    let disk = |node: usize| Disk::ext4(&hub[node].data(), hub[node].scratch().join("image"), 512, "data=ordered");
    let disks = [1, 2].map(|node| (node, disk(node).unwrap_or_else(|reason| missing(&format!("a disk: {reason}")))));
    let (hub, disks) = (hub.start_all(), disks);
    // At least one of these nodes is a follower, without which the others can commit.
    for (node, disk) in &disks {
        let mut reader = Connect::v5("reader").persistent().receive_maximum(10).open(&hub[*node]);
        reader.subscribe("plant/#", 1);
        let site = start_with_backlog(hub[0].port(), BACKLOG, "");
        disk.hang();
        std::thread::scope(|scope| {
            // This is long enough to send the whole backlog, and too short for the disk to count as hung. A slow
            // command must not extend it.
            scope.spawn(|| {
                std::thread::sleep(secs(1));
                disk.resume();
            });
            site.ctl_text(&["bridge", "resume", "hub"]);
        });
        expect_numbers(&mut reader, 0..BACKLOG);
        reader.disconnect();
    }
}
