//! Malformed and illegal packets are handled as the specification requires, and affect only their own connection.

use crate::support::bounds::assert_memory_growth;
use crate::support::client::ack_bytes;
use crate::support::wire::{V5, V31, V311, VERSIONS_WITH_NAMES, field, packet, properties, varint};
use crate::support::{Broker, Connect, Packet, Publish, Random, Read, VERSIONS, ms, prop, secs};

/// Connects a new client and sends `bytes`. The broker must close the connection, and in v5 may first send a DISCONNECT
/// with one of `codes`.
#[track_caller]
fn assert_bytes_close_connection(broker: &Broker, version: u8, bytes: &[u8], codes: &[u8]) {
    let mut c = broker.client(version, "bad");
    c.try_send(bytes);
    c.expect_closed_by_broker(codes);
}

#[test]
fn illegal_publishes_close_the_connection() {
    let broker = Broker::start();
    let mut watcher = broker.v311("watcher");
    watcher.subscribe("#", 2);
    for version in VERSIONS {
        let body = |topic: &[u8], id: Option<u16>| {
            let mut b = field(topic);
            b.extend(id.map(u16::to_be_bytes).into_iter().flatten());
            if version == V5 {
                b.push(0);
            }
            b
        };
        let malformed = &[0x81, 0x82, 0x90][..];
        assert_bytes_close_connection(&broker, version, &packet(0x36, &body(b"t", Some(1))), malformed); // QoS 3 [MQTT-3.3.1-4]
        if version > V31 {
            assert_bytes_close_connection(&broker, version, &packet(0x38, &body(b"t", None)), malformed); // DUP at QoS 0 [MQTT-3.3.1-2]
        }
        assert_bytes_close_connection(&broker, version, &packet(0x32, &body(b"t", Some(0))), malformed); // identifier 0 [MQTT-2.2.1-3]
        assert_bytes_close_connection(&broker, version, &packet(0x34, &body(b"t", Some(0))), malformed);
        for topic in [&b"a/#"[..], b"+", b"a/+/b", b"#", b"", b"\xff\xfe", b"a\0b", b"\xed\xa0\x80"] {
            assert_bytes_close_connection(&broker, version, &packet(0x30, &body(topic, None)), malformed);
        }
        assert_bytes_close_connection(&broker, version, &packet(0x30, &[0, 9, 0x61]), malformed); // topic longer than the packet
        assert_bytes_close_connection(&broker, version, &packet(0x32, &[0, 1, 0x61, 0]), malformed); // no room for the identifier
        assert_bytes_close_connection(&broker, version, &packet(0x30, &[]), malformed);
    }
    watcher.expect_nothing();
}

#[test]
fn illegal_fixed_headers_close_the_connection() {
    let broker = Broker::start();
    for version in VERSIONS {
        let malformed = &[0x81, 0x82, 0x95][..];
        assert_bytes_close_connection(&broker, version, &[0x00, 0], malformed); // type 0
        assert_bytes_close_connection(&broker, version, &[0xc0, 0xff, 0xff, 0xff, 0xff, 0x01], malformed); // five length bytes
        assert_bytes_close_connection(&broker, version, &[0xc1, 0], malformed); // flags of PINGREQ
        assert_bytes_close_connection(&broker, version, &[0xe1, 0], malformed);
        assert_bytes_close_connection(&broker, version, &packet(0x80, &[0, 1, 0, 1, 0x61, 0]), malformed); // flags of SUBSCRIBE [MQTT-3.8.1-1]
        assert_bytes_close_connection(&broker, version, &packet(0xa0, &[0, 1, 0, 1, 0x61]), malformed);
        assert_bytes_close_connection(&broker, version, &packet(0x60, &[0, 1]), malformed); // flags of PUBREL [MQTT-3.6.1-1]
        assert_bytes_close_connection(&broker, version, &packet(0x41, &[0, 1]), malformed);
        assert_bytes_close_connection(&broker, version, &packet(0xc0, &[1]), malformed); // PINGREQ with a body
        if version != V5 {
            assert_bytes_close_connection(&broker, version, &[0xf0, 0], malformed); // AUTH
            assert_bytes_close_connection(&broker, version, &packet(0xe0, &[0]), malformed);
        }
        assert_bytes_close_connection(&broker, version, &packet(0x40, &[0]), malformed); // truncated packet identifier
        assert_bytes_close_connection(&broker, version, &packet(0x40, &[0, 0]), malformed); // identifier 0
    }
}

