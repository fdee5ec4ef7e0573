//! The journal, which all Raft groups of a node share, stays within its budget however unevenly they write.

use crate::support::burst::publish_all;
use crate::support::{Connect, Publish, Random, ms, secs, wait_until};
use crate::{Cluster, create_offline_session, read_payloads};
use std::fs;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};

/// A journal of eight segments.
pub(crate) const SMALL_JOURNAL_SETTINGS: [&str; 2] = ["store.segment_size=64KiB", "store.journal_budget=512KiB"];
const JOURNAL_BUDGET_BYTES: u64 = 512 << 10;
const MESSAGE_COUNT: usize = 150;

fn journal_bytes(cluster: &Cluster, node: usize) -> u64 {
    let files = fs::read_dir(cluster[node].data()).unwrap().flatten();
    let journal = files.filter(|file| file.file_name().to_string_lossy().starts_with("journal-"));
    journal.map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}

#[test]
fn an_idle_group_does_not_keep_journal_segments() {
    let mut cluster = Cluster::start_with_settings(3, &SMALL_JOURNAL_SETTINGS);
    let offline = Connect::v5("asleep").persistent();
    create_offline_session(&cluster, 1, &offline, "much/#");
    let mut writer = cluster[0].v5("writes");
    // Write much more than the journal can hold, while most groups stay nearly idle.
    for number in 0..MESSAGE_COUNT {
        assert_eq!(writer.publish("much", format!("{number} {}", "x".repeat(10_000)), 1), 0);
    }
    wait_until("the journals are small again", secs(30), || {
        (0..3).all(|node| journal_bytes(&cluster, node) <= JOURNAL_BUDGET_BYTES)
    });
    // A node catches up even if the entries that it missed were truncated from the log.
    cluster.kill(2);
    for number in 0..MESSAGE_COUNT {
        assert_eq!(writer.publish("much", format!("again {number} {}", "x".repeat(10_000)), 1), 0);
    }
    cluster.start_again(2);
    cluster.kill(1);
    let mut reader = cluster.connect_client(2, &offline);
    let texts = read_payloads(&mut reader, 2 * MESSAGE_COUNT);
    let numbers: Vec<_> = texts.iter().map(|text| text.rsplit_once(' ').map(|(number, _)| number.to_owned())).collect();
    let again = (0..MESSAGE_COUNT).map(|number| Some(format!("again {number}")));
    let wanted: Vec<_> = (0..MESSAGE_COUNT).map(|number| Some(number.to_string())).chain(again).collect();
    assert_eq!(numbers, wanted);
}

#[test]
fn a_snapshot_is_transferred_while_all_nodes_compact() {
    let mut cluster = Cluster::start_with_settings(3, &SMALL_JOURNAL_SETTINGS);
    let offline = Connect::v5("offline").persistent();
    create_offline_session(&cluster, 1, &offline, "much");
    let texts: Vec<String> = (0..1_000).map(|number| format!("{number:10000}")).collect();
    let messages = |texts: &[String]| texts.iter().map(|text| Publish::new("much", text)).collect::<Vec<_>>();
    assert_eq!(publish_all(&mut cluster[0].v5("writer"), messages(&texts[..500])), 0);
    cluster.terminate(2);
    assert_eq!(publish_all(&mut cluster[0].v5("writer"), messages(&texts[500..])), 0);
    std::thread::scope(|scope| {
        // Each thread ends when its sender is dropped.
        let _running = [0, 1, 2].map(|node| {
            let (mut compact, (running, stop)) =
                (cluster[node].ctl_command(&["store", "compact"]), mpsc::channel::<()>());
            scope.spawn(move || {
                while stop.recv_timeout(ms(50)) == Err(RecvTimeoutError::Timeout) {
                    compact.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap();
                }
            });
            running
        });
        cluster.start_again(2);
        wait_until("the node has compacted", secs(60), || cluster.ctl(2, &["store"])["compactions"].as_u64() > Some(0));
    });
    cluster.kill(2);
    cluster.start_again(2);
    assert!(read_payloads(&mut cluster.connect_client(2, &offline), texts.len()) == texts);
}

#[test]
fn a_node_that_missed_less_than_the_data_needs_no_snapshot() {
    let mut cluster = Cluster::start_with_settings(3, &SMALL_JOURNAL_SETTINGS);
    let offline = Connect::v5("offline").persistent();
    create_offline_session(&cluster, 1, &offline, "much");
    let mut random = Random(1);
    let mut publish = |cluster: &Cluster, count: usize, length: usize| {
        let mut writer = cluster[0].v5("writer");
        for _ in 0..count {
            assert_eq!(writer.publish("much", (0..length).map(|_| random.below(256) as u8).collect::<Vec<_>>(), 1), 0);
        }
    };
    publish(&cluster, 100, 60_000);
    wait_until("the data is in the tables", secs(30), || (0..3).all(|node| journal_bytes(&cluster, node) < 2 << 20));
    cluster.terminate(2);
    wait_until("the node is down", secs(30), || cluster.status(0)["nodes"].to_string().contains(r#""up":false"#));
    // These messages exceed the journal's budget, and the entries that are always kept.
    publish(&cluster, 1_200, 500);
    // A node overwrites such a file when it receives a snapshot, and removes it after the installation.
    let markers = [0, 1, 2].map(|shard| cluster[2].data().join(format!("snapshot-{shard:04x}")));
    markers.iter().for_each(|marker| fs::write(marker, "").unwrap());
    cluster.start_again(2);
    wait_until("the node has caught up", secs(30), || {
        cluster.ctl(2, &["sessions", "show", "offline"])["queued"] == 1_300
    });
    assert!(markers.iter().all(|marker| marker.metadata().is_ok_and(|file| file.len() == 0)));
}
