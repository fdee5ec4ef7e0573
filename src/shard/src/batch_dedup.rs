//! Deduplicates batches: no batch of an incarnation is applied twice.
//!
//! An incarnation numbers its batches for a shard from 1 and sends them in order. It repeats a batch until it sees it
//! applied, since a leader that it asked may have lost its leadership and have had the batch committed all the same.
//!
//! A fenced incarnation is remembered for a while, since a batch of it may be committed after its `DetachIncarnation`.
//! That batch must not be applied. It would attach sessions to a process that is never declared dead again, so their
//! wills would not be published and they would not expire. A batch that was applied long ago would be applied twice. A
//! later batch of a forgotten incarnation is a gap in any case.

use crate::codec;
use crate::codec::ProposerV1;
use crate::effect::Effect;
use crate::keys;
use crate::op::{Op, STANDALONE};
use crate::shard::Shard;
use nightjar_base::{Change, ShardId, TablesError, parts};
use std::collections::{BTreeMap, BTreeSet};

/// The number of fenced incarnations that are remembered: more than processes die while a batch is in flight.
const MAX_FENCED: usize = 1000;

/// The result of a batch.
#[must_use = "a batch that was not applied may have to be sent again"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// It was applied.
    Applied,
    /// It was applied before, so nothing was done.
    Repeated,
    /// An earlier batch is missing, so nothing was applied; resend from `expected`. If `expected` is 1 although batches
    /// were sent before, the incarnation was fenced and forgotten.
    Gap {
        /// The sequence of the next batch that can be applied.
        expected: u64,
    },
    /// The incarnation is fenced: nothing was applied, and nothing of it ever will be. The process needs a new
    /// incarnation.
    Gone,
}

/// One incarnation.
#[derive(Clone, Copy, Debug, Default)]
struct Proposer {
    /// The sequence of the last batch that was applied.
    last: u64,
    /// The log index at which it was fenced.
    gone: Option<u64>,
}

/// All incarnations that are known to a shard.
#[derive(Debug, Default)]
pub(crate) struct BatchDedup {
    incarnations: BTreeMap<u64, Proposer>,
    /// Fenced incarnations by log index, oldest first.
    fenced: BTreeSet<(u64, u64)>,
    /// Incarnations that differ from their rows.
    dirty: BTreeSet<u64>,
    /// Incarnations that have rows.
    stored: BTreeSet<u64>,
}

impl Shard {
    /// Applies all operations of the batch `sequence` of `incarnation`, or none. `index` counts as applied in any case.
    ///
    /// A standalone node repeats nothing: batches of [`STANDALONE`] are always applied, whatever their sequence.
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

    /// The entry `index` had no ops.
    pub fn note_index(&mut self, index: u64) {
        self.applied = index;
    }

    /// The sequence of the last applied batch of `incarnation`; 0 if there is none, or the incarnation is fenced.
    #[must_use]
    pub fn proposed(&self, incarnation: u64) -> u64 {
        self.batch_dedup
            .incarnations
            .get(&incarnation)
            .filter(|proposer| proposer.gone.is_none())
            .map_or(0, |proposer| proposer.last)
    }

    /// The fenced incarnations that are remembered, newest first.
    pub fn fenced(&self) -> impl Iterator<Item = u64> {
        self.batch_dedup.fenced.iter().rev().map(|(_, incarnation)| *incarnation)
    }

    /// Whether `incarnation` is fenced: nothing of it will be applied.
    #[must_use]
    pub fn is_fenced(&self, incarnation: u64) -> bool {
        self.batch_dedup.incarnations.get(&incarnation).is_some_and(|proposer| proposer.gone.is_some())
    }

    /// How many incarnations propose batches.
    #[must_use]
    pub fn proposer_count(&self) -> usize {
        self.batch_dedup.incarnations.len() - self.batch_dedup.fenced.len()
    }
}

impl BatchDedup {
    /// Whether a batch is the next of its incarnation; counts it if so.
    fn admit(&mut self, incarnation: u64, sequence: u64) -> BatchOutcome {
        let Proposer { last, gone } = self.incarnations.get(&incarnation).copied().unwrap_or_default();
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
        self.incarnations.insert(incarnation, Proposer { last: sequence, gone });
        self.dirty.insert(incarnation);
        BatchOutcome::Applied
    }

    /// Fences an incarnation at the log entry `index`: nothing of it is applied from now on.
    pub(crate) fn fence(&mut self, incarnation: u64, index: u64) {
        if incarnation == STANDALONE {
            return;
        }
        let proposer = self.incarnations.entry(incarnation).or_default();
        if proposer.gone.is_some() {
            return;
        }
        proposer.gone = Some(index);
        self.fenced.insert((index, incarnation));
        self.dirty.insert(incarnation);
        while self.fenced.len() > MAX_FENCED {
            let Some((_, oldest)) = self.fenced.pop_first() else { break };
            self.incarnations.remove(&oldest);
            self.dirty.insert(oldest);
        }
    }

    /// Forgets all incarnations: they belong to a cluster that this state is no part of any more.
    pub(crate) fn clear(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.incarnations).into_keys());
        self.fenced.clear();
    }

    /// The bytes in memory since the last freeze, roughly.
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.dirty.len() * 48
    }

    /// Appends the changes that a freeze must write.
    pub(crate) fn freeze(&mut self, shard: ShardId, changes: &mut Vec<Change>) {
        for incarnation in std::mem::take(&mut self.dirty) {
            let base = keys::proposer(shard, incarnation);
            if let Some(&Proposer { last, gone }) = self.incarnations.get(&incarnation) {
                parts::put(changes, &base, codec::encode(&ProposerV1 { last, gone }), 0);
                self.stored.insert(incarnation);
            } else if self.stored.remove(&incarnation) {
                parts::remove(changes, &base, 1);
            }
        }
    }

    /// During a load: one row.
    pub(crate) fn restore(&mut self, incarnation: u64, key: &[u8], value: &[u8]) -> Result<(), TablesError> {
        let ProposerV1 { last, gone } = codec::decode(key, value)?;
        self.incarnations.insert(incarnation, Proposer { last, gone });
        self.fenced.extend(gone.map(|index| (index, incarnation)));
        self.stored.insert(incarnation);
        Ok(())
    }
}
