//! An entry with a very large message takes seconds to reach a follower and its disk. While one is on its way,
//! nodes have that much more time to follow.
//!
//! The node that proposes it and the leader of the shard know of it first, and tell the others in their health reports.

use crate::safeguard::Safeguard;
use nightjar_base::Tick;
use parking_lot::Mutex;

/// The size from which an entry counts as large. Usual batches have a quarter of it at most.
const LARGE_BYTES: usize = 1 << 20;
/// The pace at which a follower has to take a large entry.
const BYTES_PER_MS: usize = 2_048;
/// The most time that is added, in milliseconds: that for the largest packet.
const MAX_ALLOWANCE_MS: u16 = 8_000;

/// So many milliseconds more, until they have passed.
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

/// The large entries of late.
#[derive(Debug, Default)]
pub(crate) struct LargeEntries {
    /// Those that this node proposes, or appends as the leader.
    own: Mutex<Allowance>,
    reported: Mutex<Allowance>,
}

impl LargeEntries {
    /// Records that this node proposes an entry of so many bytes.
    pub(super) fn record_proposed(&self, bytes: usize, now: Tick) {
        if bytes >= LARGE_BYTES && Safeguard::AllowForLargeEntries.is_on() {
            self.own.lock().raise(u16::try_from(bytes / BYTES_PER_MS).unwrap_or(u16::MAX), now);
        }
    }

    /// Records the [`own_ms`](Self::own_ms) of another node.
    pub(crate) fn record_reported(&self, ms: u16, now: Tick) {
        self.reported.lock().raise(ms, now);
    }

    /// The time that is added for the entries of this node, in milliseconds.
    pub(crate) fn own_ms(&self, now: Tick) -> u16 {
        self.own.lock().ms(now)
    }

    /// The time that is added for the entries of all nodes that are in transit, in milliseconds.
    pub(crate) fn allowance_ms(&self, now: Tick) -> u64 {
        self.own_ms(now).max(self.reported.lock().ms(now)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_entries_add_time_and_not_for_ever() {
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
