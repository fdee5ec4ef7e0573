//! The in-flight window: how many QoS 1 and 2 messages a client may leave unacknowledged, and which packets bypass the
//! window.

use crate::queues::{publish_numbers, read_payloads};
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet};
use crate::support::{Broker, Client, Connect, Publish, Read, V5, V311, ms, prop, secs};

/// Reads messages until the connection is idle for 400 ms.
fn read_pending_messages(client: &mut Client) -> Vec<Publish> {
    let mut messages = Vec::new();
    while let Read::Packet(packet) = client.read_packet(ms(400)) {
        messages.extend(if let Packet::Publish(message) = packet { Some(message) } else { None });
    }
    messages
}

#[test]
fn an_unacknowledged_message_does_not_block_others_after_identifiers_wrap() {
    let mut broker = Broker::start();
    for persistent in [true, false] {
        let mut publisher = broker.v5("p");
        let connect = Connect::v5("worker").clean(!persistent).expiry(if persistent { 300 } else { 0 }).manual();
        let mut worker = connect.open(&broker);
        worker.subscribe_many(&[("own", 1), ("$share/g/jobs", 1)], &[]);
        let mut open = Vec::new();
        for topic in ["own", "jobs"] {
            publisher.publish(topic, "long", 1);
            open.push((worker.expect_payload("long").id, "long".to_owned()));
        }
        // Publish enough messages for the packet identifiers to wrap around.
        let mut last = open[0].0;
        for start in (0..66_000).step_by(500) {
            for text in publish_numbers(&mut publisher, "own", start..start + 500) {
                let message = worker.expect_payload(&text);
                assert!(open.iter().all(|(id, _)| *id != message.id), "an identifier in use");
                let is_next = message.id == last % 65_535 + 1;
                last = last % 65_535 + 1;
                if is_next || !persistent {
                    worker.ack(PUBACK, message.id);
                    last = message.id;
                } else {
                    // The next packet identifier was in use, so this message got another one. Leave it unacknowledged
                    // too.
                    open.push((message.id, text));
                }
            }
        }
        open.sort();
        if persistent {
            assert!(open.len() > 3, "each unacknowledged identifier collides once per wraparound");
            // The ping shows that the broker has read the acknowledgements, and the retained write that they are on
            // disk.
            worker.ping();
            publisher.retain("synced", "yes", 1);
            broker.crash();
            worker = connect.open(&broker);
            let again = read_pending_messages(&mut worker);
            assert!(again.iter().all(|message| message.dup));
            let mut again: Vec<_> = again.iter().map(|message| (message.id, message.text())).collect();
            again.sort();
            assert_eq!(again, open);
        }
        open.iter().for_each(|(id, _)| worker.ack(PUBACK, *id));
        worker.expect_nothing();
        worker.disconnect_with(0, &[prop::session_expiry(0)]);
    }
}

#[test]
fn retained_qos_0_messages_bypass_the_window() {
    let broker = Broker::start();
    let mut publisher = broker.v5("p");
    publisher.retain("setting/1", "42", 1);
    publisher.retain("setting/2", "43", 0);
    for expiry in [0, 300] {
        for qos in [0, 1] {
            let mut worker = Connect::v5("worker").expiry(expiry).receive_maximum(1).manual().open(&broker);
            worker.subscribe("jobs", 1);
            publisher.publish("jobs", "job", 1);
            let job = worker.expect_payload("job");
            worker.subscribe("setting/+", qos);
            let mut copies: Vec<String> = read_pending_messages(&mut worker).iter().map(Publish::text).collect();
            copies.sort();
            assert_eq!(copies, if qos == 0 { vec!["42", "43"] } else { vec!["43"] }, "expiry {expiry}, QoS {qos}");
            publisher.publish("setting/1", "live", 0);
            worker.expect_payload("live");
            worker.ack(PUBACK, job.id);
            if qos == 1 {
                let copy = worker.expect_payload("42");
                worker.ack(PUBACK, copy.id);
            }
            worker.expect_nothing();
        }
    }
}