#[test]
fn illegal_subscribes_close_the_connection() {
    let broker = Broker::start();
    for version in VERSIONS {
        let subscribe_body = |id: u16, rest: &[u8]| {
            let mut b = id.to_be_bytes().to_vec();
            if version == V5 {
                b.push(0);
            }
            b.extend(rest);
            b
        };
        let malformed = &[0x81, 0x82, 0x8f][..];
        assert_bytes_close_connection(&broker, version, &packet(0x82, &subscribe_body(0, &[0, 1, 0x61, 0])), malformed);
        assert_bytes_close_connection(&broker, version, &packet(0xa2, &subscribe_body(0, &[0, 1, 0x61])), malformed);
        assert_bytes_close_connection(&broker, version, &packet(0x82, &subscribe_body(1, &[0, 1, 0x61])), malformed); // no options byte
        assert_bytes_close_connection(&broker, version, &packet(0x82, &subscribe_body(1, &[0, 9, 0x61, 0])), malformed);
        assert_bytes_close_connection(
            &broker,
            version,
            &packet(0x82, &subscribe_body(1, &[0, 2, 0xc3, 0x28, 0])),
            malformed,
        ); // not UTF-8
        assert_bytes_close_connection(
            &broker,
            version,
            &packet(0xa2, &subscribe_body(1, &[0, 2, 0xff, 0xff])),
            malformed,
        );
        assert_bytes_close_connection(&broker, version, &packet(0xa2, &subscribe_body(1, &[0])), malformed);
    }
}

#[test]
fn illegal_properties_close_the_connection() {
    let broker = Broker::start();
    let publish = |block: &[u8]| {
        let mut b = field(b"t");
        b.extend(block);
        packet(0x30, &b)
    };
    let malformed = &[0x81, 0x82][..];
    assert_bytes_close_connection(&broker, V5, &publish(&[5]), malformed); // longer than the packet
    assert_bytes_close_connection(&broker, V5, &publish(&[2, 0x7f, 0]), malformed); // unknown property
    assert_bytes_close_connection(&broker, V5, &publish(&[1, 0x01]), malformed); // no value
    assert_bytes_close_connection(&broker, V5, &publish(&[3, 0x02, 0, 0]), malformed); // truncated value
    assert_bytes_close_connection(&broker, V5, &publish(&[0x80, 0x80, 0x80, 0x80, 0x01]), malformed);
    assert_bytes_close_connection(&broker, V5, &publish(&[4, 0x03, 0, 9, 0x61]), malformed);
    assert_bytes_close_connection(&broker, V5, &publish(&[5, 0x26, 0, 1, 0x61, 0]), malformed); // truncated string pair
    assert_bytes_close_connection(&broker, V5, &publish(&[5, 0x03, 0, 2, 0xff, 0xff]), malformed);
    assert_bytes_close_connection(&broker, V5, &publish(&[]), malformed); // no property length
}

/// Builds a CONNECT packet from its fields.
fn connect_packet(name: &[u8], level: u8, flags: u8, rest: &[u8]) -> Vec<u8> {
    let mut b = field(name);
    b.extend([level, flags, 0, 60]);
    if level & 0x7f == V5 {
        b.push(0);
    }
    b.extend(rest);
    packet(0x10, &b)
}

#[test]
fn illegal_connects_are_refused() {
    let broker = Broker::start();
    let id = &[0, 1, 0x63][..];
    let expect_refused = |version: u8, bytes: &[u8]| {
        let mut c = broker.socket_for(version);
        c.try_send(bytes);
        let first = c.read_packet(secs(15));
        assert!(!matches!(first, Read::Packet(Packet::Connack { code: 0, .. })), "accepted {bytes:x?}");
        assert_ne!(first, Read::Timeout, "neither answered nor closed: {bytes:x?}");
        let mut seen = c.expect_closed();
        if let Read::Packet(packet) = first {
            seen.insert(0, packet);
        }
        assert!(seen.len() <= 1, "{seen:?}");
        seen
    };
    for (level, name) in VERSIONS_WITH_NAMES {
        expect_refused(level, &connect_packet(b"MQTX", level, 2, id));
        expect_refused(level, &connect_packet(b"", level, 2, id));
        expect_refused(level, &connect_packet(b"mqtt", level, 2, id));
        expect_refused(level, &connect_packet(name, level, 2, &[])); // no client id
        expect_refused(level, &connect_packet(name, level, 2, &[0, 9, 0x63]));
        expect_refused(level, &connect_packet(name, level, 2, &[0, 1, 0xff]));
        expect_refused(level, &connect_packet(name, level, 2, &[0, 3, 0x61, 0, 0x62]));
        expect_refused(level, &connect_packet(name, level, 2 | 4 | 0x18, &[id, &[0, 1, 0x77, 0, 1, 0x78]].concat())); // Will QoS 3
        expect_refused(level, &connect_packet(name, level, 2 | 4, id)); // Will Flag without a will
        expect_refused(level, &connect_packet(name, level, 2, &[id, &[0]].concat())); // trailing byte
        // MQTT 3.1 ignores these bits, and allows the User Name Flag without a user name.
        if level > V31 {
            expect_refused(level, &connect_packet(name, level, 3, id)); // reserved flag [MQTT-3.1.2-3]
            expect_refused(level, &connect_packet(name, level, 2 | 8, id)); // Will QoS without a will [MQTT-3.1.2-13]
            expect_refused(level, &connect_packet(name, level, 2 | 0x20, id)); // Will Retain without a will [MQTT-3.1.2-15]
            expect_refused(level, &connect_packet(name, level, 2 | 0x80, id)); // User Name Flag without a name
        }
        if level == V311 {
            expect_refused(level, &connect_packet(name, level, 2 | 0x40, &[id, &[0, 1, 0x70]].concat())); // [MQTT-3.1.2-22]
        }
        expect_refused(level, &packet(0x10, &[]));
    }
    // An unknown protocol level gets a 3.1.1 or v5 CONNACK with an error, or the connection is closed [MQTT-3.1.2-2].
    let mut c = broker.socket();
    c.try_send(&connect_packet(b"MQTT", 6, 2, id));
    let bytes = c.bytes_until_closed();
    assert!(matches!(bytes.as_slice(), [] | [0x20, 2, 0, 1] | [0x20, _, 0, 0x84, ..]), "{bytes:x?}");
    expect_refused(V311, &connect_packet(b"MQTT", 3, 2, id));
    expect_refused(V311, &connect_packet(b"MQIsdp", 4, 2, id));
    expect_refused(V311, &connect_packet(b"MQTT", 0, 2, id));
    // The fixed header flags are reserved [MQTT-2.1.3-1], but MQTT 3.1 ignores them.
    for (level, name) in VERSIONS_WITH_NAMES {
        let mut bytes = connect_packet(name, level, 2, id);
        bytes[0] |= 2;
        if level > V31 {
            expect_refused(level, &bytes);
        } else {
            let mut c = broker.socket_for(level);
            c.send(&bytes);
            assert!(matches!(c.recv(), Packet::Connack { code: 0, .. }));
        }
    }
    broker.v311("c").ping();
}

