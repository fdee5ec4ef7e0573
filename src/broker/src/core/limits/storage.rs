//! The default limits that depend on the size of the disk.

use nightjar_config::{Bridge, Config, Durability, Session};
use nightjar_platform::{disk, memory};
use nightjar_shard::QueueLimits;

/// By default, a bridge's queue may use a tenth of the disk.
const BRIDGE_QUEUE_DISK_DIVISOR: u64 = 10;
/// By default, dead letters may use a fifth of the disk. That is twice the share of a bridge's queue, so that the
/// messages of a full bridge queue fit.
const DEAD_LETTER_DISK_DIVISOR: u64 = 5;
const DEAD_LETTER_BYTES_IN_MEMORY: u64 = 64 << 20;
/// The bytes of host memory that are required for each message that a bridge's queue may hold by default. The queue
/// entry itself needs up to 4 bytes.
const MEMORY_PER_MESSAGE: u64 = 32;
/// Replaces `MEMORY_PER_MESSAGE` for a bridge with a `queue_age`. A queue entry that expires needs about 40 more bytes.
const MEMORY_PER_EXPIRING_MESSAGE: u64 = 512;

fn disk_capacity_bytes(config: &Config) -> Option<u64> {
    disk::capacity(&config.node.data).filter(|_| config.store.durability != Durability::Memory)
}

pub(super) fn bridge_queue_limits(config: &Config, bridge: &Bridge) -> QueueLimits {
    let session = &config.session;
    let defaults = Session::default();
    let (mut messages, mut bytes) = (session.queue_messages, session.queue_bytes);
    if let Some(disk) = disk_capacity_bytes(config) {
        if messages == defaults.queue_messages {
            let each = if bridge.queue_age.is_some() { MEMORY_PER_EXPIRING_MESSAGE } else { MEMORY_PER_MESSAGE };
            messages = messages.max(memory::available_bytes() / each);
        }
        if bytes == defaults.queue_bytes {
            bytes = bytes.max(disk / BRIDGE_QUEUE_DISK_DIVISOR);
        }
    }
    QueueLimits {
        messages: bridge.queue_messages.unwrap_or(messages),
        bytes: bridge.queue_bytes.unwrap_or(bytes),
        policy: bridge.queue_overflow.resolve(session.queue_overflow).into(),
    }
}

/// The limits at which dead letters are evicted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DeadLetterLimits {
    pub(crate) max_age_ms: Option<u64>,
    pub(crate) max_bytes: u64,
}

impl DeadLetterLimits {
    /// The limits that `config` sets.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let disk = disk_capacity_bytes(config);
        let default_bytes = disk.map_or(DEAD_LETTER_BYTES_IN_MEMORY, |disk| disk / DEAD_LETTER_DISK_DIVISOR);
        Self {
            max_age_ms: config.limits.dead_letter_age.map(nightjar_base::millis),
            max_bytes: config.limits.dead_letter_bytes.unwrap_or(default_bytes),
        }
    }

    /// Whether either limit is lower than in `other`.
    #[must_use]
    pub fn is_stricter_than(self, other: Self) -> bool {
        self.max_bytes < other.max_bytes || self.max_age_ms.unwrap_or(u64::MAX) < other.max_age_ms.unwrap_or(u64::MAX)
    }
}
