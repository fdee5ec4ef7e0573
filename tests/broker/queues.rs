//! Full queues, lowered limits, expired and half-sent messages: what was acknowledged is delivered.

use crate::support::wire::{self, PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, Will, ms, prop};
use std::time::Duration;

/// The texts of all messages that come until nothing has for a while.
pub(crate) fn texts(client: &mut Client) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        match client.read_packet(ms(400)) {
            Read::Packet(Packet::Publish(message)) => texts.push(message.text()),
            Read::Packet(_) => {}
            Read::Timeout | Read::Closed => return texts,
        }
    }
}

/// Publishes the numbers at QoS 1 without waiting in between; gives those that were taken.
pub(crate) fn pour(client: &mut Client, topic: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    let sent: Vec<(u16, String)> =
        numbers.map(|n| (client.send_publish(Publish::new(topic, n.to_string()).qos(1)), n.to_string())).collect();
    sent.into_iter().filter_map(|(id, text)| (client.wait_ack(PUBACK, id) < 0x80).then_some(text)).collect()
}

/// A persistent client that has subscribed to `t` and is away.
fn away(broker: &Broker, id: &str, qos: u8) -> Connect {
    let connect = Connect::v5(id).persistent();
    let mut client = connect.open(broker);
    client.subscribe("t", qos);
    client.disconnect();
    // Acknowledged when what came before is applied: the end of the connection too.
    broker.v5("last").retain("nothing", "", 1);
    connect
}

fn expiring(text: &str) -> Publish {
    Publish::new("t", text).qos(1).prop(prop::message_expiry(1))
}

/// Longer than such a message lives, with the time until somebody looks.
const EXPIRY: Duration = ms(1_500);

