//! A hub slows an incoming bridge for a subscriber that is behind, within bounds.

use super::catch_up::{expect_numbers, start_with_backlog};
use super::support::cluster::Cluster;
use super::support::{Broker, Client, Connect, Publish, Will, ms, secs, wait_until};
use super::{bridge_queue_length, connect_subscriber, hub_bridge_config, publish, start_bridged_broker};

const SMALL_QUEUES: [&str; 2] = ["session.transient_queue_messages=400", "session.queue_messages=400"];
const BACKLOG: usize = 1_200;
const SLOWING_LOG_LINE: &str = "slowing an incoming bridge";

fn subscribe(broker: &Broker, connect: Connect, filter: &str) -> Client {
    let mut client = connect.receive_maximum(10).open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

/// Sends a backlog to `entry` for each kind of queue, and reads it slowly at `exit`.
fn check_each_kind_of_queue(entry: &Broker, exit: &Broker) {
    for filter in ["plant/#", "$share/group/plant/#"] {
        for connect in [Connect::v5("clean"), Connect::v5("persistent").persistent()] {
            let mut reader = subscribe(exit, connect, filter);
            let site = start_with_backlog(entry.port(), BACKLOG, "");
            site.ctl_text(&["bridge", "resume", "hub"]);
            for number in 0..BACKLOG {
                reader.expect_payload(number.to_string());
                // The time that the consumer needs for one message.
                std::thread::sleep(ms(2));
            }
            reader.unsubscribe(filter);
        }
    }
    entry.wait_log(&[SLOWING_LOG_LINE]);
}

#[test]
fn a_slow_subscriber_gets_a_backlog_that_exceeds_its_queue() {
    let hub = Broker::with(&SMALL_QUEUES);
    check_each_kind_of_queue(&hub, &hub);
}

#[test]
fn a_slow_subscriber_on_another_node_gets_a_backlog_that_exceeds_its_queue() {
    let hub = Cluster::start_with_settings(3, &SMALL_QUEUES);
    check_each_kind_of_queue(&hub[0], &hub[1]);
}

#[test]
fn a_stalled_subscriber_does_not_stop_a_site() {
    let hub = Broker::with(&SMALL_QUEUES);
    let _stalled = subscribe(&hub, Connect::v5("stalled"), "plant/#");
    let site = start_with_backlog(hub.port(), BACKLOG, "");
    site.ctl_text(&["bridge", "resume", "hub"]);
    hub.wait_log(&[SLOWING_LOG_LINE, "stalled"]);
    wait_until("there is an alert", secs(100), || hub.ctl(&["alerts"]).contains("is slowed"));
    wait_until("the site's queue is empty", secs(100), || bridge_queue_length(&site) == 0);
}

#[test]
fn a_bridge_with_other_topics_is_not_slowed() {
    let hub = Broker::with(&SMALL_QUEUES);
    let _stalled = subscribe(&hub, Connect::v5("stalled"), "plant/#");
    let mut reader = connect_subscriber(hub.port(), "reader", &["other"]);
    let other = start_bridged_broker(&hub_bridge_config(hub.port(), "['other out 1']", ""));
    let site = start_with_backlog(hub.port(), BACKLOG, "");
    site.ctl_text(&["bridge", "resume", "hub"]);
    hub.wait_log(&[SLOWING_LOG_LINE]);
    (0..3).for_each(|number| publish(other.port(), "other", &number.to_string(), 1));
    expect_numbers(&mut reader, 0..3);
    assert_eq!(hub.log().matches(SLOWING_LOG_LINE).count(), 1);
}

#[test]
fn another_product_is_not_slowed_for_a_subscriber_that_was_already_behind() {
    let hub = Broker::with(&SMALL_QUEUES);
    let _stalled = subscribe(&hub, Connect::v5("stalled"), "plant/#");
    super::catch_up::publish_numbers(&hub, 0..300);
    let mut bridge = Connect::v311("edge").will(Will::new("$SYS/broker/connection/edge/state", "0")).open(&hub);
    super::support::burst::publish_all(&mut bridge, (0..20).map(|number| Publish::new("plant/b", number.to_string())));
    assert!(!hub.log().contains(SLOWING_LOG_LINE));
}
