//! The rows that a shard writes, and its behaviour when the tables fail.

use crate::fixture::{Attach, Fixture, Rows, enqueue_op, retain_op, subscribe_op};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_shard::{BatchOutcome, Op, PublicationId, RowVisitor, Shard, Tables, TablesError};
use std::collections::BTreeSet;
use std::sync::Arc;

#[test]
fn a_large_message_of_several_sessions_is_stored_once_and_removed_with_the_last() {
    let mut fixture = Fixture::new();
    let sessions: Vec<_> =
        ["a", "b", "c"].map(|client| fixture.attach(Attach { client, ..Attach::default() }).0).into();
    fixture.checkpoint();
    let before: usize = fixture.tables.values().map(Vec::len).sum();
    fixture.apply(enqueue_op(&sessions, &[5; 100_000]));
    fixture.checkpoint();
    let estimate = fixture.shard.table_bytes();
    fixture.reload();
    assert_eq!(fixture.shard.table_bytes(), estimate);
    let bytes: usize = fixture.tables.values().map(Vec::len).sum();
    assert!(bytes - before < 102_000);
    assert!(fixture.tables.values().all(|value| value.len() <= 16 << 10));
    for &session in &sessions {
        assert!((100_000..105_000).contains(&fixture.shard.table_bytes()));
        assert_eq!(fixture.entries(session, 0)[0].message.payload(), [5; 100_000]);
        fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
        fixture.checkpoint();
    }
    let after: usize = fixture.tables.values().map(Vec::len).sum();
    assert!(after <= before, "{after} {before}");
    assert!(fixture.shard.table_bytes() < 5_000);
}

#[test]
fn a_large_message_outlives_its_pages_in_another_queue() {
    let mut fixture = Fixture::new();
    let [long, short] = ["long", "short"].map(|client| fixture.attach(Attach { client, ..Attach::default() }).0);
    fixture.apply(enqueue_op(&[long, short], &[5; 10_000]));
    (0..1_000).for_each(|_| drop(fixture.enqueue(long, b"small")));
    fixture.checkpoint();
    fixture.apply(Op::RemoveEntries { session: long, sequences: (1..=600).collect() });
    fixture.reload();
    assert_eq!(fixture.entries(short, 0)[0].message.payload(), [5; 10_000]);
    fixture.apply(Op::RemoveEntries { session: short, sequences: vec![1] });
    fixture.reload();
    assert!(fixture.tables.values().map(Vec::len).sum::<usize>() < 100_000, "its row goes with the last queue");
}

#[test]
fn reads_see_frozen_changes_before_they_reach_the_tables() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.enqueue(session, &[1; 20_000]);
    fixture.apply(retain_op("big", &[2; 20_000], None));
    fixture.shard.freeze(&fixture.tables).unwrap();
    assert!(fixture.tables.is_empty());
    assert_eq!(fixture.entries(session, 0)[0].message.payload(), [1; 20_000]);
    let mut out = Vec::new();
    assert_eq!(fixture.shard.read_queue_from_memory(session, 0, 10, 1 << 20, &mut out), None);
    assert_eq!(fixture.shard.retained(&fixture.tables, "big").unwrap().unwrap().0.payload(), [2; 20_000]);
    // If the shard is frozen again before the first changes are written, the second freeze returns both sets of
    // changes, so that none are lost.
    fixture.enqueue(session, b"small");
    fixture.reload();
    assert_eq!(fixture.sequences(session), [1, 2]);
}

#[test]
fn a_freeze_runs_in_small_steps() {
    const SESSION_COUNT: usize = 3000;
    let mut fixture = Fixture::new();
    for number in 0..SESSION_COUNT {
        let (session, _) = fixture.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() });
        fixture.enqueue(session, b"before");
    }
    let (long, _) = fixture.attach(Attach { client: "long", ..Attach::default() });
    (0..SESSION_COUNT).for_each(|_| drop(fixture.enqueue(long, b"before")));
    fixture.shard.begin_freeze();
    let frozen_index = fixture.shard.applied();
    let mut steps = 0;
    let rows = loop {
        if let Some(rows) = fixture.shard.continue_freeze(&fixture.tables, 100).unwrap() {
            break rows;
        }
        steps += 1;
        // Operations applied during a checkpoint's freeze belong to the next checkpoint.
        fixture.enqueue(SessionId(1 + steps * 7 % SESSION_COUNT as u64), b"after");
    };
    assert!(steps > SESSION_COUNT as u64 / 50, "{steps}");
    let tables: Rows = rows.to_changes().into_iter().map(|row| (row.key, row.value.unwrap())).collect();
    let frozen = Shard::load(ShardId(0), &tables).unwrap();
    assert_eq!((frozen.applied(), frozen.queued_messages()), (frozen_index, 2 * SESSION_COUNT as u64));
    assert_eq!(fixture.shard.queued_messages(), 2 * SESSION_COUNT as u64 + steps);
}

#[test]
fn freezing_an_idle_shard_writes_no_rows() {
    let mut fixture = Fixture::new();
    fixture.attach(Attach::default());
    assert!(fixture.shard.is_dirty());
    fixture.checkpoint();
    assert!(!fixture.shard.is_dirty());
    assert_eq!(fixture.checkpoint(), 0);
}

