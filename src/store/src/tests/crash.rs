//! Power failures at any moment, and one-time disk errors. The recovered state must equal the state after some
//! submission, and must include every acknowledged submission.

use super::*;
use std::collections::{BTreeMap, VecDeque};

const TOPICS: [&str; 6] = ["a", "b/c", "d", "e/f/g", "h", "i/j"];
const CLIENTS: [&str; 3] = ["one", "two", "three"];

/// The retained messages and queues that the store is expected to contain.
#[derive(Clone, Debug, Default, PartialEq)]
struct ExpectedState {
    retained: BTreeMap<&'static str, Vec<u8>>,
    queues: BTreeMap<&'static str, VecDeque<(u64, Vec<u8>)>>,
    next_sequences: BTreeMap<&'static str, u64>,
}

struct CrashTest {
    disk: SimDisk,
    tables: Arc<SimTables>,
    durability: Durability,
    random: Random,
    model: ExpectedState,
    sessions: BTreeMap<&'static str, (ShardId, SessionId)>,
    submission_count: u64,
}

impl CrashTest {
    fn new(seed: u64, durability: Durability, failure_rate: u64) -> Self {
        let disk = SimDisk::new(seed);
        let tables = Arc::new(SimTables::new(&disk, failure_rate));
        let (model, sessions) = (ExpectedState::default(), BTreeMap::new());
        let mut run = Self { disk, tables, durability, random: Random(seed), model, sessions, submission_count: 0 };
        let store = run.open().start_standalone(Box::new(RecordingHandler::default())).unwrap();
        submit_and_wait(&store, CLIENTS.iter().map(|client| attach_op(&store, client)).collect());
        for client in CLIENTS {
            let shard = store.shard_of(client);
            let guard = store.lock(shard);
            let session = guard.session_id_by_client(client).unwrap();
            run.model.next_sequences.insert(client, guard.session(session).unwrap().next_sequence());
            run.model.queues.insert(client, VecDeque::new());
            run.sessions.insert(client, (shard, session));
        }
        store.stop();
        run
    }

    fn open(&self) -> RecoveredStore {
        loop {
            match open(small_config(self.durability), &self.disk, &self.tables) {
                Ok(opened) => return opened,
                // After a temporary error of the tables or the disk, open the store again, as a service manager would.
                Err(error)
                    if ["simulated failure", "a block cannot"].iter().any(|text| error.to_string().contains(text)) => {}
                Err(error) => panic!("does not open: {error}"),
            }
        }
    }

    fn read_actual_state(&self, store: &Store) -> ExpectedState {
        let mut model = ExpectedState { next_sequences: self.model.next_sequences.clone(), ..ExpectedState::default() };
        for topic in TOPICS {
            if let Some(payload) = retained_payload(store, topic) {
                model.retained.insert(topic, payload);
            }
        }
        for (client, &(shard, session)) in &self.sessions {
            model.queues.insert(client, queued_messages(store, shard, session).into());
            let next = store.lock(shard).session(session).unwrap().next_sequence();
            model.next_sequences.insert(client, next);
        }
        model
    }

    /// Generates the next submission, with up to five random changes on any shards, and applies it to the model. Each
    /// payload contains the submission's number.
    fn next_submission(&mut self, store: &Store) -> Vec<(ShardId, Op)> {
        self.submission_count += 1;
        let size = if self.random.below(20) == 0 { 3000 } else { 30 };
        let mark = format!("{:0size$}", self.submission_count, size = size).into_bytes();
        let mut ops = Vec::new();
        for _ in 0..1 + self.random.below(5) {
            match self.random.below(3) {
                0 => {
                    let topic = TOPICS[self.random.below(TOPICS.len() as u64) as usize];
                    self.model.retained.insert(topic, mark.clone());
                    ops.push(retain_topic_op(store, topic, &mark));
                }
                1 => {
                    let client = CLIENTS[self.random.below(CLIENTS.len() as u64) as usize];
                    let (shard, session) = self.sessions[client];
                    let next = self.model.next_sequences.get_mut(client).unwrap();
                    self.model.queues.get_mut(client).unwrap().push_back((*next, mark.clone()));
                    *next += 1;
                    ops.push(enqueue_op(shard, session, &mark));
                }
                _ => {
                    let client = CLIENTS[self.random.below(CLIENTS.len() as u64) as usize];
                    let (shard, session) = self.sessions[client];
                    let queue = self.model.queues.get_mut(client).unwrap();
                    let count = self.random.below(4) as usize;
                    let sequences = queue.drain(..count.min(queue.len())).map(|entry| entry.0).collect();
                    ops.push((shard, Op::RemoveEntries { session, sequences }));
                }
            }
        }
        ops
    }

