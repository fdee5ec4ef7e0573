//! Tests the reader against a small writer that follows the format's description.
#![allow(clippy::unwrap_used)]

use super::read::ReadError;
use super::*;
use nightjar_mqtt::RetainHandling;
use proptest::prelude::*;

/// Writes a database, chunk by chunk.
pub(crate) struct DatabaseWriter {
    version: u32,
    pub(crate) bytes: Vec<u8>,
}

impl DatabaseWriter {
    pub(crate) fn new(version: u32) -> Self {
        let mut bytes = b"\0\xb5\0mosquitto db".to_vec();
        bytes.extend([0; 4]);
        bytes.extend(version.to_be_bytes());
        let mut writer = Self { version, bytes };
        let mut chunk = 77_u64.to_le_bytes().to_vec();
        chunk.extend([1, 8, 0, 0, 0, 0, 0, 0]);
        writer.write_chunk(1, &chunk);
        writer
    }

    pub(crate) fn write_chunk(&mut self, kind: u32, content: &[u8]) {
        self.bytes.extend(kind.to_be_bytes());
        self.bytes.extend(u32::try_from(content.len()).unwrap().to_be_bytes());
        self.bytes.extend(content);
    }

    /// Writes a message chunk. `properties` excludes the length prefix.
    pub(crate) fn write_message(
        &mut self,
        number: u64,
        topic: &str,
        payload: &[u8],
        (qos, retain): (u8, bool),
        properties: &[u8],
    ) {
        self.write_expiring_message(number, topic, payload, (qos, retain, 0), properties);
    }

    /// Writes a message chunk with an expiry time.
    pub(crate) fn write_expiring_message(
        &mut self,
        number: u64,
        topic: &str,
        payload: &[u8],
        (qos, retain, expires): (u8, bool, i64),
        properties: &[u8],
    ) {
        let (source, user) = ("source", "ann");
        let mut chunk = number.to_le_bytes().to_vec();
        chunk.extend(expires.to_le_bytes());
        chunk.extend(u32::try_from(payload.len()).unwrap().to_be_bytes());
        for length in [1, source.len(), user.len(), topic.len(), 1883] {
            chunk.extend(u16::try_from(length).unwrap().to_be_bytes());
        }
        chunk.extend([qos, u8::from(retain)]);
        for part in [source.as_bytes(), user.as_bytes(), topic.as_bytes(), payload] {
            chunk.extend(part);
        }
        if !properties.is_empty() {
            chunk.push(u8::try_from(properties.len()).unwrap());
            chunk.extend(properties);
        }
        self.write_chunk(2, &chunk);
    }

    pub(crate) fn write_client(&mut self, id: &str, user: &str, expiry: u32, ends: i64) {
        self.write_client_with_raw_user(id, user.as_bytes(), expiry, ends);
    }

    fn write_client_with_raw_user(&mut self, id: &str, user: &[u8], expiry: u32, ends: i64) {
        let mut chunk = ends.to_le_bytes().to_vec();
        chunk.extend(expiry.to_be_bytes());
        chunk.extend(9_u16.to_be_bytes());
        chunk.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
        if self.version == 6 {
            chunk.extend(1883_u16.to_be_bytes());
            chunk.extend(u16::try_from(user.len()).unwrap().to_be_bytes());
            chunk.extend([0; 4]);
        }
        chunk.extend(id.as_bytes());
        if self.version == 6 {
            chunk.extend(user);
        }
        self.write_chunk(6, &chunk);
    }

    /// Writes a chunk for a message to (direction 1) or from (direction 0) a client. `flags` is 16 times the retain
    /// flag, plus DUP.
    pub(crate) fn write_client_message(
        &mut self,
        id: &str,
        number: u64,
        packet_id: u16,
        [qos, state, flags, direction]: [u8; 4],
        identifier: u8,
    ) {
        let mut chunk = number.to_le_bytes().to_vec();
        chunk.extend(packet_id.to_be_bytes());
        chunk.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
        chunk.extend([qos, state, flags, direction]);
        chunk.extend(id.as_bytes());
        if identifier != 0 {
            chunk.extend([2, 0x0b, identifier]);
        }
        self.write_chunk(3, &chunk);
    }

