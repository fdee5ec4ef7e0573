//! Statistics of the whole broker.

use crate::core::ids;
use crate::core::ids::LASTING;
use crate::core::limits::overload;
use crate::observe::sys;
use crate::operator::OperatorHandle;
use crate::operator::inspect::Time;
use crate::{Handle, Totals};
use nightjar_base::{Tick, Wall};
use nightjar_store::{DiskUsage, Durability, Health, SpaceUsage, Stats};
use serde::Serialize;
use std::sync::atomic::Ordering;

/// The broker's statistics at one point in time.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The wall-clock time of the snapshot.
    pub now: Wall,
    /// The monotonic time of the snapshot.
    pub tick: Tick,
    /// Connections and sessions.
    pub clients: Clients,
    /// The number of subscriptions, including shared ones.
    pub subscriptions: usize,
    /// The number of shared subscriptions.
    pub shared_subscriptions: usize,
    /// Retained messages.
    pub retained: Retained,
    /// Messages in the queues of persistent sessions.
    pub queued: Queued,
    /// The store's statistics.
    pub store: Stats,
    /// Whether the store can make messages durable.
    pub health: Health,
    /// The free space on the data directory's file system, in bytes, if known.
    pub disk_free: Option<u64>,
    /// Memory of the process.
    pub memory: Memory,
    /// The counters.
    pub totals: Totals,
}

/// Connection and session counts.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Clients {
    /// The number of connected clients.
    pub connected: usize,
    /// The highest number of simultaneously connected clients since startup.
    pub maximum: usize,
    /// The number of persistent sessions, online or offline, plus connected transient sessions that have a last will.
    /// In a cluster, all transient sessions are included.
    pub sessions: usize,
    /// The number of sessions whose client is offline.
    pub disconnected: usize,
    /// The number of open sockets that have not completed the MQTT handshake.
    pub half_open: usize,
}

/// The number and size of retained messages.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Retained {
    /// The number of retained messages.
    pub messages: usize,
    /// The total size of the retained messages, in bytes.
    pub bytes: u64,
}

/// The number and size of queued messages.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Queued {
    /// The number of queued messages.
    pub messages: u64,
    /// The total size of the queued messages, in bytes.
    pub bytes: u64,
}

/// Statistics of the journal, the write-ahead log that makes acknowledged messages durable.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Journal {
    /// The number of bytes queued for writing to the journal.
    pub waiting_bytes: u64,
    /// The median time to write and sync a journal batch, in microseconds.
    pub sync_p50_us: u64,
    /// The 99th percentile of the time to write and sync a journal batch, in microseconds.
    pub sync_p99_us: u64,
    /// The number of disk syncs since startup.
    pub syncs: u64,
    /// The size of the journal that a restart would replay, in bytes.
    pub journal_bytes: u64,
    /// The free space on the data directory's file system, in bytes. `null` if unknown.
    pub disk_free_bytes: Option<u64>,
    /// Whether the journal has failed and cannot be written until the broker restarts.
    pub poisoned: bool,
}

/// The memory usage of the process, as reported by the operating system.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Memory {
    /// The current resident memory, in bytes.
    pub resident_bytes: u64,
    /// The peak resident memory since startup, in bytes.
    pub maximum_bytes: u64,
    /// The resident memory above which the broker rejects new work (`limits.memory_high_watermark`), in bytes.
    pub mark_bytes: u64,
}

impl Snapshot {
    /// The journal's statistics.
    #[must_use]
    pub fn journal(&self) -> Journal {
        Journal {
            waiting_bytes: self.store.pending_bytes,
            sync_p50_us: self.store.sync_times.quantile(50),
            sync_p99_us: self.store.sync_times.quantile(99),
            syncs: self.store.syncs,
            journal_bytes: self.store.journal_bytes,
            disk_free_bytes: self.disk_free,
            poisoned: matches!(self.health, Health::Failed { .. }),
        }
    }
}

impl Handle {
    /// The time of the monotonic clock.
    #[must_use]
    pub fn tick(&self) -> Tick {
        self.broker.clock.tick()
    }

