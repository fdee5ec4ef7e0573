//! Acknowledged messages are delivered despite full queues, lowered limits, expiry and incomplete QoS flows.

use crate::support::wire::{self, PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, Will, ms, prop};
use std::time::Duration;

/// Returns the payloads of all messages that arrive until the connection is idle for 400 ms or closes.
pub(crate) fn read_payloads(client: &mut Client) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        match client.read_packet(ms(400)) {
            Read::Packet(Packet::Publish(message)) => texts.push(message.text()),
            Read::Packet(_) => {}
            Read::Timeout | Read::Closed => return texts,
        }
    }
}

/// Publishes the numbers at QoS 1 without waiting in between. Returns the payloads that the broker accepted.
pub(crate) fn publish_numbers(client: &mut Client, topic: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    let sent: Vec<(u16, String)> =
        numbers.map(|n| (client.send_publish(Publish::new(topic, n.to_string()).qos(1)), n.to_string())).collect();
    sent.into_iter().filter_map(|(id, text)| (client.wait_ack(PUBACK, id) < 0x80).then_some(text)).collect()
}

/// Creates an offline persistent session that is subscribed to `t`, and returns its CONNECT.
fn create_offline_subscriber(broker: &Broker, id: &str, qos: u8) -> Connect {
    let connect = Connect::v5(id).persistent();
    let mut client = connect.open(broker);
    client.subscribe("t", qos);
    client.disconnect();
    // This write is acknowledged only after all earlier operations are applied, including the disconnect.
    broker.v5("last").retain("nothing", "", 1);
    connect
}

fn expiring_message(text: &str) -> Publish {
    Publish::new("t", text).qos(1).prop(prop::message_expiry(1))
}

/// Longer than the lifetime of an `expiring_message`, plus the time that the broker needs to notice the expiry.
const EXPIRY_WAIT: Duration = ms(1_500);

#[test]
fn in_flight_messages_are_never_dropped() {
    let broker = Broker::with(&["session.queue_messages=10"]);
    for qos in [1, 2] {
        let connect = Connect::v5("reader").persistent().manual();
        let mut reader = connect.open(&broker);
        reader.subscribe("t", qos);
        let mut publisher = broker.v5("p");
        for n in 0..50 {
            publisher.publish("t", n.to_string(), qos);
        }
        let sent: Vec<Publish> = (0..50).map(|_| reader.expect_publish()).collect();
        reader.rst();
        for n in 50..100 {
            publisher.publish("t", n.to_string(), qos);
        }
        let mut reader = connect.open(&broker);
        for before in sent {
            let again = reader.expect_publish();
            assert_eq!((again.text(), again.id, again.dup), (before.text(), before.id, true), "QoS {qos}");
            reader.ack(if qos == 1 { PUBACK } else { PUBREC }, again.id);
        }
        reader.fin();
        Connect::v5("reader").clean(true).open(&broker).disconnect();
    }
}

#[test]
fn full_session_and_group_queues_refuse_the_excess_of_a_burst() {
    let broker = Broker::with(&["session.queue_messages=10", "session.queue_overflow=refuse"]);
    let reader = create_offline_subscriber(&broker, "reader", 1);
    let mut member = Connect::v5("member").persistent().open(&broker);
    member.subscribe("$share/g/work", 1);
    member.disconnect();
    let mut publisher = broker.v5("p");
    for topic in ["t", "work"] {
        assert_eq!(publish_numbers(&mut publisher, topic, 0..200).len(), 10, "{topic}");
    }
    assert_eq!(read_payloads(&mut reader.open(&broker)).len(), 10);
    assert_eq!(read_payloads(&mut Connect::v5("member").persistent().open(&broker)).len(), 10);
    assert_eq!(publish_numbers(&mut publisher, "t", 0..5).len(), 5, "there is room again");
}