    pub(crate) fn write_subscription(&mut self, id: &str, filter: &str, qos: u8, options: u8, identifier: u32) {
        let mut chunk = identifier.to_be_bytes().to_vec();
        chunk.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
        chunk.extend(u16::try_from(filter.len()).unwrap().to_be_bytes());
        chunk.extend([qos, options, 0, 0]);
        chunk.extend(id.as_bytes());
        chunk.extend(filter.as_bytes());
        self.write_chunk(5, &chunk);
    }

    pub(crate) fn write_retained(&mut self, number: u64) {
        self.write_chunk(4, &number.to_le_bytes());
    }

    pub(crate) fn read_database(&self) -> Database {
        read_bytes(&self.bytes).unwrap()
    }
}

fn read_bytes(bytes: &[u8]) -> Result<Database, FormatError> {
    read(&mut &bytes[..], bytes.len() as u64).map_err(|failure| match failure {
        ReadError::Damaged(damage) => damage,
        ReadError::Io(error) => panic!("{error}"),
    })
}

/// Builds a database that has every kind of chunk.
fn sample_database(version: u32) -> DatabaseWriter {
    let mut writer = DatabaseWriter::new(version);
    writer.write_message(1, "a/b", b"one", (1, false), &[]);
    // Content type, user property and message expiry. The last one is not forwarded.
    writer.write_expiring_message(2, "a/c", b"", (2, true, 2_000), b"\x03\0\x01t\x26\0\x01k\0\x01v\x02\0\0\0\x09");
    writer.write_client("ann-1", "ann", 3_600, 5_000);
    writer.write_client_message("ann-1", 1, 7, [1, 3, 0x11, 1], 5);
    writer.write_client_message("ann-1", 2, 8, [2, 9, 0, 1], 0);
    writer.write_client_message("ann-1", 1, 9, [1, 11, 0, 1], 0);
    writer.write_client_message("ann-1", 2, 4, [2, 7, 0, 0], 0);
    writer.write_client("bob", "", u32::MAX, 0);
    writer.write_client_message("nobody", 1, 1, [1, 11, 0, 1], 0);
    writer.write_subscription("ann-1", "a/#", 2, 0x2c, 5);
    writer.write_subscription("bob", "$SYS/broker/#", 0, 0x10, 0);
    writer.write_subscription("nobody", "x", 0, 0, 0);
    writer.write_retained(2);
    writer
}

#[test]
fn leftovers_of_user_names_are_ignored() {
    let mut writer = DatabaseWriter::new(6);
    let memory = [&b"ann\0"[..], &[0xe0; 1_000]].concat();
    for (id, user) in [("first", &b"ann"[..]), ("second", &memory[..0x300]), ("third", b"ann"), ("fourth", b"eve!")] {
        writer.write_client_with_raw_user(id, user, u32::MAX, 0);
    }
    let users: Vec<_> = writer.read_database().clients.into_iter().map(|client| client.user).collect();
    assert_eq!(users, [Some("ann".to_owned()), None, None, Some("eve!".to_owned())]);
}

