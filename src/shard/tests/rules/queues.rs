//! Queues: order, acknowledgement, PUBREC, limits, pages.

use crate::fixture::{Attach, Fixture, enqueue_op};
use nightjar_base::Wall;
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::clock::thread_processor_time;
use nightjar_shard::{DropReason, Effect, Entry, Op, Overflow, QueueLimits, Target};
use std::sync::Arc;
use std::time::Duration;

#[test]
fn enqueue_assigns_a_sequence_and_emits_an_effect() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    let target = Target {
        session,
        qos: QoS::ExactlyOnce,
        retain: true,
        identifiers: vec![3, 4],
        share: Some("$share/g/a".into()),
    };
    let message = Arc::new(Message::new("a", &[], b"x"));
    let effects = fixture.apply(Op::Enqueue { message: message.clone(), targets: vec![target], now: Wall(0) });
    let entry = Entry {
        sequence: 1,
        message,
        qos: QoS::ExactlyOnce,
        retain: true,
        identifiers: Some([3, 4].into()),
        share: Some("$share/g/a".into()),
        pubrec_received: false,
    };
    assert_eq!(effects, [Effect::Queued { session, entry: entry.clone() }]);
    assert_eq!(fixture.entries(session, 0), std::slice::from_ref(&entry));
    fixture.reload();
    assert_eq!(fixture.entries(session, 0), [entry]);
}

#[test]
fn entries_can_be_acknowledged_in_any_order() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..5).for_each(|_| drop(fixture.enqueue(session, b"x")));
    fixture.checkpoint();
    fixture.apply(Op::RemoveEntries { session, sequences: vec![2, 4, 4, 99] });
    assert_eq!(fixture.sequences(session), [1, 3, 5]);
    fixture.reload();
    assert_eq!(fixture.sequences(session), [1, 3, 5]);
    fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
    let head = fixture.shard.session(session).unwrap();
    assert_eq!((head.first_unfinished(), head.queued(), head.next_sequence()), (3, 2, 6));
}

#[test]
fn pubrec_keeps_the_sequence_and_drops_the_message() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..3).for_each(|_| drop(fixture.enqueue(session, b"x")));
    let effects = fixture.apply(Op::PubrecReceived { session, sequences: vec![1, 7] });
    assert_eq!(effects, [Effect::PubrecReceived { session, sequence: 1, holder: None }]);
    fixture.reload();
    let entries = fixture.entries(session, 0);
    let places: Vec<_> = entries.iter().map(|entry| (entry.sequence, entry.pubrec_received)).collect();
    assert_eq!(places, [(1, true), (2, false), (3, false)]);
    assert_eq!(fixture.shard.session(session).unwrap().first_unfinished(), 1);
    // A second PUBREC gets a second PUBREL.
    assert_eq!(fixture.apply(Op::PubrecReceived { session, sequences: vec![1] }).len(), 1);
    fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
    assert_eq!(fixture.sequences(session), [2, 3]);
    assert!(fixture.apply(Op::PubrecReceived { session, sequences: vec![9] }).is_empty());
}

#[test]
fn a_lowered_limit_trims_the_backlog_only_with_drop_oldest() {
    let mut fixture = Fixture::new();
    let limits = |messages, policy| QueueLimits { messages, bytes: u64::MAX, policy };
    for (policy, left) in [(Overflow::ReplaceOldest, vec![1, 2, 3, 4, 5]), (Overflow::DropOldest, vec![5, 6])] {
        let client = if policy == Overflow::DropOldest { "one" } else { "other" };
        let (session, _) = fixture.attach(Attach { client, limits: limits(5, policy), ..Attach::default() });
        (0..5).for_each(|_| drop(fixture.enqueue(session, b"x")));
        fixture.apply(Op::SetLimits { sessions: vec![session], limits: limits(2, policy) });
        fixture.enqueue(session, b"x");
        assert_eq!(fixture.sequences(session), left, "{policy:?}");
        // Once the backlog is within the limit, new messages replace the oldest again.
        fixture.apply(Op::RemoveEntries { session, sequences: vec![1, 2, 3] });
        fixture.enqueue(session, b"x");
        let last = fixture.shard.session(session).unwrap().next_sequence() - 1;
        assert_eq!(fixture.sequences(session), [last - 1, last], "{policy:?}");
    }
}

#[test]
fn pubrec_is_recorded_for_an_entry_dropped_by_overflow() {
    let mut fixture = Fixture::new();
    let limits = QueueLimits { messages: 1, bytes: u64::MAX, policy: Overflow::DropOldest };
    let (session, _) = fixture.attach(Attach { limits, ..Attach::default() });
    (0..2).for_each(|_| drop(fixture.enqueue(session, b"x")));
    assert_eq!(fixture.sequences(session), [2]);
    // The client has the message and waits for PUBREL, even after a crash.
    let effects = fixture.apply(Op::PubrecReceived { session, sequences: vec![1] });
    assert_eq!(effects, [Effect::PubrecReceived { session, sequence: 1, holder: None }]);
    fixture.reload();
    let received: Vec<_> = fixture.shard.session(session).unwrap().received().collect();
    assert_eq!(received, [1]);
}

