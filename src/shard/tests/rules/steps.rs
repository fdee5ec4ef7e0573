//! No step of a freeze takes long, whatever is large: everything durable waits for it.

use crate::bench::{Attach, Bench, Rows, enqueue_to, retain, subscribe, write};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::internal::Op;
use nightjar_shard::{PublicationId, RetainedDelivery, Shard};
use std::sync::Arc;

/// Entries or KiB of one step.
const WORK: usize = 300;

/// A checkpoint in steps; `meanwhile` is called after each. Returns how many came before the freeze began, and how many after.
fn checkpoint(bench: &mut Bench, mut meanwhile: impl FnMut(&mut Bench)) -> (usize, usize) {
    let mut steps = (0, 0);
    while !bench.shard.prepare_freeze(WORK) {
        steps.0 += 1;
        meanwhile(bench);
    }
    bench.shard.begin_freeze();
    steps.1 = finish_freeze(bench, meanwhile).1;
    bench.reload();
    steps
}

/// The rest of a freeze that has begun. Returns the tables that it leads to, and its steps.
fn finish_freeze(bench: &mut Bench, mut meanwhile: impl FnMut(&mut Bench)) -> (Rows, usize) {
    let mut steps = 0;
    let rows = loop {
        if let Some(rows) = bench.shard.continue_freeze(&bench.tables, WORK).unwrap() {
            break rows;
        }
        steps += 1;
        meanwhile(bench);
    };
    let mut tables = bench.tables.clone();
    write(&mut tables, &rows.to_changes());
    (tables, steps)
}

fn bytes(tables: &Rows) -> usize {
    tables.values().map(Vec::len).sum()
}

#[test]
fn a_very_large_message_is_written_in_steps_and_can_be_read_meanwhile() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    bench.enqueue(session, &vec![1; 6 << 20]);
    bench.apply(retain("image", &vec![2; 6 << 20], None));
    let has_both = |bench: &mut Bench| {
        assert!(bench.entries(session, 0)[0].message.payload() == vec![1; 6 << 20]);
        assert!(bench.shard.retained(&bench.tables, "image").unwrap().unwrap().0.payload() == vec![2; 6 << 20]);
    };
    let (_, steps) = checkpoint(&mut bench, has_both);
    assert!(steps > (12 << 10) / WORK / 2, "{steps}");
    has_both(&mut bench);

    // A shorter one takes the other parts away.
    bench.apply(retain("image", &vec![3; 1 << 20], None));
    bench.apply(Op::RemoveEntries { session, sequences: vec![1] });
    checkpoint(&mut bench, |_| {});
    assert!((1 << 20..(1 << 20) + 1_000).contains(&bytes(&bench.tables)), "{}", bytes(&bench.tables));
}

#[test]
fn a_very_large_message_that_is_acknowledged_while_it_is_written_leaves_no_row() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    bench.enqueue(session, &vec![1; 1 << 20]);
    bench.shard.begin_freeze();
    bench.apply(Op::RemoveEntries { session, sequences: vec![1] });
    finish_freeze(&mut bench, |_| {});
    bench.reload();
    assert!(bytes(&bench.tables) < 1_000, "{}", bytes(&bench.tables));
}

#[test]
fn a_short_queue_of_large_messages_is_written_and_deleted_in_steps() {
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    (0..200).for_each(|_| drop(bench.enqueue(session, &[1; 60_000])));
    let (_, steps) = checkpoint(&mut bench, |_| {});
    assert!(steps > 12_000 / WORK / 3, "{steps}");
    assert_eq!(bench.sequences(session).len(), 200);
    bench.apply(Op::RemoveEntries { session, sequences: (1..=200).collect() });
    let (_, steps) = checkpoint(&mut bench, |_| {});
    assert!(steps >= 3 && bytes(&bench.tables) < 1_000, "{steps}, {}", bytes(&bench.tables));
}

