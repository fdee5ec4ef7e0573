//! Dead letters, and the arrival times and counters of queued messages.

use crate::fixture::{Attach, Fixture, enqueue_op, subscribe_op, write_changes};
use nightjar_base::{Owner, SessionId, ShardId, Wall, fnv1a};
use nightjar_mqtt::Message;
use nightjar_shard::{Op, QueueKey, Reason, Session, Shard, StoredEntry};

fn fixture_with_dead_letters_enabled() -> (Fixture, SessionId) {
    let mut fixture = Fixture::new();
    fixture.apply(Op::EnableLedger);
    let (session, _) = fixture.attach(Attach::default());
    (fixture, session)
}

fn read_stored_entries(fixture: &Fixture, queue: SessionId) -> Vec<StoredEntry> {
    let mut entries = Vec::new();
    fixture.shard.read_stored(&fixture.tables, queue, 0, usize::MAX, usize::MAX, &mut entries).unwrap();
    entries
}

fn enqueue_op_at(session: SessionId, payload: &[u8], time: u64) -> Op {
    let mut op = enqueue_op(&[session], payload);
    if let Op::Enqueue { now, .. } = &mut op {
        *now = Wall(time);
    }
    op
}

fn dead_letter_session_op(session: SessionId) -> Op {
    Op::Retire { session, epoch: None, reason: Reason::SessionDeleted, now: Wall(1) }
}

fn queue_state_snapshot(fixture: &Fixture) -> impl PartialEq + std::fmt::Debug + use<> {
    let queues = fixture.shard.sessions().chain(fixture.shard.dead_letter_queues(SessionId(0)));
    let queues: Vec<_> = queues
        .map(|queue| (queue.id(), queue.dead_letter_info(), queue.account(), read_stored_entries(fixture, queue.id())))
        .collect();
    (queues, fixture.shard.dead_letter_totals(), fixture.shard.undelivered(), fixture.shard.queued_bytes())
}

#[test]
fn a_whole_queue_becomes_dead_letters_without_a_copy() {
    let (mut fixture, session) = fixture_with_dead_letters_enabled();
    for _ in 0..1_000 {
        fixture.enqueue(session, &[0; 500]);
    }
    fixture.checkpoint();
    fixture.apply(dead_letter_session_op(session));
    fixture.enqueue(session, b"late");
    assert_eq!(fixture.checkpoint(), 3, "the meta row, the session row and the queue row");
    fixture.reload();
    assert_eq!(
        (read_stored_entries(&fixture, session).len(), fixture.shard.queued_messages(), fixture.shard.session_count()),
        (1_000, 0, 0)
    );
}

#[test]
fn denied_messages_keep_their_publisher_and_their_order() {
    let (mut fixture, _) = fixture_with_dead_letters_enabled();
    fixture.apply(Op::ActivateProtocol { version: Reason::PublishDenied.min_protocol() });
    for (user, payload) in [("ann", b"1"), ("ann", b"2"), ("bob", b"3")] {
        let message = Message::new("plant/a", &[], payload).into();
        fixture.apply(Op::KeepDenied { client_id: "site".into(), user: Some(user.into()), message, now: Wall(1) });
        fixture.reload();
    }
    let describe = |queue: &Session| {
        let entries = read_stored_entries(&fixture, queue.id());
        (queue.user().unwrap().to_string(), entries.iter().flat_map(|entry| entry.message.payload().to_vec()).collect())
    };
    let queues: Vec<_> = fixture.shard.dead_letters_for(&"site".into(), Reason::PublishDenied).map(describe).collect();
    assert_eq!(queues, [("ann".to_owned(), b"12".to_vec()), ("bob".to_owned(), b"3".to_vec())]);
}

