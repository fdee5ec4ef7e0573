//! The memory limit for one message, and for the large messages of all sinks.

use crate::endpoint::Endpoint;
use crate::support::{Broker, wait_until};
use crate::{CONDITION_TIMEOUT, bridge_config, config_with_listener, wait_for_outcome_counts};
use serde_json::{Value, json};

/// Leaves 32 MiB for one message.
const SMALL_WATERMARK: &str = "[limits]\nmemory_high_watermark = '256MiB'\n";

#[test]
fn a_message_above_the_memory_limit_is_a_dead_letter_until_the_limit_is_raised() {
    let endpoint = Endpoint::start(200);
    let config = |limits| config_with_listener(&(bridge_config(&endpoint.url, "") + limits));
    let broker = Broker::configured(&config(SMALL_WATERMARK), &[]);
    let (mut client, escaped) = (broker.v5("publisher"), vec![1; 6 << 20]);
    client.publish("t/a", &escaped, 1);
    client.publish("t/a", "1", 1);
    assert_eq!(endpoint.wait_for_requests(1)[0].payload_numbers(), [1]);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"too_large": 1}));
    let letters: Value = serde_json::from_str(&broker.ctl(&["--json", "dead-letters", "show"])).unwrap();
    assert!(
        letters[0]["detail"].as_str().unwrap().contains("33554432 bytes, an eighth of limits.memory_high_watermark")
    );

    broker.configure(&config("[limits]\nmemory_high_watermark = '1GiB'\n"));
    broker.reload();
    broker.ctl(&["dead-letters", "replay", "--bridge", "out"]);
    assert!(endpoint.wait_for_requests(2)[1].body.len() > 6 * escaped.len());
}

#[test]
fn escapes_and_parsed_values_count_towards_the_memory_limit_of_expressions() {
    let nested = format!("[{}0]", r#"{"a":{"a":{"a":{"a":0}}}},"#.repeat(13_000));
    for (lines, payload) in [("body = '[text]'", vec![1; 6 << 20]), ("filter = 'payload'", nested.into_bytes())] {
        let endpoint = Endpoint::start(200);
        let config = config_with_listener(&(bridge_config(&endpoint.url, lines) + SMALL_WATERMARK));
        let broker = Broker::configured(&config, &[]);
        let mut client = broker.v5("publisher");
        client.publish("t/a", payload, 1);
        client.publish("t/a", "1", 1);
        endpoint.wait_for_requests(1);
        assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"too_large": 1}), "{lines}");
    }
}

#[test]
fn sinks_that_take_turns_deliver_every_message_in_order() {
    let endpoints = [(); 3].map(|()| Endpoint::start(200));
    let sinks = endpoints.iter().enumerate().map(|(index, endpoint)| {
        bridge_config(&endpoint.url, "format = 'raw'").replace("bridges.out", &format!("bridges.out{index}"))
    });
    let broker = Broker::configured(&config_with_listener(&(sinks.collect::<String>() + SMALL_WATERMARK)), &[]);
    let (mut client, sizes) = (broker.v5("publisher"), [1, 4 << 20, 2, (4 << 20) + 1, 3]);
    for size in sizes {
        client.publish("t/a", vec![b'x'; size], 1);
    }
    for endpoint in &endpoints {
        assert!(endpoint.wait_for_requests(sizes.len()).iter().map(|request| request.body.len()).eq(sizes));
    }
}

#[test]
fn a_page_that_expressions_enlarge_is_delivered_once_and_in_order() {
    let endpoint = Endpoint::start(503);
    let lines = "format = 'raw'\nbody = \"'%060000d' | format(payload | int)\"";
    let broker = Broker::configured(&config_with_listener(&bridge_config(&endpoint.url, lines)), &[]);
    broker.ctl(&["bridge", "pause", "out"]);
    crate::wait_for_bridge_state(&broker, "paused");
    crate::publish_numbers(&broker, 0..400);
    endpoint.set_response_status(200);
    broker.ctl(&["bridge", "resume", "out"]);
    wait_until("all are delivered", CONDITION_TIMEOUT, || crate::bridge_status(&broker)["account"]["delivered"] == 400);
    assert!(endpoint.requests().iter().map(|request| request.body_text().parse::<u32>().unwrap()).eq(0..400));
}