#[test]
fn what_was_sent_and_not_acknowledged_is_never_dropped() {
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
fn a_full_queue_refuses_what_comes_at_once_and_through_a_group() {
    let broker = Broker::with(&["session.queue_messages=10", "session.queue_overflow=refuse"]);
    let reader = away(&broker, "reader", 1);
    let mut member = Connect::v5("member").persistent().open(&broker);
    member.subscribe("$share/g/work", 1);
    member.disconnect();
    let mut publisher = broker.v5("p");
    for topic in ["t", "work"] {
        assert_eq!(pour(&mut publisher, topic, 0..200).len(), 10, "{topic}");
    }
    assert_eq!(texts(&mut reader.open(&broker)).len(), 10);
    assert_eq!(texts(&mut Connect::v5("member").persistent().open(&broker)).len(), 10);
    assert_eq!(pour(&mut publisher, "t", 0..5).len(), 5, "there is room again");
}

#[test]
fn messages_of_qos_0_keep_to_the_limits_too() {
    for limit in ["session.queue_messages=10", "limits.queued_messages_total=10"] {
        let broker = Broker::with(&[limit, "session.queue_overflow=refuse", "session.queue_qos0=true"]);
        let reader = away(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        for n in 0..200 {
            publisher.publish("t", n.to_string(), 0);
        }
        assert_eq!(publisher.publish("t", "one more", 1), 0x97, "{limit}");
        assert_eq!(texts(&mut reader.open(&broker)).len(), 10, "{limit}");
    }
}

#[test]
fn a_refused_message_has_changed_nothing() {
    let broker = Broker::with(&["session.queue_messages=1", "session.queue_overflow=refuse"]);
    away(&broker, "reader", 1);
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

/// The reason string of a refused message.
fn reason_string(client: &mut Client, publish: Publish) -> Option<String> {
    let id = client.send_publish(publish);
    client.recv_where("a refusal", |packet| match packet {
        Packet::Ack { id: of, code: 0x97, props, .. } if *of == id => {
            Some(wire::text(props, prop::REASON_STRING).map(str::to_owned))
        }
        _ => None,
    })
}

#[test]
fn a_refusal_names_the_limit_that_decided() {
    for (limit, setting) in [
        ("session.queue_messages=1", "session.queue_messages"),
        ("session.queue_bytes=1KiB", "session.queue_bytes"),
        ("limits.queued_messages_total=1", "limits.queued_messages_total"),
        ("limits.retained_bytes=1KiB", "limits.retained_bytes"),
    ] {
        let broker = Broker::with(&[limit, "session.queue_overflow=refuse"]);
        away(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        publisher.publish("t", "fills a queue of one", 1);
        let large = || Publish::new("t", "x".repeat(2_000)).retain();
        for qos in [1, 2] {
            let reason = reason_string(&mut publisher, large().qos(qos));
            assert_eq!(reason, Some(format!("limit reached: {setting}")));
        }
        broker.wait_log(&["refused", "PUBLISH", &format!("setting=\"{setting}\"")]);
        for short in [prop::request_problem(0), prop::maximum_packet_size(20)] {
            let mut client = Connect::v5("short").prop(short).open(&broker);
            assert_eq!(reason_string(&mut client, large().qos(1)), None, "[MQTT-3.1.2-29], [MQTT-3.4.2-2]");
        }
    }
}

#[test]
fn a_will_reaches_all_who_have_room() {
    let broker = Broker::with(&["session.queue_messages=1", "session.queue_overflow=refuse"]);
    away(&broker, "reader", 1);
    broker.v5("p").publish("t", "fills the queue", 1);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("t", 1);
    Connect::v5("device").will(Will::new("t", "gone").qos(1)).open(&broker).rst();
    watcher.expect_payload("gone");
}

#[test]
fn the_limits_of_today_hold_for_those_who_are_away() {
    let config = |session: &str| {
        format!("[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n\n[session]\n{session}\n")
    };
    for before in ["queue_messages = 1000", "queue_messages = 10\nqueue_overflow = \"refuse\""] {
        let mut broker = Broker::configured(&config(before), &[]);
        let reader = away(&broker, "reader", 1);
        broker.configure(&config("queue_messages = 10"));
        broker.restart();
        assert_eq!(pour(&mut broker.v5("p"), "t", 0..200).len(), 200, "{before}");
        assert_eq!(texts(&mut reader.open(&broker)).len(), 10, "{before}");
    }
}

#[test]
fn expired_messages_keep_no_place() {
    for (policy, lasting) in [("drop_oldest", 5), ("drop_newest", 0), ("refuse", 0)] {
        let broker = Broker::with(&["session.queue_messages=10", &format!("session.queue_overflow={policy}")]);
        let reader = away(&broker, "reader", 1);
        let mut publisher = broker.v5("p");
        pour(&mut publisher, "t", 0..lasting);
        for _ in lasting..10 {
            publisher.publish_as(expiring("short-lived"));
        }
        std::thread::sleep(EXPIRY);
        assert_eq!(pour(&mut publisher, "t", lasting..10).len(), 10 - lasting, "{policy}");
        let all: Vec<String> = (0..10).map(|n| n.to_string()).collect();
        assert_eq!(texts(&mut reader.open(&broker)), all, "{policy}");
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
fn messages_of_qos_0_stay_behind_those_that_wait() {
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
    let in_hand = reader.expect_payload("a");
    publisher.publish("t", "3", 0);
    publisher.ping();
    reader.ack(PUBACK, in_hand.id);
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
fn packets_of_one_segment_act_in_their_order() {
    let broker = Broker::start();
    let mut client = broker.v5("c");
    client.publish("t", "before", 1);
    let mut segment = crate::support::hex("82 07 0001 00 0001 74 01");
    segment.extend(Publish::new("t", "subscribed").qos(1).id(2).encode(5));
    segment.extend(crate::support::hex("a2 06 0003 00 0001 74"));
    segment.extend(Publish::new("t", "unsubscribed").qos(1).id(4).encode(5));
    client.send(&segment);
    assert_eq!(texts(&mut client), ["subscribed"]);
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
        assert_eq!(texts(&mut reader).len(), 100, "{window} at a time");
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
fn a_half_sent_message_keeps_its_identifier_from_all_others() {
    let broker = Broker::with(&["session.queue_messages=10"]);
    let connect = Connect::v5("reader").persistent().manual();
    let mut reader = connect.open(&broker);
    reader.subscribe("t", 2);
    let mut publisher = broker.v5("p");
    publisher.publish("t", "first", 2);
    let first = reader.expect_payload("first");
    reader.rst();
    // All identifiers go by once.
    for start in (0..65_600).step_by(400) {
        pour(&mut publisher, "t", start..start + 400);
    }
    let mut reader = connect.open(&broker);
    let again = reader.expect_payload("first");
    assert_eq!((again.id, again.dup), (first.id, true));
    // Until the exchange is over, another message with its identifier would be taken for a repetition [MQTT-4.3.3-10].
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
fn copies_that_a_subscription_lowers_to_qos_0_keep_the_limit_and_their_order() {
    let broker =
        Broker::with(&["session.queue_messages=10", "session.queue_overflow=refuse", "session.queue_qos0=true"]);
    let connect = away(&broker, "reader", 0);
    assert_eq!(pour(&mut broker.v5("p"), "t", 0..50).len(), 50, "QoS 0 is never refused");
    assert_eq!(texts(&mut connect.open(&broker)).len(), 10);

    let broker = Broker::with(&["session.queue_qos0=true"]);
    let (connect, mut publisher) = (away(&broker, "reader", 0), broker.v5("p"));
    let mut all: Vec<String> =
        (0..6).flat_map(|part| pour(&mut publisher, "t", part * 500..part * 500 + 500)).collect();
    let mut reader = connect.open(&broker);
    all.extend(pour(&mut publisher, "t", 3_000..3_010));
    assert!(texts(&mut reader) == all);
}
