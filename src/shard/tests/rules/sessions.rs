//! Sessions: attach, detach, wills, subscriptions, inbound identifiers.

use crate::fixture::{Attach, Fixture, subscribe_op, will_with_delay};
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Due, Effect, Op, QueueLimits, RetainedCursor, RetainedDelivery, STANDALONE};
use std::sync::Arc;

#[test]
fn a_resumed_session_keeps_its_subscriptions_and_queue() {
    let mut fixture = Fixture::new();
    let (session, present) = fixture.attach(Attach::default());
    assert!(!present);
    fixture.apply(subscribe_op(session, "a/#", false));
    fixture.enqueue(session, b"one");
    fixture.detach(session, 1, 10);
    fixture.reload();
    let (again, present) = fixture.attach(Attach { epoch: 2, now: 20, ..Attach::default() });
    assert_eq!((again, present), (session, true));
    assert!(fixture.shard.session(session).unwrap().subscription("a/#").is_some());
    assert_eq!(fixture.entries(session, 0)[0].message.payload(), b"one");
}

#[test]
fn a_clean_start_ends_the_old_session_and_makes_a_new_one() {
    let mut fixture = Fixture::new();
    let (old, _) = fixture.attach(Attach::default());
    fixture.apply(subscribe_op(old, "a/#", false));
    let client_id: Arc<str> = "client".into();
    let effects = fixture.apply(Op::Attach {
        client_id: client_id.clone(),
        user: None,
        clean_start: true,
        expiry: 10,
        epoch: 2,
        will: None,
        limits: QueueLimits::UNLIMITED,
        now: Wall(0),
    });
    let ended = Effect::Ended { session: old, client_id: client_id.clone(), subscriptions: vec!["a/#".into()] };
    let session = SessionId(old.0 + 1);
    let attached = Effect::Attached { session, client_id, incarnation: STANDALONE, epoch: 2, present: false };
    assert_eq!(effects, [ended, attached]);
}

#[test]
fn session_ids_are_never_reused() {
    let mut fixture = Fixture::new();
    let (first, _) = fixture.attach(Attach::default());
    fixture.apply(Op::End { session: first });
    fixture.reload();
    let (second, _) = fixture.attach(Attach::default());
    assert!(second > first);
}

#[test]
fn an_expired_session_is_not_resumed() {
    let mut fixture = Fixture::new();
    let (old, _) = fixture.attach(Attach { expiry: 5, ..Attach::default() });
    fixture.detach(old, 1, 1_000);
    let (new, present) = fixture.attach(Attach { expiry: 5, epoch: 2, now: 6_000, ..Attach::default() });
    assert!(!present && new != old);
}

#[test]
fn a_session_without_expiry_is_not_resumed() {
    let mut fixture = Fixture::new();
    let (old, _) = fixture.attach(Attach { expiry: 0, will: will_with_delay(0), ..Attach::default() });
    let (new, present) = fixture.attach(Attach { epoch: 2, ..Attach::default() });
    assert!(!present && new != old);
}

#[test]
fn a_detach_with_another_epoch_does_nothing() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { epoch: 5, ..Attach::default() });
    assert!(fixture.detach(session, 4, 0).is_empty());
    assert!(fixture.shard.session(session).unwrap().attached());
}

#[test]
fn a_session_without_expiry_and_will_ends_with_its_connection() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { expiry: 100, will: will_with_delay(0), ..Attach::default() });
    let effects = fixture.apply(Op::Detach {
        session,
        epoch: 1,
        expiry: Some(0),
        discard_will: true,
        first_unsent: 0,
        now: Wall(0),
    });
    assert!(matches!(effects[..], [Effect::Ended { .. }]));
    assert_eq!(fixture.shard.session_count(), 0);
}

#[test]
fn a_session_without_expiry_is_kept_until_its_will_is_published() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { expiry: 0, will: will_with_delay(30), ..Attach::default() });
    assert!(fixture.detach(session, 1, 1_000).is_empty());
    fixture.reload();
    let due = fixture.due(1_000);
    assert!(matches!(&due[..], [Due::Will { epoch: 1, message, .. }] if message.payload() == b"gone"));
    let effects = fixture.apply(Op::WillDone { session, epoch: 1 });
    assert!(matches!(effects[..], [Effect::Ended { .. }]));
}

