//! Divides `limits.memory_high_watermark` among the buffers that clients can make grow.
//!
//! A per-client limit is not enough, because many clients can reach it at the same time. Each kind of buffer therefore has
//! a [`MemoryPool`] for all clients together. The owner of a buffer holds a [`MemoryCharge`], and decides what to do if the pool is full.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A memory pool: one kind of buffer, with a common memory limit for all clients.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemoryPool {
    /// Incomplete handshakes and CONNECT packets. When this pool is full, a connection whose buffer grows is rejected.
    Handshakes,
    /// Incomplete packets of connected clients. When this pool is full, the clients with the largest and oldest packets
    /// are disconnected.
    PartialPackets,
    /// QoS 0 bursts beyond the usual size of an outbox. When this pool is full, QoS 0 messages are dropped.
    Bursts,
    /// Large unacknowledged messages of shared subscriptions. When this pool is full, a member that holds such a
    /// message gets no further one.
    SharedInFlight,
    /// The route caches of publishers. When this pool is full, a cache that grows is cleared.
    RouteCaches,
    /// The pages that readers, queries and replays have read from streams. When this pool is full, reads wait, and
    /// readers that cannot send drop their pages.
    StreamPages,
    /// Outboxes and transient queues. Several of them can share a message, so their memory is measured by a scan
    /// instead of a [`MemoryCharge`].
    Backlogs,
    /// Large retained messages that are pinned in a shard. Their memory is measured by a scan. When this pool is full,
    /// no further message is pinned.
    Pins,
}

impl MemoryPool {
    const COUNT: usize = Self::Pins as usize + 1;

    /// The size of the pool in bytes.
    #[inline]
    pub(crate) fn limit_bytes(self, watermark: u64) -> u64 {
        let divisor = match self {
            Self::PartialPackets | Self::Backlogs => 4,
            Self::Bursts | Self::SharedInFlight | Self::StreamPages | Self::Pins => 8,
            Self::Handshakes | Self::RouteCaches => 16,
        };
        watermark / divisor
    }
}

/// How many bytes below `limit` an eviction frees, so that the next eviction is not needed immediately.
pub(crate) fn eviction_headroom(limit: u64) -> u64 {
    limit / 8
}

/// The bytes that one broker has charged to each pool.
#[derive(Debug, Default)]
pub(crate) struct MemoryBudget([AtomicU64; MemoryPool::COUNT]);

impl MemoryBudget {
    /// Creates a charge of zero bytes against `pool`.
    pub(crate) fn new_charge(self: &Arc<Self>, pool: MemoryPool) -> MemoryCharge {
        MemoryCharge { budget: Arc::clone(self), pool, bytes: AtomicU64::new(0) }
    }
}

/// The size of one buffer, which counts towards its memory pool until this value is dropped.
#[derive(Debug)]
pub(crate) struct MemoryCharge {
    budget: Arc<MemoryBudget>,
    pool: MemoryPool,
    bytes: AtomicU64,
}

impl MemoryCharge {
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Sets the size of the buffer. Returns whether it has grown.
    #[inline]
    pub(crate) fn set_bytes(&self, bytes: u64) -> bool {
        if bytes == self.bytes() {
            return false;
        }
        let previous = self.bytes.swap(bytes, Ordering::Relaxed);
        // If the buffer has shrunk, adding the wrapped difference subtracts from the total.
        self.pool_total_bytes().fetch_add(bytes.wrapping_sub(previous), Ordering::Relaxed);
        bytes > previous
    }

    /// Whether the charges of all clients together exceed the limit of the pool.
    #[inline]
    pub(crate) fn is_pool_exceeded(&self, watermark: u64) -> bool {
        self.pool_total_bytes().load(Ordering::Relaxed) > self.pool.limit_bytes(watermark)
    }

    fn pool_total_bytes(&self) -> &AtomicU64 {
        &self.budget.0[self.pool as usize]
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A memory watermark that gives `MemoryPool::Bursts` a limit of 100 bytes.
    const MEMORY_WATERMARK: u64 = 800;

    #[test]
    fn charges_add_up_until_they_shrink_or_are_dropped() {
        let budget = Arc::new(MemoryBudget::default());
        let [first, second] = [(); 2].map(|()| budget.new_charge(MemoryPool::Bursts));
        assert!(first.set_bytes(60) && second.set_bytes(40) && !second.set_bytes(40));
        assert!(!first.is_pool_exceeded(MEMORY_WATERMARK));
        assert!(second.set_bytes(41) && first.is_pool_exceeded(MEMORY_WATERMARK));
        assert!(!first.set_bytes(59) && !first.is_pool_exceeded(MEMORY_WATERMARK));
        drop(second);
        assert!(first.set_bytes(100) && !first.is_pool_exceeded(MEMORY_WATERMARK));
    }

    #[test]
    fn pools_and_brokers_are_independent() {
        let [budget, other_broker] = [(); 2].map(|()| Arc::new(MemoryBudget::default()));
        let burst = budget.new_charge(MemoryPool::Bursts);
        burst.set_bytes(MEMORY_WATERMARK);
        assert!(burst.is_pool_exceeded(MEMORY_WATERMARK));
        assert!(!budget.new_charge(MemoryPool::SharedInFlight).is_pool_exceeded(MEMORY_WATERMARK));
        assert!(!other_broker.new_charge(MemoryPool::Bursts).is_pool_exceeded(MEMORY_WATERMARK));
    }
}
