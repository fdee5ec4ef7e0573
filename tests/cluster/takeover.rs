//! A client that connects to another node keeps its session.

use crate::checker::{self, Delivery, History, PublisherHistory, SubscriberHistory, ViolationCounts};
use crate::support::persist::{Publisher, Subscriber};
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Client, Connect, Packet, Publish, V5, ms, secs};
use crate::{Cluster, connect_subscriber, create_offline_session};
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn a_takeover_at_another_node_resumes_the_session() {
    let cluster = Cluster::start(3);
    let kinds = [
        ("clean 4", Connect::v311("clean 4"), false),
        ("kept 4", Connect::v311("kept 4").persistent(), true),
        ("clean 5", Connect::v5("clean 5"), false),
        ("kept 5", Connect::v5("kept 5").persistent(), true),
        ("begun anew 5", Connect::v5("begun anew 5").expiry(300), false),
        // Without an expiry interval the session ends with its connection, whatever the next one requests.
        ("not clean, no expiry", Connect::v5("not clean, no expiry").clean(false), false),
    ];
    for (name, connect, resumes) in kinds {
        let mut old = connect_subscriber(&cluster, 0, &connect, &format!("t/{name}"));
        assert!(!old.session_present, "{name}");
        for node in [1, 2, 0, 2] {
            let mut new = connect.open(&cluster[node]);
            assert_eq!(new.session_present, resumes, "{name} at {node}");
            // The new connection takes over, regardless of its node.
            old.expect_disconnect(&[0x8e]);
            if !resumes {
                cluster[0].v5("publishes").publish(&format!("t/{name}"), "lost", 1);
                new.expect_nothing();
                assert_eq!(new.subscribe(&format!("t/{name}"), 2), 2, "{name} at {node}");
            }
            cluster[1].v5("publishes").publish(&format!("t/{name}"), format!("at {node}"), 2);
            new.expect_payload(format!("at {node}"));
            old = new;
        }
        old.disconnect();
    }
}

#[test]
fn a_clean_start_deletes_the_session_at_every_node() {
    let cluster = Cluster::start(3);
    let connect = Connect::v5("theirs").persistent();
    create_offline_session(&cluster, 0, &connect, "t");
    cluster[1].v5("publishes").publish("t", "queued", 1);
    let clean = connect.clone().clean(true).expiry(0).open(&cluster[1]);
    assert!(!clean.session_present);
    clean.disconnect();
    for node in [2, 0] {
        let mut client = Connect::v5("theirs").clean(false).open(&cluster[node]);
        assert!(!client.session_present);
        client.expect_nothing();
        client.disconnect();
    }
}

#[test]
fn an_expired_session_is_deleted_at_every_node() {
    let cluster = Cluster::start(3);
    let connect = Connect::v5("short").clean(false).expiry(1);
    create_offline_session(&cluster, 0, &connect, "t");
    crate::support::wait_until("the session has expired", crate::WAIT_TIMEOUT, || {
        let mut client = cluster[1].v5("publishes");
        let code = client.publish("t", "anybody?", 1);
        client.disconnect();
        code == 0x10
    });
    assert!(!connect.open(&cluster[2]).session_present);
}

/// The next packets as text: `publish ID PAYLOAD`, with `again` for DUP, or `release ID`.
fn describe_next_packets(client: &mut Client, count: usize) -> Vec<String> {
    let short = |packet: Packet| match packet {
        Packet::Publish(publish) => {
            format!("publish {} {}{}", publish.id, publish.text(), if publish.dup { " again" } else { "" })
        }
        Packet::Ack { kind: PUBREL, id, .. } => format!("release {id}"),
        other => format!("{other:?}"),
    };
    (0..count).map(|_| short(client.recv())).collect()
}

#[test]
fn messages_in_flight_to_a_client_continue_at_another_node() {
    let cluster = Cluster::start(3);
    let connect = Connect::v5("theirs").persistent().manual();
    let mut old = connect_subscriber(&cluster, 0, &connect, "t/#");
    let mut retrying_publisher = cluster[1].v5("publishes");
    for number in 0..6 {
        retrying_publisher.publish("t/1", format!("one {number}"), 1);
        retrying_publisher.publish("t/2", format!("two {number}"), 2);
    }
    let mut messages: Vec<Publish> = (0..12).map(|_| old.expect_publish()).collect();
    messages.sort_by_key(|message| (message.topic.clone(), message.text()));
    let (ones, twos) = messages.split_at(6);
    // Complete the first two messages of each QoS, and send PUBREC for two more of QoS 2.
    ones[..2].iter().for_each(|message| old.ack(PUBACK, message.id));
    for message in &twos[..4] {
        old.ack(PUBREC, message.id);
    }
    for _ in 0..4 {
        let Packet::Ack { kind: PUBREL, id, .. } = old.recv() else { panic!("PUBREL") };
        if twos[..2].iter().any(|message| message.id == id) {
            old.ack(PUBCOMP, id);
        }
    }
    old.ping();
    for node in [2, 1] {
        let mut new = connect.open(&cluster[node]);
        assert!(new.session_present);
        old.expect_disconnect(&[0x8e]);
        let mut wanted: Vec<String> = ones[2..]
            .iter()
            .chain(&twos[4..])
            .map(|publish| format!("publish {} {} again", publish.id, publish.text()))
            .collect();
        wanted.extend(twos[2..4].iter().map(|publish| format!("release {}", publish.id)));
        let mut seen = describe_next_packets(&mut new, wanted.len());
        let order = |seen: &[String], kind: &str| -> Vec<String> {
            seen.iter().filter(|line| line.contains(kind)).cloned().collect()
        };
        let ones_seen = order(&seen, "one");
        assert_eq!(ones_seen, order(&wanted, "one"), "in their order");
        seen.sort();
        wanted.sort();
        assert_eq!(seen, wanted, "at {node}");
        old = new;
    }
    // New messages arrive after the retransmitted ones.
    ones[2..].iter().for_each(|message| old.ack(PUBACK, message.id));
    retrying_publisher.publish("t/1", "one more", 1);
    old.expect_payload("one more");
}