    /// The current wall-clock time.
    #[must_use]
    pub fn now(&self) -> Time {
        Time(self.broker.clock.now())
    }
}

impl OperatorHandle {
    /// The current statistics.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let broker = &*self.broker;
        let stored = sys::store_totals(broker);
        let (subscriptions, shared_subscriptions) = {
            let router = broker.routes.router();
            (router.len(), router.shared_len())
        };
        let (resident_bytes, maximum_bytes) = nightjar_platform::memory::resident_bytes();
        Snapshot {
            now: broker.clock.now(),
            tick: broker.clock.tick(),
            clients: Clients {
                connected: broker.registry.connection_count(),
                maximum: broker.registry.peak_connection_count(),
                sessions: stored.sessions,
                disconnected: stored.sessions.saturating_sub(stored.attached_sessions),
                half_open: broker.connection_counts.half_open_connections.load(Ordering::Relaxed),
            },
            subscriptions,
            shared_subscriptions,
            retained: Retained { messages: stored.retained_messages, bytes: stored.retained_bytes },
            queued: Queued { messages: stored.queued_messages, bytes: stored.queued_bytes },
            store: broker.store.stats(),
            health: broker.store.health(),
            disk_free: broker.store.free_space(),
            memory: Memory { resident_bytes, maximum_bytes, mark_bytes: broker.limits.load().memory_watermark },
            totals: broker.counters.totals(),
        }
    }

    /// The disk usage of the store.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        self.broker.store.disk_usage()
    }

    /// What uses the disk, which has `backups` bytes of backups.
    #[must_use]
    pub fn space_usage(&self, backups: u64) -> SpaceUsage {
        self.broker.store.space_usage(backups)
    }

    /// Whether this node's disk is short of space.
    #[must_use]
    pub fn is_disk_short(&self) -> bool {
        self.broker.resource_pressure.is_disk_short()
    }

    /// Requests a compaction of the store. [`Self::disk_usage`] reports the result.
    pub fn compact_store(&self) {
        self.broker.store.compact();
    }

    /// The current monotonic time and the counters, without the rest of a snapshot.
    #[must_use]
    pub fn totals(&self) -> (Tick, Totals) {
        (self.broker.clock.tick(), self.broker.counters.totals())
    }

    /// Whether the store can make messages durable.
    #[must_use]
    pub fn health(&self) -> Health {
        self.broker.store.health()
    }

    /// Whether publishers have been held back for seconds, because the store or another node does not keep up.
    #[must_use]
    pub fn holds_publishers_back(&self) -> bool {
        overload::has_prolonged_backpressure(&self.broker)
    }

    /// Whether publishers wait until disk space is freed.
    #[must_use]
    pub fn lacks_disk_space(&self) -> bool {
        self.broker.store.lacks_space()
    }

    /// Whether another node of the cluster applies no backpressure.
    #[must_use]
    pub fn others_accept_publishers(&self) -> bool {
        self.broker.cluster.others_accept_publishers()
    }

    /// Whether the broker is being stopped.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.broker.drain.is_stopping()
    }

    /// The value of `limits.memory_high_watermark` that is in effect, in bytes.
    #[must_use]
    pub fn memory_watermark(&self) -> u64 {
        self.broker.limits.load().memory_watermark
    }

    /// The ID of this broker or its cluster, in hexadecimal.
    #[must_use]
    pub fn broker_id_hex(&self) -> String {
        ids::broker_id_hex(&self.broker)
    }

    /// The part of the broker ID that does not change when the node becomes a cluster. See [`LASTING`].
    #[must_use]
    pub fn lasting_id(&self) -> String {
        format!("{:08x}", (ids::broker_id(&self.broker) & LASTING) >> LASTING.trailing_zeros())
    }

    /// The path of the data directory.
    #[must_use]
    pub fn data_folder(&self) -> String {
        self.broker.store.folder().display().to_string()
    }

    /// The durability mode: `sync`, `interval` or `memory`.
    #[must_use]
    pub fn durability(&self) -> &'static str {
        match self.broker.store.durability() {
            Durability::Sync => "sync",
            Durability::Interval(_) => "interval",
            Durability::Memory => "memory",
        }
    }
}