#[test]
fn the_rows_keep_the_activated_protocol_version() {
    let mut fixture = Fixture::new();
    for (op, protocol) in [(Op::EnableLedger, 5), (Op::ActivateProtocol { version: 6 }, 6), (Op::EnableLedger, 6)] {
        fixture.apply(op);
        fixture.reload();
        assert_eq!(fixture.shard.protocol(), protocol);
    }
    fixture.apply(Op::ActivateProtocol { version: 200 });
    fixture.checkpoint();
    assert!(matches!(Shard::load(ShardId(0), &fixture.tables), Err(TablesError::Newer { found: 200, .. })));
}

#[test]
fn a_load_reports_truncated_rows_and_newer_formats() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.enqueue(session, &[1; 30_000]);
    fixture.apply(subscribe_op(session, "a", false));
    fixture.apply(retain_op("r", b"r", None));
    // Create the rows that only a cluster writes: a session with an incarnation, a proposer and a publication.
    fixture.attach(Attach { incarnation: 9, client: "far", ..Attach::default() });
    fixture.index += 1;
    let id = PublicationId { session: (ShardId(1), session), number: 1 };
    let ops = [Op::RetainOnce { id, digest: 1, message: Arc::new(Message::new("r", &[], b"r")), now: Wall(0) }];
    assert_eq!(fixture.shard.apply_batch(fixture.index, 9, 1, ops, &mut Vec::new()), BatchOutcome::Applied);
    fixture.checkpoint();
    let kinds: BTreeSet<u8> = fixture.tables.keys().map(|key| key[2]).collect();
    assert_eq!(kinds.into_iter().collect::<Vec<_>>(), [0, 1, 2, 3, 4, 6, 7, 8]);
    for key in fixture.tables.keys() {
        let mut tables = fixture.tables.clone();
        let value = tables.get_mut(key).unwrap();
        value.pop();
        let error = Shard::load(ShardId(0), &tables).err();
        assert!(matches!(error, Some(TablesError::Corrupt { .. })), "{key:?}: {error:?}");
    }
    for (row, format, known) in [(0, 5, 4), (1, 5, 4), (2, 5, 4)] {
        let key = fixture.tables.keys().nth(row).unwrap().clone();
        let mut tables = fixture.tables.clone();
        tables.insert(key, vec![format]);
        let error = Shard::load(ShardId(0), &tables).unwrap_err();
        let says = format!("has format {format}, but this version supports formats up to {known}");
        assert!(error.to_string().ends_with(&says), "{error}");
    }
}

/// Tables that cannot be read.
struct UnreadableTables;

impl Tables for UnreadableTables {
    fn get(&self, _: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        Err(TablesError::Unavailable("broken".into()))
    }

    fn range(&self, _: &[u8], _: &[u8], _: RowVisitor<'_>) -> Result<(), TablesError> {
        Err(TablesError::Unavailable("broken".into()))
    }
}

#[test]
fn a_freeze_resumes_after_a_read_error() {
    let mut fixture = Fixture::new();
    let sessions: Vec<_> = ["a", "b"].map(|client| fixture.attach(Attach { client, ..Attach::default() }).0).into();
    fixture.apply(enqueue_op(&sessions, &[5; 5_000]));
    fixture.checkpoint();
    for &session in &sessions {
        fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
        fixture.enqueue(session, b"young");
    }
    assert!(fixture.shard.freeze(&UnreadableTables).is_err());
    assert!(fixture.shard.is_dirty());
    assert_eq!(fixture.sequences(sessions[0]), [2]);
    fixture.enqueue(sessions[1], b"younger");
    fixture.reload();
    assert_eq!(fixture.sequences(sessions[1]), [2], "an entry appended during a freeze belongs to the next");
    let _ = fixture.apply(Op::End { session: sessions[0] });
    let _ = fixture.apply(Op::End { session: sessions[1] });
    fixture.checkpoint();
    assert_eq!(fixture.tables.len(), 1);
}

#[test]
fn ops_for_missing_sessions_and_topics_are_ignored() {
    let mut fixture = Fixture::new();
    let session = SessionId(99);
    for op in [
        Op::End { session },
        Op::WillDone { session, epoch: 1 },
        Op::RemoveEntries { session, sequences: vec![1] },
        Op::PubrecReceived { session, sequences: vec![1] },
        Op::InboundReceived { session, packet_id: 1 },
        Op::InboundReleased { session, packet_id: 1 },
        Op::Unsubscribe { session, filters: vec!["a".into()] },
        subscribe_op(session, "a", true),
        enqueue_op(&[session], b"x"),
        Op::RemoveRetained { topic: "a".into(), index: 1 },
        Op::Expire { session, now: Wall(u64::MAX) },
    ] {
        assert!(fixture.apply(op).is_empty());
    }
    assert!(fixture.detach(session, 1, 0).is_empty());
    assert_eq!((fixture.checkpoint(), fixture.shard.applied()), (1, 12));
}
