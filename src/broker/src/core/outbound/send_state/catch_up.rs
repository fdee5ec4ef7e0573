//! Applies a bridge's [`Pace`] to its connection.

use crate::core::outbound::pace::Pace;
use crate::core::outbound::send_state::SendState;
use crate::core::outbound::send_state::queue_entries::EntryBlockReason;
use nightjar_base::Wall;
use nightjar_platform::clock::Clock;
use nightjar_platform::task::AbortOnDrop;
use nightjar_policy::Stamp;
use nightjar_shard::Entry;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// The pace of a connection's queue, and the task that resumes sending.
pub(crate) struct CatchUp {
    pub(crate) pace: Arc<Mutex<Pace>>,
    pub(crate) clock: Clock,
    /// Tells the task that a message waits for the pace.
    pub(crate) on_blocked: Arc<Notify>,
    pub(crate) _task: AbortOnDrop,
}

impl CatchUp {
    pub(crate) fn record_queued(&self, entry: &Entry, now: Wall) {
        let mut pace = self.pace.lock();
        let transit_ms = || {
            let stamp =
                nightjar_shard::stamp_of(&entry.message)?.parse().ok().filter(|stamp: &Stamp| stamp.hops > 0)?;
            now.0.checked_sub(stamp.published(now)?.time().0)
        };
        // Subscription identifiers mark the retained messages that a bridge sends after connecting.
        let transit_ms = if pace.rate() > 0 && entry.identifiers.is_none() { transit_ms() } else { None };
        pace.record_queued(transit_ms.unwrap_or(0), self.clock.tick());
    }

    pub(crate) fn record_sent(&self, count: u64) {
        self.pace.lock().record_sent(count, self.clock.tick());
    }
}

impl SendState {
    /// The number of queued messages that the catch-up rate allows to be sent now.
    #[inline]
    pub(crate) fn pace_allowance(&self) -> usize {
        let Some(CatchUp { pace, clock, .. }) = self.catch_up.as_deref() else { return usize::MAX };
        usize::try_from(pace.lock().allowance(clock.tick())).unwrap_or(usize::MAX)
    }

    /// Stops reading the queue until [`Self::resume_paced_queue`].
    pub(super) fn wait_for_pace(&mut self) {
        self.next_entry_blocked_by = Some(EntryBlockReason::Pace);
        self.catch_up.iter().for_each(|catch_up| catch_up.on_blocked.notify_one());
    }

    pub(crate) fn resume_paced_queue(&mut self) {
        self.next_entry_blocked_by.take_if(|reason| *reason == EntryBlockReason::Pace);
    }
}
