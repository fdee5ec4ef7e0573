//! Subscribers that start with a long queue.

use super::deployment::{Deployment, LibraryCase};
use super::driver::{Drivers, MessageCounts};
use super::tally::Tally;
use crate::support::wire::{PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Publish};
use rustix::process::Signal;

const BACKLOG_TOPIC: &str = "backlog";

#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn arrives_once_on_one_connection() {
    let size = std::env::var("NIGHTJAR_CLIENT_BACKLOG").map_or(10_000, |size| size.parse().unwrap());
    let deployment = Deployment::start();
    drop(start_subscribers(&deployment));
    publish_backlog(&deployment.cluster.nodes[0].broker, size);
    let mut drivers = Drivers::start(&deployment.certificates);
    // The subscribers start in groups. All at once can starve the nodes of processor time until they refuse
    // connections, and Paho does not retry a first connection.
    for group in deployment.cases().chunks(4) {
        group.iter().for_each(|case| drivers.connect(&case.subscriber_id, case.library, &case.url));
        group.iter().for_each(|case| wait_for_last_message(&mut drivers, case, size));
    }
    expect_backlog_delivered(&deployment, &mut drivers, size);
    for LibraryCase { subscriber_id: subscriber, .. } in deployment.cases() {
        let history = drivers.client_history(&subscriber);
        assert_eq!(history.connection_count, 1, "{subscriber} reconnected");
        assert!(history.received_counts.values().all(|&count| count == 1), "{subscriber} received duplicates");
    }
}

#[test]
#[ignore = "needs Java and Go: make test-clients"]
fn survives_a_kill_of_all_nodes_during_delivery() {
    const BACKLOG_MESSAGE_COUNT: u32 = 3_000;
    let mut deployment = Deployment::start();
    let mut drivers = start_subscribers(&deployment);
    // The pause ensures that each subscriber has a full in-flight window when the nodes are killed.
    drivers.signal(Signal::STOP);
    publish_backlog(&deployment.cluster.nodes[0].broker, BACKLOG_MESSAGE_COUNT);
    deployment.cluster.nodes.iter_mut().for_each(|node| node.broker.kill());
    deployment.cluster.start_nodes();
    drivers.signal(Signal::CONT);
    expect_backlog_delivered(&deployment, &mut drivers, BACKLOG_MESSAGE_COUNT);
}

fn start_subscribers(deployment: &Deployment) -> Drivers {
    let mut drivers = Drivers::start(&deployment.certificates);
    deployment.cases().iter().for_each(|case| drivers.connect(&case.subscriber_id, case.library, &case.url));
    deployment.cases().iter().for_each(|case| drivers.subscribe(&case.subscriber_id, BACKLOG_TOPIC, case.qos));
    drivers
}

fn expect_backlog_delivered(deployment: &Deployment, drivers: &mut Drivers, size: u32) {
    let acknowledged = (0..size).collect();
    let queued: MessageCounts = (0..size).map(|number| (number, 1)).collect();
    let mut tally = Tally::default();
    for case in deployment.cases() {
        wait_for_last_message(drivers, &case, size);
        tally.add_case(&case, &acknowledged, &queued, &drivers.client_history(&case.subscriber_id).received_counts);
    }
    tally.print_and_check();
}

fn wait_for_last_message(drivers: &mut Drivers, case: &LibraryCase, size: u32) {
    drivers.wait_for_history(&case.subscriber_id, "empties its queue", |client| {
        client.received_counts.contains_key(&(size - 1))
    });
}

fn publish_backlog(broker: &Broker, size: u32) {
    let mut client = broker.v5("backlog");
    for batch in (0..size).collect::<Vec<_>>().chunks(500) {
        let send = |&number| client.send_publish(Publish::new(BACKLOG_TOPIC, padded_payload(number)).qos(2));
        let ids: Vec<u16> = batch.iter().map(send).collect();
        for &id in &ids {
            assert_eq!(client.wait_ack(PUBREC, id), 0);
            client.ack(PUBREL, id);
        }
        for id in ids {
            assert_eq!(client.wait_ack(PUBCOMP, id), 0);
        }
    }
}

/// With this padding, a full window of messages exceeds 64 KiB, and so spans several TLS records.
fn padded_payload(number: u32) -> String {
    format!("{number:064}")
}
