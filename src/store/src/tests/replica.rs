//! The store of a cluster node. Every write reported as durable survives a power failure, and the recovered state
//! matches a log index.

use super::*;
use crate::snapshot::encoded_rows;
use crate::{
    Applier, Batch, BatchOutcome, Content, EntryId, InitialGroupState, LogEntry, Replication, SnapshotCopy,
    StateMachine,
};
use bytes::Bytes;
use nightjar_shard::Shard;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const GROUP_COUNT: u16 = 3;

/// The store and applier of a cluster node.
struct Node {
    store: Store,
    applier: Mutex<Applier>,
}

impl Node {
    /// Releases everything that keeps the directory open.
    fn stop(self) {
        let Self { store, applier } = self;
        drop(applier);
        store.stop();
    }
}

fn start(opened: RecoveredStore, founding: Option<InitialGroupState>) -> Node {
    let control: Arc<Mutex<dyn StateMachine>> = Arc::new(Mutex::new(Shard::new(ShardId(GROUP_COUNT))));
    let replication = Replication { control, submitted: Box::new(|| {}), most_held: 2000, founding };
    let (store, applier, _) = opened.start_replica(Box::new(RecordingHandler::default()), replication).unwrap();
    Node { store, applier: Mutex::new(applier) }
}

/// A retain operation large enough to cause frequent segment changes.
fn retain_op(value: u64) -> Op {
    let mut payload = value.to_be_bytes().to_vec();
    payload.resize(8 + (value * 37 % 2000) as usize, 7);
    Op::Retain { message: Arc::new(Message::new("the/last", &[], &payload)), now: Wall(1) }
}

fn retain_entry(point: EntryId, value: u64) -> LogEntry {
    let mut payload = Vec::new();
    let batch = Batch { incarnation: 9, sequence: point.index };
    nightjar_proposals::encode_batch(batch, &[retain_op(value), retain_op(value)], &mut payload);
    LogEntry { point, content: Content::Batches, payload: payload.into() }
}

fn retained_value(store: &Store, group: ShardId) -> u64 {
    let found = store.lock(group).retained(store.tables(), "the/last").unwrap();
    found.map_or(0, |(message, _)| u64::from_be_bytes(message.payload()[..8].try_into().unwrap()))
}

/// The expected log of one group.
#[derive(Default)]
struct GroupModel {
    /// The term and value of each appended log entry, by index.
    entries: BTreeMap<u64, (u64, u64)>,
    term: u64,
    applied_index: u64,
    purged_index: u64,
    /// Entries up to this index were purged, but the purge may not be on disk, so the journal may still contain them.
    pending_purge_index: u64,
    /// The last log index that the store has reported as durable.
    durable_index: Arc<AtomicU64>,
    durable_vote_term: Arc<AtomicU64>,
}

struct ReplicaCrashTest {
    disk: SimDisk,
    tables: Arc<SimTables>,
    random: Random,
    groups: Vec<GroupModel>,
    last_value: u64,
}

impl ReplicaCrashTest {
    fn new(seed: u64) -> Self {
        let disk = SimDisk::new(seed);
        let tables = Arc::new(SimTables::new(&disk, 0));
        let log_model = (0..GROUP_COUNT).map(|_| GroupModel { term: 1, ..GroupModel::default() }).collect();
        Self { disk, tables, random: Random(seed), groups: log_model, last_value: 0 }
    }

    fn open(&self) -> Node {
        start(open(small_config(Durability::Sync), &self.disk, &self.tables).unwrap(), None)
    }

