//! Detects overload: memory or disk space is nearly exhausted, or publishers must wait for the store. The checks run
//! once per second, so each message only reads a flag. Memory is also checked after large allocations.

use crate::Broker;
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use nightjar_platform::memory;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// How many milliseconds publishers may be paused without interruption before the node counts as overloaded. A node
/// that is merely busy still accepts some messages.
const MAX_BACKPRESSURE_MS: u64 = 2_000;
/// Memory use is measured again after this many bytes were requested, because a fast client can exhaust the headroom
/// within a second.
const MEASURE_INTERVAL_BYTES: u64 = 1 << 20;
/// Freed memory that the allocator keeps counts as available, up to the watermark divided by this value. Only some
/// threads can reuse such memory, and the system still counts it as resident.
const MAX_FREED_MEMORY_DIVISOR: u64 = 8;
/// Measuring the allocator's freed memory blocks other threads. Each measurement is therefore followed by a pause that
/// is this many times as long as the measurement.
const FREED_MEASUREMENT_PAUSE_FACTOR: u64 = 100;

/// A kind of long-lived allocation. Stored data is refused first, so that clients can still connect and delete it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AllocationKind {
    RetainedTopic,
    Subscription,
    Connection,
}

impl AllocationKind {
    /// The memory use above which this kind of allocation is refused. The threshold is lower for stored data, because a
    /// checkpoint needs more memory to write it.
    fn memory_threshold(self, mark: u64) -> u64 {
        match self {
            Self::RetainedTopic => mark - mark / 4,
            Self::Subscription => mark - mark / 8,
            Self::Connection => mark,
        }
    }
}

/// The work that a node refuses for lack of memory or disk space, in order of increasing severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// Nothing is refused.
    #[default]
    None,
    /// Memory use is near its watermark, so new retained topics are refused.
    RetainedTopics,
    /// Memory use is closer to its watermark, so new subscriptions are refused too.
    Subscriptions,
    /// Free disk space is below its watermark, so messages for queues are refused.
    Messages,
    /// Memory use is above its watermark, so new connections are refused.
    Connections,
}

/// The results of the latest overload checks.
#[derive(Debug, Default)]
pub(crate) struct ResourcePressure {
    /// Whether memory use is above the threshold of each [`AllocationKind`].
    memory_low_by_kind: [AtomicBool; 3],
    is_disk_low: AtomicBool,
    /// Whether the disk is within one margin of being short.
    is_disk_tight: AtomicBool,
    is_disk_short: AtomicBool,
    /// Whether the last check has found the disk clearly not short.
    had_disk_headroom: AtomicBool,
    /// Whether memory use is above half of its watermark.
    is_memory_tight: AtomicBool,
    /// When publishers were last seen without backpressure.
    last_unblocked_at: AtomicU64,
    /// The bytes requested since memory was last measured.
    bytes_since_measurement: AtomicU64,
    /// The number of freed bytes that the allocator still keeps, as last measured.
    allocator_freed_bytes: AtomicU64,
    next_freed_check: AtomicU64,
    /// The number of clients when memory use was last at or below the watermark. See [`has_lost_clients`].
    clients_below_mark: AtomicUsize,
}

impl ResourcePressure {
    /// Whether memory use is above its watermark.
    #[inline]
    pub(crate) fn is_memory_low(&self) -> bool {
        self.memory_low_by_kind[AllocationKind::Connection as usize].load(Ordering::Relaxed)
    }

    /// Whether free disk space is below its watermark.
    #[inline]
    pub(crate) fn is_disk_low(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
    }

    /// Whether free disk space is so low that streams and dead letters should stop growing.
    pub(crate) fn is_disk_short(&self) -> bool {
        self.is_disk_short.load(Ordering::Relaxed)
    }

    /// Records a check of the disk. Returns whether the disk is short, if that has changed.
    ///
    /// A shortage ends only after two checks with clear headroom. Trims and checkpoints move the estimate, and each
    /// interruption would let the streams settle at a larger size.
    fn record_disk_headroom(&self, headroom: i64, margin: u64) -> Option<bool> {
        let has_headroom = headroom.saturating_sub_unsigned(margin / 4) >= 0;
        let has_recovered = self.had_disk_headroom.swap(has_headroom, Ordering::Relaxed) && has_headroom;
        let is_short = headroom < 0 || (self.is_disk_short() && !has_recovered);
        (self.is_disk_short.swap(is_short, Ordering::Relaxed) != is_short).then_some(is_short)
    }

