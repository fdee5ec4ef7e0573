//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Batch, Lease, LocalRoutes, ProposalQueue, internal};
use nightjar_base::{ShardId, Tick};
use nightjar_shard::Op;
use nightjar_shard::internal::Op as InternalOp;
use std::collections::VecDeque;

/// Appends the encoded operations to `out`.
///
/// # Panics
/// Never: operations hold only values that can be encoded.
pub fn encode_ops(ops: &[Op], out: &mut Vec<u8>) {
    internal::encode_ops(&to_internal(ops), out);
}

/// Decodes the result of [`encode_ops`].
///
/// # Errors
/// When the bytes are invalid, or contain an operation that [`Op`] lacks.
pub fn decode_ops(bytes: &[u8]) -> Result<Vec<Op>, bincode::Error> {
    from_internal(internal::decode_ops(bytes)?)
}

/// Appends an encoded batch to `out`: version, length of the operations, incarnation, number, operations.
///
/// # Panics
/// Never: a batch is far smaller than 4 GiB.
pub fn encode_batch(batch: Batch, ops: &[Op], out: &mut Vec<u8>) {
    internal::encode_batch(batch, &to_internal(ops), out);
}

/// Decodes the result of one or several calls of [`encode_batch`].
///
/// # Errors
/// When the bytes are invalid, or contain an operation that [`Op`] lacks.
pub fn decode_batches(bytes: &[u8]) -> Result<Vec<(Batch, Vec<Op>)>, bincode::Error> {
    internal::decode_batches(bytes)?.into_iter().map(|(batch, ops)| Ok((batch, from_internal(ops)?))).collect()
}

impl ProposalQueue {
    /// Adds submissions: the number of operations of each, and the operations of all.
    pub fn submit(&mut self, counts: &[usize], ops: &mut VecDeque<(ShardId, Op)>, now: Tick) {
        let submitted = ops.drain(..counts.iter().sum::<usize>());
        self.submit_ops(counts, &mut submitted.map(|(shard, op)| (shard, op.into_internal())).collect(), now);
    }
}

fn to_internal(ops: &[Op]) -> Vec<InternalOp> {
    ops.iter().cloned().map(Op::into_internal).collect()
}

fn from_internal(ops: Vec<InternalOp>) -> Result<Vec<Op>, bincode::Error> {
    let released: Option<Vec<Op>> = ops.into_iter().map(Op::from_internal).collect();
    released
        .ok_or_else(|| bincode::ErrorKind::Custom("an operation is newer than cluster protocol 4".to_owned()).into())
}

impl Lease {
    /// [`Self::granted_in`] without a streak.
    pub fn granted(&mut self, asked: Tick, age: u64, now: Tick) -> Option<u64> {
        self.granted_in(None, asked, age, now)
    }
}

impl LocalRoutes {
    /// Whether `filter` has a subscriber.
    #[must_use]
    pub fn contains(&self, filter: &str) -> bool {
        self.subscriber_counts.contains_key(filter)
    }
}
