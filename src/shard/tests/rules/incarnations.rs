//! Incarnations, which identify the cluster process that has a session's connection.

use crate::fixture::{Attach, Fixture, subscribe_op, will_with_delay};
use nightjar_base::{SessionId, Wall};
use nightjar_shard::{Due, Effect, FIRST_UNSENT_IS_EXACT, Op, STANDALONE, Will};
use std::sync::Arc;

const NODE_A: u64 = 0xaaaa;
const NODE_B: u64 = 0xbbbb;

fn not_attached_effects(incarnation: u64, epoch: u64) -> [Effect; 1] {
    [Effect::NotAttached { incarnation, epoch }]
}

#[test]
fn a_session_records_the_incarnation_of_its_connection() {
    let mut fixture = Fixture::new();
    let effects = fixture.attach_effects(Attach { incarnation: NODE_A, epoch: 4, ..Attach::default() });
    assert!(matches!(effects[..], [Effect::Attached { incarnation: NODE_A, epoch: 4, present: false, .. }]));
    let session = SessionId(1);
    for _ in 0..2 {
        assert_eq!(fixture.shard.session(session).unwrap().incarnation(), NODE_A);
        assert_eq!(fixture.shard.sessions_at(NODE_A).count(), 1);
        assert_eq!(fixture.shard.sessions_at(STANDALONE).count(), 0);
        fixture.reload();
    }
    let client_id = "client".into();
    assert_eq!(fixture.detach(session, 4, 0), [Effect::Detached { session, client_id, incarnation: NODE_A, epoch: 4 }]);
    for _ in 0..2 {
        assert_eq!(fixture.shard.session(session).unwrap().incarnation(), STANDALONE);
        assert_eq!(fixture.shard.sessions_at(NODE_A).count(), 0);
        fixture.reload();
    }
}

#[test]
fn attach_is_ignored_while_another_incarnation_has_the_session() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: NODE_A, epoch: 4, ..Attach::default() });
    fixture.reload();
    for clean_start in [false, true] {
        let effects =
            fixture.attach_effects(Attach { incarnation: NODE_B, epoch: 5, clean_start, ..Attach::default() });
        assert_eq!(effects, not_attached_effects(NODE_B, 5));
    }
    assert_eq!(fixture.shard.session(session).unwrap().epoch(), 4);
    // A new connection may take over the session from a connection of the same broker process (incarnation).
    assert_eq!(fixture.attach(Attach { incarnation: NODE_A, epoch: 6, ..Attach::default() }), (session, true));
    fixture.detach(session, 6, 0);
    assert_eq!(fixture.attach(Attach { incarnation: NODE_B, epoch: 7, ..Attach::default() }), (session, true));
}

#[test]
fn fencing_marks_all_queued_entries_as_maybe_sent() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: NODE_A, ..Attach::default() });
    fixture.enqueue(session, b"one");
    fixture.enqueue(session, b"two");
    let sent = |fixture: &Fixture| fixture.shard.session(session).unwrap().first_unsent();
    fixture.attach(Attach { incarnation: NODE_A, epoch: 2, ..Attach::default() });
    assert_eq!(sent(&fixture), 0, "the same incarnation knows which entries it sent");
    fixture.apply(Op::DetachIncarnation { incarnation: NODE_A, now: Wall(0) });
    fixture.attach(Attach { incarnation: NODE_B, epoch: 3, ..Attach::default() });
    assert_eq!(sent(&fixture), 3);
    fixture.reload();
    assert_eq!(sent(&fixture), 3);
}

