//! Limits the memory of partially received packets of connected clients.
//!
//! When the pool is full, the broker disconnects the clients that have held the most bytes for the longest time. It
//! spares one packet: the largest of those that are still growing and use at most half of the pool. Otherwise, uploads
//! of equal speed would all be aborted just before their end.

use crate::Broker;
use crate::core::limits::memory_budget::{MemoryCharge, MemoryPool, eviction_headroom};
use crate::core::outbound::client::{ClientHandle, CloseReason};
use nightjar_base::Tick;
use nightjar_platform::collections::HashMap;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// A packet that has not grown for this many milliseconds is stalled.
const STALL_TIMEOUT_MS: u64 = 1_000;
/// Partial packets below this size do not count against the memory budget.
const MIN_CHARGED_PACKET_BYTES: usize = 4 * 1024;

/// The connections that have had a large partial packet, by connection ID.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedPackets(Mutex<HashMap<u64, Arc<PartialPacket>>>);

/// The current partial packet of one connection.
#[derive(Debug)]
struct PartialPacket {
    connection_id: u64,
    client: Weak<ClientHandle>,
    memory_charge: MemoryCharge,
    started_at: AtomicU64,
    last_growth_at: AtomicU64,
    /// The registry that contains this entry. That is a reference cycle, which is broken when the connection's
    /// [`UnfinishedPacket`] is dropped.
    registry: Arc<UnfinishedPackets>,
}

/// A connection's entry in [`UnfinishedPackets`]. Most connections never need one.
#[derive(Default)]
pub(crate) struct UnfinishedPacket(Option<Arc<PartialPacket>>);

impl Drop for UnfinishedPacket {
    fn drop(&mut self) {
        if let Some(upload) = &self.0 {
            upload.registry.0.lock().remove(&upload.connection_id);
        }
    }
}

/// Records that `client` holds `bytes` of an incomplete packet. If the memory pool for partial packets is full, this
/// closes connections, possibly including that of `client`.
#[inline]
pub(super) fn record_partial_packet(
    broker: &Broker,
    packet: &mut UnfinishedPacket,
    client: &Arc<ClientHandle>,
    bytes: usize,
) {
    let bytes = if bytes < MIN_CHARGED_PACKET_BYTES { 0 } else { bytes as u64 };
    let previous = packet.0.as_ref().map_or(0, |upload| upload.memory_charge.bytes());
    if bytes == previous {
        return;
    }
    let upload = packet.0.get_or_insert_with(|| {
        let upload = Arc::new(PartialPacket {
            connection_id: client.id,
            client: Arc::downgrade(client),
            memory_charge: broker.memory_budget.new_charge(MemoryPool::PartialPackets),
            started_at: AtomicU64::new(0),
            last_growth_at: AtomicU64::new(0),
            registry: Arc::clone(&broker.unfinished_packets),
        });
        broker.unfinished_packets.0.lock().insert(client.id, Arc::clone(&upload));
        upload
    });
    let now = broker.clock.tick();
    upload.last_growth_at.store(now.0, Ordering::Relaxed);
    if bytes > 0 && (previous == 0 || bytes < previous) {
        upload.started_at.store(now.0, Ordering::Relaxed);
    }
    if upload.memory_charge.set_bytes(bytes)
        && upload.memory_charge.is_pool_exceeded(broker.limits.load().memory_watermark)
    {
        disconnect_until_within_budget(broker);
    }
}

#[cold]
fn disconnect_until_within_budget(broker: &Broker) {
    let limit = MemoryPool::PartialPackets.limit_bytes(broker.limits.load().memory_watermark);
    let now = broker.clock.tick();
    // Hold the lock until the function returns, so that two threads do not both disconnect clients to free the same
    // memory.
    let registry = broker.unfinished_packets.0.lock();
    let mut uploads: Vec<_> = registry.values().map(|upload| (upload.memory_charge.bytes(), upload)).collect();
    let mut total: u64 = uploads.iter().map(|(bytes, _)| bytes).sum();
    if total <= limit {
        return;
    }
    let is_growing =
        |upload: &PartialPacket| now.since(Tick(upload.last_growth_at.load(Ordering::Relaxed))) < STALL_TIMEOUT_MS;
    let may_finish = uploads.iter().filter(|(bytes, upload)| *bytes <= limit / 2 && is_growing(upload));
    let spared = may_finish.max_by_key(|(bytes, _)| *bytes).map(|(_, upload)| upload.connection_id);
    uploads.retain(|(_, upload)| Some(upload.connection_id) != spared);
    let age = |upload: &PartialPacket| now.since(Tick(upload.started_at.load(Ordering::Relaxed))) + 1;
    uploads.sort_by_cached_key(|(bytes, upload)| Reverse(bytes.saturating_mul(age(upload))));
    for (bytes, upload) in uploads {
        if total <= limit - eviction_headroom(limit) {
            break;
        }
        total -= bytes;
        upload.memory_charge.set_bytes(0);
        upload.client.upgrade().iter().for_each(|client| client.close(CloseReason::OutOfMemory));
    }
}
