//! Bridges in a cluster. One node runs each bridge, and another one takes over when it fails.

#[path = "../bridge/streams.rs"]
#[allow(dead_code, reason = "the tests of bridges use the rest")]
pub(crate) mod streams;

use crate::cluster::SHORT_GRACE_PERIOD;
use crate::support::wire::PUBREC;
use crate::support::{
    Broker, Client, Connect, Mosquitto, Packet, Proxy, Publish, Random, Read, WAIT_TIMEOUT, mosquitto, ms, secs,
    wait_until,
};
use crate::{Cluster, create_offline_session};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use streams::{DeliveryGuarantee, MessageStreams, check_guarantee, number_from_env};

const BRIDGE_STATE_TOPIC: &str = "$SYS/broker/connection/hub/state";

/// Connects a client to the broker on this port, and subscribes it at QoS 2.
#[track_caller]
fn subscribe_at_port(port: u16, name: &str, filter: &str) -> Client {
    let mut client = mosquitto::open(port, &Connect::v5(name));
    assert_eq!(client.subscribe(filter, 2), 2, "{filter}");
    client
}

/// Reads bridge state messages until the bridge is connected and no more arrive, and returns them.
#[track_caller]
fn states_until_connected(client: &mut Client) -> Vec<String> {
    let mut seen = vec![client.expect_publish().text()];
    while seen.last().is_none_or(|last| last != "1") {
        seen.push(client.expect_publish().text());
    }
    // Messages of an earlier connection may arrive late.
    while let Read::Packet(packet) = client.read_packet(secs(1)) {
        if let Packet::Publish(message) = packet {
            seen.push(message.text());
        }
    }
    seen
}

/// The retained value of the bridge's state topic.
#[track_caller]
fn retained_bridge_state(port: u16) -> String {
    let mut late_subscriber = subscribe_at_port(port, "late", BRIDGE_STATE_TOPIC);
    let message = late_subscriber.expect_publish();
    late_subscriber.disconnect();
    assert!(message.retain);
    message.text()
}