    /// Submits until the power fails or `steps` are done. Then power-cycles the disk, recovers, and compares the state
    /// with the model. The power may fail during recovery too.
    fn run_until_power_cut(&mut self, steps: u64, calls: u64) {
        let (store, history, acknowledged) = self.submit_until_failure(steps, |disk| disk.fail_in(calls));
        self.disk.fail_in(1 + self.random.below(3));
        store.stop();
        self.disk.power_cut();
        while self.random.below(3) == 0 {
            self.disk.fail_in(1 + self.random.below(12));
            drop(open(small_config(self.durability), &self.disk, &self.tables));
            self.disk.power_cut();
        }
        self.assert_recovered_state(&history, &acknowledged);
    }

    /// Like `run_until_power_cut`, but with one failed write or sync. The next process starts without a power cycle, so
    /// the page cache survives.
    fn run_with_bad_block(&mut self, steps: u64, calls: u64) {
        let (store, history, acknowledged) = self.submit_until_failure(steps, |disk| disk.fail_once_in(calls));
        store.stop();
        self.assert_recovered_state(&history, &acknowledged);
    }

    /// Opens the store, injects a fault with `arm`, and submits until the store fails or `steps` are done. Returns the
    /// store, the expected state after each submission, and the last acknowledged position.
    fn submit_until_failure(
        &mut self,
        steps: u64,
        arm: impl FnOnce(&SimDisk),
    ) -> (Store, Vec<ExpectedState>, Arc<LastPosition>) {
        let store = self.open().start_standalone(Box::new(RecordingHandler::default())).unwrap();
        assert_eq!(self.read_actual_state(&store), self.model);
        arm(&self.disk);
        let acknowledged = Arc::new(LastPosition::default());
        let mut history = vec![self.model.clone()];
        for _ in 0..steps {
            let mut ops = self.next_submission(&store);
            history.push(self.model.clone());
            store.submit(&mut ops, Some(Arc::clone(&acknowledged) as _));
            if self.random.below(8) == 0 {
                std::thread::sleep(Duration::from_micros(self.random.below(400)));
            }
            if matches!(store.health(), super::super::Health::Failed { .. }) {
                break;
            }
        }
        (store, history, acknowledged)
    }

    fn assert_recovered_state(&mut self, history: &[ExpectedState], acknowledged: &LastPosition) {
        let acknowledged = usize::try_from(acknowledged.0.lock().0).unwrap();
        let store = self.open().store().clone();
        let found = self.read_actual_state(&store);
        let newest = history.iter().rposition(|model| *model == found);
        let Some(newest) = newest else {
            panic!("the state matches no submission.\nfound: {found:?}\nexpected: {:?}", self.model);
        };
        if self.durability == Durability::Sync {
            assert!(newest >= acknowledged, "acknowledged up to {acknowledged}, but there up to {newest}");
        }
        self.model = found;
    }
}

#[test]
fn a_power_cut_at_any_call_loses_nothing_acknowledged() {
    for seed in 0..40 {
        let mut run = CrashTest::new(seed, Durability::Sync, 0);
        for _ in 0..8 {
            let (steps, calls) = (1 + run.random.below(120), 1 + run.random.below(150));
            run.run_until_power_cut(steps, calls);
        }
    }
}

