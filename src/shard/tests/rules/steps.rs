//! A checkpoint collects its changes in steps. Each step must be short regardless of the data's size, because it blocks
//! all durable operations.

use crate::fixture::{Attach, Fixture, Rows, enqueue_op, retain_op, subscribe_op, write_changes};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Op, PublicationId, RetainedDelivery, Shard};
use std::sync::Arc;

/// The work limit of one checkpoint step, in units of one queue entry or one KiB.
const WORK_PER_STEP: usize = 300;

/// Runs a checkpoint in steps, calling `meanwhile` after each. Returns the numbers of preparation steps and freeze
/// steps.
fn checkpoint_in_steps(fixture: &mut Fixture, mut meanwhile: impl FnMut(&mut Fixture)) -> (usize, usize) {
    let mut steps = (0, 0);
    while !fixture.shard.prepare_freeze(WORK_PER_STEP) {
        steps.0 += 1;
        meanwhile(fixture);
    }
    fixture.shard.begin_freeze();
    steps.1 = finish_freeze(fixture, meanwhile).1;
    fixture.reload();
    steps
}

/// Completes the freeze in progress. Returns the resulting tables and the number of steps.
fn finish_freeze(fixture: &mut Fixture, mut meanwhile: impl FnMut(&mut Fixture)) -> (Rows, usize) {
    let mut steps = 0;
    let rows = loop {
        if let Some(rows) = fixture.shard.continue_freeze(&fixture.tables, WORK_PER_STEP).unwrap() {
            break rows;
        }
        steps += 1;
        meanwhile(fixture);
    };
    let mut tables = fixture.tables.clone();
    write_changes(&mut tables, &rows.to_changes());
    (tables, steps)
}

fn total_value_bytes(tables: &Rows) -> usize {
    tables.values().map(Vec::len).sum()
}

#[test]
fn a_very_large_message_is_written_in_steps_and_can_be_read_meanwhile() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.enqueue(session, &vec![1; 6 << 20]);
    fixture.apply(retain_op("image", &vec![2; 6 << 20], None));
    let has_both = |fixture: &mut Fixture| {
        assert!(fixture.entries(session, 0)[0].message.payload() == vec![1; 6 << 20]);
        assert!(fixture.shard.retained(&fixture.tables, "image").unwrap().unwrap().0.payload() == vec![2; 6 << 20]);
    };
    let (_, steps) = checkpoint_in_steps(&mut fixture, has_both);
    assert!(steps > (12 << 10) / WORK_PER_STEP / 2, "{steps}");
    has_both(&mut fixture);

    // Replacing the message with a shorter one deletes the surplus parts.
    fixture.apply(retain_op("image", &vec![3; 1 << 20], None));
    fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
    checkpoint_in_steps(&mut fixture, |_| {});
    assert!(
        (1 << 20..(1 << 20) + 1_000).contains(&total_value_bytes(&fixture.tables)),
        "{}",
        total_value_bytes(&fixture.tables)
    );
}

#[test]
fn a_very_large_message_that_is_acknowledged_while_it_is_written_leaves_no_row() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    fixture.enqueue(session, &vec![1; 1 << 20]);
    fixture.shard.begin_freeze();
    fixture.apply(Op::RemoveEntries { session, sequences: vec![1] });
    finish_freeze(&mut fixture, |_| {});
    fixture.reload();
    assert!(total_value_bytes(&fixture.tables) < 1_000, "{}", total_value_bytes(&fixture.tables));
}

#[test]
fn a_short_queue_of_large_messages_is_written_and_deleted_in_steps() {
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..200).for_each(|_| drop(fixture.enqueue(session, &[1; 60_000])));
    let (_, steps) = checkpoint_in_steps(&mut fixture, |_| {});
    assert!(steps > 12_000 / WORK_PER_STEP / 3, "{steps}");
    assert_eq!(fixture.sequences(session).len(), 200);
    fixture.apply(Op::RemoveEntries { session, sequences: (1..=200).collect() });
    let (_, steps) = checkpoint_in_steps(&mut fixture, |_| {});
    assert!(
        steps >= 3 && total_value_bytes(&fixture.tables) < 1_000,
        "{steps}, {}",
        total_value_bytes(&fixture.tables)
    );
}

