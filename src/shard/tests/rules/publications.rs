//! Deduplication: a publication that is repeated under the same ID is applied once.

use crate::fixture::{Attach, Fixture};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Op, PublicationId, Target};
use std::sync::Arc;

const PUBLISHER: (ShardId, SessionId) = (ShardId(9), SessionId(7));

fn publication_id(number: u64) -> PublicationId {
    PublicationId { session: PUBLISHER, number }
}

fn enqueue_target(session: SessionId) -> Target {
    Target { session, qos: QoS::ExactlyOnce, retain: false, identifiers: Vec::new(), share: None }
}

fn enqueue_publication_op(id: PublicationId, digest: u64, session: SessionId) -> Op {
    let message = Arc::new(Message::new("a", &[], &digest.to_be_bytes()));
    Op::EnqueueOnce {
        id,
        digest,
        message,
        targets: vec![enqueue_target(session)],
        variants: Box::default(),
        now: Wall(0),
    }
}

fn retain_publication_op(id: PublicationId, digest: u64) -> Op {
    let message = Arc::new(Message::new("a", &[], &digest.to_be_bytes()));
    Op::RetainOnce { id, digest, message, now: Wall(0) }
}

fn forget_publications_op(numbers: &[u64]) -> Op {
    Op::ForgetPublications { session: PUBLISHER, numbers: numbers.into() }
}

#[test]
fn a_publication_is_applied_once() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    assert_eq!(fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).len(), 1);
    for _ in 0..2 {
        assert!(fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).is_empty());
        assert_eq!((fixture.sequences(session), fixture.shard.publication_count()), (vec![1], 1));
        fixture.reload();
    }
    // An ID with another number or another publishing session identifies a different publication.
    assert_eq!(fixture.apply(enqueue_publication_op(publication_id(2), 5, session)).len(), 1);
    let other = PublicationId { session: (ShardId(8), SessionId(7)), number: 1 };
    assert_eq!(fixture.apply(enqueue_publication_op(other, 5, session)).len(), 1);
    assert_eq!(fixture.shard.publishers().collect::<Vec<_>>(), [other.session, PUBLISHER]);
    assert_eq!(fixture.shard.publication_count(), 3);
}

#[test]
fn another_message_under_a_known_number_is_published() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    for digest in [5, 6, 5] {
        assert_eq!(fixture.apply(enqueue_publication_op(publication_id(1), digest, session)).len(), 1);
        assert!(fixture.apply(enqueue_publication_op(publication_id(1), digest, session)).is_empty());
        assert_eq!(fixture.shard.publication_count(), 1, "it takes the place of the one before");
        fixture.reload();
    }
}

#[test]
fn a_repeat_without_recipients_keeps_the_known_digest() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    let note = || {
        let message = Arc::new(Message::new("", &[], &[]));
        let (targets, variants) = (Vec::new(), Box::default());
        Op::EnqueueOnce { id: publication_id(1), digest: 0, message, targets, variants, now: Wall(0) }
    };
    // The publication is repeated while this shard has no subscriber, and again after the session resubscribes.
    fixture.apply(enqueue_publication_op(publication_id(1), 5, session));
    fixture.apply(note());
    fixture.reload();
    assert!(
        fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).is_empty(),
        "the first digest is kept"
    );
    fixture.apply(forget_publications_op(&[1]));
    fixture.apply(note());
    assert!(fixture.shard.has_publication(publication_id(1)));
    assert_eq!(
        fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).len(),
        1,
        "no session had the message"
    );
}

