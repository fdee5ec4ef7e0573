//! One message never blocks a queue, and an unreliable network makes no dead letters.

use super::catch_up::{RULES, publish_numbers, start_with_backlog};
use super::misbehaving::{read_packet, start_fake_remote};
use super::refusing::{RemoteReaction, contains_text, start_scripted_remote};
use super::support::burst::offline_subscriber;
use super::support::wire::packet;
use super::support::{Broker, Connect, Mosquitto, Proxy, Publish, WAIT_TIMEOUT, Will, ms, prop, secs, wait_until};
use super::{bridge_queue_length, connect_subscriber, hub_bridge_config, start_bridged_broker};
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

fn dead_letter_count(broker: &Broker) -> u64 {
    let queues = broker.ctl_json(&["dead-letters", "list"]);
    queues.as_array().unwrap().iter().map(|queue| queue["messages"].as_u64().unwrap()).sum()
}

#[test]
fn any_failure_code_of_a_remote_rejects_only_its_message() {
    for (qos, code) in [(1, 0x95), (2, 0x95), (1, 0xff)] {
        let (port, arrived) = start_scripted_remote(true, move |_, body| {
            if contains_text(body, "unwanted") { RemoteReaction::Refuse(code) } else { RemoteReaction::Normal }
        });
        let site = start_bridged_broker(&hub_bridge_config(port, "['plant/# out 2']", ""));
        site.v5("first").publish("plant/a", "unwanted", qos);
        publish_numbers(&site, 0..3);
        wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&site) == 0);
        assert_eq!(Vec::from_iter(arrived.try_iter().map(|(_, text)| text)), ["unwanted", "0", "1", "2"]);
        assert_eq!(dead_letter_count(&site), 1);
    }
}

#[test]
fn any_failure_code_of_a_subscriber_rejects_only_its_message() {
    let broker = Broker::start();
    let mut reader = Connect::v5("reader").persistent().receive_maximum(1).manual().open(&broker);
    reader.subscribe("plant/#", 2);
    for (qos, first_byte, code) in [(1, 0x40, 0x95), (2, 0x50, 0x95), (1, 0x40, 0xff)] {
        broker.v5("writer").publish("plant/a", "unwanted", qos);
        let [high, low] = reader.expect_payload("unwanted").id.to_be_bytes();
        reader.send(&packet(first_byte, &[high, low, code]));
    }
    reader.ping();
    wait_until("the messages are dead letters", WAIT_TIMEOUT, || dead_letter_count(&broker) == 3);
}