#[test]
fn retransmissions_respect_a_smaller_window_and_pubrels_bypass_it() {
    let mut broker = Broker::start();
    for filter in ["work/#", "$share/g/work/#"] {
        for crashes in [false, true] {
            let connect = |window| Connect::v5("worker").persistent().receive_maximum(window).manual();
            let mut worker = connect(20).open(&broker);
            worker.subscribe(filter, 2);
            let mut publisher = broker.v5("p");
            for n in 0..20 {
                publisher.publish("work/1", n.to_string(), 2);
            }
            let first = read_pending_messages(&mut worker);
            assert_eq!(first.len(), 20);
            // Send PUBREC for the last ten messages. After the reconnect, their PUBRELs must arrive regardless of the
            // window.
            for message in &first[10..] {
                worker.ack(PUBREC, message.id);
                worker.expect_ack(PUBREL, message.id);
            }
            worker.rst();
            if crashes {
                broker.crash();
            }
            let mut worker = connect(5).open(&broker);
            let mut released = Vec::new();
            let mut again = Vec::new();
            while let Read::Packet(packet) = worker.read_packet(ms(400)) {
                match packet {
                    Packet::Publish(message) => again.push((message.id, message.text(), message.dup)),
                    Packet::Ack { kind: PUBREL, id, .. } => released.push(id),
                    other => panic!("{other:?}"),
                }
            }
            released.sort_unstable();
            let mut expected: Vec<u16> = first[10..].iter().map(|message| message.id).collect();
            expected.sort_unstable();
            assert_eq!(released, expected, "{filter}");
            let expected: Vec<_> = first[..5].iter().map(|message| (message.id, message.text(), true)).collect();
            assert_eq!(again, expected, "{filter}");
            released.iter().for_each(|id| worker.ack(PUBCOMP, *id));
            assert_eq!(read_pending_messages(&mut worker).len(), 0, "the window is full");
            worker.auto_ack = true;
            again.iter().for_each(|(id, ..)| worker.ack(PUBREC, *id));
            assert_eq!(read_payloads(&mut worker).len(), 5);
            worker.disconnect_with(0, &[prop::session_expiry(0)]);
        }
    }
}

#[test]
fn a_publishers_quota_resets_with_each_connection() {
    let broker = Broker::with(&["mqtt.receive_maximum=10"]);
    let connect = Connect::v5("p").persistent().manual();
    let mut publisher = connect.open(&broker);
    for connection in 0..3 {
        for n in 1..=10 {
            publisher.send_publish(Publish::new("t", "x").qos(2).id(connection * 100 + n));
        }
        for n in 1..=10 {
            publisher.expect_ack(PUBREC, connection * 100 + n);
        }
        publisher.rst();
        publisher = connect.open(&broker);
    }
    // Retransmissions count against the new connection's quota.
    for n in 1..=10 {
        publisher.send_publish(Publish::new("t", "x").qos(2).id(n).dup());
        publisher.expect_ack(PUBREC, n);
    }
    // The broker tolerates an eighth more than its Receive Maximum.
    publisher.send_publish(Publish::new("t", "x").qos(2).id(11));
    publisher.expect_ack(PUBREC, 11);
    publisher.send_publish(Publish::new("t", "x").qos(2).id(12));
    publisher.expect_closed_by_broker(&[0x93]);
}

#[test]
fn a_reused_qos2_identifier_with_different_content_is_a_new_message() {
    let mut broker = Broker::start();
    for version in [V311, V5] {
        for (crashes, text, dup) in
            [(false, "21", false), (true, "21", false), (true, "20", true), (false, "20", false)]
        {
            let mut reader = Connect::of(version, "reader").persistent().open(&broker);
            reader.subscribe("t", 2);
            let connect = Connect::of(version, "sensor").persistent().manual();
            let mut sensor = connect.open(&broker);
            sensor.send_publish(Publish::new("t", "20").qos(2).id(1));
            sensor.expect_ack(PUBREC, 1);
            sensor.rst();
            if crashes {
                broker.crash();
            }
            let mut sensor = connect.open(&broker);
            let mut again = Publish::new("t", text).qos(2).id(1);
            again.dup = dup;
            sensor.send_publish(again);
            sensor.expect_ack(PUBREC, 1);
            sensor.ack(PUBREL, 1);
            sensor.expect_ack(PUBCOMP, 1);
            sensor.disconnect();
            let mut reader = if crashes { Connect::of(version, "reader").persistent().open(&broker) } else { reader };
            let mut expected = vec!["20"];
            expected.extend((text != "20").then_some(text));
            assert_eq!(read_payloads(&mut reader), expected, "version {version}, crash {crashes}, DUP {dup}");
            reader.disconnect();
        }
    }
}

