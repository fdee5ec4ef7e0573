//! The deadlines of one thread's connections, without a timer each.
//!
//! A connection registers the time of its next check. It need not change that when its deadline moves: a check that
//! comes too early registers the new deadline. So a packet costs nothing here, and a connection at most one entry per
//! keep alive.

use crate::outbound::client::ClientHandle;
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The resolution of deadlines, in milliseconds.
const RESOLUTION_MS: u64 = 100;

/// A delay above this many milliseconds means that the thread was suspended rather than busy.
const SUSPENSION_THRESHOLD_MS: u64 = 500;

/// The scheduled checks of one event loop. Only its thread takes the lock.
#[derive(Default)]
pub(crate) struct Timers {
    state: Mutex<State>,
    /// Notified when a check is scheduled earlier than the task's next wake-up.
    earlier: Notify,
}

#[derive(Default)]
struct State {
    /// The checks by time slot and connection ID. The references are weak, because each client owns its event loop.
    checks: BTreeMap<(u64, u64), Weak<ClientHandle>>,
    /// The slot in which the task next wakes up.
    next: Option<u64>,
    resumed_at: Tick,
}

impl Timers {
    /// When the thread last continued after a pause, as after a suspension of the process.
    pub(crate) fn resumed_at(&self) -> Tick {
        self.state.lock().resumed_at
    }

    /// Schedules a check of `client` at `deadline`, up to [`RESOLUTION_MS`] later. Returns the slot, for [`Self::cancel`].
    pub(crate) fn schedule(&self, client: &Arc<ClientHandle>, deadline: Tick) -> u64 {
        let slot = deadline.0.div_ceil(RESOLUTION_MS);
        let mut state = self.state.lock();
        state.checks.insert((slot, client.id), Arc::downgrade(client));
        if state.next.is_none_or(|next| slot < next) {
            self.earlier.notify_one();
        }
        slot
    }

    /// Removes the check in `slot`, if there is one.
    pub(crate) fn cancel(&self, client: &ClientHandle, slot: u64) {
        self.state.lock().checks.remove(&(slot, client.id));
    }

    /// The task that wakes connections for their checks.
    pub(crate) async fn run(&self, clock: Clock) {
        loop {
            let next = {
                let mut state = self.state.lock();
                state.next = state.checks.keys().next().map(|(slot, _)| *slot);
                state.next
            };
            // Sleep for at least a millisecond, so that a check that is scheduled again at once cannot occupy the
            // thread.
            let now = clock.tick();
            let until = Tick(next.unwrap_or(0) * RESOLUTION_MS).max(now.plus_millis(1));
            tokio::select! {
                () = self.earlier.notified() => continue,
                () = task::sleep_until(now, until), if next.is_some() => {}
            }
            let now = clock.tick();
            let due = {
                let mut state = self.state.lock();
                if now.since(until) > SUSPENSION_THRESHOLD_MS {
                    state.resumed_at = now;
                }
                let later = state.checks.split_off(&(now.0 / RESOLUTION_MS + 1, 0));
                std::mem::replace(&mut state.checks, later)
            };
            due.values().filter_map(Weak::upgrade).for_each(|client| client.timer());
        }
    }
}