#[test]
fn an_entry_awaiting_pubcomp_keeps_no_pages_alive() {
    let mut fixture = Fixture::new();
    let limits = QueueLimits { messages: 10, bytes: u64::MAX, policy: Overflow::DropOldest };
    let (session, _) = fixture.attach(Attach { limits, ..Attach::default() });
    fixture.enqueue(session, b"x");
    fixture.apply(Op::PubrecReceived { session, sequences: vec![1] });
    for _ in 0..20 {
        (0..5_000).for_each(|_| drop(fixture.enqueue(session, b"x")));
        fixture.checkpoint();
    }
    let head = fixture.shard.session(session).unwrap();
    assert_eq!((head.queued(), head.received().collect::<Vec<_>>()), (10, vec![1]));
    assert!(head.queue_memory() < 4096, "{}", head.queue_memory());
    assert!(fixture.tables.len() <= 4, "{} rows", fixture.tables.len());
}

#[test]
fn a_full_queue_drops_the_oldest_or_the_newest() {
    let mut fixture = Fixture::new();
    let mut limits = QueueLimits { messages: 2, bytes: u64::MAX, policy: Overflow::DropOldest };
    let (oldest, _) = fixture.attach(Attach { client: "oldest", limits, ..Attach::default() });
    limits.policy = Overflow::DropNewest;
    let (newest, _) = fixture.attach(Attach { client: "newest", limits, ..Attach::default() });
    (0..2).for_each(|_| drop(fixture.apply(enqueue_op(&[oldest, newest], b"x"))));
    let effects = fixture.apply(enqueue_op(&[oldest, newest], b"x"));
    let reason = DropReason::Messages;
    assert_eq!(effects[0], Effect::Dropped { session: oldest, sequence: Some(1), reason });
    assert!(matches!(&effects[1], Effect::Queued { entry, .. } if entry.sequence == 3));
    assert_eq!(effects[2..], [Effect::Dropped { session: newest, sequence: None, reason }]);
    assert_eq!((fixture.sequences(oldest), fixture.sequences(newest)), (vec![2, 3], vec![1, 2]));
}

#[test]
fn a_message_that_can_never_fit_drops_nothing_else() {
    let mut fixture = Fixture::new();
    let limits = QueueLimits { messages: 100, bytes: 300, policy: Overflow::DropOldest };
    let (session, _) = fixture.attach(Attach { limits, ..Attach::default() });
    (0..3).for_each(|_| drop(fixture.enqueue(session, b"x")));
    let effects = fixture.enqueue(session, &[0; 300]);
    assert_eq!(effects, [Effect::Dropped { session, sequence: None, reason: DropReason::TooLarge }]);
    assert_eq!(fixture.sequences(session), [1, 2, 3]);
    assert_eq!(fixture.enqueue(session, &[0; 99]).len(), 3, "68 bytes an entry: two of them go for 166");
}

#[test]
fn a_queue_read_respects_its_limits_but_returns_at_least_one_entry() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..6).for_each(|_| drop(fixture.enqueue(session, &[0; 2_000])));
    for _ in 0..2 {
        let page = |from, entries, bytes| {
            let mut out = Vec::new();
            let next = fixture.shard.read_queue(&fixture.tables, session, from, entries, bytes, &mut out).unwrap();
            (out.len(), next)
        };
        assert_eq!(page(0, 2, usize::MAX), (2, 3));
        assert_eq!(page(3, 10, 1), (1, 4));
        assert_eq!(page(3, 10, 5_000), (2, 5));
        assert_eq!(page(5, 10, usize::MAX), (2, 7));
        assert_eq!(page(7, 10, usize::MAX), (0, 7));
        fixture.checkpoint();
    }
}

#[test]
fn the_refuse_policy_keeps_accepted_messages_beyond_the_limit() {
    let mut fixture = Fixture::new();
    let limits = QueueLimits { messages: 2, bytes: u64::MAX, policy: Overflow::Refuse };
    let (session, _) = fixture.attach(Attach { limits, ..Attach::default() });
    (0..3).for_each(|_| drop(fixture.enqueue(session, b"x")));
    assert_eq!(fixture.sequences(session), [1, 2, 3]);
}

#[test]
fn dropping_the_oldest_entry_takes_constant_time() {
    const MAX_QUEUED_MESSAGES: u64 = 50_000;
    let mut fixture = Fixture::new();
    let limits = QueueLimits { messages: MAX_QUEUED_MESSAGES, bytes: u64::MAX, policy: Overflow::DropOldest };
    let (session, _) = fixture.attach(Attach { limits, ..Attach::default() });
    // With a window of 1, the first message is in flight, so it is never dropped.
    fixture.apply(Op::SetWindow { client_id: "client".into(), epoch: 1, window: 1 });
    let before = thread_processor_time();
    (0..5 * MAX_QUEUED_MESSAGES).for_each(|_| drop(fixture.enqueue(session, b"x")));
    assert_eq!(fixture.shard.session(session).unwrap().waiting().0, MAX_QUEUED_MESSAGES);
    let used = thread_processor_time() - before;
    assert!(used < Duration::from_secs(10), "{used:?}");
}
