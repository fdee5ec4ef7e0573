//! Incarnations: at which process of a cluster the connection of a session is.

use crate::bench::{Attach, Bench, subscribe, will};
use nightjar_base::{SessionId, Wall};
use nightjar_shard::internal::{Effect, Op};
use nightjar_shard::{Due, FIRST_UNSENT_IS_EXACT, STANDALONE, Will};
use std::sync::Arc;

const HERE: u64 = 0xaaaa;
const THERE: u64 = 0xbbbb;

fn not_attached(incarnation: u64, epoch: u64) -> [Effect; 1] {
    [Effect::NotAttached { incarnation, epoch }]
}

#[test]
fn a_session_knows_where_its_connection_is() {
    let mut bench = Bench::new();
    let effects = bench.attached(Attach { incarnation: HERE, epoch: 4, ..Attach::default() });
    assert!(matches!(effects[..], [Effect::Attached { incarnation: HERE, epoch: 4, present: false, .. }]));
    let session = SessionId(1);
    for _ in 0..2 {
        assert_eq!(bench.shard.session(session).unwrap().incarnation(), HERE);
        assert_eq!(bench.shard.sessions_at(HERE).count(), 1);
        assert_eq!(bench.shard.sessions_at(STANDALONE).count(), 0);
        bench.reload();
    }
    let client_id = "client".into();
    assert_eq!(bench.detach(session, 4, 0), [Effect::Detached { session, client_id, incarnation: HERE, epoch: 4 }]);
    for _ in 0..2 {
        assert_eq!(bench.shard.session(session).unwrap().incarnation(), STANDALONE);
        assert_eq!(bench.shard.sessions_at(HERE).count(), 0);
        bench.reload();
    }
}

#[test]
fn no_incarnation_takes_what_a_connection_elsewhere_has() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { incarnation: HERE, epoch: 4, ..Attach::default() });
    bench.reload();
    for clean_start in [false, true] {
        let effects = bench.attached(Attach { incarnation: THERE, epoch: 5, clean_start, ..Attach::default() });
        assert_eq!(effects, not_attached(THERE, 5));
    }
    assert_eq!(bench.shard.session(session).unwrap().epoch(), 4);
    // The same incarnation sees to its own connections.
    assert_eq!(bench.attach(Attach { incarnation: HERE, epoch: 6, ..Attach::default() }), (session, true));
    bench.detach(session, 6, 0);
    assert_eq!(bench.attach(Attach { incarnation: THERE, epoch: 7, ..Attach::default() }), (session, true));
}

#[test]
fn what_another_incarnation_was_sent_is_not_known_here() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { incarnation: HERE, ..Attach::default() });
    bench.enqueue(session, b"one");
    bench.enqueue(session, b"two");
    let sent = |bench: &Bench| bench.shard.session(session).unwrap().first_unsent();
    bench.attach(Attach { incarnation: HERE, epoch: 2, ..Attach::default() });
    assert_eq!(sent(&bench), 0, "the home that had it knows");
    bench.apply(Op::DetachIncarnation { incarnation: HERE, now: Wall(0) });
    bench.attach(Attach { incarnation: THERE, epoch: 3, ..Attach::default() });
    assert_eq!(sent(&bench), 3);
    bench.reload();
    assert_eq!(sent(&bench), 3);
}

