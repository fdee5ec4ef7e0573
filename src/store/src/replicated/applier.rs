//! Applies committed log entries to the groups' state machines.

use crate::EffectHandler;
use crate::core::Core;
use crate::group_log::{EntryId, LogEntry};
use crate::state_machine::StateMachine;
use crate::stats::Counters;
use bytes::Bytes;
use nightjar_base::{Position, ShardId};
use nightjar_proposals::{Batch, decode_batches};
use nightjar_shard::{BatchOutcome, Effect, Op};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Applies committed entries. The thread that runs the Raft groups owns the only instance.
pub struct Applier {
    core: Arc<Core>,
    pub(super) effect_handler: Box<dyn EffectHandler>,
    effects: Vec<Effect>,
    partial_entries: BTreeMap<ShardId, PartialEntry>,
    /// The number of effects produced since [`Self::should_yield`] last returned true.
    effects_since_yield: usize,
}

/// The number of effects after which the applier yields to other tasks. Producing them takes a few milliseconds.
const EFFECTS_PER_YIELD: usize = 2048;

/// The remaining work of a partially applied log entry.
#[derive(Default)]
struct PartialEntry {
    /// The operations of the current batch that are not applied yet.
    remaining_ops: std::vec::IntoIter<Op>,
    remaining_batches: std::vec::IntoIter<(Batch, Vec<Op>)>,
    outcomes: Vec<(Batch, BatchOutcome)>,
}

impl Applier {
    pub(crate) fn new(core: Arc<Core>, handler: Box<dyn EffectHandler>) -> Self {
        Self {
            core,
            effect_handler: handler,
            effects: Vec::new(),
            partial_entries: BTreeMap::new(),
            effects_since_yield: 0,
        }
    }

    /// Applies an entry of a shard's group, then calls `each` with the outcome of each batch. No lock is held during
    /// these calls, because learning that this process is fenced ends its work in every shard.
    ///
    /// # Errors
    /// When the entry was not encoded by [`encode_batch`](nightjar_proposals::encode_batch). Nothing is
    /// applied in that case.
    pub fn apply_batches(
        &mut self,
        shard: ShardId,
        entry: &LogEntry,
        mut each: impl FnMut(Batch, BatchOutcome),
    ) -> io::Result<()> {
        loop {
            self.apply_slice(shard, entry, &mut each)?;
            if !self.is_within_entry(shard) {
                return Ok(());
            }
        }
    }

    /// Like [`Self::apply_batches`], but stops within a large fan-out. While [`Self::is_within_entry`] holds, the
    /// caller must call it again with the same entry.
    ///
    /// # Errors
    /// As for [`Self::apply_batches`].
    pub fn apply_slice(
        &mut self,
        shard: ShardId,
        entry: &LogEntry,
        mut each: impl FnMut(Batch, BatchOutcome),
    ) -> io::Result<()> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut rest = match self.partial_entries.remove(&shard) {
            Some(rest) => rest,
            None => PartialEntry {
                remaining_batches: decode_batches(&entry.payload).map_err(invalid)?.into_iter(),
                ..PartialEntry::default()
            },
        };
        if self.apply_next_slice(shard, entry.point, &mut rest) {
            rest.outcomes.into_iter().for_each(|(batch, outcome)| each(batch, outcome));
            Counters::add(&self.core.counters.applied_batches, 1);
        } else {
            self.partial_entries.insert(shard, rest);
        }
        self.effects_since_yield += self.effects.len();
        self.effect_handler.effects(shard, &mut self.effects);
        self.effects.clear();
        Ok(())
    }

    /// Applies the next slice of an entry. Returns whether the entry is complete.
    fn apply_next_slice(&mut self, shard: ShardId, point: EntryId, rest: &mut PartialEntry) -> bool {
        let at = usize::from(shard.0);
        let mut state = self.core.shards[at].lock();
        // Record the index first, so that an entry without batches also counts as applied.
        state.note_index(point.index);
        state.continue_op(&mut self.effects);
        while !state.is_within_op() {
            if let Some(op) = rest.remaining_ops.next() {
                state.begin_op(point.index, op, &mut self.effects);
            } else if let Some((batch, ops)) = rest.remaining_batches.next() {
                Counters::add(&self.core.counters.applied_ops, ops.len() as u64);
                // Pass no operations, so that this call only checks and records the batch ID. The loop applies the
                // operations one at a time.
                let outcome = state.apply_batch(point.index, batch.incarnation, batch.sequence, [], &mut self.effects);
                rest.outcomes.push((batch, outcome));
                if outcome == BatchOutcome::Applied {
                    rest.remaining_ops = ops.into_iter();
                }
            } else {
                self.core.applied_states[at].lock().point = point;
                self.core.update_state_totals(at, &*state);
                return true;
            }
        }
        false
    }

    /// Whether [`Self::apply_slice`] has applied only part of the group's current entry.
    #[must_use]
    pub fn is_within_entry(&self, group: ShardId) -> bool {
        self.partial_entries.contains_key(&group)
    }

    /// Whether enough work was done that the caller should yield to other tasks on its thread.
    pub fn should_yield(&mut self) -> bool {
        let is_due = self.effects_since_yield >= EFFECTS_PER_YIELD;
        self.effects_since_yield %= EFFECTS_PER_YIELD;
        is_due
    }

    /// Marks an entry as applied without changing the state. `members`, if given, replaces the group's membership.
    pub fn skip_entry(&mut self, group: ShardId, point: EntryId, members: Option<Bytes>) {
        self.core.with_group_state(usize::from(group.0), |state, applied_state| {
            state.note_index(point.index);
            applied_state.point = point;
            if let Some(members) = members {
                applied_state.members = members;
            }
        });
    }

    /// Calls `work` to apply the entry at `point` to the state of the control group. Both change under one lock, so a
    /// checkpoint sees either both or neither.
    pub fn apply_control<C: StateMachine>(&mut self, control: &Mutex<C>, point: EntryId, work: impl FnOnce(&mut C)) {
        let at = self.core.shards.len();
        let mut state = control.lock();
        work(&mut state);
        self.core.applied_states[at].lock().point = point;
        self.core.update_state_totals(at, &*state);
    }

    /// Reports everything applied to `group` so far as visible. Call this once after applying a run of log entries.
    pub fn publish_applied(&mut self, group: ShardId) {
        let at = usize::from(group.0);
        let index = self.core.applied_states[at].lock().point.index;
        self.core.visible_indexes[at].store(index, Ordering::Release);
        self.effect_handler.applied(Position(self.core.applied_position.load(Ordering::Acquire)));
        self.core.request_checkpoint_if_needed();
    }
}
