//! Broadcasts, pinned messages, summaries and the index of crowded queues.

use crate::bench::{Attach, Bench, enqueue_to, subscribe};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::internal::Op;
use nightjar_shard::{QueueLimits, Shard};
use std::sync::Arc;

/// The third byte of a key.
const PINNED: u8 = 12;
const BODY: u8 = 13;

fn fleet(size: usize) -> (Bench, Vec<SessionId>) {
    let mut bench = Bench::new();
    bench.apply(Op::EnableLedger);
    let sessions = (0..size)
        .map(|number| bench.attach(Attach { client: number.to_string().leak(), ..Attach::default() }).0)
        .collect();
    bench.checkpoint();
    (bench, sessions)
}

fn bytes(bench: &Bench, is_kind: impl Fn(u8) -> bool) -> usize {
    bench.tables.iter().filter(|(key, _)| is_kind(key[2])).map(|(_, value)| value.len()).sum()
}

#[test]
fn a_broadcast_counts_once_until_many_are_waiting() {
    let (mut bench, sessions) = fleet(3_000);
    let mut broadcast = || {
        bench.apply(enqueue_to(&sessions, &[7; 10_000]));
        bench.shard.overlay_bytes() - bench.shard.bounded_overlay_bytes()
    };
    let counted: Vec<usize> = (0..8).map(|_| broadcast()).collect();
    assert!((10_000..100_000).contains(&counted[0]) && counted[3] < 400_000 && counted[7] > 1_500_000, "{counted:?}");
    bench.checkpoint();
    assert_eq!((bench.shard.overlay_bytes(), bytes(&bench, |kind| kind == BODY) / 10_000), (0, 8));
}

#[test]
fn slices_lead_to_the_same_rows_as_one_step() {
    let (mut whole, sessions) = fleet(3_000);
    let (mut sliced, _) = fleet(3_000);
    let expected = whole.apply(enqueue_to(&sessions, b"x"));
    let mut effects = Vec::new();
    sliced.shard.begin_op(whole.index, enqueue_to(&sessions, b"x"), &mut effects);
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
    let (mut bench, sessions) = fleet(1);
    let session = sessions[0];
    let now = Wall(1);
    let message = Arc::new(Message::new("image", &[], &vec![7; 100_000]));
    bench.apply(subscribe(session, "#", true));
    bench.apply(Op::Pin { key: 5, message: Arc::clone(&message), now });
    bench.reload();
    bench.apply(Op::Unpin { keys: vec![5], now });
    bench.apply(Op::QueuePinned {
        session,
        filter: "#".into(),
        key: 5,
        qos: QoS::AtLeastOnce,
        identifiers: Vec::new(),
        now,
    });
    bench.apply(Op::QueueRetained { session, filter: "#".into(), entries: Vec::new(), after: None });
    bench.apply(Op::Unpin { keys: vec![5], now });
    bench.reload();
    assert_eq!((bench.shard.pinned().count(), bytes(&bench, |kind| kind == PINNED)), (0, 0));
    assert!(matches!(&bench.entries(session, 0)[..], [entry] if entry.retain && entry.message == message));
}

#[test]
fn pieces_are_joined_across_a_restart_but_only_if_all_are_there() {
    let (mut bench, _) = fleet(0);
    let now = Wall(1);
    let piece = |key, payload: &[u8]| Op::Pin { key, message: Arc::new(Message::new("", &[], payload)), now };
    let join = |key| Op::JoinPins { key, head: Arc::new(Message::new("image", &[1, 1], &[])), pieces: vec![2, 1], now };
    bench.apply(piece(1, b"ware"));
    bench.apply(join(7));
    bench.reload();
    for op in [piece(2, b"firm"), join(8), join(9)] {
        bench.apply(op);
    }
    bench.reload();
    let whole = Arc::new(Message::new("image", &[1, 1], b"firmware"));
    assert_eq!(bench.shard.pinned().collect::<Vec<_>>(), [(8, &whole)]);
}

#[test]
fn a_start_needs_no_payloads_but_a_check_reads_them() {
    let (mut bench, sessions) = fleet(1);
    let sizes: Vec<usize> = [300; 200].into_iter().chain([20_000, 100_000]).collect();
    sizes.iter().for_each(|size| drop(bench.enqueue(sessions[0], &vec![7; *size])));
    bench.reload();
    assert!(bench.entries(sessions[0], 0).iter().map(|entry| entry.message.payload().len()).eq(sizes));
    assert!(bytes(&bench, |kind| kind != BODY) < 5_000);
    Shard::load_without_retained(ShardId(0), &bench.tables).unwrap();
    for key in bench.tables.keys().filter(|key| key[2] == BODY) {
        let mut tables = bench.tables.clone();
        tables.remove(key);
        assert_eq!(Shard::load(ShardId(0), &tables).unwrap().queued_messages(), 202);
        assert!(Shard::load_without_retained(ShardId(0), &tables).is_err(), "{key:?}");
    }
    bench.apply(Op::End { session: sessions[0] });
    bench.reload();
    assert_eq!(bench.tables.len(), 1, "only the meta row is left");
}

#[test]
fn the_index_follows_messages_limits_and_restarts() {
    let (mut bench, sessions) = fleet(3);
    let crowded = |bench: &mut Bench| {
        let mut names = String::new();
        bench.shard.for_each_crowded_queue(10, |name, _| names.push_str(name));
        names
    };
    (0..3).for_each(|_| drop(bench.apply(enqueue_to(&sessions[..2], b"x"))));
    assert_eq!(crowded(&mut bench), "");
    bench.apply(Op::SetLimits {
        sessions: sessions.clone(),
        limits: QueueLimits { messages: 4, ..QueueLimits::UNLIMITED },
    });
    bench.enqueue(sessions[0], b"x");
    assert_eq!(crowded(&mut bench), "01");
    bench.reload();
    bench.apply(Op::RemoveEntries { session: sessions[0], sequences: vec![1, 2, 3] });
    assert_eq!(crowded(&mut bench), "1");
}
