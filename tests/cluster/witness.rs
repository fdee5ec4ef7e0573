//! Two servers and a witness, which votes and stores data but serves no clients.

use crate::cluster::START_TIMEOUT;
use crate::support::{Broker, Connect, Packet, ms, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, expect_in_order};
use serde_json::Value;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

pub(crate) const SERVER_NODES: [usize; 2] = [0, 1];
pub(crate) const WITNESS_NODE: usize = 2;

/// Gives the nodes their roles, and addresses for redirected clients.
pub(crate) fn assign_roles(cluster: &Cluster) {
    for node in 0..3 {
        cluster.append_config(node, &format!("advertise_clients = \"127.0.0.1:{}\"\n", cluster.mqtt_port(node)));
    }
    cluster.append_config(WITNESS_NODE, "role = \"witness\"\n");
}

/// Starts the witness first, and waits until the servers lead all groups.
pub(crate) fn start_witness_first(mut cluster: Cluster) -> Cluster {
    cluster.launch(WITNESS_NODE);
    wait_until("the witness waits", START_TIMEOUT, || cluster.status(WITNESS_NODE)["state"] == "waiting");
    SERVER_NODES.into_iter().for_each(|node| cluster.launch(node));
    SERVER_NODES.into_iter().for_each(|node| cluster.wait_until_serving(node));
    cluster.wait_for_voters();
    cluster.wait_for_contact();
    wait_until_a_server_leads(&cluster, 0);
    cluster
}

fn start_two_servers_and_witness() -> Cluster {
    let cluster = Cluster::prepare(3);
    assign_roles(&cluster);
    start_witness_first(cluster)
}

fn witness_entry_in(status: &Value) -> &Value {
    status["nodes"].as_array().into_iter().flatten().find(|node| node["name"] == "n3").unwrap_or(&Value::Null)
}

#[track_caller]
fn wait_until_a_server_leads(cluster: &Cluster, asked: usize) {
    wait_until("the witness votes in every group and leads none", START_TIMEOUT, || {
        let status = cluster.status(asked);
        let witness = witness_entry_in(&status);
        let is_led = status["control_leader"].is_string() && status["shards_without_leader"][0].is_null();
        is_led && witness["leads"] == 0 && witness["control"] == "voter" && witness["votes"] == status["shards"]
    });
}

#[test]
fn a_witness_redirects_clients_and_is_never_ready() {
    let cluster = start_two_servers_and_witness();
    for node in 0..3 {
        let status = cluster.status(node);
        assert_eq!(status["witnesses"].as_array(), Some(&vec![witness_entry_in(&status)["id"].clone()]), "{status}");
        for command in [&["cluster", "status"][..], &["nodes"]] {
            let table = cluster[node].ctl_text(command);
            assert_eq!(table.lines().filter(|line| line.ends_with(" witness")).count(), 1, "{table}");
        }
    }
    wait_until("there is no alert", START_TIMEOUT, || {
        cluster[WITNESS_NODE].ctl_text(&["status"]).starts_with("All is well")
    });
    assert!(!cluster.is_ready(WITNESS_NODE) && cluster.is_ready(0));

    for _ in SERVER_NODES {
        let answer = Connect::v5("lost").send_to_port(cluster.mqtt_port(WITNESS_NODE)).recv();
        let Packet::Connack { code: 0x9c, props, .. } = answer else { panic!("{answer:?}") };
        let props = format!("{props:?}");
        assert!(SERVER_NODES.iter().any(|node| props.contains(&format!(":{}", cluster.mqtt_port(*node)))), "{props}");
    }
    assert_eq!(Connect::v311("lost").send_to_port(cluster.mqtt_port(WITNESS_NODE)).expect_closed(), []);
}

