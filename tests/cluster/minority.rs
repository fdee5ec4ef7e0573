//! A node in a minority acknowledges nothing, and catches up when the partition heals.

use crate::cluster::SHORT_GRACE_PERIOD;
use crate::links::LinkMode;
use crate::load::{Load, finish_and_check};
use crate::support::wire::PUBACK;
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, ms, secs, wait_until};
use crate::{Cluster, RetryingPublisher, WAIT_TIMEOUT, connect_subscriber, read_payloads};

/// The reason code that sends a client to another server.
const USE_ANOTHER_SERVER: u8 = 0x9c;

/// Waits until the node logs that it has lost the quorum.
#[track_caller]
fn wait_for_quorum_loss(cluster: &Cluster, node: usize) {
    wait_until("the node detects the loss of quorum", WAIT_TIMEOUT, || {
        let log = cluster[node].log();
        log.lines().rev().find(|line| line.contains(" quorum: ")).is_some_and(|line| line.contains("lost"))
    });
}

/// The reason code with which the node refuses this client.
fn refusal_code(cluster: &Cluster, node: usize, connect: &Connect) -> u8 {
    let (mut client, code) = connect.open_any(&cluster[node]);
    client.expect_closed();
    code
}

fn check_isolated_node(mode: LinkMode) {
    let cluster = Cluster::with_links_and_settings(3, &["mqtt.temporary_refusal=reason_code"]);
    let kept = Connect::v5("kept").persistent();
    let mut reader = connect_subscriber(&cluster, 0, &kept, "m/#");
    let mut v5_clients = [1, 2].map(|qos| (qos, cluster[2].v5(&format!("five {qos}"))));
    let mut v311_client = cluster[2].v311("four");
    let (mut local_publisher, mut local_subscriber) = (cluster[2].v5("own"), cluster[2].v5("listens"));
    assert_eq!(local_subscriber.subscribe("own", 0), 0);
    assert_eq!(v5_clients[0].1.publish("m/x", "before", 1), 0);
    reader.expect_payload("before");
    cluster.set_links_of(2, mode);
    wait_for_quorum_loss(&cluster, 2);
    // Another node may be able to store the message, so the broker disconnects instead of sending a negative
    // acknowledgement, which would make the client discard it. Local QoS 0 traffic continues.
    for (qos, client) in &mut v5_clients {
        client.send_publish(Publish::new("m/x", "elsewhere").qos(*qos));
        let seen = client.expect_closed();
        assert!(matches!(&seen[..], [Packet::Disconnect { code: USE_ANOTHER_SERVER, .. }]), "{seen:?}");
    }
    v311_client.send_publish(Publish::new("m/x", "elsewhere").qos(1));
    assert_eq!(v311_client.expect_closed(), [], "3.1.1 has no word for it");
    local_publisher.publish("own", "among our own", 0);
    local_subscriber.expect_payload("among our own");
    for connect in [Connect::v5("newcomer"), Connect::v5("newcomer").persistent()] {
        assert_eq!(refusal_code(&cluster, 2, &connect), USE_ANOTHER_SERVER);
    }
    assert_eq!(refusal_code(&cluster, 2, &Connect::v311("newcomer")), 3);
    // The other two nodes continue to serve clients.
    let mut wanted = Vec::new();
    for node in [0, 1] {
        let mut retrying_publisher = RetryingPublisher::for_port(cluster.mqtt_port(node), &format!("pen {node}"));
        for number in 0..10 {
            wanted.push(format!("{number} at {node}"));
            retrying_publisher.publish("m/x", wanted.last().unwrap(), 1 + number % 2);
        }
        let mut fresh = Connect::v5("fresh").open(&cluster[node]);
        assert_eq!(fresh.subscribe("new", 1), 1);
        fresh.disconnect();
    }
    assert_eq!(read_payloads(&mut reader, wanted.len()), wanted);
    reader.disconnect();
    RetryingPublisher::for_port(cluster.mqtt_port(1), "pen 1").publish("m/x", "for later", 2);
    cluster.restore_all_links();
    let mut reader = cluster.connect_client(2, &kept);
    assert!(reader.session_present);
    reader.expect_payload("for later");
    let mut back = cluster.connect_client(2, &Connect::v311("four"));
    back.publish("m/x", "again", 1);
    reader.expect_payload("again");
    reader.expect_nothing();
}

#[test]
fn an_isolated_node_reports_it_and_recovers() {
    check_isolated_node(LinkMode::Closed);
}

#[test]
fn a_node_with_silent_links_reports_it_and_recovers() {
    check_isolated_node(LinkMode::Silent);
}

