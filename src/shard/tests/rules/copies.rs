//! A copy of a shard that another node goes on with.

use crate::bench::{Attach, Bench, retain};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_shard::internal::Op;
use nightjar_shard::{STANDALONE, Shard};

/// Copies the shard as of `copied`, and loads it as a node does that starts at `now`.
fn resume(bench: &mut Bench, copied: u64, now: u64) {
    bench.reload();
    bench.shard.resume_copy(Wall(copied), Wall(now));
    bench.index += 1;
    bench.reload();
}

#[test]
fn what_was_queued_may_have_been_sent_and_new_messages_get_identifiers_far_away() {
    for queued in [0, 3] {
        let mut bench = Bench::new();
        let (session, _) = bench.attach(Attach { expiry: 60, ..Attach::default() });
        (0..5).for_each(|_| drop(bench.enqueue(session, b"x")));
        bench.apply(Op::RemoveEntries { session, sequences: (1..=5 - queued).collect() });
        bench.detach(session, 1, 10_000);
        resume(&mut bench, 20_000, 1_000_000);
        let head = bench.shard.session(session).unwrap();
        assert_eq!((head.first_unsent(), head.next_sequence(), head.queued()), (6, 6 + 32_768, queued));
        assert_eq!(head.expires(), Some(Wall(70_000 + 980_000)), "the time in between does not count");
        assert_eq!(bench.sequences(session), (6 - queued..6).collect::<Vec<_>>());
        bench.enqueue(session, b"new");
        bench.reload();
        assert_eq!(bench.sequences(session).last(), Some(&(6 + 32_768)));
    }
}

#[test]
fn retained_messages_need_no_memory_and_stay_as_they_are() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    bench.enqueue(session, b"x");
    (0..300).for_each(|n| drop(bench.apply(retain(&format!("t/{n}"), &[7; 100], None))));
    bench.checkpoint();
    let expected = (300, bench.shard.retained_bytes());
    let (shard, retained) = Shard::load_without_retained(ShardId(0), &bench.tables).unwrap();
    assert_eq!((retained, shard.retained_count(), shard.queued_messages()), (expected, 0, 1));
    bench.shard = shard;
    bench.shard.resume_copy(Wall(0), Wall(0));
    bench.index += 1;
    bench.reload();
    assert_eq!((bench.shard.retained_count(), bench.shard.queued_messages()), (300, 1));
    bench.apply(retain("t/new", b"x", None));
    bench.reload();
    assert_eq!(bench.shard.retained_count(), 301);
}

#[test]
fn a_long_queue_goes_on_without_a_gap() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    (0..5_000).for_each(|_| drop(bench.enqueue(session, b"x")));
    resume(&mut bench, 0, 0);
    let head = bench.shard.session(session).unwrap();
    assert_eq!((head.first_unsent(), head.next_sequence()), (5_001, 5_001));
}

/// Otherwise a broker that starts takes it for the queue of an older version, which did not record what was in flight.
#[test]
fn it_is_known_that_nothing_was_in_flight() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { expiry: 60, ..Attach::default() });
    bench.detach(session, 1, 10_000);
    (0..5).for_each(|_| drop(bench.enqueue(session, b"x")));
    assert_eq!(bench.shard.session(session).unwrap().in_flight_end(), 0);
    resume(&mut bench, 0, 0);
    bench.reload();
    let head = bench.shard.session(session).unwrap();
    assert_eq!((head.in_flight_end(), head.waiting().0, head.first_unsent()), (1, 5, 6));
}

#[test]
fn the_processes_of_before_are_unknown() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { incarnation: 7, ..Attach::default() });
    let mut effects = Vec::new();
    bench.index += 1;
    let _ = bench.shard.apply_ops(bench.index, 9, 1, [], &mut effects);
    assert_eq!(bench.shard.proposed(9), 1);
    resume(&mut bench, 0, 0);
    let head = bench.shard.session(session).unwrap();
    assert_eq!((head.attached(), head.incarnation()), (true, STANDALONE));
    assert_eq!((bench.shard.proposed(9), bench.shard.proposer_count()), (0, 0));
}

#[test]
fn what_can_be_read_of_a_damaged_shard_is_loaded() {
    let mut bench = Bench::new();
    let (lost, _) = bench.attach(Attach { client: "lost", ..Attach::default() });
    let (kept, _) = bench.attach(Attach { client: "kept", ..Attach::default() });
    assert_eq!((lost, kept), (SessionId(1), SessionId(2)));
    bench.enqueue(kept, b"x");
    bench.checkpoint();
    let session_row = bench.tables.keys().find(|key| key[2] == 1).unwrap().clone();
    bench.tables.insert(session_row, vec![1, 2, 3]);
    assert!(Shard::load(ShardId(0), &bench.tables).is_err());
    let mut damage = Vec::new();
    bench.shard = Shard::load_readable(ShardId(0), &bench.tables, &mut |error| damage.push(error));
    assert_eq!(damage.len(), 2, "the session, and its queue: {damage:?}");
    assert!(bench.shard.session(lost).is_none());
    assert_eq!(bench.sequences(kept), [1]);
}
