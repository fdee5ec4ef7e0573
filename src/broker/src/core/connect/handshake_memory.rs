//! Limits the memory of handshakes and CONNECT packets that are still arriving.

use crate::Broker;
use crate::core::limits::memory_budget::{MemoryCharge, MemoryPool};

/// This many bytes of each handshake do not count against the memory budget. Nearly every CONNECT is smaller.
const UNCHARGED_HANDSHAKE_BYTES: usize = 4 * 1024;

/// Tracks the buffer memory of one connection whose CONNECT has not been accepted yet.
pub(super) struct HandshakeMemory<'b> {
    broker: &'b Broker,
    memory_charge: MemoryCharge,
}

impl<'b> HandshakeMemory<'b> {
    pub(super) fn new(broker: &'b Broker) -> Self {
        Self { broker, memory_charge: broker.memory_budget.new_charge(MemoryPool::Handshakes) }
    }

    /// Records the size of the handshake's buffers. Returns false if the buffers have grown while the node or the
    /// handshake memory pool is out of memory.
    pub(super) fn try_charge(&self, bytes: usize) -> bool {
        if !self.memory_charge.set_bytes(bytes.saturating_sub(UNCHARGED_HANDSHAKE_BYTES) as u64) {
            return true;
        }
        let watermark = self.broker.limits.load().memory_watermark;
        let is_above_watermark = self.broker.resource_pressure.is_memory_low() && watermark != u64::MAX;
        !is_above_watermark && !self.memory_charge.is_pool_exceeded(watermark)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::core::session::expiry::tests::new_test_broker;

    #[tokio::test]
    async fn only_the_bytes_beyond_a_usual_handshake_are_charged() {
        let directory = tempfile::tempdir().unwrap();
        let (broker, _) = new_test_broker(directory.path());
        let memory = HandshakeMemory::new(&broker);
        for (bytes, charged) in [(4096, 0), (4106, 10), (4099, 3), (0, 0)] {
            assert!(memory.try_charge(bytes));
            assert_eq!(memory.memory_charge.bytes(), charged, "{bytes} bytes");
        }
    }
}
