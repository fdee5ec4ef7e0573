//! Shards that are restored from a backup, or loaded in part.

use crate::fixture::{Attach, Fixture, retain_op};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_shard::{Op, STANDALONE, Shard};

/// Simulates restoring a backup that was taken at the time `copied`, on a node that starts at the time `now`.
fn simulate_restore(fixture: &mut Fixture, copied: u64, now: u64) {
    fixture.reload();
    fixture.shard.resume_copy(Wall(copied), Wall(now));
    fixture.index += 1;
    fixture.reload();
}

#[test]
fn a_restore_marks_queued_messages_as_sent_and_skips_packet_ids() {
    for queued in [0, 3] {
        let mut fixture = Fixture::new();
        let (session, _) = fixture.attach(Attach { expiry: 60, ..Attach::default() });
        (0..5).for_each(|_| drop(fixture.enqueue(session, b"x")));
        fixture.apply(Op::RemoveEntries { session, sequences: (1..=5 - queued).collect() });
        fixture.detach(session, 1, 10_000);
        simulate_restore(&mut fixture, 20_000, 1_000_000);
        let head = fixture.shard.session(session).unwrap();
        assert_eq!((head.first_unsent(), head.next_sequence(), head.queued()), (6, 6 + 32_768, queued));
        assert_eq!(head.expires(), Some(Wall(70_000 + 980_000)), "the time in between does not count");
        assert_eq!(fixture.sequences(session), (6 - queued..6).collect::<Vec<_>>());
        fixture.enqueue(session, b"new");
        fixture.reload();
        assert_eq!(fixture.sequences(session).last(), Some(&(6 + 32_768)));
    }
}

#[test]
fn a_restore_preserves_retained_messages_without_loading_them() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.enqueue(session, b"x");
    (0..300).for_each(|n| drop(fixture.apply(retain_op(&format!("t/{n}"), &[7; 100], None))));
    fixture.checkpoint();
    let expected = (300, fixture.shard.retained_bytes());
    let (shard, retained) = Shard::load_without_retained(ShardId(0), &fixture.tables).unwrap();
    assert_eq!((retained, shard.retained_count(), shard.queued_messages()), (expected, 0, 1));
    fixture.shard = shard;
    fixture.shard.resume_copy(Wall(0), Wall(0));
    fixture.index += 1;
    fixture.reload();
    assert_eq!((fixture.shard.retained_count(), fixture.shard.queued_messages()), (300, 1));
    fixture.apply(retain_op("t/new", b"x", None));
    fixture.reload();
    assert_eq!(fixture.shard.retained_count(), 301);
}

#[test]
fn a_restored_long_queue_gets_no_sequence_gap() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..5_000).for_each(|_| drop(fixture.enqueue(session, b"x")));
    simulate_restore(&mut fixture, 0, 0);
    let head = fixture.shard.session(session).unwrap();
    assert_eq!((head.first_unsent(), head.next_sequence()), (5_001, 5_001));
}

/// If a restore did not record this, a starting broker would assume that the queue was written by an older version,
/// which stored no in-flight state.
#[test]
fn a_restore_records_that_nothing_was_in_flight() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { expiry: 60, ..Attach::default() });
    fixture.detach(session, 1, 10_000);
    (0..5).for_each(|_| drop(fixture.enqueue(session, b"x")));
    assert_eq!(fixture.shard.session(session).unwrap().in_flight_end(), 0);
    simulate_restore(&mut fixture, 0, 0);
    fixture.reload();
    let head = fixture.shard.session(session).unwrap();
    assert_eq!((head.in_flight_end(), head.waiting().0, head.first_unsent()), (1, 5, 6));
}

#[test]
fn a_restore_forgets_all_incarnations() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: 7, ..Attach::default() });
    let mut effects = Vec::new();
    fixture.index += 1;
    let _ = fixture.shard.apply_batch(fixture.index, 9, 1, [], &mut effects);
    assert_eq!(fixture.shard.proposed(9), 1);
    simulate_restore(&mut fixture, 0, 0);
    let head = fixture.shard.session(session).unwrap();
    assert_eq!((head.attached(), head.incarnation()), (true, STANDALONE));
    assert_eq!((fixture.shard.proposed(9), fixture.shard.proposer_count()), (0, 0));
}

#[test]
fn the_readable_rows_of_a_damaged_shard_are_loaded() {
    let mut fixture = Fixture::new();
    let (lost, _) = fixture.attach(Attach { client: "lost", ..Attach::default() });
    let (kept, _) = fixture.attach(Attach { client: "kept", ..Attach::default() });
    assert_eq!((lost, kept), (SessionId(1), SessionId(2)));
    fixture.enqueue(kept, b"x");
    fixture.checkpoint();
    let session_row = fixture.tables.keys().find(|key| key[2] == 1).unwrap().clone();
    fixture.tables.insert(session_row, vec![1, 2, 3]);
    assert!(Shard::load(ShardId(0), &fixture.tables).is_err());
    let mut damage = Vec::new();
    fixture.shard = Shard::load_readable(ShardId(0), &fixture.tables, &mut |error| damage.push(error));
    assert_eq!(damage.len(), 2, "the session, and its queue: {damage:?}");
    assert!(fixture.shard.session(lost).is_none());
    assert_eq!(fixture.sequences(kept), [1]);
}
