//! Origins: what is published again under one is taken once.

use crate::bench::{Attach, Bench};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::internal::Op;
use nightjar_shard::{PublicationId, Target};
use std::sync::Arc;

const PUBLISHER: (ShardId, SessionId) = (ShardId(9), SessionId(7));

fn id(number: u64) -> PublicationId {
    PublicationId { session: PUBLISHER, number }
}

fn target(session: SessionId) -> Target {
    Target { session, qos: QoS::ExactlyOnce, retain: false, identifiers: Vec::new(), share: None }
}

fn enqueue(id: PublicationId, digest: u64, session: SessionId) -> Op {
    let message = Arc::new(Message::new("a", &[], &digest.to_be_bytes()));
    Op::EnqueueOnce { id, digest, message, targets: vec![target(session)], variants: Box::default(), now: Wall(0) }
}

fn retain(id: PublicationId, digest: u64) -> Op {
    let message = Arc::new(Message::new("a", &[], &digest.to_be_bytes()));
    Op::RetainOnce { id, digest, message, now: Wall(0) }
}

fn forget(numbers: &[u64]) -> Op {
    Op::ForgetPublications { session: PUBLISHER, numbers: numbers.into() }
}

#[test]
fn a_publication_is_taken_once() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    assert_eq!(bench.apply(enqueue(id(1), 5, session)).len(), 1);
    for _ in 0..2 {
        assert!(bench.apply(enqueue(id(1), 5, session)).is_empty());
        assert_eq!((bench.sequences(session), bench.shard.publication_count()), (vec![1], 1));
        bench.reload();
    }
    // Neither another number nor another session is the same publication.
    assert_eq!(bench.apply(enqueue(id(2), 5, session)).len(), 1);
    let other = PublicationId { session: (ShardId(8), SessionId(7)), number: 1 };
    assert_eq!(bench.apply(enqueue(other, 5, session)).len(), 1);
    assert_eq!(bench.shard.publishers().collect::<Vec<_>>(), [other.session, PUBLISHER]);
    assert_eq!(bench.shard.publication_count(), 3);
}

#[test]
fn another_message_under_a_known_number_is_published() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    for digest in [5, 6, 5] {
        assert_eq!(bench.apply(enqueue(id(1), digest, session)).len(), 1);
        assert!(bench.apply(enqueue(id(1), digest, session)).is_empty());
        assert_eq!(bench.shard.publication_count(), 1, "it takes the place of the one before");
        bench.reload();
    }
}

#[test]
fn a_note_without_receivers_takes_no_publications_place() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    let note = || {
        let message = Arc::new(Message::new("", &[], &[]));
        let (targets, variants) = (Vec::new(), Box::default());
        Op::EnqueueOnce { id: id(1), digest: 0, message, targets, variants, now: Wall(0) }
    };
    // Made again while nobody here was subscribed, and once more when somebody was again.
    bench.apply(enqueue(id(1), 5, session));
    bench.apply(note());
    bench.reload();
    assert!(bench.apply(enqueue(id(1), 5, session)).is_empty(), "it was taken before the note");
    bench.apply(forget(&[1]));
    bench.apply(note());
    assert!(bench.shard.has_publication(id(1)));
    assert_eq!(bench.apply(enqueue(id(1), 5, session)).len(), 1, "nobody had it");
}

#[test]
fn all_forms_of_a_publication_are_taken_together() {
    let mut bench = Bench::new();
    let (one, _) = bench.attach(Attach { client: "one", ..Attach::default() });
    let (other, _) = bench.attach(Attach { client: "other", ..Attach::default() });
    let message = |expires| {
        let mut message = Message::new("a", &[], b"x");
        message.expires = expires;
        Arc::new(message)
    };
    let op = Op::EnqueueOnce {
        id: id(1),
        digest: 5,
        message: message(None),
        targets: vec![target(one)],
        variants: [(message(Some(Wall(9))), vec![target(other)])].into(),
        now: Wall(0),
    };
    assert_eq!(bench.apply(op.clone()).len(), 2);
    assert!(bench.apply(op).is_empty());
    assert_eq!(bench.entries(one, 0)[0].message.expires, None);
    assert_eq!(bench.entries(other, 0)[0].message.expires, Some(Wall(9)));
}

#[test]
fn what_is_retained_is_noted_apart_from_what_is_queued() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    let index = |bench: &Bench| bench.shard.retained(&bench.tables, "a").unwrap().map(|(_, index)| index);
    bench.apply(enqueue(id(1), 5, session));
    bench.apply(retain(id(1), 5));
    let first = Some(bench.index);
    for _ in 0..2 {
        bench.apply(retain(id(1), 5));
        assert_eq!((index(&bench), bench.shard.publication_count()), (first, 2));
        bench.reload();
    }
    bench.apply(retain(id(1), 6));
    assert_eq!(index(&bench), Some(bench.index));
    assert!(bench.apply(enqueue(id(1), 5, session)).is_empty());
}

#[test]
fn what_is_complete_is_forgotten() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    for token in 1..=4 {
        bench.apply(enqueue(id(token), 5, session));
        bench.apply(retain(id(token), 5));
    }
    bench.reload();
    bench.apply(forget(&[1, 3, 99]));
    for _ in 0..2 {
        assert_eq!((bench.shard.publication_count(), bench.shard.has_publisher(PUBLISHER)), (4, true));
        assert_eq!(bench.shard.publication_numbers(PUBLISHER).collect::<Vec<_>>(), [2, 4]);
        assert!(bench.apply(enqueue(id(2), 5, session)).is_empty());
        bench.reload();
    }
    assert_eq!(bench.apply(enqueue(id(1), 5, session)).len(), 1, "the packet identifier is used again");
    bench.apply(forget(&[]));
    bench.apply(forget(&[]));
    for _ in 0..2 {
        assert_eq!((bench.shard.publication_count(), bench.shard.has_publisher(PUBLISHER)), (0, false));
        assert_eq!(bench.tables.keys().filter(|key| key[2] == 8).count(), usize::from(bench.shard.is_dirty()));
        bench.reload();
    }
}

#[test]
fn a_publication_that_is_complete_before_the_next_freeze_writes_nothing() {
    let mut bench = Bench::new();
    bench.checkpoint();
    for token in 0..100 {
        bench.apply(retain(id(token), token));
        bench.apply(forget(&[token]));
    }
    assert!(bench.shard.overlay_bytes() > 0);
    assert_eq!(bench.checkpoint(), 2, "the shard's row and the retained message's");
    assert_eq!(bench.shard.overlay_bytes(), 0);
}

#[test]
fn as_many_as_a_session_can_have_under_way_survive() {
    let mut bench = Bench::new();
    for token in 0..0xffff {
        bench.apply(retain(id(token), 5));
    }
    bench.reload();
    assert!(bench.tables.values().all(|value| value.len() <= 12 << 10));
    assert_eq!(bench.shard.publication_count(), 0xffff);
    bench.apply(forget(&(1..0xffff).collect::<Vec<_>>()));
    bench.reload();
    assert_eq!((bench.shard.publication_count(), bench.tables.len()), (1, 3));
}
