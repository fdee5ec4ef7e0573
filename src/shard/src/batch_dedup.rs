//! Deduplicates batches of operations, so that no batch from an incarnation (one process of a node) is applied twice.
//!
//! An incarnation numbers its batches for a shard from 1 and sends them in order. It resends a batch until it sees the
//! batch applied. This can create duplicates, because a batch may commit even though its leader lost leadership.
//!
//! A fenced incarnation is remembered for a while, because one of its batches may commit after its `DetachIncarnation`.
//! Applying that batch would attach sessions to a process that is never fenced again, so they would never expire or
//! publish their wills. An old batch could also be applied twice. Once the incarnation is forgotten, all its batches
//! except the first are still rejected, as gaps.

use crate::codec::ProposerV1;
use crate::effect::Effect;
use crate::op::{Op, STANDALONE};
use crate::shard::Shard;
use crate::{codec, keys};
use nightjar_base::{Change, ShardId, TablesError, parts};
use std::collections::{BTreeMap, BTreeSet};

/// How many fenced processes a shard remembers in order to reject their late batches. This assumes that fewer processes
/// die while one batch is in flight.
const MAX_FENCED_INCARNATIONS: usize = 1000;

/// The result of applying a batch of operations to a shard.
#[must_use = "a batch that was not applied may have to be sent again"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The batch was applied.
    Applied,
    /// The batch was already applied, and was ignored.
    Repeated,
    /// An earlier batch is missing, so nothing was applied. The sender must resend from `expected`. If `expected` is 1
    /// although batches were sent before, the shard fenced the sending process and has since deleted its record.
    Gap {
        /// The sequence of the next batch that can be applied.
        expected: u64,
    },
    /// The shard considers the sending process dead, and ignores this batch and all its later ones. The process must
    /// register under a new incarnation.
    Gone,
}

/// The deduplication state of one process that sends batches.
#[derive(Clone, Copy, Debug, Default)]
struct SenderState {
    /// The sequence of the last batch that was applied.
    last_applied_batch: u64,
    /// The log index at which the shard began to reject this process's batches, or `None` if the shard accepts them.
    fenced_at_index: Option<u64>,
}

/// The deduplication state of all processes that have sent batches to a shard.
#[derive(Debug, Default)]
pub(crate) struct BatchDedup {
    senders_by_incarnation: BTreeMap<u64, SenderState>,
    /// The processes whose batches are rejected, as (log index of the fencing, incarnation), oldest first.
    fenced_incarnations: BTreeSet<(u64, u64)>,
    /// The broker processes whose deduplication state the next checkpoint must write or delete.
    dirty_incarnations: BTreeSet<u64>,
    /// The broker processes whose deduplication state is stored in the tables.
    stored_incarnations: BTreeSet<u64>,
}

impl Shard {
    /// Applies either all or none of the operations in batch number `sequence` from the process `incarnation`. The log
    /// entry `index` counts as applied in either case.
    ///
    /// A standalone node never resends, so batches of [`STANDALONE`] are always applied, regardless of their sequence.
    pub fn apply_batch(
        &mut self,
        index: u64,
        incarnation: u64,
        sequence: u64,
        ops: impl IntoIterator<Item = Op>,
        effects: &mut Vec<Effect>,
    ) -> BatchOutcome {
        self.note_index(index);
        let outcome = if incarnation == STANDALONE {
            BatchOutcome::Applied
        } else {
            self.batch_dedup.check_and_record_batch(incarnation, sequence)
        };
        if outcome == BatchOutcome::Applied {
            ops.into_iter().for_each(|op| self.apply(index, op, effects));
        }
        outcome
    }

    /// Marks the log entry `index` as applied, for an entry without operations.
    pub fn note_index(&mut self, index: u64) {
        self.applied_index = index;
    }

    /// The number of the last batch applied from the process `incarnation`. 0 if there is none, or the process is
    /// fenced.
    #[must_use]
    pub fn proposed(&self, incarnation: u64) -> u64 {
        self.batch_dedup
            .senders_by_incarnation
            .get(&incarnation)
            .filter(|proposer| proposer.fenced_at_index.is_none())
            .map_or(0, |proposer| proposer.last_applied_batch)
    }