    /// Performs one random log or state operation on a random group, and updates the model.
    fn perform_random_action(&mut self, node: &Node) {
        let number = usize::try_from(self.random.below(GROUP_COUNT.into())).unwrap();
        let group = ShardId(number as u16);
        let log = node.store.group_log(group);
        let log_model = &mut self.groups[number];
        let last = log_model.entries.last_key_value().map_or(log_model.purged_index, |(index, _)| *index);
        match self.random.below(60) {
            0 => {
                log_model.term += 1;
                let (term, durable_vote_term) = (log_model.term, Arc::clone(&log_model.durable_vote_term));
                let vote = Bytes::copy_from_slice(&term.to_be_bytes());
                let done = Box::new(move || {
                    durable_vote_term.fetch_max(term, Ordering::SeqCst);
                });
                let _ = log.save_vote(vote, done);
            }
            1..=4 if last > log_model.applied_index => {
                // A new leader truncates uncommitted entries.
                let keep = log_model.applied_index + self.random.below(last - log_model.applied_index);
                log_model.term += 1;
                log_model.entries.split_off(&(keep + 1));
                // Use a new counter, so that late durability callbacks for the truncated entries are ignored.
                log_model.durable_index =
                    Arc::new(AtomicU64::new(log_model.durable_index.load(Ordering::SeqCst).min(keep)));
                let _ = log.truncate(keep, Box::new(|| {}));
            }
            5..=10 => {
                let checkpointed = log.checkpointed();
                if checkpointed > log_model.purged_index {
                    let term = log.term_at(checkpointed).unwrap();
                    let _ = log.purge(EntryId { term, index: checkpointed });
                    (log_model.purged_index, log_model.pending_purge_index) =
                        (checkpointed, checkpointed.max(log_model.pending_purge_index));
                    log_model.entries = log_model.entries.split_off(&(checkpointed + 1));
                }
            }
            11..=30 => {
                // Everything durable on this node counts as committed.
                let durable = log_model.durable_index.load(Ordering::SeqCst);
                while log_model.applied_index < durable {
                    let next = log_model.applied_index + 1;
                    let entry = log.read(next, next + 1, 0).unwrap().remove(0);
                    node.applier
                        .lock()
                        .apply_batches(group, &entry, |_, applied| assert_eq!(applied, BatchOutcome::Applied))
                        .unwrap();
                    log_model.applied_index = next;
                }
                node.applier.lock().publish_applied(group);
            }
            _ => {
                let count = 1 + self.random.below(3);
                let mut entries = Vec::new();
                for index in last + 1..=last + count {
                    self.last_value += 1;
                    log_model.entries.insert(index, (log_model.term, self.last_value));
                    entries.push(retain_entry(EntryId { term: log_model.term, index }, self.last_value));
                }
                let durable = Arc::clone(&log_model.durable_index);
                let done = Box::new(move || {
                    durable.fetch_max(last + count, Ordering::SeqCst);
                });
                let _ = log.append(entries, done);
            }
        }
    }

    /// Runs until the power fails. Then power-cycles the disk, recovers, and compares the logs with the model.
    fn run_until_power_cut(&mut self, steps: u64, calls: u64) {
        let node = self.open();
        self.disk.fail_in(calls);
        for _ in 0..steps {
            self.perform_random_action(&node);
        }
        node.store.stop();
        self.disk.power_cut();
        let node = self.open();
        for number in 0..usize::from(GROUP_COUNT) {
            self.assert_log_matches_model(&node, number);
        }
        node.store.stop();
    }

    fn assert_log_matches_model(&mut self, node: &Node, number: usize) {
        let group = ShardId(number as u16);
        let (log, log_model) = (node.store.group_log(group), &mut self.groups[number]);
        let state = log.state();
        let vote = state.vote.map_or(0, |vote| u64::from_be_bytes(vote[..].try_into().unwrap()));
        assert!(
            vote >= log_model.durable_vote_term.load(Ordering::SeqCst) && vote <= log_model.term,
            "vote {vote} of {}",
            log_model.term
        );
        let (durable, last) = (log_model.durable_index.load(Ordering::SeqCst), state.last.index);
        assert!(last >= durable, "group {number}: {durable} were on disk, {last} are there");
        // Unconfirmed entries may or may not exist, including entries whose truncation was not durable.
        log_model.entries.split_off(&(last + 1));
        for found in log.read(state.purged.index + 1, last + 1, usize::MAX).unwrap() {
            let index = found.point.index;
            match log_model.entries.get(&index) {
                Some(&(term, value)) if found.point.term == term => {
                    assert_eq!(found, retain_entry(found.point, value), "group {number}, entry {index}");
                }
                expected => {
                    assert!(
                        index > durable || index <= log_model.pending_purge_index,
                        "entry {index}: {expected:?}, {:?}",
                        found.point
                    );
                    // The truncation did not reach the disk, so repeat it as the leader would.
                    if index > durable {
                        log.truncate(index - 1, Box::new(|| {})).unwrap();
                        log_model.entries.split_off(&index);
                        break;
                    }
                }
            }
        }
        let applied = node.store.applied_state(group);
        assert!(applied.point.index <= log_model.applied_index && applied.point.index >= state.purged.index);
        assert_eq!(node.store.lock(group).applied(), applied.point.index);
        for index in applied.point.index + 1..=log_model.applied_index {
            let found = log.read(index, index + 1, 0).unwrap().remove(0);
            node.applier
                .lock()
                .apply_batches(group, &found, |_, applied| assert_eq!(applied, BatchOutcome::Applied))
                .unwrap();
        }
        if let Some((_, expected)) = log_model.entries.get(&log_model.applied_index) {
            assert_eq!(retained_value(&node.store, group), *expected, "group {number} at {}", log_model.applied_index);
        }
        log_model.purged_index = state.purged.index;
        let durable_vote_term = log_model.durable_vote_term.load(Ordering::SeqCst).max(vote);
        log_model.durable_vote_term = Arc::new(AtomicU64::new(durable_vote_term));
        let last = log_model.entries.last_key_value().map_or(log_model.purged_index, |(index, _)| *index);
        log_model.durable_index = Arc::new(AtomicU64::new(durable.min(last)));
    }
}