#[test]
fn f50_the_state_topics_stay_correct_when_another_node_runs_the_bridge() {
    let mosquitto = Mosquitto::start();
    let cluster = Cluster::prepare_with_settings(3, &[SHORT_GRACE_PERIOD, "cluster.drain_delay=0s"]);
    (0..3).for_each(|node| cluster.add_bridge(node, mosquitto.port(), r##"["t/# both 1"]"##, "client_id = \"hub\"\n"));
    let mut cluster = cluster.start_all();
    for how in ["killed", "stopped", "drained", "paused"] {
        let owner = cluster.wait_for_bridge_owner(&[0, 1, 2]);
        let others = cluster.other_nodes(owner);
        let mut remote_subscriber = subscribe_at_port(mosquitto.port(), "there", BRIDGE_STATE_TOPIC);
        let mut local_subscriber = subscribe_at_port(cluster.mqtt_port(others[0]), "here", BRIDGE_STATE_TOPIC);
        for client in [&mut remote_subscriber, &mut local_subscriber] {
            assert_eq!(client.expect_publish().text(), "1", "before it is {how}");
        }
        let name = format!("n{}", owner + 1);
        match how {
            "killed" => cluster.kill(owner),
            "stopped" => cluster.terminate(owner),
            "paused" => cluster.pause(owner),
            _ => drop(cluster.ctl(others[0], &["cluster", "drain", &name])),
        }
        cluster.wait_for_bridge_owner(&others);
        match how {
            "killed" | "stopped" => cluster.start_again(owner),
            "paused" => cluster.resume(owner),
            _ => drop(cluster.ctl(others[0], &["cluster", "resume", &name])),
        }
        cluster.connect_client(owner, &Connect::v5("probe")).disconnect();
        for (client, place) in [(&mut remote_subscriber, "at the remote"), (&mut local_subscriber, "here")] {
            let seen = states_until_connected(client);
            println!("{how}: {seen:?} {place}");
            // A paused node's connection is taken over, which mosquitto does not report as a disconnect.
            assert!(how == "paused" || seen.iter().any(|state| state == "0"), "{how}: {seen:?} {place}");
            assert_eq!(seen.last().map(String::as_str), Some("1"), "{how}: {seen:?} {place}");
        }
        for port in cluster.mqtt_ports().into_iter().chain([mosquitto.port()]) {
            assert_eq!(retained_bridge_state(port), "1", "when it is {how}");
        }
    }
}

#[test]
fn f45_the_backlog_is_sent_completely_when_another_node_runs_the_bridge() {
    const MESSAGE_COUNT: usize = 300;
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    let mut cluster = Cluster::start_with_bridge(proxy.port(), r##"["t/# out 2"]"##, "max_inflight = 10\n");
    let mut remote_subscriber = subscribe_at_port(remote.port(), "there", "t/#");
    let first = cluster.wait_for_bridge_owner(&[0, 1, 2]);
    proxy.down();
    let mut client = cluster[cluster.other_nodes(first)[0]].v5("publishes");
    for number in 0..MESSAGE_COUNT {
        assert_eq!(client.publish("t/1", number.to_string(), 1), 0);
        assert_eq!(client.publish("t/2", number.to_string(), 2), 0);
    }
    // Kill the bridge's node before it has sent any message.
    cluster.kill(first);
    cluster.start_again(first);
    proxy.delay(ms(10));
    proxy.up();
    let second = cluster.wait_for_bridge_owner(&cluster.other_nodes(first));
    let mut seen: HashMap<String, Vec<usize>> = HashMap::new();
    let mut take = |seen: &mut HashMap<String, Vec<usize>>| {
        let message = remote_subscriber.expect_publish();
        seen.entry(message.topic.clone()).or_default().push(message.text().parse().unwrap());
    };
    (0..MESSAGE_COUNT / 2).for_each(|_| take(&mut seen));
    // Kill the bridge's new node while some messages have arrived and others are in flight.
    cluster.kill(second);
    while seen.values().any(|numbers| !numbers.contains(&(MESSAGE_COUNT - 1))) {
        take(&mut seen);
    }
    remote_subscriber.expect_nothing();
    let all: Vec<usize> = (0..MESSAGE_COUNT).collect();
    assert_eq!(seen["t/2"], all, "at QoS 2");
    let mut first_times: Vec<usize> = Vec::new();
    for number in &seen["t/1"] {
        if !first_times.contains(number) {
            first_times.push(*number);
        }
    }
    assert_eq!(first_times, all, "at QoS 1");
}

/// `NIGHTJAR_BRIDGE_ROUNDS` sets the number of rounds (default 2), and `NIGHTJAR_BRIDGE_SEED` repeats a run.
#[test]
fn nothing_is_lost_or_repeated_when_the_owner_is_killed_under_load() {
    let seed = number_from_env("NIGHTJAR_BRIDGE_SEED", crate::support::seed());
    println!("seed {seed}");
    let (mut random, remote) = (Random(seed), Broker::start());
    let mut cluster = Cluster::start_with_bridge(remote.port(), r##"["out/# out 2", "in/# in 2"]"##, "");
    cluster.wait_for_bridge_owner(&[0, 1, 2]);
    let ports = cluster.mqtt_ports();
    let streams = MessageStreams::run(&ports, &[remote.port()], || {
        for round in 0..number_from_env("NIGHTJAR_BRIDGE_ROUNDS", 2) {
            let owner = cluster.wait_for_bridge_owner(&[0, 1, 2]);
            std::thread::sleep(ms(200 + random.below(600)));
            println!("round {round}: node {owner}");
            cluster.kill(owner);
            cluster.wait_for_bridge_owner(&cluster.other_nodes(owner));
            cluster.start_again(owner);
            cluster.wait_for_voters();
        }
    });
    streams
        .outbound
        .iter()
        .chain(&streams.inbound)
        .for_each(|stream| check_guarantee(stream, DeliveryGuarantee::InOrder, &HashSet::new()));
    streams.check_retained_values(&[&ports[..], &[remote.port()]].concat());
}

/// A message for a bridge gets a loop detection stamp. Its retransmission gets a different stamp, but must still be
/// recognized as a duplicate.
#[test]
fn a_qos2_message_that_is_repeated_at_another_node_crosses_the_bridge_once() {
    let remote = Broker::start();
    let mut cluster = Cluster::start_with_bridge(remote.port(), r##"["t/# out 2"]"##, "");
    let lost = cluster.other_nodes(cluster.wait_for_bridge_owner(&[0, 1, 2]))[0];
    let other = cluster.other_nodes(lost)[0];
    let mut remote_subscriber = subscribe_at_port(remote.port(), "there", "t/#");
    let reader = Connect::v5("reads").persistent();
    create_offline_session(&cluster, other, &reader, "t/#");
    let publisher = Connect::v5("publisher").persistent().manual();
    let publish = |client: &mut Client, dup| {
        for (id, retain) in [(7, false), (8, true)] {
            client.send_publish(Publish { dup, retain, ..Publish::new("t/x", id.to_string()).qos(2).id(id) });
            assert_eq!(client.wait_ack(PUBREC, id), 0);
        }
    };
    let mut client = cluster.connect_client(lost, &publisher);
    publish(&mut client, false);
    cluster.kill(lost);
    // The client retransmits as if it had not received PUBREC.
    let mut client = cluster.connect_client(other, &publisher);
    publish(&mut client, true);
    client.send_publish(Publish::new("t/x", "end").qos(2).id(9));
    for client in [&mut remote_subscriber, &mut cluster.connect_client(other, &reader)] {
        assert_eq!(crate::read_payloads(client, 3), ["7", "8", "end"]);
    }
}

/// The bridge keeps its client identifier at the remote broker.
#[test]
fn messages_queued_at_the_remote_arrive_after_a_cluster_is_formed() {
    let remote = Broker::start();
    let mut cluster = Cluster::prepare(3);
    let topics = r##"["t/# in 1"]"##;
    cluster.configure_standalone(1);
    cluster.add_bridge(1, remote.port(), topics, "");
    cluster.start_again(1);
    cluster.wait_for_bridge_owner(&[1]);
    let reader = Connect::v5("reads").persistent();
    create_offline_session(&cluster, 1, &reader, "t/#");
    cluster.terminate(1);
    remote.v5("publishes").publish("t/1", "waited", 1);
    cluster.write_config(1);
    (0..3).for_each(|node| cluster.add_bridge(node, remote.port(), topics, ""));
    cluster.launch_all();
    cluster.wait_until_all_serving();
    reader.open(&cluster[0]).expect_payload("waited");
}

#[test]
fn a_bridge_removed_from_one_config_file_runs_on_another_node() {
    let remote = Broker::start();
    let cluster = Cluster::start_with_bridge(remote.port(), r##"["t/# out 1"]"##, "");
    let mut remote_subscriber = subscribe_at_port(remote.port(), "there", "t/#");
    let mut remaining = vec![0, 1, 2];
    while !remaining.is_empty() {
        let owner = cluster.wait_for_bridge_owner(&remaining);
        cluster.connect_client(owner, &Connect::v5("publishes")).publish("t/1", format!("by {owner}"), 1);
        remote_subscriber.expect_payload(format!("by {owner}"));
        cluster.write_config(owner);
        cluster.ctl(owner, &["reload"]);
        remaining.retain(|node| *node != owner);
    }
    wait_until("the bridge's queue is reported", WAIT_TIMEOUT, || {
        cluster.ctl(0, &["alerts"]).to_string().contains("bridge_missing")
    });
    cluster.ctl(0, &["bridge", "remove", "hub", "--yes"]);
    for node in 0..3 {
        wait_until("nothing is left of it", WAIT_TIMEOUT, || {
            cluster.ctl(node, &["sessions", "show", "$bridge/hub"])["client_id"].is_null()
        });
    }
}

/// Waits until these nodes have this mode for the bridge `hub`.
#[track_caller]
fn wait_for_bridge_mode(cluster: &Cluster, nodes: &[usize], mode: &Value) {
    for node in nodes {
        wait_until("the change is there", WAIT_TIMEOUT, || {
            cluster.ctl(*node, &["bridge", "show", "hub"])["mode"] == *mode
        });
    }
}

#[test]
fn a_change_of_a_bridge_applies_to_all_nodes() {
    let remote = Broker::start();
    let mut cluster = Cluster::start(3);
    let address = format!("mqtt://127.0.0.1:{}", remote.port());
    cluster.ctl(0, &["bridge", "add", "hub", "--address", &address, "--topic", "t/# out 1", "retry_base=100ms"]);
    let owner = cluster.wait_for_bridge_owner(&[0, 1, 2]);
    let mut remote_subscriber = subscribe_at_port(remote.port(), "there", "t/#");
    cluster.connect_client((owner + 1) % 3, &Connect::v5("publishes")).publish("t/1", "added", 1);
    remote_subscriber.expect_payload("added");

    // A node that was down must not restore the old settings.
    let (stopped_node, asked) = ((owner + 1) % 3, (owner + 2) % 3);
    cluster.terminate(stopped_node);
    cluster.ctl(asked, &["bridge", "pause", "hub"]);
    wait_for_bridge_mode(&cluster, &[owner, asked], &"paused".into());
    cluster.start_again(stopped_node);
    wait_for_bridge_mode(&cluster, &[stopped_node], &"paused".into());
    cluster.ctl(stopped_node, &["bridge", "resume", "hub"]);
    cluster.wait_for_bridge_owner(&[0, 1, 2]);
    wait_for_bridge_mode(&cluster, &[0, 1, 2], &"running".into());

    cluster.terminate(stopped_node);
    cluster.ctl(owner, &["bridge", "remove", "hub", "--yes"]);
    cluster.start_again(stopped_node);
    wait_for_bridge_mode(&cluster, &[0, 1, 2], &Value::Null);
    for node in 0..3 {
        wait_until("nothing is left of it", WAIT_TIMEOUT, || {
            cluster.ctl(node, &["sessions", "show", "$bridge/hub"])["client_id"].is_null()
        });
    }
}

#[test]
fn a_new_cluster_keeps_the_overrides_of_its_first_node() {
    let remote = Broker::start();
    let mut cluster = Cluster::prepare(3);
    cluster.configure_standalone(1);
    cluster.start_again(1);
    wait_until("the node's admin API is open", WAIT_TIMEOUT, || !cluster.ctl(1, &["bridge", "list"]).is_null());
    let address = format!("mqtt://127.0.0.1:{}", remote.port());
    cluster.ctl(1, &["bridge", "add", "hub", "--address", &address, "--topic", "t/# out 1"]);
    cluster.wait_for_bridge_owner(&[1]);
    cluster.terminate(1);
    cluster.write_config(1);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    wait_for_bridge_mode(&cluster, &[0, 1, 2], &"running".into());
}
