//! The interface through which the store reports applied operations.

use nightjar_base::{Position, ShardId};
use nightjar_shard::Effect;

/// Handles the effects of applied operations. The handler runs after a batch is durable and applied, so every
/// acknowledgement waits for it. It runs on the journal thread, or in a cluster on the thread of the Raft groups.
pub trait EffectHandler: Send {
    /// Handles the effects of a batch on one shard, in the order of the batch's operations. The shard is not locked.
    /// Effects left in `effects` are dropped.
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>);

    /// Called once per batch. Everything up to `position` is [applied](crate::Store::applied), and its waiters have
    /// been called.
    fn applied(&mut self, position: Position);

    /// Called on a cluster node that is too far behind, before a snapshot from another node replaces the state of
    /// `shard`. No effects describe that change.
    fn replacing(&mut self, _shard: ShardId) {}

    /// Called after a snapshot has replaced the state of `shard`.
    fn replaced(&mut self, _shard: ShardId) {}
}

/// Ignores all effects: for a store without clients, or one whose journal thread applies nothing.
pub struct DiscardEffects;

impl EffectHandler for DiscardEffects {
    fn effects(&mut self, _: ShardId, _: &mut Vec<Effect>) {}
    fn applied(&mut self, _: Position) {}
}
