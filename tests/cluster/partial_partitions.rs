//! Partial and one-way partitions. The nodes that remain well connected serve all clients.

use crate::links::LinkMode;
use crate::support::{Connect, Publish, ms, secs, wait_until};
use crate::{Cluster, RetryingPublisher, WAIT_TIMEOUT, connect_subscriber, read_payloads};

/// Applies a partial cut to node 2. Its clients must be disconnected, and must find their sessions at the other nodes.
fn clients_are_served_elsewhere(cut: impl Fn(&Cluster)) {
    let cluster = Cluster::start_with_links(3);
    let mut stays: Vec<_> = (0..3).map(|number| cluster[0].v5(&format!("stays {number}"))).collect();
    let moves = Connect::v5("moves").persistent();
    let mut client = connect_subscriber(&cluster, 2, &moves, "t");
    cut(&cluster);
    assert_eq!(client.expect_closed(), [], "some clients never reconnect after a DISCONNECT");
    wait_until("the node says that it does not serve", WAIT_TIMEOUT, || !cluster.is_ready(2));
    assert_eq!(stays[0].subscribe("t", 1), 1, "nobody waits for that node");
    let mut client = cluster.connect_client(0, &moves);
    assert!(client.session_present);
    assert_eq!(stays[1].publish("t", "served", 1), 0);
    client.expect_payload("served");
    stays[0].expect_payload("served");
    assert!(cluster.is_ready(0));
    cluster.restore_all_links();
    let mut client = cluster.connect_client(2, &moves);
    assert_eq!(client.publish("t", "again", 1), 0);
    stays[0].expect_payload("again");
    wait_until("the node serves again", WAIT_TIMEOUT, || cluster.is_ready(2));
}

#[test]
fn the_node_with_more_clients_serves_when_two_cannot_reach_each_other() {
    clients_are_served_elsewhere(|cluster| {
        cluster.set_link_mode(0, 2, LinkMode::Silent);
        cluster.set_link_mode(2, 0, LinkMode::Silent);
    });
}

#[test]
fn a_node_without_inbound_connections_stops_serving() {
    clients_are_served_elsewhere(|cluster| {
        [0, 1].into_iter().for_each(|from| cluster.set_link_mode(from, 2, LinkMode::Refused))
    });
}

/// A node sends a message to the subscriber's node, but gets no confirmation. It is then fenced, and its client
/// publishes newer values through another node.
#[test]
fn a_fenced_node_delivers_no_stale_messages_after_resuming() {
    let cluster = Cluster::start_with_links(3);
    let (fenced, reading, other) = (2, 1, 0);
    let mut reader = connect_subscriber(&cluster, reading, &Connect::v5("reader"), "state");
    let mut writer = Connect::v5("writer").persistent().open(&cluster[fenced]);
    assert_eq!(writer.publish("state", "0", 2), 0);
    reader.expect_payload("0");
    cluster.set_link_mode(reading, fenced, LinkMode::Silent);
    writer.send_publish(Publish::new("state", "1").qos(2));
    reader.expect_payload("1");
    for late in ["2", "3"] {
        writer.send_publish(Publish::new("state", late).qos(2));
    }
    cluster.pause(fenced);
    cluster.set_links_of(fenced, LinkMode::Closed);
    // The client is accepted only after its previous node is fenced.
    let _writer = cluster.connect_client(other, &Connect::v5("writer").persistent());
    let mut publisher = RetryingPublisher::for_port(cluster.mqtt_port(other), "newer");
    publisher.publish("state", "4", 2);
    reader.expect_payload("4");
    cluster.restore_all_links();
    cluster.resume(fenced);
    cluster.connect_client(fenced, &Connect::v5("probe")).disconnect();
    std::thread::sleep(secs(1));
    publisher.publish("state", "5", 2);
    reader.expect_payload("5");
    reader.expect_nothing();
}

/// The old value is held up on a briefly stalled link, while its publisher moves to another node.
#[test]
fn a_publisher_that_moves_does_not_overtake_its_own_messages() {
    let cluster = Cluster::start_with_links(3);
    let mut reader = connect_subscriber(&cluster, 2, &Connect::v5("reader"), "state");
    let mut writer = cluster[0].v5("writer");
    cluster.set_link_mode(0, 2, LinkMode::Silent);
    writer.publish("state", "old", 0);
    writer.ping();
    drop(writer);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster[1].v5("writer").publish("state", "new", 0));
        // Give the new value time to overtake the old one.
        std::thread::sleep(ms(150));
        cluster.restore_all_links();
    });
    assert_eq!(read_payloads(&mut reader, 2), ["old", "new"]);
}

/// Two of the five nodes lose contact with the leader, which is too few to elect another one. A third follower still
/// reaches the leader, and the fourth is down.
#[test]
fn a_leader_that_reaches_no_majority_is_replaced() {
    let mut cluster = Cluster::with_links_and_settings(5, &["store.shards=1"]);
    let leader = cluster.control_group_leader(0).expect("a leader");
    let others = cluster.other_nodes(leader);
    cluster.kill(others[0]);
    for node in &others[1..3] {
        cluster.set_link_mode(leader, *node, LinkMode::Closed);
    }
    wait_until("another node leads", secs(30), || {
        cluster.control_group_leader(others[3]).is_some_and(|current| current != leader)
    });
    let mut client = cluster.connect_client(others[3], &Connect::v5("kept").persistent());
    assert_eq!((client.subscribe("t", 1), client.publish("t", "served", 1)), (1, 0));
}