    /// The IDs of the ended processes whose batches the shard rejects, newest first.
    pub fn fenced(&self) -> impl Iterator<Item = u64> {
        self.batch_dedup.fenced_incarnations.iter().rev().map(|(_, incarnation)| *incarnation)
    }

    /// Whether the shard considers the process `incarnation` dead, and ignores its batches.
    #[must_use]
    pub fn is_fenced(&self, incarnation: u64) -> bool {
        self.batch_dedup
            .senders_by_incarnation
            .get(&incarnation)
            .is_some_and(|proposer| proposer.fenced_at_index.is_some())
    }

    /// The number of processes that have sent batches and are not fenced.
    #[must_use]
    pub fn proposer_count(&self) -> usize {
        self.batch_dedup.senders_by_incarnation.len() - self.batch_dedup.fenced_incarnations.len()
    }
}

impl BatchDedup {
    /// Checks that a batch is the next one from its sending process, and if so records it as applied.
    fn check_and_record_batch(&mut self, incarnation: u64, sequence: u64) -> BatchOutcome {
        let SenderState { last_applied_batch: last, fenced_at_index: gone } =
            self.senders_by_incarnation.get(&incarnation).copied().unwrap_or_default();
        if gone.is_some() {
            return BatchOutcome::Gone;
        }
        if sequence <= last {
            return BatchOutcome::Repeated;
        }
        let expected = last + 1;
        if sequence != expected {
            return BatchOutcome::Gap { expected };
        }
        self.senders_by_incarnation
            .insert(incarnation, SenderState { last_applied_batch: sequence, fenced_at_index: gone });
        self.dirty_incarnations.insert(incarnation);
        BatchOutcome::Applied
    }

    /// Marks a process as dead at the log entry `index`, so that its later batches are ignored.
    pub(crate) fn fence_incarnation(&mut self, incarnation: u64, index: u64) {
        if incarnation == STANDALONE {
            return;
        }
        let proposer = self.senders_by_incarnation.entry(incarnation).or_default();
        if proposer.fenced_at_index.is_some() {
            return;
        }
        proposer.fenced_at_index = Some(index);
        self.fenced_incarnations.insert((index, incarnation));
        self.dirty_incarnations.insert(incarnation);
        while self.fenced_incarnations.len() > MAX_FENCED_INCARNATIONS {
            let Some((_, oldest)) = self.fenced_incarnations.pop_first() else { break };
            self.senders_by_incarnation.remove(&oldest);
            self.dirty_incarnations.insert(oldest);
        }
    }

    /// Forgets all sending processes. Used after restoring a backup, because they belong to the original cluster.
    pub(crate) fn clear(&mut self) {
        self.dirty_incarnations.extend(std::mem::take(&mut self.senders_by_incarnation).into_keys());
        self.fenced_incarnations.clear();
    }

    /// The approximate size, in bytes, of the deduplication changes that no checkpoint has begun to write.
    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.dirty_incarnations.len() * 48
    }

    /// Appends the row changes that the next checkpoint must write to `changes`.
    pub(crate) fn append_row_changes(&mut self, shard: ShardId, changes: &mut Vec<Change>) {
        for incarnation in std::mem::take(&mut self.dirty_incarnations) {
            let base = keys::batch_sender_key(shard, incarnation);
            if let Some(&SenderState { last_applied_batch: last, fenced_at_index: gone }) =
                self.senders_by_incarnation.get(&incarnation)
            {
                parts::put(changes, &base, codec::encode(&ProposerV1 { last, gone }), 0);
                self.stored_incarnations.insert(incarnation);
            } else if self.stored_incarnations.remove(&incarnation) {
                parts::remove(changes, &base, 1);
            }
        }
    }

    /// Restores one process's deduplication state from its row while the shard is loaded.
    pub(crate) fn restore_row(&mut self, incarnation: u64, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let ProposerV1 { last, gone } = codec::decode(key, value)?;
        self.senders_by_incarnation
            .insert(incarnation, SenderState { last_applied_batch: last, fenced_at_index: gone });
        self.fenced_incarnations.extend(gone.map(|index| (index, incarnation)));
        self.stored_incarnations.insert(incarnation);
        Ok(())
    }
}
