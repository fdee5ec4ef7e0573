//! Processes within a test's own: tasks that end together, with all that they have begun.

use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};

tokio::task_local! {
    static CURRENT: Arc<Process>;
}

/// A simulated process. Tasks that are started within it belong to it.
#[derive(Debug, Default)]
pub struct Process {
    /// `None` after it was killed.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    threads: Mutex<Vec<AbortHandle>>,
    on_kill: Notify,
}

impl Process {
    /// A process without tasks.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self { tasks: Mutex::new(Some(Vec::new())), ..Self::default() })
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
            Some(tasks) => remember(tasks, task.abort_handle()),
            None => task.abort(),
        }
        task
    }

    /// Starts the task that runs a simulated thread.
    pub(crate) fn spawn_thread(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let task = tokio::spawn(CURRENT.scope(Arc::clone(self), work));
        remember(&mut self.threads.lock(), task.abort_handle());
        task
    }

    /// Runs blocking `work` on a thread of the process, even after it was killed.
    pub async fn run_on_thread(self: &Arc<Self>, work: impl FnOnce() + Send + 'static) {
        // The observer of the simulation has seen any panic.
        let _ = self.within(|| crate::simulation::coroutine::spawn("caller", work)).await;
    }

    /// Runs `work` in the process.
    pub fn within<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Arc::clone(self), work)
    }

    /// Aborts all tasks, each at its next await, and rejects new ones. Threads continue without sleeping, so that they can be
    /// joined before any time passes.
    pub fn kill(&self) {
        let tasks = self.tasks.lock().take();
        tasks.into_iter().flatten().for_each(|task| task.abort());
        self.on_kill.notify_waiters();
    }

    /// Ends all threads where they wait, without unwinding them.
    pub fn abort_threads(&self) {
        self.threads.lock().drain(..).for_each(|thread| thread.abort());
    }

    /// Returns once the process has been killed.
    pub(crate) async fn killed(&self) {
        if self.tasks.lock().is_some() {
            self.on_kill.notified().await;
        }
    }
}

fn remember(tasks: &mut Vec<AbortHandle>, task: AbortHandle) {
    if tasks.len() == tasks.capacity() {
        tasks.retain(|task| !task.is_finished());
    }
    tasks.push(task);
}
