//! The rate at which a backlog is sent, and the reaction to a remote that drops messages.

use super::refusing::{RemoteReaction, contains_text, start_scripted_remote};
use super::support::burst::publish_all;
use super::support::{Broker, Client, Connect, Mosquitto, Proxy, Publish, WAIT_TIMEOUT, Will, ms, wait_until};
use super::{bridge_queue_length, connect_subscriber, hub_bridge_config, start_bridged_broker, wait_for_bridge_state};
use std::ops::Range;
use std::time::Instant;

pub(crate) const RULES: &str = r##"["plant/# out 1"]"##;

/// Publishes each number as a message on `plant/a`.
#[track_caller]
pub(crate) fn publish_numbers(broker: &Broker, numbers: Range<usize>) {
    let messages = numbers.map(|number| Publish::new("plant/a", number.to_string()));
    assert_eq!(publish_all(&mut broker.v5("writer"), messages), 0);
}

#[track_caller]
pub(crate) fn expect_numbers(client: &mut Client, numbers: Range<usize>) {
    for number in numbers {
        client.expect_payload(number.to_string());
    }
}

/// Starts a broker whose paused bridge has `count` queued messages.
pub(crate) fn start_with_backlog(port: u16, count: usize, lines: &str) -> Broker {
    let site = start_bridged_broker(&hub_bridge_config(port, RULES, &format!("mode = 'paused'\n{lines}")));
    publish_numbers(&site, 0..count);
    site
}

/// Checks that the messages that `start` releases arrive no faster than 100 per second, after a burst of 25.
#[track_caller]
fn expect_paced(count: usize, start: impl FnOnce() -> Client) {
    let began = Instant::now();
    expect_numbers(&mut start(), 0..count);
    assert!(began.elapsed() >= ms(10 * (count as u64 - 30)), "{:?}", began.elapsed());
}

#[test]
fn a_backlog_is_paced_after_a_crash() {
    let hub = Broker::start();
    let link = Proxy::to(hub.port());
    link.down();
    let mut site = start_bridged_broker(&hub_bridge_config(link.port(), RULES, "catch_up_rate = 100"));
    publish_numbers(&site, 0..250);
    site.crash();
    expect_paced(250, || {
        let reader = connect_subscriber(hub.port(), "reader", &["plant/#"]);
        link.up();
        reader
    });
}

#[test]
fn new_messages_do_not_count_against_the_rate_and_a_new_rate_applies_at_once() {
    let hub = Broker::start();
    let site = start_with_backlog(hub.port(), 1_000, "catch_up_rate = 1");
    site.ctl_text(&["bridge", "resume", "hub"]);
    wait_for_bridge_state(&site, "1");
    site.wait_log(&["sending a backlog", "catch_up_rate", "seconds=1000"]);
    publish_numbers(&site, 0..900);
    wait_until("the backlog shrinks", WAIT_TIMEOUT, || bridge_queue_length(&site) < 1_000);
    assert!(bridge_queue_length(&site) > 500);
    site.ctl_text(&["bridge", "set", "hub", "catch_up_rate=unlimited"]);
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&site) == 0);
}

#[test]
fn a_replay_is_paced() {
    let hub = Broker::start();
    let lines = "catch_up_rate = 100\n[streams.history]\ntopics = ['plant/#']";
    let site = start_bridged_broker(&hub_bridge_config(hub.port(), RULES, lines));
    let mut reader = connect_subscriber(hub.port(), "reader", &["plant/#"]);
    publish_numbers(&site, 0..250);
    expect_numbers(&mut reader, 0..250);
    expect_paced(250, || {
        site.ctl_text(&["replay", "start", "hub", "plant/#", "--from", "-1h"]);
        reader
    });
}

#[test]
fn the_backlog_of_another_brokers_bridge_is_paced() {
    let broker = Broker::with(&["session.bridge_catch_up_rate=100"]);
    let bridge = Connect::v311("edge").persistent().will(Will::new("$SYS/broker/connection/edge/state", "0"));
    let mut client = bridge.open(&broker);
    client.subscribe("plant/#", 1);
    client.disconnect();
    publish_numbers(&broker, 0..250);
    expect_paced(250, || bridge.open(&broker));
}

#[test]
fn drops_at_mosquitto_lower_the_rate_and_raise_an_alert() {
    let remote = Mosquitto::with("sys_interval 1\nmax_queued_messages 200");
    let _stalled = connect_subscriber(remote.port(), "stalled", &["plant/#"]);
    let site = start_with_backlog(remote.port(), 3_000, "preset = 'mosquitto'");
    site.ctl_text(&["bridge", "resume", "hub"]);
    site.wait_log(&["the remote dropped messages", "rate=100"]);
    wait_until("there is an alert", WAIT_TIMEOUT, || site.ctl(&["alerts"]).contains("max_queued_messages"));
    // No rate helps a stalled client, so it does not delay the backlog of the others.
    site.wait_log(&["the remote dropped messages", "rate=300"]);
}

#[test]
fn a_remote_that_denies_its_drop_counter_gets_all_messages() {
    for denial in [RemoteReaction::Refuse(0x87), RemoteReaction::Silence, RemoteReaction::Close] {
        let (port, arrived) = start_scripted_remote(true, move |_, body| {
            if contains_text(body, "messages/dropped") { denial } else { RemoteReaction::Normal }
        });
        let site = start_with_backlog(port, 10, "preset = 'mosquitto'");
        site.ctl_text(&["bridge", "resume", "hub"]);
        for number in 0..10 {
            assert_eq!(arrived.recv_timeout(WAIT_TIMEOUT).unwrap().1, number.to_string());
        }
        assert!(!site.log().contains("rejected a subscription"));
    }
}

#[test]
fn the_backlog_of_a_site_is_paced_by_the_next_bridge() {
    let cloud = Broker::start();
    let hub = start_bridged_broker(&hub_bridge_config(cloud.port(), RULES, "catch_up_rate = 100"));
    wait_for_bridge_state(&hub, "1");
    let site = start_with_backlog(hub.port(), 250, "");
    // Only its age distinguishes the backlog from live traffic.
    std::thread::sleep(ms(2_100));
    expect_paced(250, || {
        let reader = connect_subscriber(cloud.port(), "reader", &["plant/#"]);
        site.ctl_text(&["bridge", "resume", "hub"]);
        reader
    });
}

#[test]
fn a_qos_2_backlog_reaches_the_bridge_of_mosquitto() {
    let site = Broker::start();
    let link = Proxy::to(site.port());
    let hub = Mosquitto::with(&super::mosquitto_bridge_config(link.port(), "topic plant/# in 2"));
    wait_until("the bridge has subscribed", WAIT_TIMEOUT, || hub.log().contains("Received SUBACK"));
    link.down();
    let (mut reader, mut writer) = (connect_subscriber(hub.port(), "reader", &["plant/#"]), site.v5("writer"));
    for number in 0..100 {
        writer.publish("plant/a", number.to_string(), 2);
    }
    link.up();
    expect_numbers(&mut reader, 0..100);
}