#[test]
fn an_illegal_will_topic_is_refused() {
    let broker = Broker::start();
    for version in VERSIONS {
        for topic in ["w/#", "+", ""] {
            let will = crate::support::Will::new(topic, "x");
            let mut c = Connect::of(version, "c").will(will).send_to(&broker);
            let seen = c.expect_closed();
            assert!(!seen.iter().any(|p| matches!(p, Packet::Connack { code: 0, .. })), "{topic:?} in {version}");
        }
    }
}

#[test]
fn unexpected_acknowledgements_are_harmless() {
    let broker = Broker::start();
    for version in VERSIONS {
        let mut c = broker.client(version, "c");
        c.subscribe("t", 2);
        for bytes in ["40020bb8", "50020bb8", "70020bb8", "62020bb8"] {
            c.send_hex(bytes);
        }
        // The broker may answer a PUBREC or PUBREL with an unknown identifier, and keeps the connection open.
        c.ping();
        while let Read::Packet(Packet::Ack { .. }) = c.read_packet(ms(100)) {}
        c.publish("t", "x", 2);
        c.expect_payload("x");
        c.expect_nothing_for(ms(10));
    }
}

#[test]
fn an_acknowledgement_for_the_wrong_qos_closes_the_connection() {
    let broker = Broker::start();
    let mut publisher = broker.v311("publisher");
    for version in VERSIONS {
        // Each QoS with the packet types that are wrong for it (4 = PUBACK, 5 = PUBREC, 7 = PUBCOMP).
        for (qos, kinds) in [(1, [5, 7]), (2, [4, 7])] {
            for kind in kinds {
                let mut c = broker.client(version, "c");
                c.auto_ack = false;
                c.subscribe("t", qos);
                publisher.publish("t", "x", qos);
                let packet_id = c.expect_payload("x").id;
                c.send(&ack_bytes(kind, packet_id));
                c.expect_closed_by_broker(&[0x82]);
            }
        }
    }
}

#[test]
fn random_bytes_affect_only_their_own_connection() {
    let broker = Broker::start();
    let mut bystander = broker.v311("bystander");
    bystander.subscribe("quiet", 1);
    let mut random = Random(7);
    broker.v311("warm").disconnect();
    let before = broker.resident_kib();
    for round in 0..300 {
        let version = VERSIONS[round % 3];
        let mut c = broker.client(version, &format!("fuzz{}", round % 10));
        let mut bytes: Vec<u8> = (0..random.below(200)).map(|_| random.next() as u8).collect();
        if round % 2 == 0 {
            // Every other round sends a valid packet with one flipped bit instead.
            bytes = Publish::new("some/topic", "payload").qos(2).id(9).prop(prop::user("k", "v")).encode(version);
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << random.below(8);
        }
        c.try_send(&bytes);
        c.fin();
    }
    bystander.ping();
    assert_memory_growth(before, broker.resident_kib(), 32);
    broker.v5("after").ping();
    assert_eq!(varint(321), [0xc1, 0x02]);
    assert_eq!(properties(&[]), [0]);
}

#[test]
fn bytes_after_disconnect_are_not_read() {
    let broker = Broker::start();
    let mut watcher = broker.v311("watcher");
    watcher.subscribe("t", 0);
    for version in VERSIONS {
        let mut c = broker.client(version, "c");
        let mut bytes = vec![0xe0, 0];
        bytes.extend(Publish::new("t", "late").encode(version));
        c.send(&bytes);
        assert_eq!(c.expect_closed_within(secs(5)), []);
    }
    watcher.expect_nothing();
}
