//! Tests the conversion of a database: queue sequences, packet identifiers, expiry, and delivery of incoming messages.
#![allow(clippy::unwrap_used)]

use crate::convert::*;
use crate::db::tests::DatabaseWriter;

/// The current time of these tests, in seconds since 1970.
const NOW: u64 = 1_000_000;
const SESSION_EXPIRY_TIME: i64 = 1_000_500;

const SESSION_RULES: SessionRules =
    SessionRules { now: Wall(NOW * 1000), default_expiry_seconds: None, authenticates_users: true };

const SENT_QOS1: [u8; 4] = [1, 3, 1, 1];
const SENT_QOS2: [u8; 4] = [2, 5, 1, 1];
const RELEASED_QOS2: [u8; 4] = [2, 9, 1, 1];
const QUEUED_QOS1: [u8; 4] = [1, 11, 0, 1];
const INCOMING_QOS2: [u8; 4] = [2, 7, 0, 0];

fn writer_with_clients(clients: &[&str]) -> DatabaseWriter {
    let mut writer = DatabaseWriter::new(6);
    for number in 1..=9_u64 {
        writer.write_message(number, &format!("t/{number}"), b"x", (2, false), &[]);
    }
    clients.iter().for_each(|id| writer.write_client(id, "ann", 1_000, SESSION_EXPIRY_TIME));
    writer
}

fn convert_written_database(writer: &DatabaseWriter) -> Conversion {
    Conversion::new(writer.read_database(), &SESSION_RULES).unwrap()
}

fn queue_sequences(session: &Session) -> Vec<u64> {
    session.entries.iter().map(|entry| entry.sequence).collect()
}

#[test]
fn messages_in_flight_keep_their_packet_identifiers() {
    let mut writer = writer_with_clients(&["c"]);
    for (number, packet_id, state) in
        [(1, 5, SENT_QOS2), (2, 6, RELEASED_QOS2), (3, 9, SENT_QOS1), (4, 10, QUEUED_QOS1), (5, 12, QUEUED_QOS1)]
    {
        writer.write_client_message("c", number, packet_id, state, 0);
    }
    let conversion = convert_written_database(&writer);
    let session = &conversion.sessions[0];
    assert_eq!(queue_sequences(session), [5, 6, 9, 10, 11]);
    assert_eq!(session.first_unsent_sequence, 10, "messages that were sent before carry DUP");
    assert_eq!(
        session.entries.iter().map(|entry| entry.awaits_pubrel).collect::<Vec<_>>(),
        [false, true, false, false, false]
    );
    let counts = conversion.counts;
    assert_eq!((counts.in_flight, counts.to_release, counts.queued, counts.renumbered), (2, 1, 2, 0));
    assert_eq!(counts.longest_queue, 4);
}

#[test]
fn packet_identifiers_wrap_around() {
    let mut writer = writer_with_clients(&["c"]);
    for (number, packet_id) in [(1, 65_534), (2, 65_535), (3, 1), (4, 3)] {
        writer.write_client_message("c", number, packet_id, SENT_QOS2, 0);
    }
    let conversion = convert_written_database(&writer);
    assert_eq!(queue_sequences(&conversion.sessions[0]), [65_534, 65_535, 65_536, 65_538]);
    assert_eq!(conversion.counts.renumbered, 0);
}

#[test]
fn gaps_are_in_proportion_to_the_messages() {
    let empty = |conversion: &Conversion| -> u64 {
        let last = |session: &Session| session.entries.last().map_or(0, |last| last.sequence);
        conversion.sessions.iter().map(|session| last(session) - session.entries.len() as u64).sum()
    };
    // Test many sessions that each must skip nearly 65,535 sequences, and one session that must do so repeatedly.
    for (sessions, messages, qos_1) in [(200_u64, 1_u64, false), (1, 200, false), (200, 1, true), (1, 200, true)] {
        let ids: Vec<String> = (0..sessions).map(|number| format!("c{number}")).collect();
        let mut writer = writer_with_clients(&ids.iter().map(String::as_str).collect::<Vec<_>>());
        for id in &ids {
            for number in 0..messages {
                let packet_id = u16::try_from((number + 1) * 59_000 % 65_535).unwrap();
                writer.write_client_message(id, 1, packet_id, if qos_1 { SENT_QOS1 } else { SENT_QOS2 }, 0);
            }
        }
        let conversion = convert_written_database(&writer);
        let max_gaps = if qos_1 { 0 } else { BASE_SKIP_BUDGET } + 65_535 + 256 * 200;
        assert!(empty(&conversion) <= max_gaps, "{} of {max_gaps}", empty(&conversion));
        assert!(empty(&conversion) > 58_000, "the first messages keep their identifiers");
        assert!(conversion.counts.renumbered > 100 && (conversion.counts.renumbered_qos2 > 100) != qos_1);
        assert_eq!(conversion.counts.in_flight, 200);
    }
}

