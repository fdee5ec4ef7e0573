//! Extends timeouts while a large entry is in flight, because it can take seconds to reach a follower's disk.
//!
//! The proposer and the shard's leader see the entry first, and announce the extra time in their health reports.

use crate::safeguard::Safeguard;
use nightjar_base::Tick;
use parking_lot::Mutex;

/// The minimum size of a large entry. Normal batches are at most a quarter of this.
const LARGE_BYTES: usize = 1 << 20;
/// The minimum rate at which a follower must replicate a large entry.
const BYTES_PER_MS: usize = 2_048;
/// The maximum extra time, in milliseconds, which is enough for the largest packet.
const MAX_ALLOWANCE_MS: u16 = 8_000;

/// Extra time of `ms` milliseconds, which expires that long after `since`.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    ms: u16,
    since: Tick,
}

impl Allowance {
    fn ms(self, now: Tick) -> u16 {
        if now.since(self.since) < u64::from(self.ms) { self.ms } else { 0 }
    }

    fn raise(&mut self, ms: u16, now: Tick) {
        if ms > 0 && ms >= self.ms(now) {
            *self = Self { ms: ms.min(MAX_ALLOWANCE_MS), since: now };
        }
    }
}

/// The extra time allowed for recent large entries.
#[derive(Debug, Default)]
pub(crate) struct LargeEntries {
    /// The allowance for entries that this node proposes, or appends as the leader.
    own: Mutex<Allowance>,
    reported: Mutex<Allowance>,
}

impl LargeEntries {
    /// Records that this node proposes an entry of `bytes` bytes.
    pub(super) fn record_proposed(&self, bytes: usize, now: Tick) {
        if bytes >= LARGE_BYTES && Safeguard::AllowForLargeEntries.is_on() {
            self.own.lock().raise(u16::try_from(bytes / BYTES_PER_MS).unwrap_or(u16::MAX), now);
        }
    }

    /// Records the [`own_ms`](Self::own_ms) of another node.
    pub(crate) fn record_reported(&self, ms: u16, now: Tick) {
        self.reported.lock().raise(ms, now);
    }

    /// The extra time for this node's entries, in milliseconds.
    pub(crate) fn own_ms(&self, now: Tick) -> u16 {
        self.own.lock().ms(now)
    }

    /// The extra time for the in-flight entries of all nodes, in milliseconds.
    pub(crate) fn allowance_ms(&self, now: Tick) -> u64 {
        self.own_ms(now).max(self.reported.lock().ms(now)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_entries_extend_timeouts_and_the_allowance_expires() {
        let entries = LargeEntries::default();
        entries.record_proposed(LARGE_BYTES - 1, Tick(0));
        assert_eq!(entries.allowance_ms(Tick(0)), 0);
        entries.record_proposed(4 << 20, Tick(100));
        entries.record_proposed(LARGE_BYTES, Tick(200));
        assert_eq!([2_147, 2_148].map(|now| entries.allowance_ms(Tick(now))), [2_048, 0]);
        entries.record_reported(u16::MAX, Tick(3_000));
        entries.record_reported(0, Tick(3_400));
        assert_eq!((entries.allowance_ms(Tick(3_400)), entries.own_ms(Tick(3_400))), (MAX_ALLOWANCE_MS.into(), 0));
    }
}