#[test]
fn formats_5_and_6_are_read() {
    for version in [5, 6] {
        let database = sample_database(version).read_database();
        assert_eq!((database.format_version, database.is_complete, database.orphan_record_count), (version, true, 2));
        assert_eq!(database.retained_message_ids, [2]);
        let message = &database.messages[&2];
        assert_eq!((message.topic(), message.qos, message.retain), ("a/c", QoS::ExactlyOnce, true));
        assert_eq!(message.properties(), b"\x03\0\x01t\x26\0\x01k\0\x01v");
        assert_eq!(message.expires.map(|at| at.0), Some(2_000_000));
        assert_eq!(database.messages[&1].payload(), b"one");
        let [ann, bob] = &database.clients[..] else { panic!("{:?}", database.clients) };
        let user = (version == 6).then_some("ann");
        assert_eq!((&*ann.id, ann.user.as_deref(), ann.expiry_seconds, ann.expiry_time), ("ann-1", user, 3_600, 5_000));
        assert_eq!((&*bob.id, bob.user.as_deref(), bob.expiry_seconds), ("bob", None, u32::MAX));
        let states: Vec<_> = ann
            .outgoing_messages
            .iter()
            .map(|entry| (entry.packet_id, entry.state, entry.retain, entry.dup, entry.subscription_id))
            .collect();
        let expected = [
            (7, DeliveryState::Sent, true, true, Some(5)),
            (8, DeliveryState::Released, false, false, None),
            (9, DeliveryState::Queued, false, false, None),
        ];
        assert_eq!(states, expected);
        assert_eq!(
            (ann.incoming_messages[0].packet_id, ann.incoming_messages[0].state),
            (4, DeliveryState::AwaitsRelease)
        );
        let (filter, options) = &ann.subscriptions[0];
        assert_eq!((filter.as_str(), options.qos, options.identifier), ("a/#", QoS::ExactlyOnce, Some(5)));
        assert!(options.no_local && options.retain_as_published && options.retain_handling == RetainHandling::Never);
        assert_eq!(bob.subscriptions[0].1.retain_handling, RetainHandling::IfNew);
    }
}

#[test]
fn chunks_without_padding_are_read() {
    let mut bytes = DatabaseWriter::new(6).bytes[..23].to_vec();
    let mut chunk = |kind: u8, content: &[u8]| {
        bytes.extend([0, 0, 0, kind, 0, 0, 0, u8::try_from(content.len()).unwrap()]);
        bytes.extend(content);
    };
    chunk(1, b"\x05\0\0\0\0\0\0\0\0\x08\0\0");
    chunk(6, b"\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\0\0\x01\0\0\0\x01cu");
    let database = read_bytes(&bytes).unwrap();
    assert_eq!(
        (&*database.clients[0].id, database.clients[0].user.as_deref(), database.is_complete),
        ("c", Some("u"), false)
    );
}

#[test]
fn a_truncated_database_is_refused() {
    for version in [5, 6] {
        let bytes = sample_database(version).bytes;
        let mut whole = 0;
        for length in 0..bytes.len() {
            match read_bytes(&bytes[..length]) {
                // A file that is cut exactly between two chunks looks complete.
                Ok(_) => whole += 1,
                Err(damage) => assert!(damage.offset <= length as u64, "{length}: {damage:?}"),
            }
        }
        assert_eq!(whole, 13, "as many as there are chunks");
    }
}

#[test]
fn damage_is_reported_with_its_offset() {
    let refused = |bytes: &[u8]| read_bytes(bytes).map(drop).unwrap_err();
    let good = sample_database(6).bytes;
    let at = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        bytes
    };
    assert_eq!(refused(&at(5, b'x')).offset, 0);
    assert!(refused(&at(22, 4)).problem.contains("found 4: start and stop mosquitto 2"), "an older format");
    assert_eq!(refused(&at(22, 7)), FormatError { offset: 19, problem: "expected format 5 or 6, found 7".to_owned() });
    assert_eq!(
        refused(&at(26, 9)),
        FormatError { offset: 31, problem: "expected a chunk of kind 1 to 6, found 9".to_owned() }
    );
    // Corrupt the most significant byte of the first chunk's length.
    let damage = refused(&at(27, 0xff));
    assert!(damage.offset == 31 && damage.problem.contains("expected 4278190096 bytes"), "{damage:?}");
    assert!(refused(&at(40, 4)).problem.contains("expected numbers of 8 bytes"));
    let assert_damage = |build: &dyn Fn(&mut DatabaseWriter), what: &str| {
        let mut writer = DatabaseWriter::new(6);
        writer.write_client("c", "", 1, 1);
        writer.write_message(1, "a", b"", (0, false), &[]);
        build(&mut writer);
        let damage = refused(&writer.bytes);
        assert!(damage.problem.contains(what), "{what}: {damage:?}");
    };
    assert_damage(&|writer| writer.write_message(2, "a", b"", (3, false), &[]), "expected QoS 0, 1 or 2, found 3");
    assert_damage(&|writer| writer.write_message(1, "a", b"", (0, false), &[]), "duplicate message number 1");
    assert_damage(&|writer| writer.write_message(2, "a", b"", (0, false), &[0x7f]), "properties: ");
    assert_damage(&|writer| writer.write_client("c", "", 1, 1), "duplicate client \"c\"");
    assert_damage(&|writer| writer.write_client_message("c", 1, 1, [1, 12, 0, 1], 0), "expected a state from 1 to 11");
    assert_damage(&|writer| writer.write_client_message("c", 1, 1, [1, 7, 0, 1], 0), "expected a state");
    assert_damage(&|writer| writer.write_client_message("c", 1, 1, [1, 11, 0, 2], 0), "expected direction 0 or 1");
    assert_damage(&|writer| writer.write_subscription("c", "a", 0, 0, u32::MAX), "subscription identifier");
    assert_damage(&|writer| writer.write_chunk(4, &[0; 9]), "expected its chunk to end");
    assert_damage(
        &|writer| writer.write_chunk(6, b"\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\xff\xff\0\0\0\0\0\0\0\0c"),
        "expected 65535 bytes",
    );
}