#[test]
fn queue_limits_apply_to_qos_0() {
    for limit in ["session.queue_messages=10", "limits.queued_messages_total=10"] {
        let broker = Broker::with(&[limit, "session.queue_overflow=refuse", "session.queue_qos0=true"]);
        let reader = create_offline_subscriber(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        for n in 0..200 {
            publisher.publish("t", n.to_string(), 0);
        }
        assert_eq!(publisher.publish("t", "one more", 1), 0x97, "{limit}");
        assert_eq!(read_payloads(&mut reader.open(&broker)).len(), 10, "{limit}");
    }
}

#[test]
fn a_refused_message_is_neither_delivered_nor_retained() {
    let broker = Broker::with(&["session.queue_messages=1", "session.queue_overflow=refuse"]);
    create_offline_subscriber(&broker, "reader", 1);
    let mut publisher = broker.v5("p");
    assert_eq!(publisher.retain("t", "old", 1), 0, "it fills the queue");
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("t", 1);
    watcher.expect_payload("old");
    assert_eq!(publisher.retain("t", "new", 1), 0x97);
    watcher.expect_nothing();
    let mut late = broker.v5("late");
    late.subscribe("t", 1);
    late.expect_payload("old");
}

/// Publishes a message that must be refused, and returns the reason string of the refusal.
fn publish_and_get_refusal_reason(client: &mut Client, publish: Publish) -> Option<String> {
    let id = client.send_publish(publish);
    client.recv_where("a refusal", |packet| match packet {
        Packet::Ack { id: acked_id, code: 0x97, props, .. } if *acked_id == id => {
            Some(wire::text(props, prop::REASON_STRING).map(str::to_owned))
        }
        _ => None,
    })
}

#[test]
fn a_refusal_names_the_exceeded_limit() {
    for (limit, setting) in [
        ("session.queue_messages=1", "session.queue_messages"),
        ("session.queue_bytes=1KiB", "session.queue_bytes"),
        ("limits.queued_messages_total=1", "limits.queued_messages_total"),
        ("limits.retained_bytes=1KiB", "limits.retained_bytes"),
    ] {
        let broker = Broker::with(&[limit, "session.queue_overflow=refuse"]);
        create_offline_subscriber(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        publisher.publish("t", "fills a queue of one", 1);
        let large = || Publish::new("t", "x".repeat(2_000)).retain();
        for qos in [1, 2] {
            let reason = publish_and_get_refusal_reason(&mut publisher, large().qos(qos));
            assert_eq!(reason, Some(format!("limit reached: {setting}")));
        }
        broker.wait_log(&["refused", "PUBLISH", &format!("setting=\"{setting}\"")]);
        for short in [prop::request_problem(0), prop::maximum_packet_size(20)] {
            let mut client = Connect::v5("short").prop(short).open(&broker);
            assert_eq!(
                publish_and_get_refusal_reason(&mut client, large().qos(1)),
                None,
                "[MQTT-3.1.2-29], [MQTT-3.4.2-2]"
            );
        }
    }
}

#[test]
fn a_full_queue_does_not_keep_a_will_from_other_subscribers() {
    let broker = Broker::with(&["session.queue_messages=1", "session.queue_overflow=refuse"]);
    create_offline_subscriber(&broker, "reader", 1);
    broker.v5("p").publish("t", "fills the queue", 1);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("t", 1);
    Connect::v5("device").will(Will::new("t", "gone").qos(1)).open(&broker).rst();
    watcher.expect_payload("gone");
}

#[test]
fn changed_queue_limits_apply_to_offline_sessions() {
    let config = |session: &str| {
        format!("[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n\n[session]\n{session}\n")
    };
    for before in ["queue_messages = 1000", "queue_messages = 10\nqueue_overflow = \"refuse\""] {
        let mut broker = Broker::configured(&config(before), &[]);
        let reader = create_offline_subscriber(&broker, "reader", 1);
        broker.configure(&config("queue_messages = 10"));
        broker.restart();
        assert_eq!(publish_numbers(&mut broker.v5("p"), "t", 0..200).len(), 200, "{before}");
        assert_eq!(read_payloads(&mut reader.open(&broker)).len(), 10, "{before}");
    }
}

#[test]
fn expired_messages_do_not_count_against_the_queue_limit() {
    for (policy, unexpiring) in [("drop_oldest", 5), ("drop_newest", 0), ("refuse", 0)] {
        let broker = Broker::with(&["session.queue_messages=10", &format!("session.queue_overflow={policy}")]);
        let reader = create_offline_subscriber(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        publish_numbers(&mut publisher, "t", 0..unexpiring);
        for _ in unexpiring..10 {
            publisher.publish_as(expiring_message("short-lived"));
        }
        std::thread::sleep(EXPIRY_WAIT);
        assert_eq!(publish_numbers(&mut publisher, "t", unexpiring..10).len(), 10 - unexpiring, "{policy}");
        let all: Vec<String> = (0..10).map(|n| n.to_string()).collect();
        assert_eq!(read_payloads(&mut reader.open(&broker)), all, "{policy}");
    }
}

#[test]
fn a_transient_client_is_disconnected_rather_than_left_without_a_message() {
    let broker = Broker::with(&["session.transient_queue_bytes=10KiB", "session.queue_overflow=refuse"]);
    let mut reader = Connect::v5("reader").receive_maximum(1).manual().open(&broker);
    reader.subscribe("t", 1);
    let mut publisher = broker.v5("p");
    publisher.publish("t", "in hand", 1);
    reader.expect_payload("in hand");
    publisher.publish("t", "x".repeat(20_000), 1);
    reader.expect_disconnect(&[0x97]);
}

#[test]
fn qos_0_does_not_overtake_queued_qos_0() {
    let broker = Broker::with(&["session.queue_qos0=true"]);
    let connect = Connect::v5("reader").persistent();
    let mut reader = connect.open(&broker);
    reader.subscribe_many(&[("t", 0), ("first", 1)], &[]);
    reader.disconnect();
    let mut publisher = broker.v5("p");
    publisher.publish("first", "a", 1);
    publisher.publish("first", "b", 1);
    for n in 0..3 {
        publisher.publish("t", n.to_string(), 0);
    }
    publisher.publish("first", "c", 1);
    let mut reader = connect.receive_maximum(1).manual().open(&broker);
    let in_flight = reader.expect_payload("a");
    publisher.publish("t", "3", 0);
    publisher.ping();
    reader.ack(PUBACK, in_flight.id);
    let mut order = Vec::new();
    while order.len() < 6 {
        let message = reader.expect_publish();
        if message.qos == 1 {
            reader.ack(PUBACK, message.id);
        }
        order.push(message.text());
    }
    assert_eq!(order, ["b", "0", "1", "2", "c", "3"]);
}

#[test]
fn packets_in_one_segment_are_processed_in_order() {
    let broker = Broker::start();
    let mut client = broker.v5("c");
    client.publish("t", "before", 1);
    let mut segment = crate::support::hex("82 07 0001 00 0001 74 01");
    segment.extend(Publish::new("t", "subscribed").qos(1).id(2).encode(5));
    segment.extend(crate::support::hex("a2 06 0003 00 0001 74"));
    segment.extend(Publish::new("t", "unsubscribed").qos(1).id(4).encode(5));
    client.send(&segment);
    assert_eq!(read_payloads(&mut client), ["subscribed"]);
}

#[test]
fn retained_messages_wait_for_room_in_a_small_queue() {
    let broker = Broker::with(&["session.queue_messages=10"]);
    let mut publisher = broker.v5("p");
    for n in 0..100 {
        publisher.retain(&format!("t/{n}"), "x", 1);
    }
    for window in [3, 100] {
        let mut reader = Connect::v5("reader").expiry(60).receive_maximum(window).open(&broker);
        reader.subscribe("t/#", 1);
        assert_eq!(read_payloads(&mut reader).len(), 100, "{window} at a time");
        reader.disconnect();
    }
}

#[test]
fn retained_messages_may_not_grow_beyond_their_limit() {
    let broker = Broker::with(&["limits.retained_bytes=10KiB"]);
    let mut publisher = broker.v5("p");
    for n in 0..20 {
        assert_eq!(publisher.retain(&format!("t/{n}"), "x", 1), 0);
        assert_eq!(publisher.retain(&format!("t/{n}"), "x".repeat(20_000), 1), 0x97);
    }
    let mut late = broker.v5("late");
    late.subscribe("t/0", 1);
    late.expect_payload("x");
}

#[test]
fn an_in_flight_identifier_is_not_reused_after_wraparound() {
    let broker = Broker::with(&["session.queue_messages=10"]);
    let connect = Connect::v5("reader").persistent().manual();
    let mut reader = connect.open(&broker);
    reader.subscribe("t", 2);
    let mut publisher = broker.v5("p");
    publisher.publish("t", "first", 2);
    let first = reader.expect_payload("first");
    reader.rst();
    // Publish enough messages for the packet identifiers to wrap around.
    for start in (0..65_600).step_by(400) {
        publish_numbers(&mut publisher, "t", start..start + 400);
    }
    let mut reader = connect.open(&broker);
    let again = reader.expect_payload("first");
    assert_eq!((again.id, again.dup), (first.id, true));
    // Until the flow completes, the client would treat another message with this identifier as a duplicate
    // [MQTT-4.3.3-10].
    let mut last = String::new();
    while let Read::Packet(Packet::Publish(other)) = reader.read_packet(ms(400)) {
        assert_ne!(other.id, first.id);
        reader.ack(PUBACK, other.id);
        last = other.text();
    }
    assert_eq!(last, "65599", "the others go on meanwhile");
    reader.ack(PUBREC, first.id);
    reader.expect_ack(PUBREL, first.id);
    reader.ack(PUBCOMP, first.id);
    reader.expect_nothing();
}

#[test]
fn messages_downgraded_to_qos_0_respect_the_queue_limit_and_order() {
    let broker =
        Broker::with(&["session.queue_messages=10", "session.queue_overflow=refuse", "session.queue_qos0=true"]);
    let connect = create_offline_subscriber(&broker, "reader", 0);
    assert_eq!(publish_numbers(&mut broker.v5("p"), "t", 0..50).len(), 50, "QoS 0 is never refused");
    assert_eq!(read_payloads(&mut connect.open(&broker)).len(), 10);

    let broker = Broker::with(&["session.queue_qos0=true"]);
    let (connect, mut publisher) = (create_offline_subscriber(&broker, "reader", 0), broker.v5("p"));
    let mut all: Vec<String> =
        (0..6).flat_map(|part| publish_numbers(&mut publisher, "t", part * 500..part * 500 + 500)).collect();
    let mut reader = connect.open(&broker);
    all.extend(publish_numbers(&mut publisher, "t", 3_000..3_010));
    assert!(read_payloads(&mut reader) == all);
}