#[test]
fn all_in_flight_messages_are_retransmitted_with_dup_after_a_crash() {
    let config = "[session]\nmax_inflight = 10\n[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
                  max_inflight = 60\n";
    let mut broker = Broker::configured(config, &[]);
    for qos in [1, 2] {
        let connect = Connect::v5("reader").persistent().manual();
        let mut reader = connect.open(&broker);
        reader.subscribe("t", qos);
        let mut publisher = broker.v5("p");
        for n in 0..70 {
            publisher.publish_as(Publish::new("t", n.to_string()).qos(qos).prop(prop::message_expiry(2)));
        }
        let first: Vec<(u16, String)> =
            read_pending_messages(&mut reader).iter().map(|message| (message.id, message.text())).collect();
        assert_eq!(first.len(), 60);
        broker.kill();
        std::thread::sleep(secs(2));
        broker.start_again();
        let mut reader = connect.open(&broker);
        let again = read_pending_messages(&mut reader);
        assert!(again.iter().all(|message| message.dup));
        assert_eq!(again.iter().map(|message| (message.id, message.text())).collect::<Vec<_>>(), first, "QoS {qos}");
        reader.disconnect_with(0, &[prop::session_expiry(0)]);
    }
}

#[test]
fn a_burst_reaches_a_client_that_reads_all_the_time() {
    let broker = Broker::start();
    let mut service = broker.v5("service");
    service.subscribe("answer/#", 0);
    let mut devices: Vec<Client> = (0..100).map(|n| broker.v311(&format!("device-{n}"))).collect();
    let reader = std::thread::spawn(move || (0..1_000).map(|_| service.expect_publish().payload.len()).sum::<usize>());
    for round in 0..10 {
        for device in &mut devices {
            device.send_publish(Publish::new(&format!("answer/{round}"), vec![7; 20_000]));
        }
    }
    assert_eq!(reader.join().unwrap(), 1_000 * 20_000);
}

#[test]
fn a_resumed_session_can_acknowledge_a_message_before_its_retransmission() {
    let mut broker = Broker::start();
    for filter in ["work/#", "$share/g/work/#"] {
        for (qos, crashes) in [(1, false), (1, true), (2, false), (2, true)] {
            let connect = |window| Connect::v5("worker").persistent().receive_maximum(window).manual();
            let mut worker = connect(5).open(&broker);
            worker.subscribe(filter, qos);
            let mut publisher = broker.v5("p");
            let jobs = ["0", "1", "2"].map(|text| {
                publisher.publish("work/1", text, qos);
                worker.expect_payload(text).id
            });
            worker.rst();
            let mut worker = connect(1).open(&broker);
            worker.expect_payload("0");
            worker.ack(if qos == 1 { PUBACK } else { PUBREC }, jobs[2]);
            if qos == 2 {
                assert_eq!(worker.expect_ack(PUBREL, jobs[2]), 0);
            }
            worker.expect_nothing();
            if crashes {
                publisher.retain("synced", "yes", 1);
                broker.crash();
                worker = connect(1).open(&broker);
                if qos == 2 {
                    worker.wait_ack(PUBREL, jobs[2]);
                }
                worker.expect_payload("0");
            }
            if qos == 2 {
                worker.ack(PUBCOMP, jobs[2]);
            }
            worker.auto_ack = true;
            worker.ack(if qos == 1 { PUBACK } else { PUBREC }, jobs[0]);
            worker.expect_payload("1");
            assert_eq!(read_payloads(&mut worker), [""; 0], "{filter}, QoS {qos}, crash {crashes}");
            worker.disconnect_with(0, &[prop::session_expiry(0)]);
        }
    }
}

#[test]
fn retained_qos_0_messages_overtake_retained_messages_blocked_by_the_window() {
    let broker = Broker::start();
    let mut publisher = broker.v5("p");
    for n in 0..12 {
        publisher.retain(&format!("setting/{n:02}"), n.to_string(), u8::from(n < 9));
    }
    for expiry in [0, 300] {
        let mut worker = Connect::v5("worker").expiry(expiry).receive_maximum(1).manual().open(&broker);
        worker.subscribe("setting/+", 1);
        let (mut got, mut open): (Vec<_>, Vec<_>) =
            (0..4).map(|_| worker.expect_publish()).partition(|copy| copy.qos == 0);
        assert_eq!((got.len(), open.len()), (3, 1), "expiry {expiry}");
        worker.auto_ack = true;
        worker.ack(PUBACK, open[0].id);
        got.append(&mut open);
        got.extend((0..8).map(|_| worker.expect_publish()));
        worker.expect_nothing();
        got.sort_by(|one, other| one.topic.cmp(&other.topic));
        assert!(got.iter().map(Publish::text).eq((0..12).map(|n| n.to_string())), "{got:?}");
    }
}