#[test]
fn long_queues_are_packed_as_they_were_when_the_freeze_began_and_read_as_they_are() {
    const LENGTH: u64 = 4_000;
    let mut bench = Bench::new();
    let sessions = ["gaps", "ends", "drains"].map(|client| bench.attach(Attach { client, ..Attach::default() }).0);
    let [gaps, ends, drains] = sessions;
    let payload = |sequence: u64| sequence.to_string().repeat(if sequence % 100 == 1 { 1_000 } else { 1 }).into_bytes();
    (1..=LENGTH).for_each(|sequence| drop(bench.apply(enqueue_to(&sessions, &payload(sequence)))));
    // So few are left of the first ones that they are kept apart.
    bench.apply(Op::RemoveEntries { session: gaps, sequences: (1..3_600).filter(|at| at % 10 != 1).collect() });
    let before = sessions.map(|session| bench.entries(session, 0));
    assert!(bench.shard.prepare_freeze(WORK), "what comes from here on is left to the next freeze");
    bench.shard.begin_freeze();
    let (mut left, mut next) = ([gaps, drains].map(|session| (session, bench.sequences(session))), LENGTH + 1);
    let (tables, steps) = finish_freeze(&mut bench, |bench| {
        bench.apply(Op::End { session: ends });
        bench.apply(enqueue_to(&[gaps, drains], &payload(next)));
        for (session, left) in &mut left {
            left.push(next);
            let mut sequences: Vec<u64> = left.drain(..10).collect();
            sequences.push(left.remove(left.len() * 2 / 3));
            bench.apply(Op::RemoveEntries { session: *session, sequences });
            let from = left.len() / 3;
            assert_eq!(bench.sequences(*session), *left);
            let entries = bench.entries(*session, left[from]);
            assert!(
                entries.iter().map(|of| of.message.payload().to_vec()).eq(left[from..].iter().map(|at| payload(*at)))
            );
        }
        next += 1;
    });
    assert!(steps as u64 > LENGTH / WORK as u64, "{steps}");
    let frozen = Bench { shard: Shard::load(ShardId(0), &tables).unwrap(), tables, ..Bench::new() };
    assert!(sessions.map(|session| frozen.entries(session, 0)) == before);
    bench.reload();
    left.iter().for_each(|(session, left)| assert_eq!(bench.sequences(*session), *left));
    [gaps, drains].into_iter().for_each(|session| drop(bench.apply(Op::End { session })));
    bench.reload();
    assert!(bytes(&bench.tables) < 100, "{}", bytes(&bench.tables));
}

#[test]
fn many_filters_of_one_session_are_written_ahead_while_they_change() {
    const FILTERS: usize = 10_000;
    let mut bench = Bench::new();
    let (session, _) = bench.attach(Attach::default());
    (0..FILTERS).for_each(|number| drop(bench.apply(subscribe(session, &format!("f/{number}"), false))));
    // The last ones are written first.
    let mut left = FILTERS;
    let (ahead, _) = checkpoint(&mut bench, |bench| {
        left -= 1;
        bench.apply(Op::Unsubscribe { session, filters: vec![format!("f/{left}").into()] });
        bench.apply(subscribe(session, &format!("f/{}", left - 1), true));
    });
    assert!(ahead > FILTERS / WORK / 2, "{ahead}");
    let session = bench.shard.session(session).unwrap();
    assert_eq!(session.subscription_count(), left);
    assert!(session.subscription(&format!("f/{}", left - 1)).unwrap().replay.is_some());
}

#[test]
fn many_sessions_are_looked_at_in_steps() {
    let mut bench = Bench::new();
    for number in 0..3_000 {
        bench.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() });
    }
    assert!(checkpoint(&mut bench, |_| {}).0 >= 3_000 / WORK - 1);
}