#[test]
fn logs_votes_and_states_survive_power_cuts() {
    for seed in 0..30 {
        let mut run = ReplicaCrashTest::new(seed);
        for _ in 0..8 {
            let calls = 5 + run.random.below(120);
            run.run_until_power_cut(150, calls);
        }
    }
}

#[test]
fn an_entry_without_batches_counts_as_applied() {
    let directory = tempfile::tempdir().unwrap();
    let open =
        || Store::open(StoreConfig { folder: directory.path().to_owned(), ..small_config(Durability::Sync) }).unwrap();
    let node = start(open(), None);
    let (group, point) = (ShardId(0), EntryId { term: 1, index: 1 });
    let empty = LogEntry { point, content: Content::Batches, payload: Bytes::new() };
    node.applier.lock().apply_batches(group, &empty, |_, _| panic!("the entry has no batches")).unwrap();
    assert_eq!((node.store.lock(group).applied(), node.store.applied_state(group).point), (1, point));
    node.store.stop();
}

/// Opens a store with retries, because sled's threads may hold its lock for a moment after it was closed.
fn reopen_node(open: impl Fn() -> Result<RecoveredStore, StoreError>) -> Node {
    let mut opened = None;
    wait_until("the store opens again", || {
        opened = open().ok();
        opened.is_some()
    });
    start(opened.unwrap(), None)
}

#[test]
fn installing_a_snapshot_keeps_later_log_entries() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let open = |at: usize| {
        Store::open(StoreConfig { folder: directories[at].path().to_owned(), ..small_config(Durability::Sync) })
    };
    let (group, point) = (ShardId(1), |index| EntryId { term: 1, index });
    let (from, to) = (start(open(0).unwrap(), None), start(open(1).unwrap(), None));
    for index in 1..=3 {
        from.applier.lock().apply_batches(group, &retain_entry(point(index), index), |_, _| {}).unwrap();
    }
    from.store.checkpoint();
    wait_until("a checkpoint", || from.store.group_log(group).checkpointed() == 3);
    // The follower has applied nothing yet, and appends more entries while it receives the snapshot.
    let log = to.store.group_log(group);
    log.append((1..=4).map(|index| retain_entry(point(index), index)).collect(), Box::new(|| {})).unwrap();
    let mut outgoing = crate::SnapshotReader::new(from.store.copy_snapshot(group).unwrap().into());
    let mut received = to.store.receive_snapshot(group, point(3)).unwrap();
    while let Some(chunk) = outgoing.next_chunk().unwrap() {
        received.write_chunk(&chunk).unwrap();
    }
    let (sender, durable) = std::sync::mpsc::channel();
    log.append(vec![retain_entry(point(5), 5)], Box::new(move || sender.send(()).unwrap())).unwrap();
    durable.recv().unwrap();
    received.install(&to.applier).unwrap();
    let check = |node: &Node| {
        let (log, kept) = (node.store.group_log(group), [4, 5].map(|index| retain_entry(point(index), index)));
        assert_eq!((retained_value(&node.store, group), log.state().last), (3, point(5)));
        assert_eq!(log.read(4, 6, usize::MAX).unwrap(), kept);
    };
    check(&to);
    drop((outgoing, log));
    to.stop();
    from.stop();
    let to = reopen_node(|| open(1));
    check(&to);
    to.stop();
}

