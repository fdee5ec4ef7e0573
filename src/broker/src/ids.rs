//! The numbers that tell brokers, subscribers and connections apart.

use crate::Broker;
use std::sync::atomic::{AtomicU64, Ordering};

/// The part of a broker's id that stays when a standalone node becomes a cluster, and when a cluster is recovered as
/// another one. Remotes recognize our bridges by it, and keep their sessions.
pub const LASTING: u64 = 0xffff_ffff_0000_0000;

/// Numbers that this process gives out once.
pub(crate) struct Ids {
    next_id: AtomicU64,
    next_connection_epoch: AtomicU64,
}

impl Ids {
    pub(crate) fn new(first_epoch: u64) -> Self {
        Self { next_id: AtomicU64::new(1), next_connection_epoch: AtomicU64::new(first_epoch) }
    }

    /// A new number for a subscriber, never reused in this process.
    pub(crate) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// An epoch for a new connection.
    pub(crate) fn new_connection_epoch(&self) -> u64 {
        self.next_connection_epoch.fetch_add(1, Ordering::Relaxed)
    }
}

/// The id of this broker, or of its cluster: no other broker has it. Its [`LASTING`] part is that of the first
/// node.
pub(crate) fn broker_id(broker: &Broker) -> u64 {
    broker.cluster.id().unwrap_or(broker.store.node())
}

/// The id in hexadecimal, as others see it.
pub(crate) fn broker_id_hex(broker: &Broker) -> String {
    format!("{:016x}", broker_id(broker))
}