#[test]
fn an_incoming_bridge_that_loses_connections_during_a_large_message_still_gets_it() {
    let broker = Broker::start();
    let bridge = Connect::v311("edge").persistent().manual().will(Will::new("$SYS/broker/connection/edge/state", "0"));
    let (mut client, payload) = (bridge.open(&broker), vec![b'x'; 10_000]);
    client.subscribe("plant/#", 1);
    broker.v5("camera").publish("plant/photo", &payload, 1);
    for failures in 1..=6 {
        if failures == 3 {
            assert_eq!(client.bytes_until_closed().len(), 3, "the test for a size limit sends only a header");
        } else {
            client.expect_payload(&payload);
        }
        client.rst();
        wait_until("the broker notices the failure", WAIT_TIMEOUT, || {
            broker.log().matches(r#"disconnected client="edge""#).count() == failures
        });
        client = bridge.open(&broker);
    }
    client.expect_payload(&payload);
    assert_eq!(dead_letter_count(&broker), 0);
}

#[test]
fn a_subscriber_that_twice_disconnects_at_a_control_character_gets_it_escaped() {
    for (setting, third_value) in [("bridges", "a%0Ab"), ("never", "a\nb")] {
        let broker = Broker::with(&[&format!("mqtt.escape_properties={setting}")]);
        offline_subscriber(&broker, "reader", "plant/#");
        broker.v5("writer").publish_as(Publish::new("plant/a", "odd").qos(1).retain().prop(prop::user("note", "a\nb")));
        // The second client gets a new ID and the retained message each time, like `mosquitto_sub` by default.
        for connect in [Connect::v5("reader").persistent().manual(), Connect::v5("").manual()] {
            for value in ["a\nb", "a\nb", third_value] {
                let mut client = connect.open(&broker);
                if !client.session_present {
                    client.subscribe("plant/#", 1);
                }
                assert!(client.expect_payload("odd").props.contains(&prop::user("note", value)), "{setting} {value}");
                client.send(&[0xe0, 1, 0x81]);
                client.expect_closed();
            }
        }
    }
}

#[test]
fn a_subscriber_that_acknowledges_control_characters_keeps_getting_them() {
    let broker = Broker::start();
    for _ in 0..4 {
        let mut client = broker.v5("reader");
        client.subscribe("plant/#", 1);
        broker.v5("writer").publish_as(Publish::new("plant/a", "odd").qos(1).prop(prop::user("note", "a\nb")));
        assert!(client.expect_payload("odd").props.contains(&prop::user("note", "a\nb")));
        client.ping();
        client.rst();
    }
}

#[test]
fn a_network_that_interrupts_every_long_transfer_makes_no_dead_letter() {
    let hub = Mosquitto::start();
    let mut reader = connect_subscriber(hub.port(), "reader", &["plant/photo"]);
    let link = Proxy::to(hub.port());
    link.limit_bandwidth(8_000);
    let site = start_bridged_broker(&hub_bridge_config(link.port(), RULES, ""));
    site.v5("camera").publish("plant/photo", vec![b'x'; 1_000_000], 1);
    publish_numbers(&site, 0..20);
    let mut connection = (0, Instant::now());
    wait_until("the bridge has examined the large message", secs(120), || {
        if link.accepted() != connection.0 {
            connection = (link.accepted(), Instant::now());
        } else if connection.1.elapsed() > ms(400) {
            link.cut();
        }
        connection.0 > 10
    });
    link.limit_bandwidth(0);
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&site) == 0);
    assert_eq!(dead_letter_count(&site), 0);
    assert_eq!(reader.expect_publish().payload.len(), 1_000_000);
}

#[test]
fn a_network_that_fails_after_some_bytes_makes_no_dead_letter() {
    let (bytes, connections) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&connections);
    let (port, _arrived) = start_scripted_remote(true, move |first, body| {
        if first >> 4 == 1 {
            bytes.store(0, Ordering::SeqCst);
            counted.fetch_add(1, Ordering::SeqCst);
        }
        let is_beyond = bytes.fetch_add(body.len(), Ordering::SeqCst) + body.len() > 20_000;
        if is_beyond && counted.load(Ordering::SeqCst) <= 10 { RemoteReaction::Close } else { RemoteReaction::Normal }
    });
    let site = start_bridged_broker(&hub_bridge_config(port, RULES, ""));
    site.v5("camera").publish("plant/photo", vec![b'x'; 50_000], 1);
    publish_numbers(&site, 0..20);
    wait_until("the queue is empty", secs(120), || bridge_queue_length(&site) == 0);
    assert_eq!(dead_letter_count(&site), 0);
    assert!(connections.load(Ordering::SeqCst) > 10);
}

#[test]
fn a_bad_message_is_found_although_the_acknowledgements_before_it_are_lost() {
    let (port, connections) = start_fake_remote(|mut stream, _| {
        while let Some((first, body)) = read_packet(&mut stream) {
            // A reset discards the acknowledgements of the messages that were sent together with the bad one.
            let mut unread = [0; 4_096];
            stream.set_nonblocking(true).unwrap();
            let count = stream.peek(&mut unread).unwrap_or(0);
            stream.set_nonblocking(false).unwrap();
            let answer = match first >> 4 {
                _ if contains_text(&[&body, &unread[..count]].concat(), "unwanted") => return,
                1 => packet(0x20, &[0, 0]),
                3 => packet(0x40, &body[2 + usize::from(body[1])..][..2]),
                12 => packet(0xd0, &[]),
                _ => return,
            };
            let _ = stream.write_all(&answer);
        }
    });
    let site = start_with_backlog(port, 15, "version = '3.1.1'\nnotifications = false");
    site.v5("camera").publish("plant/photo", "unwanted", 1);
    publish_numbers(&site, 15..20);
    site.ctl_text(&["bridge", "resume", "hub"]);
    wait_until("the queue is empty", secs(60), || bridge_queue_length(&site) == 0);
    assert_eq!(dead_letter_count(&site), 1);
    assert!(connections.load(Ordering::SeqCst) < 25, "{connections:?}");
}