#[test]
fn a_freeze_packs_a_snapshot_of_long_queues_while_reads_see_changes() {
    const QUEUE_LENGTH: u64 = 4_000;
    let mut fixture = Fixture::new();
    let sessions = ["gaps", "ends", "drains"].map(|client| fixture.attach(Attach { client, ..Attach::default() }).0);
    let [gaps, ends, drains] = sessions;
    let payload = |sequence: u64| sequence.to_string().repeat(if sequence % 100 == 1 { 1_000 } else { 1 }).into_bytes();
    (1..=QUEUE_LENGTH).for_each(|sequence| drop(fixture.apply(enqueue_op(&sessions, &payload(sequence)))));
    // Remove most of the early entries, so that the remaining ones are far apart in the queue.
    fixture.apply(Op::RemoveEntries { session: gaps, sequences: (1..3_600).filter(|at| at % 10 != 1).collect() });
    let before = sessions.map(|session| fixture.entries(session, 0));
    assert!(fixture.shard.prepare_freeze(WORK_PER_STEP), "nothing needs writing in advance");
    fixture.shard.begin_freeze();
    let (mut left, mut next) = ([gaps, drains].map(|session| (session, fixture.sequences(session))), QUEUE_LENGTH + 1);
    let (tables, steps) = finish_freeze(&mut fixture, |fixture| {
        fixture.apply(Op::End { session: ends });
        fixture.apply(enqueue_op(&[gaps, drains], &payload(next)));
        for (session, left) in &mut left {
            left.push(next);
            let mut sequences: Vec<u64> = left.drain(..10).collect();
            sequences.push(left.remove(left.len() * 2 / 3));
            fixture.apply(Op::RemoveEntries { session: *session, sequences });
            let from = left.len() / 3;
            assert_eq!(fixture.sequences(*session), *left);
            let entries = fixture.entries(*session, left[from]);
            assert!(
                entries
                    .iter()
                    .map(|entry| entry.message.payload().to_vec())
                    .eq(left[from..].iter().map(|at| payload(*at)))
            );
        }
        next += 1;
    });
    assert!(steps as u64 > QUEUE_LENGTH / WORK_PER_STEP as u64, "{steps}");
    let frozen = Fixture { shard: Shard::load(ShardId(0), &tables).unwrap(), tables, ..Fixture::new() };
    assert!(sessions.map(|session| frozen.entries(session, 0)) == before);
    fixture.reload();
    left.iter().for_each(|(session, left)| assert_eq!(fixture.sequences(*session), *left));
    [gaps, drains].into_iter().for_each(|session| drop(fixture.apply(Op::End { session })));
    fixture.reload();
    assert!(total_value_bytes(&fixture.tables) < 100, "{}", total_value_bytes(&fixture.tables));
}

#[test]
fn many_filters_of_one_session_are_written_ahead_while_they_change() {
    const FILTER_COUNT: usize = 10_000;
    let mut fixture = Fixture::new();
    let (session, _) = fixture.attach(Attach::default());
    (0..FILTER_COUNT).for_each(|number| drop(fixture.apply(subscribe_op(session, &format!("f/{number}"), false))));
    // Subscriptions are written last to first, so these changes affect rows that were already written.
    let mut left = FILTER_COUNT;
    let (ahead, _) = checkpoint_in_steps(&mut fixture, |fixture| {
        left -= 1;
        fixture.apply(Op::Unsubscribe { session, filters: vec![format!("f/{left}").into()] });
        fixture.apply(subscribe_op(session, &format!("f/{}", left - 1), true));
    });
    assert!(ahead > FILTER_COUNT / WORK_PER_STEP / 2, "{ahead}");
    let session = fixture.shard.session(session).unwrap();
    assert_eq!(session.subscription_count(), left);
    assert!(session.subscription(&format!("f/{}", left - 1)).unwrap().replay.is_some());
}

#[test]
fn many_sessions_are_prepared_in_steps() {
    let mut fixture = Fixture::new();
    for number in 0..3_000 {
        fixture.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() });
    }
    assert!(checkpoint_in_steps(&mut fixture, |_| {}).0 >= 3_000 / WORK_PER_STEP - 1);
}

