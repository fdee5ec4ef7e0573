//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{
    Applier, DiscardEffects, RecoveredStore, Replication, Store, StoreError, SubmissionQueue, Waiter, internal,
};
use nightjar_base::{Position, ShardId};
use nightjar_shard::internal::{Effect as InternalEffect, Op as InternalOp};
use nightjar_shard::{Effect, Op};
use std::collections::VecDeque;
use std::sync::Arc;

/// Handles the effects of applied operations. Runs on the journal thread after a batch is durable
/// and applied, so every acknowledgement waits for it.
///
/// The handler receives only the effects that [`Effect`] has.
pub trait EffectHandler: Send {
    /// The effects of a batch on one shard, in the order of its ops. The shard is not locked. Effects left in `effects`
    /// are dropped.
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>);

    /// Called once a batch: everything up to `position` is [applied](crate::Store::applied), and its waiters were
    /// called.
    fn applied(&mut self, position: Position);

    /// The state of `shard` will be replaced by a snapshot from another node, since this node was too far behind. No
    /// effects describe the change. Only in a cluster.
    fn replacing(&mut self, _shard: ShardId) {}

    /// The state of `shard` was replaced.
    fn replaced(&mut self, _shard: ShardId) {}

    /// The wrapped handler, if this is the broker's own. The store calls it directly, so that it receives added
    /// effects.
    #[doc(hidden)]
    fn as_internal(&mut self) -> Option<&mut dyn internal::EffectHandler> {
        None
    }
}

impl EffectHandler for DiscardEffects {
    fn effects(&mut self, _: ShardId, _: &mut Vec<Effect>) {}
    fn applied(&mut self, _: Position) {}
}

/// Gives a released handler the internal interface, or the reverse.
struct Adapter<H: ?Sized>(Box<H>);

impl internal::EffectHandler for Adapter<dyn EffectHandler> {
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<InternalEffect>) {
        match self.0.as_internal() {
            Some(handler) => handler.effects(shard, effects),
            None => self.0.effects(shard, &mut effects.drain(..).filter_map(Effect::from_internal).collect()),
        }
    }

    fn applied(&mut self, position: Position) {
        self.0.applied(position);
    }

    fn replacing(&mut self, shard: ShardId) {
        self.0.replacing(shard);
    }

    fn replaced(&mut self, shard: ShardId) {
        self.0.replaced(shard);
    }
}

impl EffectHandler for Adapter<dyn internal::EffectHandler> {
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>) {
        self.0.effects(shard, &mut effects.drain(..).map(Effect::into_internal).collect());
    }

    fn applied(&mut self, position: Position) {
        self.0.applied(position);
    }

    fn replacing(&mut self, shard: ShardId) {
        self.0.replacing(shard);
    }

    fn replaced(&mut self, shard: ShardId) {
        self.0.replaced(shard);
    }

    fn as_internal(&mut self) -> Option<&mut dyn internal::EffectHandler> {
        Some(&mut *self.0)
    }
}

impl dyn internal::EffectHandler {
    /// Gives the handler the released interface.
    #[must_use]
    pub fn into_released(self: Box<Self>) -> Box<dyn EffectHandler> {
        Box::new(Adapter(self))
    }
}

impl RecoveredStore {
    /// Starts the threads for a standalone node.
    ///
    /// # Errors
    /// When the directory belongs to a cluster node, or a thread cannot be started.
    pub fn start(self, handler: Box<dyn EffectHandler>) -> Result<Store, StoreError> {
        self.start_standalone(Box::new(Adapter(handler)))
    }

    /// Starts the threads for a cluster, which runs the groups with the returned applier and queue.
    ///
    /// # Errors
    /// When a standalone node has left data that is only in the journal (start and stop it once), when there is no
    /// journal, or an I/O operation fails.
    pub fn start_replicated(
        self,
        handler: Box<dyn EffectHandler>,
        replication: Replication,
    ) -> Result<(Store, Applier, SubmissionQueue), StoreError> {
        self.start_replica(Box::new(Adapter(handler)), replication)
    }
}

impl Store {
    /// Submits `ops`, and calls `waiter` when all of them are durable and applied.
    ///
    /// On a standalone node they are in one record of the journal, so a crash keeps all or none. In a cluster each
    /// shard commits its own, and those of one shard can be durable without those of another.
    ///
    /// Never waits for a disk. After [`Store::stop`] `ops` are dropped and `waiter` is never called.
    pub fn submit(&self, ops: &mut Vec<(ShardId, Op)>, waiter: Option<Arc<dyn Waiter>>) -> Position {
        self.submit_ops(&mut drain(ops), waiter)
    }

    /// Submits `ops` that no acknowledgement depends on.
    ///
    /// A standalone node writes and applies them at once, so they survive a crash of the process. They share the next
    /// sync, which follows within a few seconds or when a caller [waits](Self::wait) for them. In a cluster they are
    /// committed like any other submission.
    pub fn submit_unsynced(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.submit_ops_unsynced(&mut drain(ops))
    }

    /// Like [`Self::submit_unsynced`], but `ops` may wait up to [`crate::DEFERRAL`] to share a write with other
    /// submissions.
    pub fn submit_deferred(&self, ops: &mut Vec<(ShardId, Op)>) -> Position {
        self.submit_ops_deferred(&mut drain(ops))
    }

    /// Submits `ops` after everything submitted before them is applied.
    pub fn submit_after_pending(&self, mut ops: Vec<(ShardId, Op)>) {
        self.submit_ops_after_pending(drain(&mut ops));
    }

    /// Submits `ops` and waits until they are durable and applied, for threads that may block.
    ///
    /// # Errors
    /// Why the store cannot write, as soon as that is known.
    pub fn apply_blocking(&self, ops: &mut Vec<(ShardId, Op)>) -> Result<(), String> {
        self.apply_ops_blocking(&mut drain(ops))
    }
}

impl SubmissionQueue {
    /// Takes all new submissions: their ops into `ops`, and the number of ops of each into `counts`. Returns the
    /// position of the last one.
    ///
    /// # Panics
    /// If an operation that [`Op`] lacks was submitted. Skipping it would acknowledge a change that is not stored.
    pub fn take(&mut self, counts: &mut Vec<usize>, ops: &mut VecDeque<(ShardId, Op)>) -> Position {
        let mut taken = VecDeque::new();
        let position = self.take_ops(counts, &mut taken);
        let released =
            |op| Op::from_internal(op).expect("SubmissionQueue::take supports only cluster protocols up to 4");
        ops.extend(taken.into_iter().map(|(shard, op)| (shard, released(op))));
        position
    }
}

fn drain(ops: &mut Vec<(ShardId, Op)>) -> Vec<(ShardId, InternalOp)> {
    ops.drain(..).map(|(shard, op)| (shard, op.into_internal())).collect()
}
