//! Tracks the deadlines of one thread's connections, without a separate timer for each connection.
//!
//! A connection registers the time of its next check. It need not change that when its deadline moves: a check that
//! comes too early registers the new deadline. So a packet costs nothing here, and a connection at most one entry per
//! keep alive.

use crate::core::outbound::client::ClientHandle;
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The resolution of deadlines, in milliseconds.
const DEADLINE_RESOLUTION_MS: u64 = 100;

/// A delay above this many milliseconds means that the thread was suspended rather than busy.
const SUSPENSION_THRESHOLD_MS: u64 = 500;

/// The scheduled deadline checks of one event loop's connections. Only the event loop's thread takes the lock.
#[derive(Default)]
pub(crate) struct Timers {
    state: Mutex<TimerSchedule>,
    /// Notified when a check is scheduled earlier than the task's next wake-up.
    on_earlier_check: Notify,
}

#[derive(Default)]
struct TimerSchedule {
    /// The checks by time slot and connection ID. The references are weak, because each client owns its event loop.
    scheduled_checks: BTreeMap<(u64, u64), Weak<ClientHandle>>,
    /// The time slot in which the timer task next wakes up.
    next_wakeup_slot: Option<u64>,
    thread_resumed_at: Tick,
}

impl Timers {
    /// The time at which the thread last resumed after a long pause, such as a suspension of the process.
    pub(crate) fn thread_resumed_at(&self) -> Tick {
        self.state.lock().thread_resumed_at
    }

    /// Schedules a check of `client` at `deadline`, up to [`DEADLINE_RESOLUTION_MS`] later. Returns the slot, for [`Self::cancel`].
    pub(crate) fn schedule(&self, client: &Arc<ClientHandle>, deadline: Tick) -> u64 {
        let slot = deadline.0.div_ceil(DEADLINE_RESOLUTION_MS);
        let mut state = self.state.lock();
        state.scheduled_checks.insert((slot, client.id), Arc::downgrade(client));
        if state.next_wakeup_slot.is_none_or(|next| slot < next) {
            self.on_earlier_check.notify_one();
        }
        slot
    }

    /// Removes the check in `slot`, if there is one.
    pub(crate) fn cancel(&self, client: &ClientHandle, slot: u64) {
        self.state.lock().scheduled_checks.remove(&(slot, client.id));
    }

    /// The task that wakes connections for their checks.
    pub(crate) async fn run(&self, clock: Clock) {
        loop {
            let next = {
                let mut state = self.state.lock();
                state.next_wakeup_slot = state.scheduled_checks.keys().next().map(|(slot, _)| *slot);
                state.next_wakeup_slot
            };
            // Sleep for at least a millisecond, so that a check that is scheduled again at once cannot occupy the
            // thread.
            let now = clock.tick();
            let until = Tick(next.unwrap_or(0) * DEADLINE_RESOLUTION_MS).max(now.plus_millis(1));
            tokio::select! {
                () = self.on_earlier_check.notified() => continue,
                () = task::sleep_until(now, until), if next.is_some() => {}
            }
            let now = clock.tick();
            let due = {
                let mut state = self.state.lock();
                if now.since(until) > SUSPENSION_THRESHOLD_MS {
                    state.thread_resumed_at = now;
                }
                let later = state.scheduled_checks.split_off(&(now.0 / DEADLINE_RESOLUTION_MS + 1, 0));
                std::mem::replace(&mut state.scheduled_checks, later)
            };
            due.values().filter_map(Weak::upgrade).for_each(|client| client.wake_for_deadline_check());
        }
    }
}
