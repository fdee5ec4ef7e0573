//! Divides `limits.memory_high_watermark` among the buffers that clients can make grow.
//!
//! A per-client limit is not enough, because many clients can reach it at the same time. Each kind of buffer therefore has
//! a [`Pool`] for all clients together. The owner of a buffer holds a [`Charge`], and decides what to do if the pool is full.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A kind of buffer with one limit for all clients.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pool {
    /// Incomplete handshakes and CONNECT packets. When it is full, the connection that grows is rejected.
    Handshakes,
    /// Incomplete packets of connected clients. When it is full, the largest and oldest are disconnected.
    PartialPackets,
    /// QoS 0 bursts beyond the usual size of an outbox. When it is full, QoS 0 messages are dropped.
    Bursts,
    /// Large unacknowledged messages of shared subscriptions. When it is full, a member with such a message gets no
    /// further one.
    SharedInFlight,
    /// The route caches of publishers. When it is full, a cache that grows is cleared.
    RouteCaches,
    /// Outboxes and transient queues. They share messages, so a scan measures them instead of a [`Charge`].
    Backlogs,
    /// Large retained messages that are pinned in a shard, also measured by a scan. When it is full, no further message
    /// is pinned.
    Pins,
}

impl Pool {
    const COUNT: usize = Self::Pins as usize + 1;

    /// The size of the pool in bytes.
    #[inline]
    pub(crate) fn limit(self, watermark: u64) -> u64 {
        let divisor = match self {
            Self::PartialPackets | Self::Backlogs => 4,
            Self::Bursts | Self::SharedInFlight | Self::Pins => 8,
            Self::Handshakes | Self::RouteCaches => 16,
        };
        watermark / divisor
    }
}

/// The bytes that an eviction frees below `limit`, so that the next one is not due immediately.
pub(crate) fn eviction_headroom(limit: u64) -> u64 {
    limit / 8
}

/// The bytes that one broker has charged to each pool.
#[derive(Debug, Default)]
pub(crate) struct MemoryBudget([AtomicU64; Pool::COUNT]);

impl MemoryBudget {
    /// Creates an empty charge to `pool`.
    pub(crate) fn charge(self: &Arc<Self>, pool: Pool) -> Charge {
        Charge { budget: Arc::clone(self), pool, bytes: AtomicU64::new(0) }
    }
}

/// The size of one buffer, which counts towards its memory pool until this value is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<MemoryBudget>,
    pool: Pool,
    bytes: AtomicU64,
}

impl Charge {
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Sets the size of the buffer. Returns whether it has grown.
    #[inline]
    pub(crate) fn set(&self, bytes: u64) -> bool {
        if bytes == self.bytes() {
            return false;
        }
        let previous = self.bytes.swap(bytes, Ordering::Relaxed);
        // If the buffer has shrunk, adding the wrapped difference subtracts from the total.
        self.pool_total().fetch_add(bytes.wrapping_sub(previous), Ordering::Relaxed);
        bytes > previous
    }

    /// Whether the charges of all clients together exceed the limit of the pool.
    #[inline]
    pub(crate) fn is_pool_exceeded(&self, watermark: u64) -> bool {
        self.pool_total().load(Ordering::Relaxed) > self.pool.limit(watermark)
    }

    fn pool_total(&self) -> &AtomicU64 {
        &self.budget.0[self.pool as usize]
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives `Pool::Bursts` 100 bytes.
    const WATERMARK: u64 = 800;

    #[test]
    fn charges_add_up_until_they_shrink_or_are_dropped() {
        let budget = Arc::new(MemoryBudget::default());
        let [first, second] = [(); 2].map(|()| budget.charge(Pool::Bursts));
        assert!(first.set(60) && second.set(40) && !second.set(40));
        assert!(!first.is_pool_exceeded(WATERMARK));
        assert!(second.set(41) && first.is_pool_exceeded(WATERMARK));
        assert!(!first.set(59) && !first.is_pool_exceeded(WATERMARK));
        drop(second);
        assert!(first.set(100) && !first.is_pool_exceeded(WATERMARK));
    }

    #[test]
    fn pools_and_brokers_are_independent() {
        let [budget, other_broker] = [(); 2].map(|()| Arc::new(MemoryBudget::default()));
        let burst = budget.charge(Pool::Bursts);
        burst.set(WATERMARK);
        assert!(burst.is_pool_exceeded(WATERMARK));
        assert!(!budget.charge(Pool::SharedInFlight).is_pool_exceeded(WATERMARK));
        assert!(!other_broker.charge(Pool::Bursts).is_pool_exceeded(WATERMARK));
    }
}