#[test]
fn a_power_cut_at_each_of_the_first_calls_loses_nothing() {
    for calls in 1..80 {
        let mut run = CrashTest::new(1000 + calls, Durability::Sync, 0);
        run.run_until_power_cut(40, calls);
        run.run_until_power_cut(40, calls);
    }
}

/// A recovery that read unwritten data from the page cache and appended after it would lose everything in the next
/// power failure.
#[test]
fn a_failed_write_or_sync_and_then_a_power_cut_lose_nothing() {
    for seed in 0..40 {
        let mut run = CrashTest::new(4000 + seed, Durability::Sync, 0);
        for _ in 0..4 {
            let (steps, calls) = (1 + run.random.below(120), 1 + run.random.below(100));
            run.run_with_bad_block(steps, calls);
            let (steps, calls) = (1 + run.random.below(120), 1 + run.random.below(150));
            run.run_until_power_cut(steps, calls);
        }
    }
}

#[test]
fn temporary_table_errors_lose_nothing() {
    for seed in 0..4 {
        let mut run = CrashTest::new(2000 + seed, Durability::Sync, 40);
        for _ in 0..4 {
            run.run_until_power_cut(100, 150);
        }
    }
}

#[test]
fn interval_durability_restores_an_older_consistent_state() {
    for seed in 0..25 {
        let mut run = CrashTest::new(3000 + seed, Durability::Interval(Duration::from_millis(2)), 0);
        for _ in 0..6 {
            let (steps, calls) = (1 + run.random.below(120), 1 + run.random.below(200));
            run.run_until_power_cut(steps, calls);
        }
    }
}

#[test]
fn the_first_start_survives_a_power_cut_at_every_call() {
    for calls in 1..60 {
        let disk = SimDisk::new(calls);
        let tables = Arc::new(SimTables::new(&disk, 0));
        disk.fail_in(calls);
        if let Ok(opened) = open(small_config(Durability::Sync), &disk, &tables) {
            opened.start_standalone(Box::new(RecordingHandler::default())).unwrap().stop();
        }
        disk.power_cut();
        let store = open(small_config(Durability::Sync), &disk, &tables)
            .unwrap()
            .start_standalone(Box::new(RecordingHandler::default()))
            .unwrap();
        submit_and_wait(&store, vec![retain_topic_op(&store, "t", b"1")]);
        store.stop();
    }
}

#[test]
fn a_clean_stop_checkpoints_everything() {
    let mut run = CrashTest::new(7, Durability::Sync, 0);
    let store = run.open().start_standalone(Box::new(RecordingHandler::default())).unwrap();
    for _ in 0..300 {
        let ops = run.next_submission(&store);
        submit(&store, ops);
    }
    store.stop();
    let opened = run.open();
    assert_eq!(run.read_actual_state(opened.store()), run.model);
    assert!(opened.store().core.overlay_bytes.load(std::sync::atomic::Ordering::Relaxed) < 20_000);
}

#[test]
fn a_stop_that_abandons_its_checkpoint_loses_nothing() {
    let (mut run, mut abandoned) = (CrashTest::new(7, Durability::Sync, 0), 0);
    // Different timeouts abandon the checkpoint at different points.
    for timeout_ms in [0, 1, 0, 1, 0, 1, 0, 2, 0, 3, 0] {
        let store = run.open().start_standalone(Box::new(RecordingHandler::default())).unwrap();
        for _ in 0..50 {
            let ops = run.next_submission(&store);
            submit(&store, ops);
        }
        store.clone().stop_within(std::time::Duration::from_millis(timeout_ms));
        let is_behind = |group: usize| {
            let checkpointed = store.core.checkpointed_indexes[group].load(std::sync::atomic::Ordering::Acquire);
            store.core.with_group_state(group, |state, _| state.applied()) > checkpointed
        };
        abandoned += usize::from((0..store.core.group_count()).any(is_behind));
        drop(store);
        assert_eq!(run.read_actual_state(run.open().store()), run.model);
    }
    assert!(abandoned > 0, "no checkpoint was abandoned");
}