    #[cfg(test)]
    pub(crate) fn set_disk_short(&self, is_short: bool) {
        self.is_disk_short.store(is_short, Ordering::Relaxed);
    }

    /// The most severe current shortage.
    pub(crate) fn shortage(&self) -> Shortage {
        let lacks_memory = |kind: AllocationKind| self.memory_low_by_kind[kind as usize].load(Ordering::Relaxed);
        if lacks_memory(AllocationKind::Connection) {
            Shortage::Connections
        } else if self.is_disk_low() {
            Shortage::Messages
        } else if lacks_memory(AllocationKind::Subscription) {
            Shortage::Subscriptions
        } else if lacks_memory(AllocationKind::RetainedTopic) {
            Shortage::RetainedTopics
        } else {
            Shortage::None
        }
    }

    /// The freed bytes that the allocator keeps, from a recent measurement. If it keeps more than `limit`, it is first
    /// asked to release them, because the excess would count as used.
    fn allocator_freed_bytes(&self, clock: &Clock, limit: u64) -> u64 {
        let started = clock.micros();
        let due = &self.next_freed_check;
        let is_due = |at| (at <= started).then_some(u64::MAX);
        if due.try_update(Ordering::Relaxed, Ordering::Relaxed, is_due).is_ok() {
            let mut freed = memory::freed_bytes();
            if freed > limit {
                memory::trim();
                freed = memory::freed_bytes();
            }
            self.allocator_freed_bytes.store(freed, Ordering::Relaxed);
            let ended = clock.micros();
            due.store(ended + FREED_MEASUREMENT_PAUSE_FACTOR * ended.saturating_sub(started), Ordering::Relaxed);
        }
        self.allocator_freed_bytes.load(Ordering::Relaxed)
    }
}

/// Whether publishers of durable messages have to wait, for the store or for other nodes.
pub(crate) fn applies_backpressure(broker: &Broker) -> bool {
    let is_held_back = broker.store.congested() || broker.cluster.is_forwarding_congested();
    if !is_held_back {
        broker.resource_pressure.last_unblocked_at.store(broker.clock.tick().0, Ordering::Relaxed);
    }
    is_held_back
}

/// Whether backpressure has lasted so long that publishers should use another node.
pub(crate) fn has_prolonged_backpressure(broker: &Broker) -> bool {
    let last_unblocked_at = Tick(broker.resource_pressure.last_unblocked_at.load(Ordering::Relaxed));
    broker.clock.tick().since(last_unblocked_at) >= MAX_BACKPRESSURE_MS && applies_backpressure(broker)
}

/// Whether `bytes` more may be allocated for `kind`. Call this before allocating.
pub(crate) fn has_memory_for(broker: &Broker, kind: AllocationKind, bytes: usize) -> bool {
    let requested_bytes =
        broker.resource_pressure.bytes_since_measurement.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
    if requested_bytes >= MEASURE_INTERVAL_BYTES {
        update_memory_pressure(broker);
    }
    !broker.resource_pressure.memory_low_by_kind[kind as usize].load(Ordering::Relaxed)
}

/// Whether `bytes` more may be allocated for data that must not bring the node close to a refusal.
pub(crate) fn has_spare_memory(broker: &Broker, bytes: usize) -> bool {
    has_memory_for(broker, AllocationKind::RetainedTopic, bytes)
        && !broker.resource_pressure.is_memory_tight.load(Ordering::Relaxed)
}

/// Whether the disk has room for data that must not bring the node close to a refusal.
pub(crate) fn has_spare_disk(broker: &Broker) -> bool {
    !broker.resource_pressure.is_disk_tight.load(Ordering::Relaxed) && !broker.store.lacks_space()
}

/// Whether fewer clients are connected than before memory rose above the mark.
///
/// An allocator keeps part of what closed connections have freed. If it does not report how much, the node could stay
/// above the mark and refuse the same clients indefinitely, although they would fit into the memory that they left.
fn has_lost_clients(broker: &Broker, is_above_mark: bool) -> bool {
    let clients = broker.registry.connection_count();
    let before = &broker.resource_pressure.clients_below_mark;
    if !is_above_mark {
        before.store(clients, Ordering::Relaxed);
    }
    clients < before.load(Ordering::Relaxed)
}

