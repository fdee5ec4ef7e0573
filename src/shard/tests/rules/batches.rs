//! Each batch that a broker process (an incarnation) proposes is applied once and in order, however often it is sent.

use crate::fixture::{Attach, Fixture, enqueue_op};
use nightjar_base::Wall;
use nightjar_shard::{BatchOutcome, Effect, Op, STANDALONE};

const NODE_A: u64 = 0xaaaa;
const NODE_B: u64 = 0xbbbb;

fn apply_batch(fixture: &mut Fixture, incarnation: u64, sequence: u64, ops: Vec<Op>) -> (BatchOutcome, Vec<Effect>) {
    let mut effects = Vec::new();
    fixture.index += 1;
    let outcome = fixture.shard.apply_batch(fixture.index, incarnation, sequence, ops, &mut effects);
    assert_eq!(fixture.shard.applied(), fixture.index, "the index advances for every outcome");
    (outcome, effects)
}

fn apply_empty_batch(fixture: &mut Fixture, incarnation: u64, sequence: u64) -> BatchOutcome {
    apply_batch(fixture, incarnation, sequence, vec![]).0
}

fn fence_incarnation(fixture: &mut Fixture, incarnation: u64) {
    fixture.apply(Op::DetachIncarnation { incarnation, now: Wall(0) });
}

#[test]
fn a_batch_is_applied_once() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    let ops = || vec![enqueue_op(&[session], b"one"), enqueue_op(&[session], b"two")];
    let (first, effects) = apply_batch(&mut fixture, NODE_A, 1, ops());
    assert_eq!((first, effects.len()), (BatchOutcome::Applied, 2));
    for _ in 0..2 {
        assert_eq!(apply_batch(&mut fixture, NODE_A, 1, ops()), (BatchOutcome::Repeated, vec![]));
        assert_eq!(fixture.sequences(session), [1, 2]);
        assert_eq!((fixture.shard.proposed(NODE_A), fixture.shard.proposer_count()), (1, 1));
        fixture.reload();
    }
    // Each incarnation numbers its batches independently.
    assert_eq!(apply_batch(&mut fixture, NODE_B, 1, ops()).0, BatchOutcome::Applied);
    assert_eq!((fixture.shard.proposed(NODE_B), fixture.shard.proposer_count()), (1, 2));
    assert_eq!(fixture.sequences(session), [1, 2, 3, 4]);
}

#[test]
fn a_batch_after_a_gap_is_rejected() {
    let mut fixture = Fixture::new();
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 2), BatchOutcome::Gap { expected: 1 });
    assert_eq!(fixture.shard.proposer_count(), 0, "only a first batch registers an incarnation");
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 1), BatchOutcome::Applied);
    let (session, _) = fixture.attach(Attach::default());
    let refused = apply_batch(&mut fixture, NODE_A, 3, vec![enqueue_op(&[session], b"one")]);
    assert_eq!(refused, (BatchOutcome::Gap { expected: 2 }, vec![]));
    fixture.reload();
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 2), BatchOutcome::Applied);
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 3), BatchOutcome::Applied);
}

#[test]
fn an_entry_without_ops_advances_the_applied_index() {
    let mut fixture = Fixture::new();
    fixture.shard.note_index(7);
    assert!(fixture.shard.is_dirty());
    fixture.reload();
    assert_eq!(fixture.shard.applied(), 7);
}

#[test]
fn standalone_batches_are_not_deduplicated() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    for _ in 0..2 {
        let ops = vec![enqueue_op(&[session], b"one")];
        assert_eq!(apply_batch(&mut fixture, STANDALONE, 1, ops).0, BatchOutcome::Applied);
    }
    assert_eq!((fixture.sequences(session).len(), fixture.shard.proposer_count()), (2, 0));
}

#[test]
fn batches_of_a_fenced_incarnation_are_ignored() {
    let mut fixture = Fixture::new();
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 1), BatchOutcome::Applied);
    fence_incarnation(&mut fixture, NODE_A);
    // This incarnation has no applied batch, but its first one may still be in flight.
    fence_incarnation(&mut fixture, NODE_B);
    for _ in 0..2 {
        for (incarnation, sequence) in [(NODE_A, 1), (NODE_A, 2), (NODE_B, 1), (NODE_B, 5)] {
            assert_eq!(apply_empty_batch(&mut fixture, incarnation, sequence), BatchOutcome::Gone);
        }
        assert_eq!((fixture.shard.proposed(NODE_A), fixture.shard.proposer_count()), (0, 0));
        fixture.reload();
    }
}

#[test]
fn an_incarnation_can_fence_itself() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: NODE_A, ..Attach::default() });
    let ops = vec![Op::DetachIncarnation { incarnation: NODE_A, now: Wall(0) }, enqueue_op(&[session], b"last")];
    let (result, effects) = apply_batch(&mut fixture, NODE_A, 1, ops);
    assert_eq!((result, effects.len()), (BatchOutcome::Applied, 2));
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 2), BatchOutcome::Gone);
}

#[test]
fn fenced_incarnations_are_listed_newest_first() {
    let mut fixture = Fixture::new();
    assert_eq!(apply_empty_batch(&mut fixture, NODE_B, 1), BatchOutcome::Applied);
    fence_incarnation(&mut fixture, NODE_B);
    fence_incarnation(&mut fixture, NODE_A);
    for _ in 0..2 {
        assert_eq!(fixture.shard.fenced().collect::<Vec<_>>(), [NODE_A, NODE_B]);
        assert!(fixture.shard.is_fenced(NODE_A) && fixture.shard.is_fenced(NODE_B) && !fixture.shard.is_fenced(7));
        fixture.reload();
    }
}

#[test]
fn a_thousand_fenced_incarnations_are_remembered() {
    let mut fixture = Fixture::new();
    assert_eq!(apply_empty_batch(&mut fixture, 5000, 1), BatchOutcome::Applied);
    // The shard deletes its records of fenced incarnations in the order of fencing, not in numeric order.
    for incarnation in (4001..=5000).rev() {
        fence_incarnation(&mut fixture, incarnation);
        // Fencing an incarnation again changes nothing.
        fence_incarnation(&mut fixture, incarnation);
    }
    assert_eq!(apply_empty_batch(&mut fixture, 5000, 2), BatchOutcome::Gone);
    fixture.reload();
    assert_eq!(fixture.tables.len(), 1001);
    fence_incarnation(&mut fixture, 7);
    for _ in 0..2 {
        assert_eq!(apply_empty_batch(&mut fixture, 5000, 2), BatchOutcome::Gap { expected: 1 });
        assert_eq!(apply_empty_batch(&mut fixture, 4999, 1), BatchOutcome::Gone);
        fixture.reload();
        assert_eq!(fixture.tables.len(), 1001);
    }
}

#[test]
fn proposers_count_towards_the_overlay_until_frozen() {
    let mut fixture = Fixture::new();
    assert_eq!(apply_empty_batch(&mut fixture, NODE_A, 1), BatchOutcome::Applied);
    assert!(fixture.shard.overlay_bytes() > 0);
    assert_eq!(fixture.checkpoint(), 2, "the meta row and the proposer row");
    assert_eq!(fixture.shard.overlay_bytes(), 0);
}
