//! The deadlines of one thread's connections, without a timer each.
//!
//! A connection registers the time of its next check. It need not change that when its deadline moves: a check that
//! comes too early registers the new deadline. So a packet costs nothing here, and a connection at most one entry per
//! keep alive.

use crate::outbound::client::ClientHandle;
use nightjar_base::Tick;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// The resolution of deadlines, in milliseconds.
const RESOLUTION_MS: u64 = 100;

/// How late a thread is that was stopped rather than busy, in milliseconds.
const PAUSE_MS: u64 = 500;

thread_local! {
    static NOTES: RefCell<BTreeMap<(u64, u64), Arc<ClientHandle>>> = const { RefCell::new(BTreeMap::new()) };
    /// The slot that the task sleeps for.
    static NEXT: Cell<u64> = const { Cell::new(u64::MAX) };
    /// There is one before that.
    static EARLIER: Arc<Notify> = Arc::default();
    static RESUMED: Cell<Tick> = const { Cell::new(Tick(0)) };
}

/// When this thread last continued after a pause, as after a suspension of the process.
pub(super) fn resumed_at() -> Tick {
    RESUMED.get()
}

/// Schedules a check of `client` at `deadline`, up to [`RESOLUTION_MS`] later. Returns the slot, for [`cancel`].
pub(super) fn schedule(client: &Arc<ClientHandle>, deadline: Tick) -> u64 {
    let slot = deadline.0.div_ceil(RESOLUTION_MS);
    NOTES.with(|notes| notes.borrow_mut().insert((slot, client.id), Arc::clone(client)));
    if slot < NEXT.get() {
        EARLIER.with(|earlier| earlier.notify_one());
    }
    slot
}

/// Removes the check in `slot`, if there is one.
pub(super) fn cancel(client: &ClientHandle, slot: u64) {
    NOTES.with(|notes| notes.borrow_mut().remove(&(slot, client.id)));
}

/// The task that wakes this thread's connections for their checks.
pub(crate) async fn run(clock: Clock) {
    let earlier = EARLIER.with(Arc::clone);
    loop {
        let next = NOTES.with(|notes| notes.borrow().keys().next().map(|(slot, _)| *slot));
        NEXT.set(next.unwrap_or(u64::MAX));
        // Never twice at the same time: a connection with another clock, as of simulated nodes that share a thread, may
        // schedule the same check again.
        let now = clock.tick();
        let until = Tick(next.unwrap_or(0) * RESOLUTION_MS).max(now.plus_millis(1));
        tokio::select! {
            () = earlier.notified() => continue,
            () = task::sleep_until(now, until), if next.is_some() => {}
        }
        let now = clock.tick();
        if now.since(until) > PAUSE_MS {
            RESUMED.set(now);
        }
        let past = now.0 / RESOLUTION_MS;
        let due = NOTES.with(|notes| {
            let mut notes = notes.borrow_mut();
            let later = notes.split_off(&(past + 1, 0));
            std::mem::replace(&mut *notes, later)
        });
        for client in due.into_values() {
            client.timer();
        }
    }
}
