//! Threads and tasks. They are [supervised](crate::supervisor) unless the function that starts them says otherwise.

#[cfg(feature = "simulation")]
pub mod process;

use crate::supervisor::{inherit_scope, supervise};
use crate::thread::Thread;
use nightjar_base::Tick;
use std::future::{Future, poll_fn};
use std::io;
use std::panic::Location;
use std::pin::Pin;
use std::thread::JoinHandle;
use std::time::Duration;

/// The niceness of background threads. Such a thread gets about a tenth of a core when it competes with a busy thread.
const BACKGROUND_NICENESS: i32 = 10;

pub use tokio::task::JoinHandle as Task;
pub use tokio::time::error::Elapsed;
pub use tokio::time::{Interval, Sleep};

/// How many cores this process may use.
#[must_use]
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Starts a thread. Debuggers and panics show its name.
pub fn thread<T, F>(name: &str, work: F) -> io::Result<JoinHandle<T>>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let label = format!("thread {name}");
    isolated_thread(name, move || supervise(&label, work))
}

/// Like [`thread`], but a panic ends only this thread. Use it for work on behalf of one request.
pub fn isolated_thread<T, F>(name: &str, work: F) -> io::Result<JoinHandle<T>>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    std::thread::Builder::new().name(name.to_owned()).spawn(inherit_scope(work))
}

/// Like [`thread`], for a thread that borrows from its caller and ends with `scope`.
pub fn scoped_thread<'scope>(
    scope: &'scope std::thread::Scope<'scope, '_>,
    name: &str,
    work: impl FnOnce() + Send + 'scope,
) -> io::Result<()> {
    let label = format!("thread {name}");
    let body = inherit_scope(move || supervise(&label, work));
    std::thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, body).map(drop)
}

/// Permanently lowers the scheduling priority of this thread. Use it for background work.
///
/// Does nothing on systems other than Linux, where the call would slow down the whole process permanently.
pub fn lower_priority() {
    if crate::os::is_linux() {
        // Lowering a priority needs no privilege, so this cannot fail.
        let _ = rustix::process::setpriority_process(None, BACKGROUND_NICENESS);
    }
}

/// Starts a task on the runtime of this thread.
#[track_caller]
pub fn spawn<F>(work: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_supervised(Location::caller(), Box::pin(work))
}

/// Like [`spawn`], but a panic ends only this task. Use it for work on behalf of one client or request.
pub fn spawn_isolated<F>(work: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let work: BoxFuture<F::Output> = Box::pin(work);
    spawn_in_process(work)
}

/// Futures are boxed, so that tokio's task code is not monomorphized for each of them.
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

fn spawn_supervised<T: Send + 'static>(place: &'static Location<'static>, mut work: BoxFuture<T>) -> Task<T> {
    spawn_in_process(poll_fn(move |context| {
        supervise(&format_args!("task at {place}"), || work.as_mut().poll(context))
    }))
}

fn spawn_in_process<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    #[cfg(feature = "simulation")]
    if let Some(process) = process::Process::current() {
        return process.spawn(work);
    }
    tokio::spawn(work)
}

/// Aborts its task when it is dropped.
#[derive(Debug)]
pub struct AbortOnDrop(Task<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Like [`spawn`], but the task is aborted when the returned value is dropped.
#[track_caller]
pub fn spawn_owned<F>(work: F) -> AbortOnDrop
where
    F: Future<Output = ()> + Send + 'static,
{
    AbortOnDrop(spawn(work))
}

/// Sleeps until `deadline`, given the current tick `now`. Returns at once if it has passed.
pub async fn sleep_until(now: Tick, deadline: Tick) {
    tokio::time::sleep(Duration::from_millis(deadline.since(now))).await;
}

/// Lets the other tasks of this thread run.
pub async fn yield_now() {
    tokio::task::yield_now().await;
}

/// Suspends the current task for `duration`.
pub async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// A sleep whose duration counts from this call, not from its first poll.
pub fn timer(duration: Duration) -> Sleep {
    tokio::time::sleep(duration)
}

/// Creates a timer that ticks every `period`, starting one period from now. Missed ticks are skipped.
#[must_use]
pub fn interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    interval
}

/// Runs `work` for at most `duration`.
pub async fn timeout<F: Future>(duration: Duration, work: F) -> Result<F::Output, Elapsed> {
    tokio::time::timeout(duration, work).await
}

/// Runs `work`, which may block, on a new thread. As with `isolated_thread`, a panic ends only that thread.
///
/// # Errors
/// When no thread can be started, or `work` panicked.
pub async fn blocking<T, F>(name: &str, work: F) -> io::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    Thread::spawn_isolated(name, move || {
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(|_| io::Error::other("the thread panicked"))
}
