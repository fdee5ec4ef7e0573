//! Features for large workloads: broadcasts, messages pinned for replays, fast startup, and the index of crowded
//! queues.

use crate::fixture::{Attach, Fixture, enqueue_op, subscribe_op};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Op, QueueLimits, Shard};
use std::sync::Arc;

/// The row kind of a pinned message, as stored in the third byte of a key.
const PINNED_ROW_KIND: u8 = 12;
/// The row kind of a message body, as stored in the third byte of a key.
const BODY_ROW_KIND: u8 = 13;

fn fixture_with_sessions(size: usize) -> (Fixture, Vec<SessionId>) {
    let mut fixture = Fixture::new();
    fixture.apply(Op::EnableLedger);
    let sessions = (0..size)
        .map(|number| fixture.attach(Attach { client: number.to_string().leak(), ..Attach::default() }).0)
        .collect();
    fixture.checkpoint();
    (fixture, sessions)
}

fn stored_bytes_of_kind(fixture: &Fixture, is_kind: impl Fn(u8) -> bool) -> usize {
    fixture.tables.iter().filter(|(key, _)| is_kind(key[2])).map(|(_, value)| value.len()).sum()
}

#[test]
fn a_broadcast_counts_once_until_many_are_waiting() {
    let (mut fixture, sessions) = fixture_with_sessions(3_000);
    let mut broadcast = || {
        fixture.apply(enqueue_op(&sessions, &[7; 10_000]));
        fixture.shard.overlay_bytes() - fixture.shard.bounded_overlay_bytes()
    };
    let counted: Vec<usize> = (0..8).map(|_| broadcast()).collect();
    assert!((10_000..100_000).contains(&counted[0]) && counted[3] < 400_000 && counted[7] > 1_500_000, "{counted:?}");
    fixture.checkpoint();
    assert_eq!(
        (fixture.shard.overlay_bytes(), stored_bytes_of_kind(&fixture, |kind| kind == BODY_ROW_KIND) / 10_000),
        (0, 8)
    );
}

#[test]
fn a_sliced_fan_out_writes_the_same_rows_as_a_single_step() {
    let (mut whole, sessions) = fixture_with_sessions(3_000);
    let (mut sliced, _) = fixture_with_sessions(3_000);
    let expected = whole.apply(enqueue_op(&sessions, b"x"));
    let mut effects = Vec::new();
    sliced.shard.begin_op(whole.index, enqueue_op(&sessions, b"x"), &mut effects);
    for queued in [1_024, 2_048, 3_000] {
        assert!(sliced.shard.is_within_op());
        sliced.shard.continue_op(&mut effects);
        assert_eq!(sliced.shard.queued_messages(), queued);
    }
    whole.checkpoint();
    sliced.checkpoint();
    assert!(effects == expected && whole.tables == sliced.tables);
}

#[test]
fn a_pin_survives_a_restart_and_stays_while_a_replay_needs_it() {
    let (mut fixture, sessions) = fixture_with_sessions(1);
    let session = sessions[0];
    let now = Wall(1);
    let message = Arc::new(Message::new("image", &[], &vec![7; 100_000]));
    fixture.apply(subscribe_op(session, "#", true));
    fixture.apply(Op::Pin { key: 5, message: Arc::clone(&message), now });
    fixture.reload();
    fixture.apply(Op::Unpin { keys: vec![5], now });
    fixture.apply(Op::QueuePinned {
        session,
        filter: "#".into(),
        key: 5,
        qos: QoS::AtLeastOnce,
        identifiers: Vec::new(),
        now,
    });
    fixture.apply(Op::QueueRetained { session, filter: "#".into(), entries: Vec::new(), after: None });
    fixture.apply(Op::Unpin { keys: vec![5], now });
    fixture.reload();
    assert_eq!(
        (fixture.shard.pinned().count(), stored_bytes_of_kind(&fixture, |kind| kind == PINNED_ROW_KIND)),
        (0, 0)
    );
    assert!(matches!(&fixture.entries(session, 0)[..], [entry] if entry.retain && entry.message == message));
}

#[test]
fn pinned_pieces_are_joined_across_a_restart_only_if_complete() {
    let (mut fixture, _) = fixture_with_sessions(0);
    let now = Wall(1);
    let piece = |key, payload: &[u8]| Op::Pin { key, message: Arc::new(Message::new("", &[], payload)), now };
    let join = |key| Op::JoinPins { key, head: Arc::new(Message::new("image", &[1, 1], &[])), pieces: vec![2, 1], now };
    fixture.apply(piece(1, b"ware"));
    fixture.apply(join(7));
    fixture.reload();
    for op in [piece(2, b"firm"), join(8), join(9)] {
        fixture.apply(op);
    }
    fixture.reload();
    let whole = Arc::new(Message::new("image", &[1, 1], b"firmware"));
    assert_eq!(fixture.shard.pinned().collect::<Vec<_>>(), [(8, &whole)]);
}

#[test]
fn startup_skips_payloads_but_a_check_reads_them() {
    let (mut fixture, sessions) = fixture_with_sessions(1);
    let sizes: Vec<usize> = [300; 200].into_iter().chain([20_000, 100_000]).collect();
    sizes.iter().for_each(|size| drop(fixture.enqueue(sessions[0], &vec![7; *size])));
    fixture.reload();
    assert!(fixture.entries(sessions[0], 0).iter().map(|entry| entry.message.payload().len()).eq(sizes));
    assert!(stored_bytes_of_kind(&fixture, |kind| kind != BODY_ROW_KIND) < 5_000);
    Shard::load_without_retained(ShardId(0), &fixture.tables).unwrap();
    for key in fixture.tables.keys().filter(|key| key[2] == BODY_ROW_KIND) {
        let mut tables = fixture.tables.clone();
        tables.remove(key);
        assert_eq!(Shard::load(ShardId(0), &tables).unwrap().queued_messages(), 202);
        assert!(Shard::load_without_retained(ShardId(0), &tables).is_err(), "{key:?}");
    }
    fixture.apply(Op::End { session: sessions[0] });
    fixture.reload();
    assert_eq!(fixture.tables.len(), 1, "only the meta row is left");
}

#[test]
fn the_crowded_queue_index_follows_messages_limits_and_restarts() {
    let (mut fixture, sessions) = fixture_with_sessions(3);
    let crowded = |fixture: &mut Fixture| {
        let mut names = String::new();
        fixture.shard.for_each_crowded_queue(10, |name, _| names.push_str(name));
        names
    };
    (0..3).for_each(|_| drop(fixture.apply(enqueue_op(&sessions[..2], b"x"))));
    assert_eq!(crowded(&mut fixture), "");
    fixture.apply(Op::SetLimits {
        sessions: sessions.clone(),
        limits: QueueLimits { messages: 4, ..QueueLimits::UNLIMITED },
    });
    fixture.enqueue(sessions[0], b"x");
    assert_eq!(crowded(&mut fixture), "01");
    fixture.reload();
    fixture.apply(Op::RemoveEntries { session: sessions[0], sequences: vec![1, 2, 3] });
    assert_eq!(crowded(&mut fixture), "1");
}