#[test]
fn a_will_is_due_after_its_delay_or_at_session_expiry() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { expiry: 100, will: will_with_delay(10), ..Attach::default() });
    fixture.detach(session, 1, 0);
    assert_eq!(fixture.shard.next_deadline(), Some(Wall(10_000)));
    fixture.attach(Attach { expiry: 5, will: will_with_delay(10), epoch: 2, now: 1, ..Attach::default() });
    assert_eq!(fixture.shard.next_deadline(), None, "a resumed session's will is dropped");
    fixture.detach(session, 2, 0);
    let due = fixture.due(5_000);
    assert!(matches!(due[..], [Due::Will { .. }, Due::Expired { .. }]), "{due:?}");
    assert!(fixture.due(5_000).is_empty(), "a deadline is reported once");
}

#[test]
fn will_done_with_another_epoch_is_ignored() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { will: will_with_delay(0), ..Attach::default() });
    fixture.apply(Op::WillDone { session, epoch: 9 });
    assert!(fixture.shard.session(session).unwrap().will().is_some());
    fixture.apply(Op::WillDone { session, epoch: 1 });
    assert!(fixture.shard.session(session).unwrap().will().is_none());
}

#[test]
fn expire_is_ignored_after_a_reconnect() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach { expiry: 5, ..Attach::default() });
    fixture.detach(session, 1, 0);
    assert_eq!(fixture.due(5_000).len(), 1);
    fixture.attach(Attach { expiry: 5, epoch: 2, now: 4_999, ..Attach::default() });
    assert!(fixture.apply(Op::Expire { session, now: Wall(5_000) }).is_empty());
    fixture.detach(session, 2, 5_000);
    assert!(fixture.apply(Op::Expire { session, now: Wall(9_999) }).is_empty());
    assert_eq!(fixture.apply(Op::Expire { session, now: Wall(10_000) }).len(), 1);
}

#[test]
fn a_qos_2_publish_is_remembered_until_its_release() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.apply(Op::InboundReceived { session, packet_id: 7 });
    fixture.reload();
    assert!(fixture.shard.session(session).unwrap().has_inbound(7));
    let effects = fixture.apply(Op::InboundReleased { session, packet_id: 7 });
    assert_eq!(effects, [Effect::InboundReleased { session, packet_id: 7 }]);
    assert!(!fixture.shard.session(session).unwrap().has_inbound(7));
}

#[test]
fn subscriptions_and_replay_cursors_survive_a_reload() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.apply(subscribe_op(session, "a/#", true));
    fixture.apply(subscribe_op(session, "b", false));
    fixture.reload();
    let replayed = |payload: &[u8]| RetainedDelivery {
        message: Arc::new(Message::new("a/b", &[], payload)),
        qos: QoS::AtLeastOnce,
        identifiers: vec![],
    };
    let replay = |after: Option<&str>| Op::QueueRetained {
        session,
        filter: "a/#".into(),
        entries: vec![replayed(b"r")],
        after: after.map(Into::into),
    };
    let cursor =
        |fixture: &Fixture| fixture.shard.session(session).unwrap().subscription("a/#").unwrap().replay.clone();
    assert_eq!(cursor(&fixture), Some(RetainedCursor::Start));
    assert!(matches!(&fixture.apply(replay(Some("a/b")))[..], [Effect::Queued { entry, .. }] if entry.retain));
    fixture.reload();
    assert_eq!(cursor(&fixture), Some(RetainedCursor::After("a/b".into())));
    // Subscribing again without a replay does not cancel the pending replay.
    fixture.apply(subscribe_op(session, "a/#", false));
    assert_eq!(fixture.apply(replay(None)).len(), 1);
    assert_eq!(cursor(&fixture), None);
    assert!(fixture.apply(replay(None)).is_empty(), "finished");
    fixture.apply(Op::Unsubscribe { session, filters: vec!["b".into(), "never".into()] });
    fixture.reload();
    assert_eq!(fixture.shard.session(session).unwrap().subscription_count(), 1);
}
