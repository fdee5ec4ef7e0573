//! Threads and blocking primitives that also work in a simulation.
//!
//! Outside a simulation, each item is a thin wrapper around its namesake in `std` or `parking_lot`. A simulation hangs
//! if code blocks by other means, or waits while it holds a lock.

#[cfg(feature = "simulation")]
use crate::simulation::{self, coroutine};
use crate::supervisor::supervise;
use parking_lot::MutexGuard;
use std::io;
use std::sync::mpsc::{Receiver, RecvError};
use std::time::Duration;

/// A handle to a thread. Dropping it detaches the thread.
#[derive(Debug)]
pub struct Thread(Handle);

#[derive(Debug)]
enum Handle {
    System(std::thread::JoinHandle<()>),
    #[cfg(feature = "simulation")]
    Simulated(tokio::task::JoinHandle<()>),
}

impl Thread {
    /// Starts a [supervised](crate::supervisor) thread.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let label = format!("thread {name}");
        Self::spawn_isolated(name, move || supervise(&label, work))
    }

    pub(crate) fn spawn_isolated(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if simulation::is_running() {
            return Ok(Self(Handle::Simulated(coroutine::spawn(name, work))));
        }
        crate::task::isolated_thread(name, work).map(|thread| Self(Handle::System(thread)))
    }

    /// Whether the thread has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        match &self.0 {
            Handle::System(thread) => thread.is_finished(),
            #[cfg(feature = "simulation")]
            Handle::Simulated(task) => task.is_finished(),
        }
    }

    /// Waits for the thread to end. A panic is not returned, because it was reported when it happened.
    pub fn join(self) {
        match self.0 {
            Handle::System(thread) => drop(thread.join()),
            #[cfg(feature = "simulation")]
            Handle::Simulated(task) => drop(coroutine::block_on(task)),
        }
    }
}

/// Blocks the current thread for `duration`.
pub fn sleep(duration: Duration) {
    #[cfg(feature = "simulation")]
    if simulation::is_running() {
        return coroutine::sleep(duration);
    }
    std::thread::sleep(duration);
}

/// Blocks the current thread until a value arrives.
///
/// # Errors
/// When all senders were dropped.
pub fn recv<T>(receiver: &Receiver<T>) -> Result<T, RecvError> {
    #[cfg(feature = "simulation")]
    while simulation::is_running() {
        match receiver.try_recv() {
            Err(std::sync::mpsc::TryRecvError::Empty) => sleep(Duration::from_millis(1)),
            received => return received.map_err(|_| RecvError),
        }
    }
    receiver.recv()
}

/// A condition variable.
#[derive(Debug, Default)]
pub struct Condvar {
    system: parking_lot::Condvar,
    #[cfg(feature = "simulation")]
    simulated: tokio::sync::Notify,
}

impl Condvar {
    /// Releases the lock until the thread is notified.
    #[inline]
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        #[cfg(feature = "simulation")]
        if simulation::is_running() {
            return MutexGuard::unlocked(guard, || coroutine::block_on(self.simulated.notified()));
        }
        self.system.wait(guard);
    }

    /// Like [`wait`](Self::wait), but for at most `timeout`. Returns whether it timed out.
    #[inline]
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> bool {
        #[cfg(feature = "simulation")]
        if simulation::is_running() {
            let notified = tokio::time::timeout(timeout, self.simulated.notified());
            return MutexGuard::unlocked(guard, || coroutine::block_on(notified)).is_err();
        }
        self.system.wait_for(guard, timeout).timed_out()
    }

    /// Wakes at least one waiting thread.
    #[inline]
    pub fn notify_one(&self) {
        #[cfg(feature = "simulation")]
        if simulation::is_running() {
            self.simulated.notify_waiters();
        }
        self.system.notify_one();
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        #[cfg(feature = "simulation")]
        self.simulated.notify_waiters();
        self.system.notify_all();
    }
}
