//! Sinks adapt to slow links and size limits, and distinguish a bad message from a bad network.

use crate::endpoint::{CLOSE, Endpoint, NO_RESPONSE};
use crate::exactly_once::start_database;
use crate::outage::padded_message;
use crate::servers::postgres_url;
use crate::support::burst::publish_all;
use crate::support::proxy::Proxy;
use crate::support::{Broker, ms};
use crate::{publish_numbers, start_with_sink, wait_for_outcome_counts};
use serde_json::{Value, json};
use std::collections::HashSet;

/// Drains a backlog of `count` numbers from a paused sink, and returns the counts of its dead letters.
fn drain_backlog(broker: &Broker, count: u32) -> Value {
    publish_numbers(broker, 0..count);
    broker.ctl(&["bridge", "resume", "out"]);
    wait_for_outcome_counts(broker)["dead"].take()
}

#[test]
fn batches_shrink_until_the_endpoint_completes_them() {
    for status in [CLOSE, NO_RESPONSE, 413, 504] {
        let endpoint = Endpoint::start(200);
        endpoint.set_response_script(move |request| {
            (if request.messages().len() > 60 { status } else { 200 }, String::new())
        });
        let broker = start_with_sink(&endpoint.url, "batch_messages = 200\nack_timeout = '1s'\nmode = 'paused'");
        assert_eq!(drain_backlog(&broker, 600), json!({}));
        assert_eq!(HashSet::<u64>::from_iter(endpoint.accepted_payload_numbers()).len(), 600);
    }
}

#[test]
fn a_message_at_which_the_endpoint_closes_the_connection_does_not_block_its_topic() {
    let endpoint = Endpoint::start(200);
    endpoint.set_response_script(|request| {
        (if request.payload_numbers().contains(&7) { CLOSE } else { 200 }, String::new())
    });
    let broker = start_with_sink(&endpoint.url, "batch_messages = 20\nmode = 'paused'");
    assert_eq!(drain_backlog(&broker, 40), json!({"rejected": 1}));
    assert_eq!(endpoint.accepted_payload_numbers(), Vec::from_iter((0..40).filter(|number| *number != 7)));
}

#[test]
fn a_message_that_the_endpoint_never_answers_does_not_block_its_topic() {
    let endpoint = Endpoint::start(200);
    endpoint.set_response_script(|request| {
        (if request.payload_numbers() == [0] { NO_RESPONSE } else { 200 }, String::new())
    });
    let broker = start_with_sink(&endpoint.url, "ack_timeout = '1s'\nmode = 'paused'");
    assert_eq!(drain_backlog(&broker, 5), json!({"rejected": 1}));
    assert_eq!(endpoint.accepted_payload_numbers(), [1, 2, 3, 4]);
}

#[test]
fn a_row_that_ends_the_server_process_does_not_block_the_queue() {
    let database = start_database();
    database.run_before_each_row("perform pg_terminate_backend(pg_backend_pid()) where new.json = '7'");
    let broker = start_with_sink(&database.url(), "table = 'mqtt'\nmode = 'paused'");
    assert_eq!(drain_backlog(&broker, 40), json!({"rejected": 1}));
    database.assert_stored_numbers((0..40).filter(|number| *number != 7));
}

#[test]
fn a_link_that_keeps_breaking_during_a_large_message_makes_no_dead_letters() {
    let (endpoint, database) = (Endpoint::start(200), start_database());
    let ((http_link, url), database_link) = (endpoint.behind_proxy(), Proxy::to(database.port));
    let sinks = [
        (start_with_sink(&url, "format = 'raw'"), http_link),
        (start_with_sink(&postgres_url(database_link.port()), "table = 'mqtt'"), database_link),
    ];
    for (broker, link) in &sinks {
        link.limit_bandwidth(50_000);
        let mut publisher = broker.v5("publisher");
        publish_all(&mut publisher, [padded_message(0, 500_000)]);
        for number in 1..10 {
            publisher.publish(&format!("t/{number}"), number.to_string(), 1);
        }
    }
    // Small messages pass between the cuts, but the large one never does.
    for _ in 0..14 {
        std::thread::sleep(ms(700));
        sinks.iter().for_each(|(_, link)| link.cut());
    }
    for (broker, link) in &sinks {
        link.limit_bandwidth(0);
        assert_eq!(wait_for_outcome_counts(broker)["delivered"], 10);
    }
    database.assert_stored_numbers(0..10);
}

#[test]
fn the_points_of_one_message_are_split_to_fit_the_endpoint() {
    for status in [413, CLOSE] {
        let endpoint = Endpoint::start(200);
        endpoint
            .set_response_script(move |request| (if request.body.len() > 2_000 { status } else { 200 }, String::new()));
        let broker = start_with_sink(&endpoint.url, "format = 'influx'\neach = 'payload'\ntime = '1700000000 + item'");
        broker.v5("publisher").publish("t/n", json!(Vec::from_iter(0..300)).to_string(), 1);
        assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 1);
        let requests = endpoint.accepted_requests();
        let lines = requests.iter().flat_map(|request| request.body_text().lines());
        let seconds = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap() / 1_000_000_000);
        assert!(seconds.eq(1_700_000_000..1_700_000_300));
        let keys: HashSet<_> = requests.iter().map(|request| &request.headers["idempotency-key"]).collect();
        assert_eq!(keys.len(), requests.len());
    }
}

#[test]
fn a_sink_sends_its_backlog_at_the_catch_up_rate() {
    let endpoint = Endpoint::start(200);
    let (_link, url) = endpoint.behind_proxy();
    let broker = start_with_sink(&url, "mode = 'paused'\ncatch_up_rate = 100");
    let began = std::time::Instant::now();
    drain_backlog(&broker, 330);
    assert!(began.elapsed() >= ms(3_000));
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 330);
}
