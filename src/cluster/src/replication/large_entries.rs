//! Extends timeouts while a large entry is in flight, because it can take seconds to reach a follower's disk.
//!
//! The proposer and the shard's leader see the entry first, and announce the extra time in their health reports.

use crate::safeguard::Safeguard;
use nightjar_base::Tick;
use parking_lot::Mutex;

/// The minimum size of a large entry. Normal batches are at most a quarter of this.
const MIN_LARGE_ENTRY_BYTES: usize = 1 << 20;
/// The minimum rate at which a follower must replicate a large entry.
const MIN_REPLICATION_BYTES_PER_MS: usize = 2_048;
/// The maximum extra time, in milliseconds, which is enough for the largest packet.
const MAX_ALLOWANCE_MS: u16 = 8_000;

/// Extends timeouts by `extension_ms` milliseconds. The extension expires that long after `granted_at`.
#[derive(Clone, Copy, Debug, Default)]
struct TimeoutExtension {
    extension_ms: u16,
    granted_at: Tick,
}

impl TimeoutExtension {
    fn current_ms(self, now: Tick) -> u16 {
        if now.since(self.granted_at) < u64::from(self.extension_ms) { self.extension_ms } else { 0 }
    }

    fn raise(&mut self, ms: u16, now: Tick) {
        if ms > 0 && ms >= self.current_ms(now) {
            *self = Self { extension_ms: ms.min(MAX_ALLOWANCE_MS), granted_at: now };
        }
    }
}

/// Tracks by how much timeouts are extended for recently proposed large entries.
#[derive(Debug, Default)]
pub(crate) struct LargeEntries {
    /// The timeout extension for entries that this node proposes, or appends as the leader.
    own_extension: Mutex<TimeoutExtension>,
    reported_extension: Mutex<TimeoutExtension>,
}

impl LargeEntries {
    /// Records that this node proposes an entry of `bytes` bytes.
    pub(super) fn record_proposed_entry(&self, bytes: usize, now: Tick) {
        if bytes >= MIN_LARGE_ENTRY_BYTES && Safeguard::AllowForLargeEntries.is_on() {
            self.own_extension
                .lock()
                .raise(u16::try_from(bytes / MIN_REPLICATION_BYTES_PER_MS).unwrap_or(u16::MAX), now);
        }
    }

    /// Records the timeout extension that another node has reported for its own large entries.
    pub(crate) fn record_reported_extension(&self, ms: u16, now: Tick) {
        self.reported_extension.lock().raise(ms, now);
    }

    /// The timeout extension for this node's own large entries, in milliseconds.
    pub(crate) fn own_allowance_ms(&self, now: Tick) -> u16 {
        self.own_extension.lock().current_ms(now)
    }

    /// The timeout extension for the large entries that any node is replicating, in milliseconds.
    pub(crate) fn allowance_ms(&self, now: Tick) -> u64 {
        self.own_allowance_ms(now).max(self.reported_extension.lock().current_ms(now)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_entries_extend_timeouts_and_the_allowance_expires() {
        let entries = LargeEntries::default();
        entries.record_proposed_entry(MIN_LARGE_ENTRY_BYTES - 1, Tick(0));
        assert_eq!(entries.allowance_ms(Tick(0)), 0);
        entries.record_proposed_entry(4 << 20, Tick(100));
        entries.record_proposed_entry(MIN_LARGE_ENTRY_BYTES, Tick(200));
        assert_eq!([2_147, 2_148].map(|now| entries.allowance_ms(Tick(now))), [2_048, 0]);
        entries.record_reported_extension(u16::MAX, Tick(3_000));
        entries.record_reported_extension(0, Tick(3_400));
        assert_eq!(
            (entries.allowance_ms(Tick(3_400)), entries.own_allowance_ms(Tick(3_400))),
            (MAX_ALLOWANCE_MS.into(), 0)
        );
    }
}
