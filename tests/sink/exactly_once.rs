//! The PostgreSQL sink stores each message once, and never skips one, whatever fails.

use crate::cluster::Cluster;
use crate::commit_proxy::{CommitFault, CommitProxy};
use crate::servers::Postgres;
use crate::support::command::nightjar;
use crate::support::{Broker, Random, copy_directory, ms, secs, seed, wait_until};
use crate::{
    CONDITION_TIMEOUT, bridge_config, bridge_status, publish_numbers, publish_numbers_at_qos0, start_with_sink,
    wait_for_bridge_error, wait_for_bridge_state, wait_for_bridge_status, wait_for_empty_queue,
};
use std::fs;
use std::thread::sleep;

const TABLE_SETTING: &str = "table = 'mqtt'";

pub(crate) fn start_database() -> Postgres {
    let database = Postgres::start();
    database.create_table("");
    database
}

pub(crate) fn start_cluster(address: &str) -> Cluster {
    let cluster = Cluster::prepare_with_settings(3, &["cluster.grace_period=5s"]);
    (0..3).for_each(|node| cluster.append_config(node, &bridge_config(address, TABLE_SETTING)));
    cluster.start_all()
}

/// Waits until one of these nodes runs the sink, and returns that node.
#[track_caller]
pub(crate) fn wait_for_sink_owner(cluster: &Cluster, nodes: &[usize]) -> usize {
    let mut found = None;
    wait_until("a node runs the sink", CONDITION_TIMEOUT, || {
        sleep(ms(100));
        found = nodes.iter().copied().find(|node| bridge_status(&cluster[*node])["state"] == "connected");
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn check_01_messages_are_stored_once_despite_a_database_outage() {
    let mut database = start_database();
    let broker = start_with_sink(&database.url(), TABLE_SETTING);
    wait_for_bridge_state(&broker, "connected");
    publish_numbers(&broker, 0..500);
    database.crash();
    publish_numbers(&broker, 500..1_000);
    sleep(secs(10));
    database.start_again();
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..1_000);
}

#[test]
fn check_02_messages_are_stored_once_despite_broker_kills() {
    let (database, mut random) = (start_database(), Random(seed()));
    let mut broker = start_with_sink(&database.url(), "table = 'mqtt'\nbatch_messages = 10");
    for round in 0..10 {
        wait_for_bridge_state(&broker, "connected");
        publish_numbers(&broker, round * 100..(round + 1) * 100);
        sleep(ms(random.below(20)));
        broker.crash();
    }
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..1_000);
}

#[test]
fn check_03_messages_are_stored_once_despite_a_lost_commit_response() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let mut broker = start_with_sink(&proxy.url, TABLE_SETTING);
    proxy.inject_fault(CommitFault::LoseResponse, || publish_numbers(&broker, 0..500));
    wait_for_empty_queue(&broker);
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 500..1_000));
    broker.crash();
    wait_for_empty_queue(&broker);
    // A change of the rules does not change the identity of a message.
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 1_000..1_500));
    broker.ctl(&["bridge", "set", "out", r#"topics=["t/# out 1 \"\" site/"]"#]);
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..1_500);
}

#[test]
fn check_04_a_frozen_owner_neither_blocks_nor_repeats() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let cluster = start_cluster(&proxy.url);
    let first = wait_for_sink_owner(&cluster, &[0, 1, 2]);
    let others = cluster.other_nodes(first);
    proxy.inject_fault(CommitFault::WithholdCommit, || publish_numbers(&cluster[others[0]], 0..500));
    cluster.pause(first);
    let second = wait_for_sink_owner(&cluster, &others);
    publish_numbers(&cluster[second], 500..1_000);
    wait_for_empty_queue(&cluster[second]);
    cluster.resume(first);
    wait_for_bridge_state(&cluster[first], "elsewhere");
    publish_numbers(&cluster[second], 1_000..1_100);
    wait_for_empty_queue(&cluster[second]);
    database.assert_stored_numbers(0..1_100);
}

