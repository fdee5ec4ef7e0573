//! Memory that has one limit for all clients together, and the share of one of them.

use std::sync::atomic::{AtomicUsize, Ordering};

/// What waits for a client that is behind, beyond what each may have in any case.
pub(crate) type Burst = Share<0>;
/// The large messages of groups that a member has not acknowledged.
pub(crate) type LargeJobs = Share<1>;
/// The routes that a publisher remembers.
pub(crate) type CachedRoutes = Share<2>;

static SUMS: [AtomicUsize; 3] = [const { AtomicUsize::new(0) }; 3];

/// Bytes that count in one of the sums until this is dropped.
#[derive(Default)]
pub(crate) struct Share<const SUM: usize>(usize);

impl<const SUM: usize> Share<SUM> {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0
    }

    #[inline]
    pub(crate) fn set(&mut self, bytes: usize) {
        // Wrapping, so that the sum may shrink.
        let more = bytes.wrapping_sub(std::mem::replace(&mut self.0, bytes));
        if more != 0 {
            SUMS[SUM].fetch_add(more, Ordering::Relaxed);
        }
    }

    /// The bytes of all clients.
    #[inline]
    pub(crate) fn all() -> u64 {
        SUMS[SUM].load(Ordering::Relaxed) as u64
    }
}

impl<const SUM: usize> Drop for Share<SUM> {
    fn drop(&mut self) {
        self.set(0);
    }
}
