//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{Lease, LocalRoutes, ProposalQueue};
use nightjar_base::{ShardId, Tick};
use nightjar_shard::Op;
use std::collections::VecDeque;

impl ProposalQueue {
    /// Adds submissions: the number of operations of each, and the operations of all.
    pub fn submit(&mut self, counts: &[usize], ops: &mut VecDeque<(ShardId, Op)>, now: Tick) {
        let submitted = ops.drain(..counts.iter().sum::<usize>());
        self.submit_ops(counts, &mut submitted.map(|(shard, op)| (shard, op.into_internal())).collect(), now);
    }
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
