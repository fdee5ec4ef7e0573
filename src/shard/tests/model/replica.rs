//! One node's copy of a shard, which takes checkpoints and crashes independently of the other replica.

use super::naive::{Batch, NaiveShard};
use super::random::Rng;
use nightjar_base::ShardId;
use nightjar_shard::{BatchOutcome, Change, Effect, Shard};
use std::collections::BTreeMap;
use std::sync::Arc;

pub const SHARD_ID: ShardId = ShardId(3);

pub type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A shard with its tables, and the log entries applied since its last checkpoint.
pub struct Replica {
    pub shard: Shard,
    pub tables: Rows,
    /// Changes that are durable (in a checkpoint record) but not in the tables yet.
    unwritten_changes: Arc<Vec<Change>>,
    /// Whether `unwritten_changes` combines the changes of several checkpoints, and so may delete a row that was never
    /// written.
    has_merged_changes: bool,
    journal: Vec<(u64, Batch)>,
    /// The last applied log index that the checkpoint in progress includes.
    checkpoint_log_index: Option<u64>,
}

impl Replica {
    pub fn new() -> Self {
        let mut tables = Rows::new();
        // Rows of the neighbouring shards, which this shard must never read.
        tables.insert(vec![0, 2, 1, 0, 0], vec![99]);
        tables.insert(vec![0, 4], vec![99]);
        let unwritten_changes = Arc::default();
        Self {
            shard: Shard::new(SHARD_ID),
            tables,
            unwritten_changes,
            has_merged_changes: false,
            journal: Vec::new(),
            checkpoint_log_index: None,
        }
    }

    pub fn apply(&mut self, index: u64, batch: &Batch) -> (BatchOutcome, Vec<Effect>) {
        self.journal.push((index, batch.clone()));
        apply_batch_to_shard(&mut self.shard, index, batch)
    }

    pub fn freeze(&mut self) {
        if self.checkpoint_log_index.is_some() {
            self.run_freeze_step(usize::MAX);
        }
        self.run_freeze_step(usize::MAX);
    }

    /// Runs one step of collecting the changes for a checkpoint (a freeze). Batches may be applied between steps.
    pub fn run_freeze_step(&mut self, work: usize) {
        if self.checkpoint_log_index.is_none() {
            while !self.shard.prepare_freeze(work) {}
            self.shard.begin_freeze();
        }
        let frozen_index = *self.checkpoint_log_index.get_or_insert(self.shard.applied());
        if let Some(rows) = self.shard.continue_freeze(&self.tables, work).unwrap() {
            self.has_merged_changes = !self.unwritten_changes.is_empty();
            self.unwritten_changes = Arc::new(rows.to_changes());
            self.journal.retain(|&(index, _)| index > frozen_index);
            self.checkpoint_log_index = None;
        }
    }

    /// Completes a checkpoint by writing the frozen changes to the tables.
    pub fn write(&mut self) {
        for change in self.unwritten_changes.iter() {
            assert!(change.key.starts_with(&SHARD_ID.0.to_be_bytes()));
            match &change.value {
                Some(value) => {
                    assert!(value.len() <= 16 * 1024);
                    self.tables.insert(change.key.clone(), value.clone());
                }
                None => {
                    let there = self.tables.remove(&change.key).is_some();
                    assert!(there || self.has_merged_changes, "only rows that are there are removed");
                }
            }
        }
        self.unwritten_changes = Arc::default();
        self.shard.thaw();
    }

    /// Simulates a crash. Recovery completes a checkpoint whose record was synced.
    pub fn crash(&mut self, model: &NaiveShard, rng: &mut Rng) {
        self.write();
        self.reload_and_replay_journal();
        self.check_all(model, rng);
        self.drain_and_check_deadlines(model);
        // Reload to restore the deadlines that `drain_and_check_deadlines` drained.
        self.reload_and_replay_journal();
    }

    fn reload_and_replay_journal(&mut self) {
        self.shard = Shard::load(SHARD_ID, &self.tables).unwrap();
        self.checkpoint_log_index = None;
        for (index, batch) in &self.journal {
            assert!(*index > self.shard.applied());
            let _ = apply_batch_to_shard(&mut self.shard, *index, batch);
        }
    }
}

fn apply_batch_to_shard(shard: &mut Shard, index: u64, batch: &Batch) -> (BatchOutcome, Vec<Effect>) {
    let mut effects = Vec::new();
    let outcome = shard.apply_batch(index, batch.incarnation, batch.sequence, batch.ops.iter().cloned(), &mut effects);
    (outcome, effects)
}