#[test]
fn what_was_sent_is_certain_until_a_connection_is_lost() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { incarnation: HERE, ..Attach::default() });
    for payload in [b"1", b"2", b"3"] {
        bench.enqueue(session, payload);
    }
    // What the connections say one after the other, and what is known then.
    let told = [
        (FIRST_UNSENT_IS_EXACT | 3, (3, 3)),
        (0, (3, 3)),
        (FIRST_UNSENT_IS_EXACT | 2, (3, 0)),
        (FIRST_UNSENT_IS_EXACT | 3, (3, 3)),
        (4, (4, 0)),
        (FIRST_UNSENT_IS_EXACT | 4, (4, 4)),
    ];
    for (epoch, (sent, known)) in (2..).zip(told) {
        bench.attach(Attach { incarnation: HERE, epoch, ..Attach::default() });
        bench.apply(Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: sent, now: Wall(0) });
        bench.reload();
        let found = bench.shard.session(session).unwrap();
        assert_eq!((found.first_unsent(), found.certainly_sent()), known, "{epoch}");
    }
    bench.attach(Attach { incarnation: HERE, epoch: 99, ..Attach::default() });
    assert_eq!(bench.shard.session(session).unwrap().certainly_sent(), 4);
    bench.apply(Op::DetachIncarnation { incarnation: HERE, now: Wall(0) });
    assert_eq!(bench.shard.session(session).unwrap().certainly_sent(), 0);
}

#[test]
fn all_sessions_of_a_fenced_incarnation_lose_their_connections() {
    let mut bench = Bench::new();
    let at = |incarnation, client, expiry, will| Attach { incarnation, client, expiry, will, ..Attach::default() };
    let (willing, _) = bench.attach(at(HERE, "willing", 100, will(10)));
    let (elsewhere, _) = bench.attach(at(THERE, "elsewhere", 100, None));
    let (ending, _) = bench.attach(at(HERE, "ending", 0, None));
    let (absent, _) = bench.attach(at(HERE, "absent", 100, None));
    bench.detach(absent, 1, 500);
    bench.enqueue(willing, b"one");
    bench.reload();
    let detached =
        |session, client: &str| Effect::Detached { session, client_id: client.into(), incarnation: HERE, epoch: 1 };
    let ended = Effect::Ended { session: ending, client_id: "ending".into(), subscriptions: vec![] };
    let effects = bench.apply(Op::DetachIncarnation { incarnation: HERE, now: Wall(1_000) });
    assert_eq!(effects, [detached(willing, "willing"), detached(ending, "ending"), ended]);
    bench.reload();
    let found = bench.shard.session(willing).unwrap();
    assert_eq!((found.attached(), found.incarnation(), found.first_unsent()), (false, STANDALONE, 2));
    assert_eq!((found.expires(), found.will_due()), (Some(Wall(101_000)), Some(Wall(11_000))));
    assert!(bench.shard.session(elsewhere).unwrap().attached());
    assert_eq!(bench.shard.session(absent).unwrap().expires(), Some(Wall(100_500)), "its clock runs since it left");
    assert!(matches!(bench.due(11_000)[..], [Due::Will { epoch: 1, .. }]));
    assert!(bench.apply(Op::DetachIncarnation { incarnation: HERE, now: Wall(2_000) }).is_empty());
}

#[test]
fn a_standalone_node_has_sessions_of_no_incarnation() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { epoch: 3, ..Attach::default() });
    assert_eq!(bench.shard.session(session).unwrap().incarnation(), STANDALONE);
    assert_eq!(bench.shard.sessions_at(STANDALONE).count(), 1);
    // Its first cluster sees to it that its connections are over, as with any incarnation.
    let effects = bench.attached(Attach { incarnation: HERE, epoch: 4, ..Attach::default() });
    assert_eq!(effects, not_attached(HERE, 4));
    assert!(bench.apply(Op::DetachIncarnation { incarnation: STANDALONE, now: Wall(0) }).is_empty(), "nobody is told");
    assert_eq!(bench.shard.attached_count(), 0);
    assert_eq!(bench.attach(Attach { incarnation: HERE, epoch: 4, ..Attach::default() }), (session, true));
}