#[test]
fn qos0_messages_from_another_node_are_stored_once_despite_a_failover() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let mut cluster = start_cluster(&proxy.url);
    let first = wait_for_sink_owner(&cluster, &[0, 1, 2]);
    let others = cluster.other_nodes(first);
    // A subscriber on the sink's node makes the messages also travel there as live messages.
    let mut subscriber = cluster[first].v5("subscriber");
    subscriber.subscribe("t/#", 0);
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers_at_qos0(&cluster[others[0]], 0..500));
    wait_for_bridge_status(&cluster[others[0]], "all are queued", |status| status["queue"]["messages"] == 500);
    cluster.kill(first);
    wait_for_empty_queue(&cluster[wait_for_sink_owner(&cluster, &others)]);
    database.assert_stored_numbers(0..500);
}

#[test]
fn a_writer_with_outdated_progress_is_fenced() {
    let database = start_database();
    let broker = start_with_sink(&database.url(), TABLE_SETTING);
    wait_for_bridge_state(&broker, "connected");
    database.query("update nightjar_progress set upto = 50, message_id = 'other', newest_stamp = 1::bigint << 62");
    publish_numbers(&broker, 0..100);
    wait_for_bridge_error(&broker, "another connection has changed");
    // The sink's queue does not match the progress stored in the database, so the sink skips no message.
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..100);
}

#[test]
fn a_gap_behind_the_messages_in_flight_does_not_confuse_sequences() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let broker =
        start_with_sink(&proxy.url, "table = 'mqtt'\nqueue_messages = 100\nmax_inflight = 10\nack_timeout = '1h'");
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 0..10));
    // Wrap the packet identifiers around, so that queued messages share identifiers with the messages in flight.
    publish_numbers(&broker, 10..65_600);
    proxy.inject_fault(CommitFault::LoseResponse, || drop(broker.ctl(&["bridge", "set", "out", "max_inflight=200"])));
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers((0..10).chain(65_500..65_600));
    assert_eq!(database.query("select upto from nightjar_progress"), "65600");
}

#[test]
fn reused_sequences_are_not_mistaken_for_stored_messages() {
    let database = start_database();
    let mut broker = start_with_sink(&database.url(), TABLE_SETTING);
    let publish_while_paused = |broker: &Broker, numbers| {
        broker.ctl(&["bridge", "pause", "out"]);
        wait_for_bridge_state(broker, "paused");
        publish_numbers(broker, numbers);
        broker.ctl(&["bridge", "resume", "out"]);
        wait_for_empty_queue(broker);
    };
    broker.terminate();
    let snapshot = broker.scratch().join("snapshot");
    copy_directory(&broker.data(), &snapshot);
    broker.start_again();
    publish_while_paused(&broker, 0..50);

    broker.terminate();
    fs::remove_dir_all(broker.data()).unwrap();
    fs::rename(&snapshot, broker.data()).unwrap();
    broker.start_again();
    publish_while_paused(&broker, 50..150);

    broker.ctl(&["bridge", "remove", "out"]);
    broker.ctl(&["bridge", "reset", "out"]);
    publish_while_paused(&broker, 150..300);

    let other = start_with_sink(&database.url(), TABLE_SETTING);
    publish_while_paused(&other, 300..500);
    database.assert_stored_numbers(0..500);
    assert_eq!(database.query("select upto from nightjar_progress order by upto"), "150\n200");
}

#[test]
fn a_backup_has_the_queue_and_stored_messages_are_skipped_after_a_restore() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let mut broker = start_with_sink(&proxy.url, "table = 'mqtt'\nbatch_messages = 10\nack_timeout = '1h'");
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 0..100));
    let backup = broker.scratch().join("backup");
    broker.ctl(&["backup", backup.to_str().unwrap()]);
    broker.kill();
    fs::remove_dir_all(broker.data()).unwrap();
    let restored = nightjar().args(["store", "restore"]).arg(backup).arg("--data").arg(broker.data()).output();
    assert!(restored.as_ref().unwrap().status.success(), "{restored:?}");
    broker.start_again();
    publish_numbers(&broker, 100..200);
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..200);
}
