//! The memory of packets of connected clients that have arrived in part. It has one limit together, since nobody knows yet
//! whether they are worth it. Who has held most for longest is disconnected, not who happens to come last. The
//! one that has come furthest and goes on is spared: else uploads of the same pace would all be cut just before their end.

use crate::Broker;
use crate::outbound::client::{ClientHandle, CloseReason};
use nightjar_base::Tick;
use nightjar_platform::collections::HashMap;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The part of `limits.memory_high_watermark` that they may hold.
const PART: u64 = 4;
/// When it is too much, this part of the limit is made free, so that not every read has to look for somebody.
const ROOM: u64 = 8;
/// A packet goes on if it has grown within so many milliseconds.
const GOES_ON_MS: u64 = 1_000;
/// What holds less is not counted.
const SMALL_PACKET: usize = 4 * 1024;

/// The unfinished packets of all connections.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedPackets {
    bytes: AtomicU64,
    /// The connections that have had one that counts, by their number.
    holders: Mutex<HashMap<u64, Arc<Holder>>>,
}

#[derive(Debug)]
struct Holder {
    id: u64,
    client: Weak<ClientHandle>,
    bytes: AtomicU64,
    /// When its packet began.
    since: AtomicU64,
    /// When it last grew.
    grown: AtomicU64,
    /// A cycle, which [`UnfinishedPacket`] breaks when it is dropped.
    all: Arc<UnfinishedPackets>,
}

impl Holder {
    /// Sets its bytes. Returns those of all connections together.
    fn set(&self, bytes: u64) -> u64 {
        // Wrapping, so that the sum may shrink.
        let more = bytes.wrapping_sub(self.bytes.swap(bytes, Ordering::Relaxed));
        self.all.bytes.fetch_add(more, Ordering::Relaxed).wrapping_add(more)
    }
}

/// The part of one connection. Most never have any.
#[derive(Default)]
pub(crate) struct UnfinishedPacket(Option<Arc<Holder>>);

impl Drop for UnfinishedPacket {
    fn drop(&mut self) {
        if let Some(holder) = &self.0 {
            holder.all.holders.lock().remove(&holder.id);
            holder.set(0);
        }
    }
}

/// Notes that `client` holds `bytes` of a packet of which more is to come. If all hold too much, connections are told to
/// end; this one may be among them.
#[inline]
pub(super) fn note(broker: &Broker, packet: &mut UnfinishedPacket, client: &Arc<ClientHandle>, bytes: usize) {
    let bytes = if bytes < SMALL_PACKET { 0 } else { bytes as u64 };
    let before = packet.0.as_ref().map_or(0, |holder| holder.bytes.load(Ordering::Relaxed));
    if bytes == before {
        return;
    }
    let all = &broker.unfinished;
    let holder = packet.0.get_or_insert_with(|| {
        let (id, client, (bytes, since, grown)) = (client.id, Arc::downgrade(client), Default::default());
        let holder = Arc::new(Holder { id, client, bytes, since, grown, all: Arc::clone(all) });
        all.holders.lock().insert(id, Arc::clone(&holder));
        holder
    });
    let now = broker.clock.tick();
    holder.grown.store(now.0, Ordering::Relaxed);
    if bytes > 0 && (before == 0 || bytes < before) {
        holder.since.store(now.0, Ordering::Relaxed);
    }
    if holder.set(bytes) > broker.limits.load().memory_mark / PART && bytes > before {
        end_largest(broker);
    }
}

#[cold]
fn end_largest(broker: &Broker) {
    let (limit, now) = (broker.limits.load().memory_mark / PART, broker.clock.tick());
    // Locked to the end, so that two threads do not both make room.
    let holders = broker.unfinished.holders.lock();
    let mut held: Vec<_> = holders.values().map(|of| (of.bytes.load(Ordering::Relaxed), of)).collect();
    let mut total: u64 = held.iter().map(|(bytes, _)| bytes).sum();
    if total <= limit {
        return;
    }
    let goes_on = |holder: &Holder| now.since(Tick(holder.grown.load(Ordering::Relaxed))) < GOES_ON_MS;
    let may_finish = held.iter().filter(|(bytes, holder)| *bytes <= limit / 2 && goes_on(holder));
    let spared = may_finish.max_by_key(|(bytes, _)| *bytes).map(|(_, holder)| holder.id);
    held.retain(|(_, holder)| Some(holder.id) != spared);
    let age = |holder: &Holder| now.since(Tick(holder.since.load(Ordering::Relaxed))) + 1;
    held.sort_by_cached_key(|(bytes, holder)| Reverse(bytes.saturating_mul(age(holder))));
    for (bytes, holder) in held {
        if total <= limit - limit / ROOM {
            break;
        }
        total -= bytes;
        holder.set(0);
        holder.client.upgrade().iter().for_each(|client| client.close(CloseReason::MemoryShort));
    }
}
