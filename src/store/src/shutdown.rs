//! Stops the store's threads and releases the data directory.

use crate::Store;
use nightjar_platform::thread::{self, Thread};
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Store {
    /// Writes all submissions, takes a final checkpoint and stops the threads. Later submissions through other handles
    /// are dropped. If the disk is full, unwritten submissions are dropped; none of them was acknowledged. In a
    /// cluster, uncommitted submissions are dropped too, and the Raft groups must be stopped first.
    pub fn stop(self) {
        self.stop_within(Duration::MAX);
    }

    /// Like [`Self::stop`], but abandons the checkpoint after about `timeout`. No data is lost: the next start reads
    /// more of the journal.
    pub(crate) fn stop_within(self, timeout: Duration) {
        self.stop_threads(timeout);
        *self.core.lock.lock() = None;
    }

    /// Like [`Self::stop_within`], and also closes the database. The data directory can then be opened again in this
    /// process, even if other handles of the store remain. Reads through those handles fail.
    pub fn close_within(self, timeout: Duration) {
        self.stop_threads(timeout);
        self.core.engine.close();
        *self.core.lock.lock() = None;
    }

    fn stop_threads(&self, timeout: Duration) {
        let core = &self.core;
        // Wait until all submissions are applied. A store that was never started has no threads to apply them.
        while !core.threads.lock().is_empty() {
            let queue = core.queue.lock();
            if queue.closed
                || core.replicated.get().is_some()
                || core.applied_position.load(Ordering::Acquire) >= queue.last_submitted_position
            {
                break;
            }
            drop(queue);
            if !core.health.is_writable() {
                core.stopping.store(true, Ordering::Relaxed);
            }
            thread::sleep(Duration::from_millis(1));
        }
        {
            let mut signal = core.checkpoint_signal.lock();
            (signal.stop, signal.must_abandon_checkpoint) = (true, timeout.is_zero());
        }
        core.checkpoint_wakeup.notify_all();
        let mut threads = std::mem::take(&mut *core.threads.lock());
        let clock = nightjar_platform::clock::Clock::machine();
        let started = clock.tick();
        while threads.last().is_some_and(|checkpoint| !checkpoint.is_finished()) {
            if Duration::from_millis(clock.tick().since(started)) >= timeout {
                core.checkpoint_signal.lock().must_abandon_checkpoint = true;
                break;
            }
            thread::sleep(Duration::from_millis(1));
        }
        let join = |thread: Option<Thread>| thread.into_iter().for_each(Thread::join);
        // Join the checkpoint thread, then the journal thread, then the preallocation thread, because each depends on
        // those that are joined after it.
        join(threads.pop());
        core.queue.lock().stop = true;
        core.writer_wakeup.notify_all();
        join(threads.pop());
        core.segment_pool.stop();
        join(threads.pop());
    }
}