#[test]
fn messages_in_flight_from_a_client_continue_at_another_node() {
    let cluster = Cluster::start(3);
    let mut reader = connect_subscriber(&cluster, 1, &Connect::v5("reads").persistent(), "t");
    let connect = Connect::v5("theirs").persistent().manual();
    let mut old = connect.open(&cluster[0]);
    for number in 1..=4 {
        old.send_publish(Publish::new("t", number.to_string()).qos(2).id(number));
        assert_eq!(old.wait_ack(PUBREC, number), 0);
    }
    old.ack(PUBREL, 1);
    assert_eq!(old.wait_ack(PUBCOMP, 1), 0);
    let mut new = connect.open(&cluster[2]);
    assert!(new.session_present);
    old.expect_disconnect(&[0x8e]);
    // The client may or may not have received the PUBREC.
    new.send_publish(Publish::new("t", "2").qos(2).id(2).dup());
    assert_eq!(new.wait_ack(PUBREC, 2), 0);
    for number in 2..=4 {
        new.ack(PUBREL, number);
        assert_eq!(new.wait_ack(PUBCOMP, number), 0);
    }
    // Now the same identifiers and payloads are new messages.
    for number in 1..=4 {
        new.send_publish(Publish::new("t", number.to_string()).qos(2).id(number));
        assert_eq!(new.wait_ack(PUBREC, number), 0);
        new.ack(PUBREL, number);
        assert_eq!(new.wait_ack(PUBCOMP, number), 0);
    }
    assert_eq!(crate::read_payloads(&mut reader, 8), ["1", "2", "3", "4", "1", "2", "3", "4"]);
    reader.expect_nothing();
}

#[test]
fn moving_sessions_lose_and_duplicate_nothing() {
    const TAKEOVER_COUNT: usize = 15;
    let cluster = Cluster::start(3);
    let ports = cluster.mqtt_ports();
    let (is_finished, mut history) = (AtomicBool::new(false), History::default());
    let mut subscribers = [1, 2].map(|qos| {
        let name = format!("reads-{qos}");
        let mut subscriber = Subscriber::new(Connect::of(3 + qos, &name).persistent(), &name, &["c/#"], qos);
        subscriber.takeover = true;
        subscriber.open(ports[0], secs(10)).expect("first connect").disconnect();
        subscriber
    });
    let mut publishers = [1, 2].map(|qos| {
        let name = format!("writes-{qos}");
        let mut publisher = Publisher::new(Connect::of(V5, &name).persistent(), &name, &format!("c/{qos}"), qos);
        (publisher.takeover, publisher.pause) = (true, ms(5));
        publisher
    });
    std::thread::scope(|scope| {
        let (is_finished, ports) = (&is_finished, &ports);
        for publisher in &mut publishers {
            scope.spawn(move || {
                for turn in 0.. {
                    let goal = publisher.acked.len() + 50;
                    publisher.run(ports[turn % 3], &|client| {
                        client.acked.len() >= goal || is_finished.load(Ordering::SeqCst)
                    });
                    if is_finished.load(Ordering::SeqCst) {
                        return publisher.finish(ports[turn % 3]);
                    }
                }
            });
        }
        let readers: Vec<_> = subscribers
            .iter_mut()
            .map(|subscriber| {
                scope.spawn(move || {
                    for turn in 0..TAKEOVER_COUNT {
                        let goal = subscriber.delivered.len() + 40;
                        subscriber.run(ports[(turn + 1) % 3], &|client| client.delivered.len() >= goal);
                    }
                })
            })
            .collect();
        let ended: Vec<_> = readers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        is_finished.store(true, Ordering::SeqCst);
        assert!(ended.iter().all(Result::is_ok), "a reader failed");
    });
    for publisher in publishers {
        let stream = PublisherHistory {
            qos: publisher.qos(),
            highest_sent_sequence: publisher.attempted,
            acked_sequences: publisher.acked.clone(),
        };
        history
            .resumes_and_session_losses
            .insert(publisher.name().into(), (publisher.connects, publisher.session_losses));
        history.streams.insert(publisher.name().into(), stream);
    }
    for mut subscriber in subscribers {
        subscriber.drain(ports[0], secs(1));
        history
            .resumes_and_session_losses
            .insert(subscriber.name.clone(), (subscriber.connects, subscriber.session_losses));
        let deliver = |delivered: &crate::support::persist::Delivered| Delivery {
            publisher: delivered.publisher.clone(),
            sequence_number: delivered.seq,
            qos: delivered.qos,
        };
        let delivered = subscriber.delivered.iter().map(deliver).collect();
        history.readers.insert(
            subscriber.name.clone(),
            SubscriberHistory { qos: subscriber.qos, is_shared_group: false, deliveries: delivered },
        );
    }
    let verdict = checker::count_violations(&history, &mut |line| println!("  {line}"));
    println!("{:?}", history.resumes_and_session_losses);
    assert_eq!(verdict, ViolationCounts::default());
}