#[test]
fn all_variants_of_a_publication_are_deduplicated_together() {
    let mut fixture = Fixture::new();
    let (one, _) = fixture.attach(Attach { client: "one", ..Attach::default() });
    let (other, _) = fixture.attach(Attach { client: "other", ..Attach::default() });
    let message = |expires| {
        let mut message = Message::new("a", &[], b"x");
        message.expires = expires;
        Arc::new(message)
    };
    let op = Op::EnqueueOnce {
        id: publication_id(1),
        digest: 5,
        message: message(None),
        targets: vec![enqueue_target(one)],
        variants: [(message(Some(Wall(9))), vec![enqueue_target(other)])].into(),
        now: Wall(0),
    };
    assert_eq!(fixture.apply(op.clone()).len(), 2);
    assert!(fixture.apply(op).is_empty());
    assert_eq!(fixture.entries(one, 0)[0].message.expires, None);
    assert_eq!(fixture.entries(other, 0)[0].message.expires, Some(Wall(9)));
}

#[test]
fn retain_and_enqueue_are_deduplicated_separately() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    let index = |fixture: &Fixture| fixture.shard.retained(&fixture.tables, "a").unwrap().map(|(_, index)| index);
    fixture.apply(enqueue_publication_op(publication_id(1), 5, session));
    fixture.apply(retain_publication_op(publication_id(1), 5));
    let first = Some(fixture.index);
    for _ in 0..2 {
        fixture.apply(retain_publication_op(publication_id(1), 5));
        assert_eq!((index(&fixture), fixture.shard.publication_count()), (first, 2));
        fixture.reload();
    }
    fixture.apply(retain_publication_op(publication_id(1), 6));
    assert_eq!(index(&fixture), Some(fixture.index));
    assert!(fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).is_empty());
}

#[test]
fn completed_publications_are_forgotten() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    for token in 1..=4 {
        fixture.apply(enqueue_publication_op(publication_id(token), 5, session));
        fixture.apply(retain_publication_op(publication_id(token), 5));
    }
    fixture.reload();
    fixture.apply(forget_publications_op(&[1, 3, 99]));
    for _ in 0..2 {
        assert_eq!((fixture.shard.publication_count(), fixture.shard.has_publisher(PUBLISHER)), (4, true));
        assert_eq!(fixture.shard.publication_numbers(PUBLISHER).collect::<Vec<_>>(), [2, 4]);
        assert!(fixture.apply(enqueue_publication_op(publication_id(2), 5, session)).is_empty());
        fixture.reload();
    }
    assert_eq!(
        fixture.apply(enqueue_publication_op(publication_id(1), 5, session)).len(),
        1,
        "the packet identifier is used again"
    );
    fixture.apply(forget_publications_op(&[]));
    fixture.apply(forget_publications_op(&[]));
    for _ in 0..2 {
        assert_eq!((fixture.shard.publication_count(), fixture.shard.has_publisher(PUBLISHER)), (0, false));
        assert_eq!(fixture.tables.keys().filter(|key| key[2] == 8).count(), usize::from(fixture.shard.is_dirty()));
        fixture.reload();
    }
}

#[test]
fn a_publication_that_is_complete_before_the_next_freeze_writes_nothing() {
    let mut fixture = Fixture::new();
    fixture.checkpoint();
    for token in 0..100 {
        fixture.apply(retain_publication_op(publication_id(token), token));
        fixture.apply(forget_publications_op(&[token]));
    }
    assert!(fixture.shard.overlay_bytes() > 0);
    assert_eq!(fixture.checkpoint(), 2, "the shard's row and the retained message's");
    assert_eq!(fixture.shard.overlay_bytes(), 0);
}

#[test]
fn publications_for_all_packet_ids_survive_a_reload() {
    let mut fixture = Fixture::new();
    for token in 0..0xffff {
        fixture.apply(retain_publication_op(publication_id(token), 5));
    }
    fixture.reload();
    assert!(fixture.tables.values().all(|value| value.len() <= 12 << 10));
    assert_eq!(fixture.shard.publication_count(), 0xffff);
    fixture.apply(forget_publications_op(&(1..0xffff).collect::<Vec<_>>()));
    fixture.reload();
    assert_eq!((fixture.shard.publication_count(), fixture.tables.len()), (1, 3));
}
