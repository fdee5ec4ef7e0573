//! Small and full disks. Delivered messages never fill a disk, and clients that need no storage are served even when it
//! is full.

use crate::support::{Broker, Client, Connect, Disk, Publish, Read, Will, missing, ms, secs, wait_until};

fn start_on_tmpfs(mebibytes: u64, settings: &[&str]) -> (Broker, Disk) {
    let mut broker = Broker::prepare(settings);
    let disk = Disk::tmpfs(&broker.data(), mebibytes).unwrap_or_else(|reason| missing(&reason));
    broker.start_again();
    (broker, disk)
}

/// Waits for an acknowledgement. Returns false if the broker withholds it for lack of space.
fn is_acknowledged(broker: &Broker, publisher: &mut Client) -> bool {
    let mut is_acknowledged = false;
    // Require the log line, because a missing acknowledgement may only mean that the machine is busy.
    wait_until("the broker acknowledges or reports a full disk", secs(30), || {
        is_acknowledged = publisher.read_packet(secs(3)) != Read::Timeout;
        is_acknowledged || broker.log().contains("the disk is nearly full")
    });
    is_acknowledged
}

#[test]
fn delivered_messages_do_not_fill_a_small_disk() {
    const DISK_MIB: usize = 128;
    let (broker, _disk) = start_on_tmpfs(DISK_MIB as u64, &[]);
    let mut reader = Connect::v5("reader").persistent().open(&broker);
    reader.subscribe("t", 1);
    let mut publisher = broker.v5("p");
    let payload = vec![5; 200_000];
    for _ in 0..2 * DISK_MIB * 1_000_000 / payload.len() {
        assert_eq!(publisher.publish("t", &payload, 1), 0);
        reader.expect_publish();
    }
}

#[test]
fn connects_abandoned_on_a_full_disk_release_their_half_open_slots() {
    let settings = ["limits.half_open=10", "store.segment_size=1MiB", "store.journal_budget=4MiB"];
    let (mut broker, disk) = start_on_tmpfs(32, &settings);
    let persistent = |number: u64| Connect::v5(&format!("device-{number}")).persistent();
    // Publishers cannot use the reserve, but wills can.
    let mut filler = 100;
    wait_until("the journal has run out of space", secs(30), || {
        disk.fill();
        filler += 1;
        persistent(filler).will(Will::new("t", [1; 60_000])).try_open(broker.port(), secs(2)).is_none()
    });
    for number in 0..30 {
        assert!(persistent(number).try_open(broker.port(), ms(150)).is_none());
    }
    let mut visitor = broker.v5("visitor");
    visitor.subscribe("t", 0);
    visitor.publish("t", "x", 0);
    visitor.expect_payload("x");
    // Even after a restart on the full disk, the broker serves clients that need no storage.
    broker.kill();
    disk.fill();
    broker.start_again();
    broker.v5("visitor").ping();
    disk.release();
    wait_until("there is space", secs(10), || persistent(0).try_open(broker.port(), secs(1)).is_some());
}

/// An offline client's queue fills the disk. Consuming the queue frees the space.
#[test]
fn a_disk_that_a_queue_has_filled_is_freed_by_its_reader() {
    let (broker, _disk) = start_on_tmpfs(128, &["session.queue_bytes=unlimited"]);
    let reader = Connect::v5("reader").persistent();
    let mut first = reader.open(&broker);
    first.subscribe("t", 1);
    first.disconnect();
    let mut publisher = broker.v5("p");
    let mut sent = 0;
    loop {
        publisher.send_publish(Publish::new("t", vec![3; 200_000]).qos(1));
        sent += 1;
        if !is_acknowledged(&broker, &mut publisher) {
            break;
        }
        assert!(sent < 1_000, "more than fits");
    }
    let mut reader = reader.open(&broker);
    (0..sent).for_each(|_| assert_eq!(reader.expect_publish().payload.len(), 200_000));
    publisher.recv();
    for _ in 0..200 {
        assert_eq!(publisher.publish("t", vec![4; 200_000], 1), 0);
        reader.expect_publish();
    }
}

/// Counts messages, because the free space at which publishers stop depends on the timing of the checkpoints.
#[test]
fn reconnecting_publishers_do_not_bypass_the_free_space_reserve() {
    let (broker, _disk) = start_on_tmpfs(128, &["session.queue_bytes=unlimited"]);
    crate::support::burst::offline_subscriber(&broker, "reader", "t");
    let connect_and_send = || {
        let mut publisher = broker.v5("p");
        publisher.send_publish(Publish::new("t", vec![3; 200_000]).qos(1));
        publisher
    };
    assert!((0..1_000).any(|_| !is_acknowledged(&broker, &mut connect_and_send())), "more than fits");
    let queued = || broker.ctl_json(&["sessions", "show", "reader"])["queued"].as_u64().unwrap();
    let queued_when_full = queued();
    for _ in 0..60 {
        assert_eq!(connect_and_send().read_packet(ms(20)), Read::Timeout);
    }
    assert_eq!(queued(), queued_when_full);
}
