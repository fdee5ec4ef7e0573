//! Client events under `$events` in a cluster.

use crate::support::{Broker, Client, Connect, ms, secs, wait_until};
use crate::{Cluster, connect_subscriber, create_offline_session};
use serde_json::{Value, json};

/// Reads the next event that is not about one of the test's subscribers, and returns these fields of it.
#[track_caller]
fn next_event(client: &mut Client, fields: &[&str]) -> Value {
    loop {
        let event: Value = serde_json::from_slice(&client.expect_publish().payload).unwrap();
        if event["clientid"].as_str().unwrap().starts_with("device") {
            return fields.iter().map(|field| event[*field].clone()).collect();
        }
    }
}

fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

#[test]
fn every_subscriber_receives_each_event_once_and_in_order() {
    let cluster = Cluster::start_with_settings(3, &["mqtt.client_events=connected,disconnected", "store.shards=3"]);
    let mut subscribers = Vec::new();
    for node in 0..3 {
        for connect in [Connect::v5(&format!("live-{node}")), Connect::v5(&format!("stored-{node}")).persistent()] {
            subscribers.push(connect_subscriber(&cluster, node, &connect, "$events/#"));
        }
    }
    let mut expected = Vec::new();
    for connect in [Connect::v5("device"), Connect::v5("device").persistent()] {
        // The client alternates between takeovers and reconnects right after a DISCONNECT.
        let mut replaced = Vec::new();
        for round in 0..12 {
            let (node, is_taken_over) = (round % 3, round % 2 == 0);
            let client = connect.open(&cluster[node]);
            expected.push(json!(["client.connected", node_name(node)]));
            expected.push(json!(["client.disconnected", node_name(node)]));
            if is_taken_over { replaced.push(client) } else { client.disconnect() }
        }
    }
    for client in &mut subscribers {
        let seen: Vec<Value> = expected.iter().map(|_| next_event(client, &["event", "node"])).collect();
        assert_eq!(seen, expected);
        client.expect_nothing();
    }
}

#[test]
fn a_drop_from_a_replicated_queue_is_reported_once() {
    let cluster = Cluster::start_with_settings(3, &["mqtt.client_events=dropped", "session.queue_messages=2"]);
    let mut ops = connect_subscriber(&cluster, 1, &Connect::v5("ops"), "$events/#");
    create_offline_session(&cluster, 0, &Connect::v5("device").persistent(), "t");
    let mut publisher = cluster[2].v5("publisher");
    cluster[0].wait_log(&["disconnected", "device"]);
    for _ in 0..12 {
        publisher.publish("t", "x", 1);
    }
    let mut dropped = 0;
    while dropped < 10 {
        dropped += next_event(&mut ops, &["count"])[0].as_u64().unwrap();
    }
    assert_eq!(dropped, 10);
    ops.expect_nothing_for(ms(1_500));
}

#[test]
fn a_node_that_drains_or_stops_reports_its_clients_to_subscribers_and_bridges() {
    let remote = Broker::start();
    let mut hub = remote.v5("hub-subscriber");
    hub.subscribe("$events/#", 1);
    let cluster = Cluster::prepare_with_settings(3, &["mqtt.client_events=disconnected"]);
    (0..3).for_each(|node| cluster.add_bridge(node, remote.port(), "['$events/# out 1']", ""));
    let mut cluster = cluster.start_all();
    // Leave the bridge's node running, because a failover may repeat QoS 1 messages.
    let owner = cluster.wait_for_bridge_owner(&[0, 1, 2]);
    let [stopped, drained] = cluster.other_nodes(owner)[..] else { panic!("the cluster has three nodes") };
    let mut ops = connect_subscriber(&cluster, owner, &Connect::v5("ops"), "$events/#");
    let _devices = [cluster[drained].v5("device-1"), cluster[stopped].v5("device-2")];
    let mut expect = |expected: Value| {
        for client in [&mut ops, &mut hub] {
            assert_eq!(next_event(client, &["clientid", "node", "reason"]), expected);
        }
    };
    cluster.terminate(stopped);
    expect(json!(["device-2", node_name(stopped), "server_shutting_down"]));
    cluster.start_again(stopped);
    assert!(cluster.ctl_output(owner, &["cluster", "drain", &node_name(drained)]).status.success());
    expect(json!(["device-1", node_name(drained), "use_another_server"]));
}

#[test]
fn events_wait_until_the_quorum_is_back() {
    let mut cluster = Cluster::start_with_settings(3, &["mqtt.client_events=disconnected"]);
    let connect = Connect::v5("ops").persistent();
    create_offline_session(&cluster, 1, &connect, "$events/#");
    let device = cluster[0].v5("device");
    cluster.kill(1);
    cluster.kill(2);
    wait_until("the node has no quorum", secs(60), || !cluster.is_ready(0));
    device.fin();
    cluster[0].wait_log(&["disconnected", "device"]);
    cluster.launch(1);
    cluster.launch(2);
    cluster.wait_until_all_serving();
    let mut ops = cluster.connect_client(2, &connect);
    assert_eq!(next_event(&mut ops, &["clientid", "node"]), json!(["device", node_name(0)]));
}