#[test]
fn the_sent_position_is_exact_until_a_connection_is_lost() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: NODE_A, ..Attach::default() });
    for payload in [b"1", b"2", b"3"] {
        fixture.enqueue(session, payload);
    }
    // The `first_unsent` of each successive detach, and the expected `(first_unsent, certainly_sent)` afterwards.
    let cases = [
        (FIRST_UNSENT_IS_EXACT | 3, (3, 3)),
        (0, (3, 3)),
        (FIRST_UNSENT_IS_EXACT | 2, (3, 0)),
        (FIRST_UNSENT_IS_EXACT | 3, (3, 3)),
        (4, (4, 0)),
        (FIRST_UNSENT_IS_EXACT | 4, (4, 4)),
    ];
    for (epoch, (sent, known)) in (2..).zip(cases) {
        fixture.attach(Attach { incarnation: NODE_A, epoch, ..Attach::default() });
        fixture.apply(Op::Detach {
            session,
            epoch,
            expiry: None,
            discard_will: false,
            first_unsent: sent,
            now: Wall(0),
        });
        fixture.reload();
        let found = fixture.shard.session(session).unwrap();
        assert_eq!((found.first_unsent(), found.certainly_sent()), known, "{epoch}");
    }
    fixture.attach(Attach { incarnation: NODE_A, epoch: 99, ..Attach::default() });
    assert_eq!(fixture.shard.session(session).unwrap().certainly_sent(), 4);
    fixture.apply(Op::DetachIncarnation { incarnation: NODE_A, now: Wall(0) });
    assert_eq!(fixture.shard.session(session).unwrap().certainly_sent(), 0);
}

#[test]
fn all_sessions_of_a_fenced_incarnation_lose_their_connections() {
    let mut fixture = Fixture::new();
    let at = |incarnation, client, expiry, will| Attach { incarnation, client, expiry, will, ..Attach::default() };
    let (with_will, _) = fixture.attach(at(NODE_A, "willing", 100, will_with_delay(10)));
    let (elsewhere, _) = fixture.attach(at(NODE_B, "elsewhere", 100, None));
    let (ending, _) = fixture.attach(at(NODE_A, "ending", 0, None));
    let (absent, _) = fixture.attach(at(NODE_A, "absent", 100, None));
    fixture.detach(absent, 1, 500);
    fixture.enqueue(with_will, b"one");
    fixture.reload();
    let detached =
        |session, client: &str| Effect::Detached { session, client_id: client.into(), incarnation: NODE_A, epoch: 1 };
    let ended = Effect::Ended { session: ending, client_id: "ending".into(), subscriptions: vec![] };
    let effects = fixture.apply(Op::DetachIncarnation { incarnation: NODE_A, now: Wall(1_000) });
    assert_eq!(effects, [detached(with_will, "willing"), detached(ending, "ending"), ended]);
    fixture.reload();
    let found = fixture.shard.session(with_will).unwrap();
    assert_eq!((found.attached(), found.incarnation(), found.first_unsent()), (false, STANDALONE, 2));
    assert_eq!((found.expires(), found.will_due()), (Some(Wall(101_000)), Some(Wall(11_000))));
    assert!(fixture.shard.session(elsewhere).unwrap().attached());
    assert_eq!(fixture.shard.session(absent).unwrap().expires(), Some(Wall(100_500)), "its clock runs since it left");
    assert!(matches!(fixture.due(11_000)[..], [Due::Will { epoch: 1, .. }]));
    assert!(fixture.apply(Op::DetachIncarnation { incarnation: NODE_A, now: Wall(2_000) }).is_empty());
}

#[test]
fn standalone_sessions_must_be_detached_before_a_cluster_attach() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { epoch: 3, ..Attach::default() });
    assert_eq!(fixture.shard.session(session).unwrap().incarnation(), STANDALONE);
    assert_eq!(fixture.shard.sessions_at(STANDALONE).count(), 1);
    // When a standalone node joins a cluster, its connected sessions must be detached first, like the sessions of any
    // other broker process.
    let effects = fixture.attach_effects(Attach { incarnation: NODE_A, epoch: 4, ..Attach::default() });
    assert_eq!(effects, not_attached_effects(NODE_A, 4));
    assert!(fixture.apply(Op::DetachIncarnation { incarnation: STANDALONE, now: Wall(0) }).is_empty(), "no effects");
    assert_eq!(fixture.shard.attached_count(), 0);
    assert_eq!(fixture.attach(Attach { incarnation: NODE_A, epoch: 4, ..Attach::default() }), (session, true));
}

