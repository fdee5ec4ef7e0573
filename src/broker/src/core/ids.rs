//! The IDs of brokers, subscribers and connections.

use crate::Broker;
use std::sync::atomic::{AtomicU64, Ordering};

/// A mask for the bits of a broker ID that survive when a standalone node becomes a cluster, or a cluster is recovered
/// as a new one. Remote brokers recognize this broker's bridges by these bits, and keep their sessions.
pub const LASTING: u64 = 0xffff_ffff_0000_0000;

/// Generates IDs that are unique within this process.
pub(crate) struct IdGenerator {
    next_id: AtomicU64,
    next_connection_epoch: AtomicU64,
}

impl IdGenerator {
    pub(crate) fn new(first_epoch: u64) -> Self {
        Self { next_id: AtomicU64::new(1), next_connection_epoch: AtomicU64::new(first_epoch) }
    }

    /// A new ID for a subscriber or a connection, never reused in this process.
    pub(crate) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// A new epoch, which distinguishes a connection from the other connections of its session.
    pub(crate) fn new_connection_epoch(&self) -> u64 {
        self.next_connection_epoch.fetch_add(1, Ordering::Relaxed)
    }
}

/// The globally unique ID of this broker or its cluster. The [`LASTING`] bits come from the first node.
pub(crate) fn broker_id(broker: &Broker) -> u64 {
    broker.cluster.id().unwrap_or(broker.store.node())
}

/// The broker ID in hexadecimal, as other brokers see it.
pub(crate) fn broker_id_hex(broker: &Broker) -> String {
    format!("{:016x}", broker_id(broker))
}
