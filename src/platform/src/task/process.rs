//! Simulated processes: groups of tasks and threads that are paused or killed together.

use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Poll, Waker};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};

tokio::task_local! {
    static CURRENT_PROCESS: Arc<Process>;
}

/// A simulated process. Tasks that are started within it belong to it.
#[derive(Debug, Default)]
pub struct Process {
    /// The process's tasks, or `None` after the process was killed.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    threads: Mutex<Vec<AbortHandle>>,
    kill_notify: Notify,
    /// The tasks that were woken during a pause. `None` unless the process is paused.
    wakers_while_paused: Mutex<Option<Vec<Waker>>>,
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
        CURRENT_PROCESS.try_with(Arc::clone).ok()
    }

    /// Starts a task in the process.
    pub fn spawn<F>(self: &Arc<Self>, work: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = tokio::spawn(CURRENT_PROCESS.scope(Arc::clone(self), self.pausable(work)));
        match &mut *self.tasks.lock() {
            Some(tasks) => track_task(tasks, task.abort_handle()),
            None => task.abort(),
        }
        task
    }

    /// Starts the task that runs a simulated thread.
    pub(crate) fn spawn_thread(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let task = tokio::spawn(CURRENT_PROCESS.scope(Arc::clone(self), self.pausable(work)));
        track_task(&mut self.threads.lock(), task.abort_handle());
        task
    }

    /// Runs blocking `work` on a simulated thread of this process, even if the process was killed.
    pub async fn run_on_thread(self: &Arc<Self>, work: impl FnOnce() + Send + 'static) {
        // Ignore a panic, because it was already reported to the simulation's `Observer`.
        let _ = self.within(|| crate::simulation::coroutine::spawn("caller", work)).await;
    }

    /// Runs `work` with this process as the current one, so that the tasks and threads that it starts belong to this
    /// process.
    pub fn within<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT_PROCESS.sync_scope(Arc::clone(self), work)
    }

    /// Stops all tasks and threads until [`Self::resume`], as SIGSTOP does. Time continues.
    pub fn pause(&self) {
        self.wakers_while_paused.lock().get_or_insert_default();
    }

    /// Ends a pause.
    pub fn resume(&self) {
        let woken = self.wakers_while_paused.lock().take();
        woken.into_iter().flatten().for_each(Waker::wake);
    }

    /// Whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.wakers_while_paused.lock().is_some()
    }

    /// Wraps `work`, so that it makes no progress while the process is paused.
    pub fn pausable<F: Future>(self: &Arc<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        let (process, mut work) = (Arc::clone(self), Box::pin(work));
        poll_fn(move |context| {
            if let Some(woken) = &mut *process.wakers_while_paused.lock() {
                woken.push(context.waker().clone());
                return Poll::Pending;
            }
            work.as_mut().poll(context)
        })
    }

    /// Aborts all tasks, each at its next await, and rejects new ones. Threads continue without sleeping, so that they can be
    /// joined before any time passes.
    pub fn kill(&self) {
        let tasks = self.tasks.lock().take();
        tasks.into_iter().flatten().for_each(|task| task.abort());
        self.resume();
        self.kill_notify.notify_waiters();
    }

    /// Aborts all threads at their current wait, without unwinding them.
    pub fn abort_threads(&self) {
        self.threads.lock().drain(..).for_each(|thread| thread.abort());
    }

    /// Returns once the process has been killed.
    pub(crate) async fn wait_until_killed(&self) {
        if self.tasks.lock().is_some() {
            self.kill_notify.notified().await;
        }
    }
}

fn track_task(tasks: &mut Vec<AbortHandle>, task: AbortHandle) {
    if tasks.len() == tasks.capacity() {
        tasks.retain(|task| !task.is_finished());
    }
    tasks.push(task);
}