#[test]
fn only_a_replica_tells_of_subscriptions() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach { incarnation: HERE, ..Attach::default() });
    let unsubscribe = || Op::Unsubscribe { session, filters: vec!["never".into(), "a".into()] };
    assert!(bench.apply(subscribe(session, "a", true)).is_empty());
    assert!(bench.apply(unsubscribe()).is_empty());
    bench.shard.set_replicated(true);
    let filter: Arc<str> = "a".into();
    let subscribed =
        Effect::Subscribed { session, filter: filter.clone(), options: nightjar_mqtt::SubscriptionOptions::default() };
    assert_eq!(bench.apply(subscribe(session, "a", true)), [subscribed]);
    assert_eq!(bench.apply(unsubscribe()), [Effect::Unsubscribed { session, filter }]);
    assert!(bench.apply(subscribe(SessionId(99), "a", false)).is_empty());
}

#[test]
fn a_shard_is_replaced_in_its_place() {
    let (mut bench, mut source) = (Bench::new(), Bench::new());
    bench.shard.set_replicated(true);
    bench.attach(Attach { incarnation: HERE, client: "mine", ..Attach::default() });
    let (session, _) = source.attach(Attach { incarnation: THERE, ..Attach::default() });
    source.enqueue(session, b"one");
    source.checkpoint();
    bench.tables = source.tables.clone();
    bench.shard.reload(&bench.tables).unwrap();
    assert_eq!(
        (bench.shard.session_id_by_client("mine"), bench.shard.session_id_by_client("client")),
        (None, Some(session))
    );
    assert_eq!((bench.shard.applied(), bench.sequences(session)), (2, vec![1]));
    assert_eq!(bench.apply(subscribe(session, "a", false)).len(), 1, "still a replica");
    bench.tables.insert(vec![0, 0, 99], vec![]);
    assert!(bench.shard.reload(&bench.tables).is_err());
    assert_eq!(bench.sequences(session), [1], "nothing has changed");
}

/// The queues of ops and effects hold them by value, and many.
#[test]
fn what_a_cluster_needs_makes_no_op_and_no_effect_larger() {
    assert_eq!((size_of::<Op>(), size_of::<Effect>()), (96, 64));
}

#[test]
fn in_a_cluster_nobody_takes_a_session_over_a_will_that_is_owed() {
    let (owed, later) = (will(0), will(60));
    let attach = |epoch, will: &Option<Will>, now| Attach {
        incarnation: 7,
        epoch,
        will: will.clone(),
        now,
        ..Attach::default()
    };
    let mut bench = Bench::new();
    let (session, _) = bench.attach(attach(1, &owed, 0));
    let elsewhere = || Attach { incarnation: 8, ..attach(2, &later, 10) };
    assert_eq!(bench.attached(elsewhere()), not_attached(8, 2), "the connection is there, and ends with this");
    bench.detach(session, 1, 20);
    // The clock of the other node may be behind.
    assert_eq!(bench.attached(elsewhere()), not_attached(8, 2));
    assert_eq!(bench.shard.session(session).unwrap().epoch(), 1);
    bench.apply(Op::WillDone { session, epoch: 1 });
    assert_eq!(bench.attach(elsewhere()), (session, true));
    // One with a delay is owed when that is over, or when the session ends; who comes back before that cancels it.
    bench.detach(session, 2, 1_000);
    assert_eq!(bench.attach(attach(3, &later, 60_999)), (session, true));
    bench.detach(session, 3, 70_000);
    assert_eq!(bench.attached(Attach { clean_start: true, ..attach(4, &None, 70_001) }), not_attached(7, 4));
    assert_eq!(bench.attached(attach(5, &None, 130_000)), not_attached(7, 5));
    bench.apply(Op::WillDone { session, epoch: 3 });
    assert_eq!(bench.attach(attach(6, &None, 130_001)), (session, true));
    // A node alone has published it before.
    bench.detach(session, 6, 140_000);
    bench.attach(Attach { epoch: 7, will: owed, now: 140_001, ..Attach::default() });
    bench.detach(session, 7, 140_002);
    assert_eq!(bench.attach(Attach { epoch: 8, now: 140_003, ..Attach::default() }), (session, true));
}
