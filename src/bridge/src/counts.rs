//! Counters of the messages that a bridge has forwarded, and of those that it could not forward.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    #[inline]
    pub(super) fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts messages and the bytes of their payloads.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The number of messages.
    pub messages: Count,
    /// The total size of the payloads.
    pub bytes: Count,
}

impl Traffic {
    pub(super) fn add(&self, payload: usize) {
        self.messages.add(1);
        self.bytes.add(payload as u64);
    }
}

/// Counters of one rule.
#[derive(Debug, Default)]
pub struct RuleCounts {
    /// Messages sent to the remote, duplicates included.
    pub sent: Traffic,
    /// Messages received from the remote, duplicates included.
    pub received: Traffic,
}

/// Counters of one bridge since it was started or its rules were changed.
#[derive(Debug, Default)]
pub struct Counts {
    /// The counters of each rule, in the order of the rules.
    pub rules: Vec<RuleCounts>,
    /// Messages of QoS 1 and 2 that the remote has acknowledged.
    pub acknowledged: Count,
    /// Messages whose packet or topic was too large for the remote.
    pub too_large: Count,
    /// Outgoing messages that the remote refused, or that an expression or the sink's format could not process.
    pub refused: Count,
    /// Messages skipped because the remote repeatedly closed the connection after receiving them.
    pub closed_at: Count,
    /// Incoming messages that were too large for this broker.
    pub too_large_here: Count,
    /// Incoming messages that this broker refused, or on which `filter` failed.
    pub refused_here: Count,
    /// Messages that match no rule any more.
    pub unmatched: Count,
    /// Outgoing messages that the remote sent back to the bridge.
    pub echoes: Count,
    /// Connections that the remote accepted.
    pub connects: Count,
    /// Connections that were lost or could not be established.
    pub failures: Count,
}

impl Counts {
    pub(super) fn new(rules: usize) -> Self {
        Self { rules: (0..rules).map(|_| RuleCounts::default()).collect(), ..Self::default() }
    }

    /// The number of messages that were not forwarded because the remote will never accept them.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn dead_letters(&self) -> u64 {
        self.too_large.get() + self.refused.get() + self.closed_at.get()
    }
}
