//! Backlogs and dead letters of bridges and sinks.

use crate::endpoint::{Endpoint, Request};
use crate::site::{ALLOW, Site, bridge, expect_numbers, reader};
use crate::support::Connect;
use serde_json::json;

const QUEUE: &str = "queue $bridge/out";

fn bridge_to(remote: &Site) -> String {
    bridge(&format!("mqtt://127.0.0.1:{}", remote.cluster.port(0)))
}

fn remote_with_reader(tables: &str) -> Site {
    let remote = Site::start(&[tables]);
    remote.subscribe(&reader());
    remote
}

#[test]
fn a_missing_bridge_keeps_its_queue_until_it_is_renamed() {
    let endpoint = Endpoint::start(503);
    let mut site = Site::start(&[&bridge(&endpoint.url)]);
    site.publish("t/n", 0..5);
    let first = endpoint.wait_requests(1)[0].messages();
    site.reload("", ALLOW);
    site.publish("t/n", 5..10);
    site.crash();
    site.wait_alert("bridge_missing", true);
    endpoint.respond(200);
    site.reload(&bridge(&endpoint.url).replace(".out", ".new"), ALLOW);
    site.wait("bridge show new", |status| status["state"] == "connected");
    site.publish("t/n", 10..11);
    assert_eq!(site.ctl("bridge rename out new"), json!({"replayed": 10, "kept": {"already_received": 1}}));
    site.wait("queue $bridge/new", |account| account["delivered"] == 11);
    assert_eq!(endpoint.accepted()[1].messages(), first, "the ID and the time are unchanged");
    site.wait_alert("bridge_missing", false);
}

#[test]
fn unmatched_messages_return_when_the_rule_is_corrected() {
    let remote = remote_with_reader("");
    let correct = bridge_to(&remote);
    let mut site = Site::start(&[&format!("{correct}mode = 'paused'")]);
    site.publish("t/n", 0..50);
    site.reload(&correct.replace("t/#", "typo/#"), ALLOW);
    site.wait_dead("unmatched", 50);
    site.reload(&correct, ALLOW);
    expect_numbers(&mut remote.connect(&reader()), 0..50);
    site.wait_dead("unmatched", 0);
}

#[test]
fn a_bridge_waits_while_the_remote_rejects_everything() {
    let mut remote = remote_with_reader("");
    remote.reload("", &format!("deny everyone to publish on t/n\n{ALLOW}"));
    let site = Site::start(&[&format!("{}max_inflight = 10", bridge_to(&remote))]);
    site.publish("t/n", 0..50);
    site.wait_alert("bridge_refused", true);
    assert_eq!(site.ctl(QUEUE)["queued"], 50);
    remote.reload("", &format!("deny everyone to publish on t/bad\n{ALLOW}"));
    site.wait(QUEUE, |account| account["delivered"] == 50);

    site.publish("t/bad", 0..50);
    site.publish("t/n", 50..51);
    site.wait_dead("rejected", 50);
    remote.wait("queue reader", |account| account["queued"] == 51);
}

#[test]
fn a_replay_does_not_replace_a_newer_retained_value() {
    let remote = remote_with_reader("");
    let mut site = Site::start(&[&format!("{}mode = 'paused'\nqueue_age = '1s'", bridge_to(&remote))]);
    let mut publisher = site.connect(&Connect::v5("publisher"));
    publisher.retain("t/n", "old", 1);
    site.wait_dead("queue_age", 1);
    site.reload(&bridge_to(&remote), ALLOW);
    site.wait("bridge show out", |status| status["state"] == "connected");
    publisher.retain("t/n", "new", 1);
    assert_eq!(site.ctl("dead-letters replay --bridge out")["replayed"], 1);
    site.wait(QUEUE, |account| account["queued"] == 0);
    let mut late = remote.connect(&Connect::v5("late"));
    late.subscribe("t/n", 1);
    late.expect_payload("new");
}

#[test]
fn messages_that_keep_failing_block_nobody() {
    let endpoint = Endpoint::start(200);
    let is_bad = |request: &Request| request.numbers().iter().any(|number| *number < 20 || *number == 25);
    endpoint.script(move |request| (if is_bad(request) { 500 } else { 200 }, String::new()));
    let site = Site::start(&[&format!("{}batch_messages = 8", bridge(&endpoint.url))]);
    site.publish("t/bad", 0..20);
    site.publish("t/n", 20..40);
    site.wait_dead("rejected", 21);
    site.wait(QUEUE, |account| account["delivered"] == 19);
    assert!(endpoint.numbers().is_sorted());
    assert!(site.ctl("dead-letters show")[0]["detail"].as_str().unwrap().contains("500"));
}

#[test]
fn a_node_without_the_sink_records_times_and_obeys_its_refuse_policy() {
    let endpoint = Endpoint::start(503);
    let sink = format!("{}queue_messages = 3\nqueue_overflow = 'refuse'\nmode = 'paused'", bridge(&endpoint.url));
    let site = Site::start(&[&sink, "", ""]);
    site.wait("bridge show out", |status| status["state"] == "paused");
    // This SUBACK shows that all nodes have caught up.
    site.subscribe(&reader());
    let mut publisher = site.cluster[2].v5("publisher");
    assert_eq!([0, 1, 2, 3].map(|number| publisher.publish("t/n", number.to_string(), 1)), [0, 0, 0, 0x97]);
    site.ctl("bridge remove out --yes");
    site.wait_dead("bridge_removed", 3);
    assert!(site.ctl("dead-letters show")[0]["arrived_at"].is_string());
}

#[test]
fn a_full_queue_refuses_messages_from_bridges_in_both_directions() {
    const REFUSE: &str = "[session]\nqueue_messages = 5\nqueue_overflow = 'refuse'\n";
    for pulls in [false, true] {
        let mut hub = remote_with_reader(REFUSE);
        let site = Site::start(&[&if pulls { String::new() } else { bridge_to(&hub) }]);
        if pulls {
            hub.reload(&(bridge_to(&site).replace("out 1", "in 1") + REFUSE), ALLOW);
            hub.wait("bridge show out", |status| status["state"] == "connected");
        }
        site.publish("t/n", 0..30);
        hub.wait_alert("queue_full", true);
        let mut client = hub.connect(&reader());
        let mut numbers = std::collections::BTreeSet::new();
        while numbers.len() < 30 {
            numbers.insert(client.expect_publish().text());
        }
    }
}
