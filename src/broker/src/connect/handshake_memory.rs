//! Limits the memory of handshakes and CONNECT packets that are still arriving.

use crate::Broker;
use crate::limits::memory_budget::{Charge, Pool};

/// The bytes of each connection that are not charged. Nearly every CONNECT fits into them.
const UNCHARGED_BYTES: usize = 4 * 1024;

/// The buffers of one connection that the broker has not accepted yet.
pub(super) struct HandshakeMemory<'b> {
    broker: &'b Broker,
    charge: Charge,
}

impl<'b> HandshakeMemory<'b> {
    pub(super) fn new(broker: &'b Broker) -> Self {
        Self { broker, charge: broker.memory.charge(Pool::Handshakes) }
    }

    /// Records the size of the buffers. Returns false if they have grown although the node or the pool is out of memory.
    pub(super) fn may_hold(&self, bytes: usize) -> bool {
        if !self.charge.set(bytes.saturating_sub(UNCHARGED_BYTES) as u64) {
            return true;
        }
        let watermark = self.broker.limits.load().memory_mark;
        let is_above_watermark = self.broker.pressure.memory() && watermark != u64::MAX;
        !is_above_watermark && !self.charge.is_pool_exceeded(watermark)
    }
}