#[test]
fn identifiers_out_of_order_are_renumbered() {
    let mut writer = writer_with_clients(&["c"]);
    for (number, packet_id) in [(1, 9), (2, 8), (3, 11)] {
        writer.write_client_message("c", number, packet_id, SENT_QOS2, 0);
    }
    writer.write_client_message("c", 4, 0, SENT_QOS1, 0);
    let conversion = convert_written_database(&writer);
    assert_eq!(queue_sequences(&conversion.sessions[0]), [9, 10, 11, 12]);
    assert_eq!((conversion.counts.renumbered, conversion.counts.renumbered_qos2), (2, 1));
}

#[test]
fn sessions_keep_their_expiry() {
    let expiry = |expiry: u32, ends: i64, longest: Option<u64>| {
        let mut writer = DatabaseWriter::new(5);
        writer.write_client("c", "", expiry, ends);
        let rules = SessionRules { default_expiry_seconds: longest, ..SESSION_RULES };
        let conversion = Conversion::new(writer.read_database(), &rules).unwrap();
        conversion.sessions.first().map(|session| (session.expiry_seconds, session.disconnected_at.0 / 1000))
    };
    assert_eq!(expiry(1_000, SESSION_EXPIRY_TIME, None), Some((1_000, NOW - 500)));
    assert_eq!(expiry(1_000, NOW.cast_signed(), None), None);
    assert_eq!(expiry(u32::MAX, 0, None), Some((u32::MAX, NOW)));
    assert_eq!(expiry(u32::MAX, SESSION_EXPIRY_TIME, Some(1_000)), Some((1_000, NOW - 500)));
    assert_eq!(expiry(u32::MAX, 0, Some(1_000)), Some((1_000, NOW)));
    assert_eq!(expiry(0, 0, None), None);
    assert_eq!(expiry(100, i64::MAX, None), Some((100, NOW)));
    assert_eq!(expiry(100, -5, None), Some((100, NOW)));
}

#[test]
fn a_session_belongs_to_its_authenticated_user() {
    let writer = writer_with_clients(&["c"]);
    assert_eq!(convert_written_database(&writer).sessions[0].user.as_deref(), Some("ann"));
    let unproved =
        Conversion::new(writer.read_database(), &SessionRules { authenticates_users: false, ..SESSION_RULES }).unwrap();
    assert_eq!(unproved.sessions[0].user, None);
}

#[test]
fn expired_messages_are_left_out_but_not_their_pubrel() {
    let mut writer = writer_with_clients(&["c"]);
    writer.write_expiring_message(20, "old", b"x", (2, true, NOW.cast_signed() - 1), &[]);
    writer.write_client_message("c", 20, 1, SENT_QOS2, 0);
    writer.write_client_message("c", 20, 2, RELEASED_QOS2, 0);
    writer.write_client_message("c", 99, 3, RELEASED_QOS2, 0);
    writer.write_client_message("c", 99, 4, QUEUED_QOS1, 0);
    writer.write_retained(20);
    writer.write_retained(99);
    let conversion = convert_written_database(&writer);
    assert_eq!(queue_sequences(&conversion.sessions[0]), [2, 3]);
    assert_eq!(
        (conversion.counts.expired_messages, conversion.counts.to_release, conversion.retained.len()),
        (4, 2, 0)
    );
}

#[test]
fn an_unreleased_message_is_delivered_once() {
    let mut writer = writer_with_clients(&["source", "one", "two", "none"]);
    writer.write_message(30, "a/b", b"kept", (2, true), &[]);
    writer.write_message(31, "a/b", b"", (2, true), &[]);
    writer.write_retained(1);
    writer.write_client_message("one", 2, 7, QUEUED_QOS1, 0);
    writer.write_client_message("source", 30, 77, INCOMING_QOS2, 0);
    // mosquitto has not acknowledged this message, so the import skips it and the client sends it again.
    writer.write_client_message("source", 31, 78, [2, 11, 0, 0], 0);
    writer.write_subscription("source", "a/#", 2, 0x04, 0);
    writer.write_subscription("one", "a/+", 1, 0, 3);
    writer.write_subscription("one", "a/#", 2, 0x08, 2);
    writer.write_subscription("two", "#", 1, 0, 0);
    writer.write_subscription("none", "a/b", 0, 0, 0);
    let conversion = convert_written_database(&writer);
    let [source, one, two, none] = &conversion.sessions[..] else { panic!("{conversion:?}") };
    assert_eq!(source.unreleased_packet_ids, [77]);
    assert!(source.entries.is_empty() && none.entries.is_empty());
    let last = one.entries.last().unwrap();
    assert_eq!(
        (last.sequence, last.qos, last.retain, &last.subscription_ids[..]),
        (2, QoS::ExactlyOnce, true, &[2, 3][..])
    );
    assert_eq!((two.entries[0].sequence, two.entries[0].qos, two.entries[0].retain), (1, QoS::AtLeastOnce, false));
    assert_eq!(conversion.retained.iter().map(|message| message.topic()).collect::<Vec<_>>(), ["a/b", "t/1"]);
    assert!(conversion.retained.iter().all(|message| message.retain));
    assert_eq!((conversion.counts.from_clients, conversion.counts.unacknowledged, conversion.counts.queued), (1, 1, 3));
}