#[test]
fn messages_pending_when_links_fall_silent_are_not_acknowledged_too_early() {
    let cluster = Cluster::start_with_links(3);
    let kept = Connect::v5("kept").persistent();
    let mut reader = connect_subscriber(&cluster, 0, &kept, "m");
    let mut clients: Vec<(u16, Client)> = (0..4).map(|n| (n, cluster[2].v5(&format!("publishes {n}")))).collect();
    cluster.set_links_of(2, LinkMode::Silent);
    let mut acknowledged = Vec::new();
    for (number, client) in &mut clients {
        client.send_publish(Publish::new("m", number.to_string()).qos(1).id(1));
    }
    for (number, client) in &mut clients {
        // The message is refused or the connection ends. If it is acknowledged it must be delivered.
        match client.read_packet(WAIT_TIMEOUT) {
            Read::Packet(Packet::Ack { kind: PUBACK, code, .. }) if code < 0x80 => {
                acknowledged.push(number.to_string())
            }
            Read::Packet(Packet::Ack { kind: PUBACK, .. } | Packet::Disconnect { .. }) | Read::Closed => {}
            other => panic!("{other:?}"),
        }
    }
    cluster.restore_all_links();
    cluster.connect_client(2, &Connect::v5("probe")).disconnect();
    RetryingPublisher::for_port(cluster.mqtt_port(2), "pen").publish("m", "mark", 1);
    let mut seen = Vec::new();
    while seen.last().is_none_or(|last| last != "mark") {
        seen.push(reader.expect_publish().text());
    }
    println!("acknowledged {acknowledged:?}, seen {seen:?}");
    assert!(acknowledged.iter().all(|text| seen.contains(text)));
}

#[test]
fn an_isolated_node_with_a_bridge_can_be_stopped() {
    let remote = Broker::start();
    let mut cluster = Cluster::start_with_bridge(remote.port(), r#"["t out"]"#, "");
    let node = cluster.wait_for_bridge_owner(&[0, 1, 2]);
    cluster.other_nodes(node).into_iter().for_each(|other| cluster.kill(other));
    wait_for_quorum_loss(&cluster, node);
    // Without a quorum, the bridge's final state message is never acknowledged, which must not block the shutdown.
    cluster.terminate(node);
}

#[test]
fn a_one_way_link_does_not_stop_the_cluster() {
    let cluster = Cluster::start_with_links(3);
    let kept = Connect::v5("kept").persistent();
    let mut reader = connect_subscriber(&cluster, 0, &kept, "m");
    let _more_clients = ["one", "two"].map(|name| cluster[0].v5(name));
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        cluster.set_link_mode(from, to, LinkMode::Silent);
        // Two of the three links work in both directions. One of the two nodes of the broken link stops serving.
        for node in 0..3 {
            let mut ports = cluster.mqtt_ports();
            ports.rotate_left(node);
            let time = RetryingPublisher::for_ports(ports, "pen").publish("m", &format!("{from} {to} at {node}"), 1);
            println!("no way from {from} to {to}: {time:?}, first at {node}");
        }
        cluster.restore_all_links();
        for node in 0..3 {
            cluster.connect_client(node, &Connect::v5("probe")).disconnect();
        }
        for node in 0..3 {
            reader.expect_payload(format!("{from} {to} at {node}"));
        }
    }
}

#[test]
fn nothing_is_lost_or_duplicated_when_nodes_are_isolated_under_load() {
    let cluster = Cluster::start_with_links(3);
    let load = Load::start(&cluster.mqtt_ports(), 9);
    for (round, mode) in [LinkMode::Closed, LinkMode::Silent, LinkMode::Closed].into_iter().enumerate() {
        load.wait_for_progress();
        cluster.set_links_of(round, mode);
        wait_for_quorum_loss(&cluster, round);
        load.wait_for_progress();
        cluster.restore_all_links();
        cluster.connect_client(round, &Connect::v5("probe")).disconnect();
    }
    load.wait_for_progress();
    finish_and_check(load, &cluster.mqtt_ports());
}

#[test]
fn nothing_is_lost_or_duplicated_when_a_node_is_paused_under_load() {
    let cluster = Cluster::start(3);
    let load = Load::start(&cluster.mqtt_ports(), 10);
    for node in 0..2 {
        load.wait_for_progress();
        cluster.pause(node);
        // Wait long enough for the other nodes to take over the paused node's Raft groups and clients.
        std::thread::sleep(secs(5));
        load.wait_for_progress();
        cluster.resume(node);
        cluster.connect_client(node, &Connect::v5("probe")).disconnect();
    }
    std::thread::sleep(ms(500));
    finish_and_check(load, &cluster.mqtt_ports());
}

/// A node that is marked as down counts toward the quorum as soon as it responds, because the leader may die before it
/// notices the return.
#[test]
fn a_returning_node_restores_the_quorum_when_the_leader_dies() {
    const NODE_DOWN_LOG_TEXT: &str = "node process ended";
    let mut cluster = Cluster::start_with_settings(3, &[SHORT_GRACE_PERIOD]);
    for is_killed in [false, true] {
        let leader = cluster.control_group_leader(0).expect("a leader");
        let (back, third) = ((leader + 1) % 3, (leader + 2) % 3);
        let seen = cluster[third].log().matches(NODE_DOWN_LOG_TEXT).count();
        if is_killed {
            cluster.kill(back)
        } else {
            cluster.pause(back)
        }
        wait_until("the node is marked as down", WAIT_TIMEOUT, || {
            cluster[third].log().matches(NODE_DOWN_LOG_TEXT).count() > seen
        });
        cluster.pause(leader);
        if is_killed {
            cluster.launch(back)
        } else {
            cluster.resume(back)
        }
        wait_until("there is another leader", WAIT_TIMEOUT, || {
            cluster.control_group_leader(third).is_some_and(|current| current != leader)
        });
        let mut client = cluster.connect_client(third, &Connect::v5("probe"));
        assert_eq!(client.subscribe("t", 1), 1);
        client.disconnect();
        cluster.resume(leader);
        cluster.wait_for_voters();
    }
}
