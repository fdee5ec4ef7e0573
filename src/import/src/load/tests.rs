//! Tests that the imported data is present after the store is reopened.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::convert::SessionRules;
use crate::db::tests::DatabaseWriter;
use nightjar_flow::packet_id;
use nightjar_mqtt::QoS;
use nightjar_shard::{Entry as Queued, NEVER, Overflow};
use std::path::Path;

const NOW: Wall = Wall(1_000_000_000);
const SESSION_EXPIRY_TIME: i64 = 1_000_500;
const QUEUE_LIMITS: QueueLimits = QueueLimits { messages: 3, bytes: 1 << 20, policy: Overflow::DropNewest };

fn store_config(dir: &Path) -> StoreConfig {
    StoreConfig {
        shards: 3,
        segment_bytes: 64 << 10,
        journal_budget: 512 << 10,
        free_space_floor: 0,
        reserve_bytes: 16 << 10,
        ..StoreConfig::new(dir)
    }
}

struct LoadedStore {
    store: Store,
    _dir: tempfile::TempDir,
}

impl LoadedStore {
    fn from_database(writer: &DatabaseWriter, limits: QueueLimits) -> Self {
        let rules = SessionRules { now: NOW, default_expiry_seconds: None, authenticates_users: true };
        let conversion = Conversion::new(writer.read_database(), &rules).unwrap();
        let dir = tempfile::tempdir().unwrap();
        load_into_store(store_config(dir.path()), &conversion, limits, NOW).unwrap();
        let store = Store::open(store_config(dir.path())).unwrap().store().clone();
        Self { store, _dir: dir }
    }

    fn read_queued_messages(&self, client: &str) -> Vec<Queued> {
        let shard = self.store.lock(self.store.shard_of(client));
        let id = shard.session_id_by_client(client).unwrap();
        let (mut from, mut all) = (0, Vec::new());
        loop {
            let before = all.len();
            from = shard.read_queue(self.store.tables(), id, from, 1000, 1 << 20, &mut all).unwrap();
            if all.len() == before {
                return all;
            }
        }
    }
}

#[test]
fn an_imported_session_is_complete() {
    let mut writer = DatabaseWriter::new(6);
    writer.write_client("c", "ann", 1_000, SESSION_EXPIRY_TIME);
    writer.write_client("quiet", "", u32::MAX, 0);
    for number in 1..=4 {
        writer.write_expiring_message(
            number,
            &format!("t/{number}"),
            b"text",
            (2, false, SESSION_EXPIRY_TIME),
            b"\x26\0\x01k\0\x01v",
        );
    }
    for (number, id, how) in
        [(1, 30_000, [2, 5, 1, 1]), (2, 30_001, [2, 9, 0, 1]), (3, 30_005, [1, 3, 0x11, 1]), (4, 30_006, [1, 11, 0, 1])]
    {
        writer.write_client_message("c", number, id, how, 5);
    }
    writer.write_client_message("c", 1, 4_242, [2, 7, 0, 0], 0);
    writer.write_subscription("c", "t/#", 2, 0x0c, 5);
    writer.write_retained(4);
    let loaded = LoadedStore::from_database(&writer, QUEUE_LIMITS);
    let queue = loaded.read_queued_messages("c");
    let found: Vec<_> =
        queue.iter().map(|entry| (packet_id(entry.sequence), entry.qos, entry.retain, entry.pubrec_received)).collect();
    let (one, two) = (QoS::AtLeastOnce, QoS::ExactlyOnce);
    // The client does not get its own message, since its subscription has No Local.
    let expected = [
        (30_000, two, false, false),
        (30_001, two, false, true),
        (30_005, one, true, false),
        (30_006, one, false, false),
    ];
    assert_eq!(found, expected);
    assert_eq!((queue[0].message.topic(), queue[0].message.payload()), ("t/1", &b"text"[..]));
    assert_eq!(
        (queue[0].message.properties(), queue[0].message.expires),
        (&b"\x26\0\x01k\0\x01v"[..], Some(Wall(1_000_500_000)))
    );
    assert_eq!(queue[0].identifiers.as_deref(), Some(&[5][..]));
    {
        let shard = loaded.store.lock(loaded.store.shard_of("c"));
        let session = shard.session(shard.session_id_by_client("c").unwrap()).unwrap();
        assert_eq!(
            (session.user().map(|user| &**user), session.attached(), session.expiry()),
            (Some("ann"), false, 1_000)
        );
        assert_eq!(
            (session.expires(), session.inbound(), session.limits()),
            (Some(Wall(1_000_500_000)), &[4_242][..], &QUEUE_LIMITS)
        );
        assert_eq!(packet_id(session.first_unsent()), 30_006, "messages that were sent before carry DUP");
        let options = session.subscription("t/#").unwrap().options;
        assert!(options.no_local && options.retain_as_published && options.identifier == Some(5));
    }
    let shard = loaded.store.lock(loaded.store.shard_of("quiet"));
    let session = shard.session(shard.session_id_by_client("quiet").unwrap()).unwrap();
    assert_eq!((session.user(), session.expiry(), session.expires(), session.next_sequence()), (None, NEVER, None, 1));
    drop(shard);
    let shard = loaded.store.lock(loaded.store.shard_of("t/4"));
    let (message, _) = shard.retained(loaded.store.tables(), "t/4").unwrap().unwrap();
    assert!(message.retain && message.payload() == b"text");
}

#[test]
fn messages_for_many_sessions_keep_the_order_of_each() {
    let mut writer = DatabaseWriter::new(5);
    let clients: Vec<String> = (0..50).map(|number| format!("client-{number}")).collect();
    for number in 1..=40_u64 {
        writer.write_message(
            number,
            "t",
            &[b'x'; 2_000],
            (1, false),
            &number.to_string().bytes().fold(vec![3, 0, 2], |mut block, digit| {
                block.push(digit);
                if block.len() == 4 && number < 10 {
                    block.push(b' ');
                }
                block
            }),
        );
    }
    for id in &clients {
        writer.write_client(id, "", u32::MAX, 0);
        // One session has its messages in another order, as after a replay of retained messages.
        for number in 1..=40_u64 {
            let number = if id == "client-7" { 41 - number } else { number };
            writer.write_client_message(id, number, 0, [1, 11, 0, 1], 0);
        }
    }
    let loaded = LoadedStore::from_database(&writer, QueueLimits { messages: 40, ..QUEUE_LIMITS });
    for id in &clients {
        let queue = loaded.read_queued_messages(id);
        let numbers: Vec<u64> = queue
            .iter()
            .map(|entry| String::from_utf8_lossy(&entry.message.properties()[3..]).trim().parse().unwrap())
            .collect();
        let expected: Vec<u64> = if id == "client-7" { (1..=40).rev().collect() } else { (1..=40).collect() };
        assert_eq!(numbers, expected, "{id}");
    }
}

#[test]
fn an_empty_database_gives_an_empty_store() {
    let loaded = LoadedStore::from_database(&DatabaseWriter::new(6), QUEUE_LIMITS);
    let sessions: usize =
        (0..loaded.store.shard_count()).map(|shard| loaded.store.lock(ShardId(shard)).session_count()).sum();
    assert_eq!(sessions, 0);
}