pub(crate) fn update_memory_pressure(broker: &Broker) {
    broker.resource_pressure.bytes_since_measurement.store(0, Ordering::Relaxed);
    let mark = broker.limits.load().memory_watermark;
    let (resident, _) = memory::resident_bytes();
    broker.resource_pressure.is_memory_tight.store(resident > mark / 2, Ordering::Relaxed);
    // Freed memory affects the result only near or above the watermark.
    let is_near = resident > AllocationKind::RetainedTopic.memory_threshold(mark);
    let is_reused = is_near && memory::has_one_pool();
    let (freed, resident) = if is_near {
        let freed = broker.resource_pressure.allocator_freed_bytes(&broker.clock, mark / MAX_FREED_MEMORY_DIVISOR);
        (freed, memory::resident_bytes().0)
    } else {
        (0, resident)
    };
    let can_replace_clients = !memory::has_glibc_allocator() && has_lost_clients(broker, resident > mark);
    for kind in [AllocationKind::RetainedTopic, AllocationKind::Subscription, AllocationKind::Connection] {
        let reusable = match kind {
            // A connection is small enough to reuse any freed memory. Without this, the memory of large messages would
            // keep clients out long after it was freed.
            AllocationKind::Connection if is_reused => freed,
            AllocationKind::Connection if can_replace_clients => mark / MAX_FREED_MEMORY_DIVISOR,
            _ => freed.min(mark / MAX_FREED_MEMORY_DIVISOR),
        };
        let is_above = resident.saturating_sub(reusable) > kind.memory_threshold(mark);
        if broker.resource_pressure.memory_low_by_kind[kind as usize].swap(is_above, Ordering::Relaxed) == is_above {
            continue;
        }
        match (kind, is_above) {
            (AllocationKind::RetainedTopic, true) => {
                tracing::warn!(
                    resident,
                    mark,
                    "memory is near limits.memory_high_watermark: rejecting new retained topics"
                );
            }
            (AllocationKind::Connection, true) => tracing::warn!(
                resident,
                mark,
                "memory is above limits.memory_high_watermark: rejecting new connections, subscriptions and \
                 retained topics"
            ),
            (AllocationKind::Connection, false) => {
                tracing::info!(resident, "memory is below limits.memory_high_watermark again")
            }
            (AllocationKind::RetainedTopic, false) => {
                tracing::info!(resident, "memory use has decreased: accepting new retained topics again")
            }
            (AllocationKind::Subscription, _) => {}
        }
    }
}

pub(crate) fn update_disk_pressure(broker: &Broker) {
    let limits = broker.limits.load();
    let free = broker.store.free_space().unwrap_or(u64::MAX);
    broker.store.set_low_watermark(limits.disk_watermark);
    broker.store.measure_allowance();
    let (headroom, margin) = (broker.store.disk_headroom(), broker.store.disk_margin());
    let is_tight = headroom.saturating_sub_unsigned(margin) < 0 || free < limits.disk_watermark;
    broker.resource_pressure.is_disk_tight.store(is_tight, Ordering::Relaxed);
    match broker.resource_pressure.record_disk_headroom(headroom, margin) {
        Some(true) => tracing::warn!(free, "the disk is short of space: `nightjar ctl alerts` shows what uses it"),
        Some(false) => tracing::info!(free, "the disk has enough space again"),
        None => {}
    }
    let disk = free < limits.disk_watermark;
    if broker.resource_pressure.is_disk_low.swap(disk, Ordering::Relaxed) != disk {
        if disk {
            tracing::warn!(
                mark = limits.disk_watermark,
                "free space is below limits.disk_low_watermark: rejecting messages that would be stored"
            );
        } else {
            tracing::info!("free space is above limits.disk_low_watermark again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_of_disk_space_ends_after_two_checks_with_clear_headroom() {
        let pressure = ResourcePressure::default();
        let is_short = |headroom| {
            pressure.record_disk_headroom(headroom, 40);
            pressure.is_disk_short()
        };
        assert_eq!([5, -1, 50, -1, 5, 5, 10, 10, 5].map(is_short).map(u8::from), [0, 1, 1, 1, 1, 1, 1, 0, 0]);
    }
}
