//! Standalone brokers become the nodes of a cluster.

use crate::support::{Connect, Publish, WAIT_TIMEOUT, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, read_payloads};

#[test]
fn a_new_cluster_keeps_the_data_of_its_first_node() {
    let mut cluster = Cluster::prepare(3);
    cluster.configure_standalone(1);
    cluster.start_again(1);
    let sessions = [Connect::v5("five").persistent(), Connect::v311("four").persistent()];
    for connect in &sessions {
        create_offline_session(&cluster, 1, connect, "q/#");
    }
    let wanted: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    {
        let mut client = cluster[1].v5("publishes");
        for (number, text) in wanted.iter().enumerate() {
            client.publish("q/x", text, 1 + number as u8 % 2);
        }
        client.retain("kept/1", "one", 1);
        client.retain("kept/2", "two", 2);
    }
    // Leave the exchange of a QoS 2 message incomplete.
    let half = Connect::v5("half").persistent().manual();
    let mut client = half.open(&cluster[1]);
    let message = Publish::new("q/half", "half way").qos(2).id(77);
    client.send_publish(message.clone());
    assert_eq!(client.wait_ack(crate::support::wire::PUBREC, 77), 0);
    client.fin();
    cluster.terminate(1);
    cluster.write_config(1);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    for node in 0..3 {
        let mut client = cluster[node].v5(&format!("reads {node}"));
        client.subscribe("kept/+", 1);
        let mut kept = read_payloads(&mut client, 2);
        kept.sort();
        assert_eq!(kept, ["one", "two"]);
    }
    // The exchange continues at a node that has just joined.
    let mut client = half.open(&cluster[2]);
    assert!(client.session_present);
    client.send_publish(message.dup());
    assert_eq!(client.wait_ack(crate::support::wire::PUBREC, 77), 0);
    client.ack(crate::support::wire::PUBREL, 77);
    assert_eq!(client.wait_ack(crate::support::wire::PUBCOMP, 77), 0);
    client.disconnect();
    RetryingPublisher::for_port(cluster.mqtt_port(2), "pen").publish("q/x", "of the cluster", 1);
    for (connect, node) in sessions.iter().zip([0, 2]) {
        let mut client = connect.open(&cluster[node]);
        assert!(client.session_present);
        assert_eq!(read_payloads(&mut client, wanted.len()), wanted);
        client.expect_payload("half way");
        client.expect_payload("of the cluster");
        client.expect_nothing();
    }
}

/// The Debian package starts a standalone broker on every host, before the operator configures the cluster.
#[test]
fn brokers_that_have_run_standalone_without_storing_anything_form_a_cluster() {
    /// Long enough for the broker's periodic tasks to have run.
    const UPTIME_SECONDS: u64 = 3;
    let mut cluster = Cluster::prepare(3);
    for node in 0..3 {
        cluster.configure_standalone(node);
        cluster.start_again(node);
        assert!(cluster[node].v5("probe").publish("unused", "x", 1) < 0x80);
    }
    for node in 0..3 {
        wait_until("the broker has run for a while", WAIT_TIMEOUT, || {
            cluster.ctl(node, &["status"])["uptime_seconds"].as_u64() >= Some(UPTIME_SECONDS)
        });
        cluster.terminate(node);
        cluster.write_config(node);
    }
    cluster.launch_all();
    cluster.wait_until_all_serving();
    RetryingPublisher::for_port(cluster.mqtt_port(2), "pen").publish("q/x", "of the cluster", 1);
}