#[test]
fn a_message_for_all_sessions_leaves_the_writing_to_the_freeze_which_does_not_see_it() {
    let mut bench = Bench::new();
    let attach = |number| bench.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() }).0;
    let sessions: Vec<SessionId> = (0..3_000).map(attach).collect();
    bench.apply(Op::SetWindow { client_id: "c0".into(), epoch: 1, window: 5 });
    bench.apply(enqueue_to(&sessions, b"before"));
    while !bench.shard.prepare_freeze(WORK) {}
    bench.shard.begin_freeze();
    (0..2).for_each(|_| drop(bench.apply(enqueue_to(&sessions, b"meanwhile"))));
    let (tables, steps) = finish_freeze(&mut bench, |_| {});
    assert!(steps >= 3_000 / WORK, "{steps}");
    let frozen = Shard::load(ShardId(0), &tables).unwrap();
    assert_eq!((frozen.queued_messages(), frozen.session(sessions[0]).unwrap().in_flight_end()), (3_000, 2));
    bench.reload();
    assert_eq!((bench.shard.queued_messages(), bench.shard.session(sessions[0]).unwrap().in_flight_end()), (9_000, 4));
}

#[test]
fn a_large_message_is_held_once_for_all_shards() {
    let payload = |number: u8| [vec![5; 100_000], vec![number]].concat();
    let mut shards = [Bench::new(), Bench::new()].map(|mut bench| {
        let (session, _) = bench.attach(Attach::default());
        (0..3).for_each(|number| drop(bench.enqueue(session, &payload(number))));
        (bench, session)
    });
    for place in ["in memory", "from the tables"] {
        let [one, other] = shards.each_ref().map(|(bench, session)| bench.entries(*session, 0));
        for (number, (one, other)) in (0..).zip(one.into_iter().zip(other)) {
            assert!(Arc::ptr_eq(&one.message, &other.message) && one.message.payload() == payload(number), "{place}");
        }
        shards.iter_mut().for_each(|(bench, _)| bench.reload());
    }
}

#[test]
fn many_publishers_are_written_in_steps_as_they_were_when_the_freeze_began() {
    let mut bench = Bench::new();
    let publish = |session, number| {
        let id = PublicationId { session: (ShardId(9), SessionId(session)), number };
        Op::RetainOnce { id, digest: 1, message: Arc::new(Message::new("a", &[], b"x")), now: Wall(0) }
    };
    (0..3_000).for_each(|session| drop(bench.apply(publish(session, 1))));
    while !bench.shard.prepare_freeze(WORK) {}
    bench.shard.begin_freeze();
    bench.apply(publish(2_998, 2));
    bench.apply(publish(3_000, 1));
    bench.apply(Op::ForgetPublications { session: (ShardId(9), SessionId(2_999)), numbers: [].into() });
    let (tables, steps) = finish_freeze(&mut bench, |_| {});
    assert!(steps >= 3_000 / WORK, "{steps}");
    assert_eq!(Shard::load(ShardId(0), &tables).unwrap().publication_count(), 3_000);
    bench.reload();
    assert_eq!(bench.shard.publication_count(), 3_001);
}

/// Each operation has a copy of its own, as when it comes from the journal or from another node.
#[test]
fn a_retained_message_in_several_queues_is_held_and_stored_once() {
    let mut bench = Bench::new();
    let mut queue = |client: &'static str, payload: u8| -> (SessionId, Arc<Message>) {
        let (session, _) = bench.attach(Attach { client, ..Attach::default() });
        bench.apply(subscribe(session, "image", true));
        let message = Arc::new(Message::new("image", &[], &[payload; 100_000]));
        let entries = vec![RetainedDelivery { message, qos: QoS::AtLeastOnce, identifiers: Vec::new() }];
        bench.apply(Op::QueueRetained { session, filter: "image".into(), entries, after: None });
        let message = bench.entries(session, 0).remove(0).message;
        bench.checkpoint();
        (session, message)
    };
    let [first, second, other] = [("a", 1), ("b", 1), ("c", 2)].map(|(client, payload)| queue(client, payload));
    assert!(Arc::ptr_eq(&first.1, &second.1) && other.1.payload()[0] == 2);
    assert!((200_000..202_000).contains(&bytes(&bench.tables)), "{}", bytes(&bench.tables));
    bench.apply(Op::RemoveEntries { session: first.0, sequences: vec![1] });
    bench.checkpoint();
    bench.shard = Shard::load(ShardId(0), &bench.tables).unwrap();
    assert_eq!(bench.entries(second.0, 0)[0].message, second.1);
}