#[test]
fn records_invalid_in_mqtt_are_repaired_or_skipped_and_reported() {
    let mut writer = DatabaseWriter::new(6);
    writer.write_client("c", "", 1, 1);
    // A payload format of 2, a content type, and a wildcard in the response topic.
    writer.write_message(1, "a", b"kept", (1, true), b"\x01\x02\x03\0\x01t\x08\0\x03r/#");
    writer.write_message(2, "b/+", b"", (0, false), &[]);
    writer.write_subscription("c", "a/#/b", 0, 0, 0);
    let database = writer.read_database();
    assert_eq!((database.messages.len(), database.clients[0].subscriptions.len()), (1, 0));
    assert_eq!(
        (database.messages[&1].payload(), database.messages[&1].properties()),
        (&b"kept"[..], &b"\x03\0\x01t"[..])
    );
    let parts = ["on \"a\" is imported without", "wildcard in a response topic", "\"b/+\" is skipped", "to \"a/#/b\""];
    assert_eq!(database.invalid_record_notes.len(), parts.len(), "{:#?}", database.invalid_record_notes);
    assert!(
        database.invalid_record_notes.iter().zip(parts).all(|(said, part)| said.contains(part)),
        "{:#?}",
        database.invalid_record_notes
    );
}

proptest! {
    /// Arbitrary bytes after a valid header must not make the reader panic.
    #[test]
    fn arbitrary_bytes_never_panic(version in 5..7_u32, tail in proptest::collection::vec(any::<u8>(), 0..400)) {
        let mut bytes = DatabaseWriter::new(version).bytes;
        bytes.extend(tail);
        let _ = read_bytes(&bytes);
    }

    /// Well-formed chunks with random content must not make the reader panic.
    #[test]
    fn arbitrary_chunks_never_panic(
        version in 5..7_u32,
        chunks in proptest::collection::vec((1..7_u32, proptest::collection::vec(any::<u8>(), 0..80)), 0..8),
    ) {
        let mut writer = DatabaseWriter::new(version);
        chunks.iter().for_each(|(kind, content)| writer.write_chunk(*kind, content));
        if let Err(damage) = read_bytes(&writer.bytes) {
            prop_assert!(damage.offset <= writer.bytes.len() as u64);
        }
    }

    /// Neither reading nor converting may panic when a few bytes of a valid database are changed.
    #[test]
    fn a_corrupted_database_never_panics(
        version in 5..7_u32,
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let mut bytes = sample_database(version).bytes;
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Ok(database) = read_bytes(&bytes) {
            let rules = crate::convert::SessionRules { now: nightjar_base::Wall(1_000_000), default_expiry_seconds: None, authenticates_users: true };
            let _ = crate::convert::Conversion::new(database, &rules).unwrap();
        }
    }
}