#[test]
fn a_broadcast_during_a_freeze_forces_no_writes_and_is_excluded() {
    let mut fixture = Fixture::new();
    let attach = |number| fixture.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() }).0;
    let sessions: Vec<SessionId> = (0..3_000).map(attach).collect();
    fixture.apply(Op::SetWindow { client_id: "c0".into(), epoch: 1, window: 5 });
    fixture.apply(enqueue_op(&sessions, b"before"));
    while !fixture.shard.prepare_freeze(WORK_PER_STEP) {}
    fixture.shard.begin_freeze();
    (0..2).for_each(|_| drop(fixture.apply(enqueue_op(&sessions, b"meanwhile"))));
    let (tables, steps) = finish_freeze(&mut fixture, |_| {});
    assert!(steps >= 3_000 / WORK_PER_STEP, "{steps}");
    let frozen = Shard::load(ShardId(0), &tables).unwrap();
    assert_eq!((frozen.queued_messages(), frozen.session(sessions[0]).unwrap().in_flight_end()), (3_000, 2));
    fixture.reload();
    assert_eq!(
        (fixture.shard.queued_messages(), fixture.shard.session(sessions[0]).unwrap().in_flight_end()),
        (9_000, 4)
    );
}

#[test]
fn a_large_message_is_held_once_for_all_shards() {
    let payload = |number: u8| [vec![5; 100_000], vec![number]].concat();
    let mut shards = [Fixture::new(), Fixture::new()].map(|mut fixture| {
        let (session, _) = fixture.attach(Attach::default());
        (0..3).for_each(|number| drop(fixture.enqueue(session, &payload(number))));
        (fixture, session)
    });
    for place in ["in memory", "from the tables"] {
        let [one, other] = shards.each_ref().map(|(fixture, session)| fixture.entries(*session, 0));
        for (number, (one, other)) in (0..).zip(one.into_iter().zip(other)) {
            assert!(Arc::ptr_eq(&one.message, &other.message) && one.message.payload() == payload(number), "{place}");
        }
        shards.iter_mut().for_each(|(fixture, _)| fixture.reload());
    }
}

#[test]
fn many_publishers_are_written_in_steps_as_they_were_when_the_freeze_began() {
    let mut fixture = Fixture::new();
    let publish = |session, number| {
        let id = PublicationId { session: (ShardId(9), SessionId(session)), number };
        Op::RetainOnce { id, digest: 1, message: Arc::new(Message::new("a", &[], b"x")), now: Wall(0) }
    };
    (0..3_000).for_each(|session| drop(fixture.apply(publish(session, 1))));
    while !fixture.shard.prepare_freeze(WORK_PER_STEP) {}
    fixture.shard.begin_freeze();
    fixture.apply(publish(2_998, 2));
    fixture.apply(publish(3_000, 1));
    fixture.apply(Op::ForgetPublications { session: (ShardId(9), SessionId(2_999)), numbers: [].into() });
    let (tables, steps) = finish_freeze(&mut fixture, |_| {});
    assert!(steps >= 3_000 / WORK_PER_STEP, "{steps}");
    assert_eq!(Shard::load(ShardId(0), &tables).unwrap().publication_count(), 3_000);
    fixture.reload();
    assert_eq!(fixture.shard.publication_count(), 3_001);
}

/// Each operation has its own copy of the message, as if decoded from the journal or received from another node.
#[test]
fn a_retained_message_in_several_queues_is_held_and_stored_once() {
    let mut fixture = Fixture::new();
    let mut queue = |client: &'static str, payload: u8| -> (SessionId, Arc<Message>) {
        let (session, _) = fixture.attach(Attach { client, ..Attach::default() });
        fixture.apply(subscribe_op(session, "image", true));
        let message = Arc::new(Message::new("image", &[], &[payload; 100_000]));
        let entries = vec![RetainedDelivery { message, qos: QoS::AtLeastOnce, identifiers: Vec::new() }];
        fixture.apply(Op::QueueRetained { session, filter: "image".into(), entries, after: None });
        let message = fixture.entries(session, 0).remove(0).message;
        fixture.checkpoint();
        (session, message)
    };
    let [first, second, other] = [("a", 1), ("b", 1), ("c", 2)].map(|(client, payload)| queue(client, payload));
    assert!(Arc::ptr_eq(&first.1, &second.1) && other.1.payload()[0] == 2);
    assert!((200_000..202_000).contains(&total_value_bytes(&fixture.tables)), "{}", total_value_bytes(&fixture.tables));
    fixture.apply(Op::RemoveEntries { session: first.0, sequences: vec![1] });
    fixture.checkpoint();
    fixture.shard = Shard::load(ShardId(0), &fixture.tables).unwrap();
    assert_eq!(fixture.entries(second.0, 0)[0].message, second.1);
}