#[test]
fn qos_0_waits_only_behind_older_qos_0() {
    let mut broker = Broker::with(&["session.queue_qos0=true", "session.queue_overflow=refuse"]);
    let connect = Connect::v5("worker").persistent().receive_maximum(1).manual();
    let mut worker = connect.open(&broker);
    worker.subscribe("t", 1);
    let mut publisher = broker.v5("p");
    // Send all three messages in one write, so that the QoS 0 message arrives while the jobs are still being queued.
    let messages =
        [Publish::new("t", "job").qos(1).id(1), Publish::new("t", "job").qos(1).id(2), Publish::new("t", "stop")];
    publisher.send(&messages.iter().flat_map(|message| message.encode(5)).collect::<Vec<_>>());
    let mut got = [worker.expect_publish().text(), worker.expect_publish().text()];
    got.sort();
    assert_eq!(got, ["job", "stop"]);
    for is_queued in [false, true] {
        worker.disconnect();
        if is_queued {
            publisher.publish("t", "older", 0);
            publisher.retain("synced", "yes", 1);
        }
        broker.restart();
        (worker, publisher) = (connect.open(&broker), broker.v5("p"));
        let job = worker.expect_payload("job");
        publisher.publish("t", "newer", 0);
        if is_queued {
            publisher.retain("synced", "yes", 1);
            worker.auto_ack = true;
            worker.ack(PUBACK, job.id);
            worker.expect_payload("job");
            worker.expect_payload("older");
        }
        worker.expect_payload("newer");
    }
}

#[test]
fn a_qos_0_flood_does_not_starve_qos_1_messages() {
    let broker = Broker::with(&["limits.outbox_high=64KiB"]);
    let mut reader = Connect::v5("reader").persistent().receive_buffer(32 << 10).open(&broker);
    reader.subscribe("#", 1);
    let mut publisher = broker.v5("p");
    // The reader stays 8 MB behind, which exceeds the socket buffers and takes it a second or two to read.
    for _ in 0..400 {
        publisher.send_publish(Publish::new("video", [7; 20_000]));
    }
    publisher.publish("alarm", "fire", 1);
    let started = std::time::Instant::now();
    while reader.expect_publish().topic == "video" {
        assert!(started.elapsed() < crate::support::secs(30), "the alarm has not come");
        publisher.send_publish(Publish::new("video", [7; 20_000]));
        std::thread::sleep(crate::support::ms(2));
    }
}

#[test]
fn early_pubrecs_do_not_displace_later_in_flight_messages() {
    let broker = Broker::with(&["session.queue_messages=3"]);
    let connect = |window| Connect::v5("worker").persistent().receive_maximum(window).manual();
    let (mut worker, mut publisher) = (connect(5).open(&broker), broker.v5("p"));
    worker.subscribe("t", 2);
    (0..5).for_each(|_| assert_eq!(publisher.publish("t", "old", 2), 0));
    let old: Vec<u16> = (0..5).map(|_| worker.expect_publish().id).collect();
    worker.rst();
    let mut worker = connect(2).open(&broker);
    (0..2).for_each(|_| drop(worker.expect_publish()));
    old.iter().for_each(|&id| worker.ack(PUBREC, id));
    (0..5).for_each(|_| assert!(matches!(worker.recv(), Packet::Ack { kind: PUBREL, .. })));
    old[..2].iter().for_each(|&id| worker.ack(PUBCOMP, id));
    worker.ping();
    let new = ["sent 1", "sent 2", "waits 1", "waits 2", "waits 3"];
    new.iter().for_each(|text| assert_eq!(publisher.publish("t", text, 2), 0));
    assert_eq!(read_pending_messages(&mut worker).len(), 2);
    worker.rst();
    assert_eq!(
        read_pending_messages(&mut connect(10).open(&broker)).iter().map(Publish::text).collect::<Vec<_>>(),
        new
    );
}

#[test]
fn messages_larger_than_outbox_max_are_delivered_one_at_a_time() {
    let broker = Broker::with(&["limits.outbox_max=2MiB"]);
    let connect = Connect::v5("reader").persistent().receive_buffer(32 << 10);
    let mut reader = connect.open(&broker);
    reader.subscribe("t", 1);
    let mut publisher = broker.v5("p");
    (0..3).for_each(|number| assert_eq!(publisher.publish("t", vec![number; 10_000_000], 1), 0));
    (0..3).for_each(|number| assert!(reader.expect_publish().payload == vec![number; 10_000_000]));
}