#[test]
fn arrival_times_are_distinct_and_follow_a_corrected_clock() {
    let (mut fixture, session) = fixture_with_dead_letters_enabled();
    for time in [9_000, 9_000, 8_999, 9_001, 1_000] {
        fixture.apply(enqueue_op_at(session, b"", time));
        fixture.reload();
    }
    let times: Vec<u64> =
        read_stored_entries(&fixture, session).iter().map(|entry| entry.arrived.unwrap().0.get()).collect();
    assert_eq!(times, [9_000_000, 9_000_001, 9_000_002, 9_001_000, 1_000_000]);
}

#[test]
fn the_state_does_not_depend_on_when_checkpoints_run() {
    for seed in 0..40_u64 {
        let (mut plain, mut session) = fixture_with_dead_letters_enabled();
        let (mut frozen, _) = fixture_with_dead_letters_enabled();
        let mut at_freeze = None;
        for step in 0..150 {
            let random = fnv1a(format!("{seed} {step} step").as_bytes()) >> 16;
            let dead = plain.shard.dead_letter_queues(SessionId(0)).next().map_or(SessionId(0), Session::id);
            let some = |queue| {
                read_stored_entries(&plain, queue)
                    .into_iter()
                    .step_by(2)
                    .map(|entry| entry.leaving(queue, "why"))
                    .collect::<Vec<_>>()
            };
            let op = match random % 12 {
                0 => dead_letter_session_op(session),
                1 | 2 => {
                    Op::SetAside { queue: session, reason: Reason::Denied, entries: some(session), now: Wall(step) }
                }
                3 | 4 => Op::Requeue { source: Some(dead), target: QueueKey::Session(session), entries: some(dead) },
                5 => Op::RemoveDeadLetters {
                    queue: dead,
                    sequences: some(dead).iter().map(|entry| entry.sequence).collect(),
                    reason: Some(Reason::Erased),
                },
                6 => subscribe_op(session, "t", false),
                _ => enqueue_op_at(session, &vec![1; random as usize % 6_000], step),
            };
            for fixture in [&mut plain, &mut frozen] {
                fixture.apply(op.clone());
                if matches!(op, Op::Retire { .. }) {
                    session = fixture.attach(Attach::default()).0;
                }
            }
            let expected = at_freeze.get_or_insert_with(|| {
                frozen.shard.begin_freeze();
                queue_state_snapshot(&plain)
            });
            if let Some(rows) = frozen.shard.continue_freeze(&frozen.tables, 4).unwrap() {
                write_changes(&mut frozen.tables, &rows.to_changes());
                frozen.shard.thaw();
                let running = std::mem::replace(&mut frozen.shard, Shard::load(ShardId(0), &frozen.tables).unwrap());
                assert!(queue_state_snapshot(&frozen) == *expected, "seed {seed}, step {step}: the checkpoint differs");
                frozen.shard = running;
                at_freeze = None;
            }
            assert!(queue_state_snapshot(&frozen) == queue_state_snapshot(&plain), "seed {seed}, step {step}");
        }
    }
}

#[test]
fn a_client_named_like_a_group_is_marked_only_after_finalization() {
    const NAME: &str = "$share/g/t";
    for (is_finalized, reason, user, owner) in [
        (false, Reason::SessionDeleted, None, Owner::Client(NAME)),
        (false, Reason::SessionExpired, None, Owner::Group(NAME)),
        (true, Reason::SessionExpired, Some(""), Owner::Client(NAME)),
    ] {
        let (mut fixture, _) = fixture_with_dead_letters_enabled();
        if is_finalized {
            fixture.apply(Op::ActivateProtocol { version: 6 });
        }
        let (session, _) = fixture.attach(Attach { client: NAME, ..Attach::default() });
        fixture.enqueue(session, b"kept");
        fixture.apply(Op::Retire { session, epoch: None, reason, now: Wall(1) });
        fixture.reload();
        let queue = fixture.shard.dead_letter_queues(SessionId(0)).next().unwrap();
        assert_eq!(queue.user().map(|user| &**user), user);
        assert_eq!(queue.dead_letter_info().unwrap().destination(queue.client_id(), user), owner);
    }
}