/// The drain leaves two active nodes, so each Raft group has only one voter.
#[test]
fn a_drain_leaves_the_votes_and_the_clients_to_the_other_server() {
    let cluster = start_two_servers_and_witness();
    assert!(cluster.ctl_output(1, &["cluster", "drain", "n1", "--wait"]).status.success());
    wait_until("the other server is the only voter", START_TIMEOUT, || {
        let status = cluster.status(1);
        status["shards_led"] == status["shards"]
            && witness_entry_in(&status)["votes"] == 0
            && cluster.control_group_leader(1) == Some(1)
    });
    let refused = cluster[1].ctl_text(&["cluster", "drain", "n2"]);
    assert!(refused.contains("n2 is the last active node"), "{refused}");
}

#[test]
fn a_witness_runs_no_bridge() {
    let (hub, cluster) = (Broker::start(), Cluster::prepare(3));
    assign_roles(&cluster);
    (0..3).for_each(|node| cluster.add_bridge(node, hub.port(), "['up/# out 1']", ""));
    let mut cluster = start_witness_first(cluster);
    let mut reader = hub.v5("reader");
    reader.subscribe("up/#", 1);
    // If the witness were an ordinary node, the bridge would move to it in every second round.
    for round in 0..4 {
        let owner = cluster.wait_for_bridge_owner(&SERVER_NODES);
        cluster.kill(owner);
        assert_eq!(cluster.wait_for_bridge_owner(&[1 - owner, WITNESS_NODE]), 1 - owner);
        RetryingPublisher::for_port(cluster.mqtt_port(1 - owner), "sensor").publish("up/1", &round.to_string(), 1);
        crate::wait_for_payload(&mut reader, &round.to_string());
        cluster.start_again(owner);
    }
}

/// The witness has to lead here, because the returning server lacks the messages.
#[test]
fn messages_survive_on_the_witness_alone() {
    let mut cluster = start_two_servers_and_witness();
    let reader = Connect::v5("reader").persistent();
    create_offline_session(&cluster, 0, &reader, "t");
    cluster.kill(0);
    let sent: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    let mut publisher = RetryingPublisher::for_port(cluster.mqtt_port(1), "sensor");
    for payload in &sent {
        publisher.publish("t", payload, 1);
    }
    wait_until("the status warns", START_TIMEOUT, || {
        cluster.status(1)["advice"].to_string().contains("only one server is up beside the witness")
    });
    cluster.kill(1);
    cluster.start_again(0);
    expect_in_order(&mut cluster.connect_client(0, &reader), &sent);
    wait_until_a_server_leads(&cluster, 0);
}

/// The median time until a persistent message is acknowledged at each server.
fn median_latencies(cluster: &Cluster) -> [Duration; 2] {
    SERVER_NODES.map(|node| {
        let mut publisher = RetryingPublisher::for_port(cluster.mqtt_port(node), &format!("sensor {node}"));
        let (begin, mut times) = (Instant::now(), Vec::new());
        while begin.elapsed() < ms(3_000) {
            times.push(publisher.publish("t", "21.5", 1));
            std::thread::sleep(ms(5));
        }
        times.sort();
        times[times.len() / 2]
    })
}

#[test]
#[ignore = "a benchmark"]
fn latency_with_a_slow_witness() {
    let cluster = start_two_servers_and_witness();
    create_offline_session(&cluster, 0, &Connect::v5("reader").persistent(), "t");
    for _ in 0..3 {
        let normal = median_latencies(&cluster);
        let (measuring, measured) = mpsc::sync_channel::<()>(0);
        let slow = std::thread::scope(|scope| {
            let cluster = &cluster;
            scope.spawn(move || {
                while measured.try_recv() == Err(TryRecvError::Empty) {
                    cluster.pause(WITNESS_NODE);
                    std::thread::sleep(ms(90));
                    cluster.resume(WITNESS_NODE);
                    std::thread::sleep(ms(10));
                }
            });
            // A panic also drops the sender, which ends the thread.
            let _measuring = measuring;
            median_latencies(cluster)
        });
        println!("median latency at the servers: {normal:?}; while the witness runs a tenth of the time: {slow:?}");
    }
}
