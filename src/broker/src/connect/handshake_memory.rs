//! Limits the memory of handshakes and CONNECT packets that are still arriving.

use crate::Broker;
use crate::limits::memory_budget::{Charge, Pool};

/// This many bytes of each handshake do not count against the memory budget. Nearly every CONNECT is smaller.
const UNCHARGED_BYTES: usize = 4 * 1024;

/// Tracks the buffer memory of one connection whose CONNECT has not been accepted yet.
pub(super) struct HandshakeMemory<'b> {
    broker: &'b Broker,
    charge: Charge,
}

impl<'b> HandshakeMemory<'b> {
    pub(super) fn new(broker: &'b Broker) -> Self {
        Self { broker, charge: broker.memory.charge(Pool::Handshakes) }
    }

    /// Records the size of the buffers. Returns false if they have grown although the node or the pool is out of memory.
    pub(super) fn try_charge(&self, bytes: usize) -> bool {
        if !self.charge.set(bytes.saturating_sub(UNCHARGED_BYTES) as u64) {
            return true;
        }
        let watermark = self.broker.limits.load().memory_watermark;
        let is_above_watermark = self.broker.pressure.is_memory_low() && watermark != u64::MAX;
        !is_above_watermark && !self.charge.is_pool_exceeded(watermark)
    }
}
