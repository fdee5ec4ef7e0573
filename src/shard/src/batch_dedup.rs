//! Deduplicates batches: no batch of an incarnation is applied twice.
//!
//! An incarnation numbers its batches for a shard from 1 and sends them in order. It resends a batch until it sees the
//! batch applied. This can create duplicates, because a batch may commit even though its leader lost leadership.
//!
//! A fenced incarnation is remembered for a while, because one of its batches may commit after its `DetachIncarnation`.
//! Applying that batch would attach sessions to a process that is never fenced again, so they would never expire or
//! publish their wills. An old batch could also be applied twice. Once the incarnation is forgotten, all its batches
//! except the first are still rejected, as gaps.

use crate::codec;
use crate::codec::ProposerV1;
use crate::effect::Effect;
use crate::keys;
use crate::op::{Op, STANDALONE};
use crate::shard::Shard;
use nightjar_base::{Change, ShardId, TablesError, parts};
use std::collections::{BTreeMap, BTreeSet};

/// The number of fenced incarnations to remember. Fewer processes than this can die while one batch is in flight.
const MAX_FENCED: usize = 1000;

/// The result of a batch.
#[must_use = "a batch that was not applied may have to be sent again"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The batch was applied.
    Applied,
    /// The batch was already applied, and was ignored.
    Repeated,
    /// An earlier batch is missing, so nothing was applied; resend from `expected`. If `expected` is 1 although batches
    /// were sent before, the incarnation was fenced and forgotten.
    Gap {
        /// The sequence of the next batch that can be applied.
        expected: u64,
    },
    /// The incarnation is fenced, so this batch and all its later batches are ignored. The process needs a new
    /// incarnation.
    Gone,
}

/// The deduplication state of one incarnation.
#[derive(Clone, Copy, Debug, Default)]
struct Proposer {
    /// The sequence of the last batch that was applied.
    last_sequence: u64,
    /// The log index at which the incarnation was fenced.
    fenced_at: Option<u64>,
}

/// All incarnations that are known to a shard.
#[derive(Debug, Default)]
pub(crate) struct BatchDedup {
    incarnations: BTreeMap<u64, Proposer>,
    /// Fenced incarnations by log index, oldest first.
    fenced: BTreeSet<(u64, u64)>,
    /// The incarnations that have changed since the last freeze.
    dirty: BTreeSet<u64>,
    /// Incarnations that have rows.
    stored: BTreeSet<u64>,
}

impl Shard {
    /// Applies all operations of the batch `sequence` of `incarnation`, or none. `index` counts as applied in any case.
    ///
    /// A standalone node never resends, so batches of [`STANDALONE`] are always applied, regardless of their sequence.
    #[doc(hidden)]
    pub fn apply_ops(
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
            self.batch_dedup.admit(incarnation, sequence)
        };
        if outcome == BatchOutcome::Applied {
            ops.into_iter().for_each(|op| self.apply_op(index, op, effects));
        }
        outcome
    }

    /// Marks the log entry `index` as applied, for an entry without operations.
    pub fn note_index(&mut self, index: u64) {
        self.applied = index;
    }

    /// The sequence of the last applied batch of `incarnation`; 0 if there is none, or the incarnation is fenced.
    #[must_use]
    pub fn proposed(&self, incarnation: u64) -> u64 {
        self.batch_dedup
            .incarnations
            .get(&incarnation)
            .filter(|proposer| proposer.fenced_at.is_none())
            .map_or(0, |proposer| proposer.last_sequence)
    }

    /// The fenced incarnations that are remembered, newest first.
    pub fn fenced(&self) -> impl Iterator<Item = u64> {
        self.batch_dedup.fenced.iter().rev().map(|(_, incarnation)| *incarnation)
    }

    /// Whether `incarnation` is fenced, so that its batches are ignored.
    #[must_use]
    pub fn is_fenced(&self, incarnation: u64) -> bool {
        self.batch_dedup.incarnations.get(&incarnation).is_some_and(|proposer| proposer.fenced_at.is_some())
    }

    /// The number of known incarnations that are not fenced.
    #[must_use]
    pub fn proposer_count(&self) -> usize {
        self.batch_dedup.incarnations.len() - self.batch_dedup.fenced.len()
    }
}

impl BatchDedup {
    /// Checks that a batch is the next one of its incarnation, and if so records it as applied.
    fn admit(&mut self, incarnation: u64, sequence: u64) -> BatchOutcome {
        let Proposer { last_sequence: last, fenced_at: gone } =
            self.incarnations.get(&incarnation).copied().unwrap_or_default();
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
        self.incarnations.insert(incarnation, Proposer { last_sequence: sequence, fenced_at: gone });
        self.dirty.insert(incarnation);
        BatchOutcome::Applied
    }

    /// Fences an incarnation at the log entry `index`. Its later batches are ignored.
    pub(crate) fn fence(&mut self, incarnation: u64, index: u64) {
        if incarnation == STANDALONE {
            return;
        }
        let proposer = self.incarnations.entry(incarnation).or_default();
        if proposer.fenced_at.is_some() {
            return;
        }
        proposer.fenced_at = Some(index);
        self.fenced.insert((index, incarnation));
        self.dirty.insert(incarnation);
        while self.fenced.len() > MAX_FENCED {
            let Some((_, oldest)) = self.fenced.pop_first() else { break };
            self.incarnations.remove(&oldest);
            self.dirty.insert(oldest);
        }
    }

    /// Forgets all incarnations. Used after a restore, because they belong to the original cluster.
    pub(crate) fn clear(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.incarnations).into_keys());
        self.fenced.clear();
    }

    /// The approximate size of the changes since the last freeze.
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.dirty.len() * 48
    }

    /// Appends the changes that a freeze must write.
    pub(crate) fn freeze(&mut self, shard: ShardId, changes: &mut Vec<Change>) {
        for incarnation in std::mem::take(&mut self.dirty) {
            let base = keys::proposer(shard, incarnation);
            if let Some(&Proposer { last_sequence: last, fenced_at: gone }) = self.incarnations.get(&incarnation) {
                parts::put(changes, &base, codec::encode(&ProposerV1 { last, gone }), 0);
                self.stored.insert(incarnation);
            } else if self.stored.remove(&incarnation) {
                parts::remove(changes, &base, 1);
            }
        }
    }

    /// Restores one row during a load.
    pub(crate) fn restore(&mut self, incarnation: u64, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let ProposerV1 { last, gone } = codec::decode(key, value)?;
        self.incarnations.insert(incarnation, Proposer { last_sequence: last, fenced_at: gone });
        self.fenced.extend(gone.map(|index| (index, incarnation)));
        self.stored.insert(incarnation);
        Ok(())
    }
}
