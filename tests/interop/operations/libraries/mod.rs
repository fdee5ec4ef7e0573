//! Message counts of the Java and Go client libraries, with persistent sessions and automatic reconnect.
//!
//! Each operation is applied to every node in turn, so that it interrupts every client.

mod backlog;
mod deployment;
mod driver;
mod library;
mod load;
mod tally;

use super::CONDITION_TIMEOUT;
use crate::expect_success;
use crate::support::{Broker, Mosquitto, Proxy};
use deployment::Deployment;
use driver::{Certificates, Drivers};
use load::Load;

#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn kills_lose_no_message() {
    let mut deployment = Deployment::start();
    let (mut load, cluster) = (Load::start(&deployment), &mut deployment.cluster);
    for index in 0..cluster.nodes.len() {
        load.publish_during(|| cluster.nodes[index].broker.kill());
        load.publish_during(|| {
            cluster.nodes[index].broker.launch();
            cluster.wait_until_healthy();
        });
    }
    load.finish(&cluster.nodes[0].broker);
}

#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn drains_lose_no_message() {
    let deployment = Deployment::start();
    let (mut load, cluster) = (Load::start(&deployment), &deployment.cluster);
    for node in &cluster.nodes {
        let ctl = |arguments: &[&str]| _ = expect_success("ctl", node.broker.ctl_command(arguments).output().unwrap());
        load.publish_during(|| ctl(&["cluster", "drain", &node.name, "--wait"]));
        load.publish_during(|| {
            ctl(&["cluster", "resume", &node.name]);
            cluster.wait_until_healthy();
        });
    }
    load.finish(&cluster.nodes[0].broker);
}

/// Like the upgrade procedure in the manual, this waits for each node but not for its clients.
#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn rolling_restart_loses_no_message() {
    let mut deployment = Deployment::start();
    let (mut load, cluster) = (Load::start(&deployment), &mut deployment.cluster);
    load.publish_during(|| {
        for index in 0..cluster.nodes.len() {
            let node = &mut cluster.nodes[index];
            node.broker.signal_term();
            assert!(node.broker.wait_exit(CONDITION_TIMEOUT).success(), "{} did not stop cleanly", node.name);
            node.broker.launch();
            cluster.wait_until_healthy();
        }
    });
    load.finish(&cluster.nodes[0].broker);
}

#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn every_library_reads_history() {
    let (broker, certificates) = (Broker::with(&[r#"streams.plant.topics=["plant/#"]"#]), Certificates::create());
    let (mut drivers, url) = (Drivers::start(&certificates), format!("tcp://127.0.0.1:{}", broker.port()));
    drivers.connect("device", library::PAHO_JAVA_5, &url);
    drivers.wait_for_history("device", "connects", |client| client.connection_count == 1);
    (0..3).for_each(|_| drivers.publish("device", "plant/7", 1));
    drivers.wait_for_history("device", "publishes", |client| client.acknowledged_numbers.len() == 3);
    for library in library::LIBRARIES {
        drivers.connect(library.name, library, &url);
        drivers.subscribe(library.name, "$history/plant@-1h/plant/+", 1);
        let expected = match library.name {
            "paho-java-3" | "paho.mqtt.golang" => (3, 0),
            _ => (0, 3),
        };
        drivers.wait_for_history(library.name, "reads the history", |client| {
            (client.matched_counts.len(), client.received_counts.len()) == expected
        });
    }
}

/// This defect is why the other tests disable topic aliases. Paho's `ClientState.send` removes the topic from the
/// message that it keeps for retransmission, although an alias is valid on only one connection [MQTT-3.3.2-7].
#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn paho_java_5_resends_a_stale_topic_alias_to_any_broker() {
    let (nightjar, mosquitto, certificates) = (Broker::start(), Mosquitto::start(), Certificates::create());
    let mut drivers = Drivers::start(&certificates);
    for (id, port) in [("to-nightjar", nightjar.port()), ("to-mosquitto", mosquitto.port())] {
        let proxy = Proxy::to(port);
        drivers.connect(id, library::PAHO_JAVA_5, &format!("tcp://127.0.0.1:{}", proxy.port()));
        drivers.wait_for_history(id, "connects", |client| client.connection_count == 1);
        drivers.publish(id, "topic", 1);
        drivers.wait_for_history(id, "defines the alias", |client| client.acknowledged_numbers.len() == 1);
        proxy.stall();
        drivers.publish(id, "topic", 1);
        // A driver executes commands in order, so the message is in flight once another client has connected.
        let other = format!("{id}-other");
        drivers.connect(&other, library::PAHO_JAVA_5, &format!("tcp://127.0.0.1:{port}"));
        drivers.wait_for_history(&other, "connects", |client| client.connection_count == 1);
        proxy.cut();
        proxy.up();
        drivers.wait_for_history(id, "is disconnected repeatedly", |_| proxy.accepted() > 3);
        assert_eq!(drivers.client_history(id).acknowledged_numbers.len(), 1);
    }
    nightjar.wait_log(&["to-nightjar", "mqtt.topic_alias_maximum"]);
}