#[test]
fn applied_entries_become_visible_with_publish_applied() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::open(StoreConfig { folder: directory.path().to_owned(), ..small_config(Durability::Sync) });
    let node = start(open().unwrap(), None);
    let (group, point) = (ShardId(1), EntryId { term: 1, index: 1 });
    node.applier.lock().apply_batches(group, &retain_entry(point, 5), |_, _| {}).unwrap();
    let indexes = |store: &Store| {
        (store.applied_state(group).point.index, store.visible_index(group), store.visible_index(ShardId(0)))
    };
    assert_eq!(indexes(&node.store), (1, 0, 0), "its effects may not be handled yet");
    node.applier.lock().publish_applied(ShardId(0));
    assert_eq!(indexes(&node.store), (1, 0, 0));
    node.applier.lock().publish_applied(group);
    assert_eq!(indexes(&node.store), (1, 1, 0));
    node.store.checkpoint();
    wait_until("a checkpoint", || node.store.group_log(group).checkpointed() == 1);
    node.stop();
    // After a restart, all applied entries are visible at once, because no client has effects pending.
    let node = reopen_node(open);
    assert_eq!(indexes(&node.store), (1, 1, 0));
    node.stop();
}

#[test]
fn a_standalone_node_cannot_open_the_directory_of_a_cluster_node() {
    let directory = tempfile::tempdir().unwrap();
    let open =
        || Store::open(StoreConfig { folder: directory.path().to_owned(), ..small_config(Durability::Sync) }).unwrap();
    start(open(), None).store.stop();
    assert!(open().is_replicated());
    assert!(matches!(open().start_standalone(Box::new(RecordingHandler::default())), Err(StoreError::Setting(_))));
    start(open(), None).store.stop();
}

/// Returns the values retained on these topics in a snapshot, and the log index at which the snapshot was taken.
fn retained_values_in_snapshot(copy: &SnapshotCopy, group: ShardId, topics: &[String]) -> (Vec<u64>, u64) {
    let (mut rows, mut number) = (BTreeMap::new(), 0);
    while let Some(chunk) = copy.chunk(number).unwrap() {
        for (key, row) in encoded_rows(&chunk) {
            assert!(rows.insert(key.to_vec(), row[8 + key.len()..].to_vec()).is_none(), "each row is there once");
        }
        number += 1;
    }
    let shard = Shard::load(group, &rows).unwrap();
    let value = |topic: &String| {
        let (message, _) = shard.retained(&rows, topic).unwrap()?;
        Some(u64::from_be_bytes(message.payload()[..8].try_into().unwrap()))
    };
    (topics.iter().filter_map(value).collect(), shard.applied())
}

#[test]
fn a_snapshot_copy_is_consistent_despite_concurrent_checkpoints() {
    let disk = SimDisk::new(5);
    let node = start(open(small_config(Durability::Sync), &disk, &Arc::new(SimTables::new(&disk, 0))).unwrap(), None);
    let group = ShardId(0);
    // Each entry changes all rows, which span several chunks. One topic is alternately deleted and recreated.
    let topics: Vec<String> = (0..40).map(|number| format!("topic/{number}")).collect();
    let apply = |index: u64| {
        let retain = |(number, topic): (usize, &String)| {
            let mut payload = index.to_be_bytes().to_vec();
            payload.resize(if number == 7 && index.is_multiple_of(2) { 0 } else { 10_000 }, 7);
            Op::Retain { message: Arc::new(Message::new(topic, &[], &payload)), now: Wall(1) }
        };
        let ops: Vec<Op> = topics.iter().enumerate().map(retain).collect();
        let mut payload = Vec::new();
        nightjar_proposals::encode_batch(Batch { incarnation: 9, sequence: index }, &ops, &mut payload);
        let entry = LogEntry { point: EntryId { term: 1, index }, content: Content::Batches, payload: payload.into() };
        node.applier.lock().apply_batches(group, &entry, |_, _| {}).unwrap();
        node.store.checkpoint();
        wait_until("a checkpoint", || node.store.group_log(group).checkpointed() == index);
    };
    let check = |copy: &SnapshotCopy| {
        let index = copy.applied_state().point.index;
        let expected = vec![index; topics.len() - usize::from(index.is_multiple_of(2))];
        assert_eq!(retained_values_in_snapshot(copy, group, &topics), (expected, index));
    };
    apply(1);
    let (first, is_finished) = (node.store.copy_snapshot(group).unwrap(), AtomicBool::new(false));
    let second_chunk = first.chunk(1).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (2..20).for_each(apply);
            is_finished.store(true, Ordering::SeqCst);
        });
        while !is_finished.load(Ordering::SeqCst) {
            check(&node.store.copy_snapshot(group).unwrap());
        }
    });
    assert!(first.chunk(1).unwrap() == second_chunk);
    check(&first);
    node.store.stop();
}
