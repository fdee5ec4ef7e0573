//! Processes within a test's own: tasks that end together, with all that they have begun.

use parking_lot::Mutex;
use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;
use tokio::task::{AbortHandle, JoinHandle};

tokio::task_local! {
    static CURRENT: Arc<Process>;
}

thread_local! {
    static IS_SIMULATING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread runs simulated processes. The tasks that libraries start there belong to none of them.
pub(super) fn is_simulating() -> bool {
    IS_SIMULATING.get()
}

/// A simulated process. Tasks that are started within it belong to it.
#[derive(Debug, Default)]
pub struct Process {
    /// `None` after it was killed.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
}

impl Process {
    /// A process without tasks.
    #[must_use]
    pub fn new() -> Arc<Self> {
        IS_SIMULATING.set(true);
        Arc::new(Self { tasks: Mutex::new(Some(Vec::new())) })
    }

    /// The process that the current task belongs to.
    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Starts a task in the process.
    pub fn spawn<F>(self: &Arc<Self>, work: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = tokio::spawn(CURRENT.scope(Arc::clone(self), work));
        match &mut *self.tasks.lock() {
            Some(tasks) => {
                if tasks.len() == tasks.capacity() {
                    tasks.retain(|task| !task.is_finished());
                }
                tasks.push(task.abort_handle());
            }
            None => task.abort(),
        }
        task
    }

    /// Runs `work` in the process.
    pub fn within<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Arc::clone(self), work)
    }

    /// Aborts all tasks, each at its next await, and rejects new ones.
    pub fn kill(&self) {
        let tasks = self.tasks.lock().take();
        tasks.into_iter().flatten().for_each(|task| task.abort());
    }
}