#[test]
fn only_a_replicated_shard_emits_subscription_effects() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { incarnation: NODE_A, ..Attach::default() });
    let unsubscribe = || Op::Unsubscribe { session, filters: vec!["never".into(), "a".into()] };
    assert!(fixture.apply(subscribe_op(session, "a", true)).is_empty());
    assert!(fixture.apply(unsubscribe()).is_empty());
    fixture.shard.set_replicated(true);
    let filter: Arc<str> = "a".into();
    let subscribed =
        Effect::Subscribed { session, filter: filter.clone(), options: nightjar_mqtt::SubscriptionOptions::default() };
    assert_eq!(fixture.apply(subscribe_op(session, "a", true)), [subscribed]);
    assert_eq!(fixture.apply(unsubscribe()), [Effect::Unsubscribed { session, filter }]);
    assert!(fixture.apply(subscribe_op(SessionId(99), "a", false)).is_empty());
}

#[test]
fn reload_replaces_the_state_in_place() {
    let (mut fixture, mut source) = (Fixture::new(), Fixture::new());
    fixture.shard.set_replicated(true);
    fixture.attach(Attach { incarnation: NODE_A, client: "mine", ..Attach::default() });
    let (session, _) = source.attach(Attach { incarnation: NODE_B, ..Attach::default() });
    source.enqueue(session, b"one");
    source.checkpoint();
    fixture.tables = source.tables.clone();
    fixture.shard.reload(&fixture.tables).unwrap();
    assert_eq!(
        (fixture.shard.session_id_by_client("mine"), fixture.shard.session_id_by_client("client")),
        (None, Some(session))
    );
    assert_eq!((fixture.shard.applied(), fixture.sequences(session)), (2, vec![1]));
    assert_eq!(fixture.apply(subscribe_op(session, "a", false)).len(), 1, "still a replica");
    fixture.tables.insert(vec![0, 0, 99], vec![]);
    assert!(fixture.shard.reload(&fixture.tables).is_err());
    assert_eq!(fixture.sequences(session), [1], "nothing has changed");
}

/// Large numbers of operations and effects are queued by value, so their sizes matter.
#[test]
fn op_and_effect_sizes_do_not_grow() {
    assert_eq!((size_of::<Op>(), size_of::<Effect>()), (96, 64));
}

#[test]
fn a_due_will_blocks_a_cluster_attach() {
    let (owed, later) = (will_with_delay(0), will_with_delay(60));
    let attach = |epoch, will: &Option<Will>, now| Attach {
        incarnation: 7,
        epoch,
        will: will.clone(),
        now,
        ..Attach::default()
    };
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(attach(1, &owed, 0));
    let elsewhere = || Attach { incarnation: 8, ..attach(2, &later, 10) };
    assert_eq!(
        fixture.attach_effects(elsewhere()),
        not_attached_effects(8, 2),
        "the session is still attached elsewhere"
    );
    fixture.detach(session, 1, 20);
    // The clock of the other node may be behind.
    assert_eq!(fixture.attach_effects(elsewhere()), not_attached_effects(8, 2));
    assert_eq!(fixture.shard.session(session).unwrap().epoch(), 1);
    fixture.apply(Op::WillDone { session, epoch: 1 });
    assert_eq!(fixture.attach(elsewhere()), (session, true));
    // A delayed will is due when its delay passes or the session ends. Reconnecting before then cancels it.
    fixture.detach(session, 2, 1_000);
    assert_eq!(fixture.attach(attach(3, &later, 60_999)), (session, true));
    fixture.detach(session, 3, 70_000);
    assert_eq!(
        fixture.attach_effects(Attach { clean_start: true, ..attach(4, &None, 70_001) }),
        not_attached_effects(7, 4)
    );
    assert_eq!(fixture.attach_effects(attach(5, &None, 130_000)), not_attached_effects(7, 5));
    fixture.apply(Op::WillDone { session, epoch: 3 });
    assert_eq!(fixture.attach(attach(6, &None, 130_001)), (session, true));
    // A standalone node publishes the will on detach, so the will does not block the next attach.
    fixture.detach(session, 6, 140_000);
    fixture.attach(Attach { epoch: 7, will: owed, now: 140_001, ..Attach::default() });
    fixture.detach(session, 7, 140_002);
    assert_eq!(fixture.attach(Attach { epoch: 8, now: 140_003, ..Attach::default() }), (session, true));
}
