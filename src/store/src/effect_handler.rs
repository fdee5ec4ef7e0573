//! The interface through which the store reports applied operations.

use nightjar_base::{Position, ShardId};
use nightjar_shard::internal::Effect;

/// Handles the effects of applied operations. Runs on the journal thread after a batch is durable
/// and applied, so every acknowledgement waits for it.
pub trait EffectHandler: Send {
    /// The effects of a batch on one shard, in the order of its ops. The shard is not locked. Effects left in `effects`
    /// are dropped.
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>);

    /// Called once per batch. Everything up to `position` is [applied](crate::Store::applied), and its waiters have
    /// been called.
    fn applied(&mut self, position: Position);

    /// The state of `shard` will be replaced by a snapshot from another node, since this node was too far behind. No
    /// effects describe the change. Only in a cluster.
    fn replacing(&mut self, _shard: ShardId) {}

    /// The state of `shard` was replaced.
    fn replaced(&mut self, _shard: ShardId) {}
}

/// Ignores all effects: for a store without clients, or one whose journal thread applies nothing.
pub struct DiscardEffects;

impl EffectHandler for DiscardEffects {
    fn effects(&mut self, _: ShardId, _: &mut Vec<Effect>) {}
    fn applied(&mut self, _: Position) {}
}
