//! Reports panics in the threads and tasks that the process depends on.
//!
//! Nothing joins most background work, so a panic there would leave a node running without one of its parts. Threads and tasks
//! are therefore supervised unless they are started as *isolated*, which is meant for work on behalf of one client or request.

use std::any::Any;
use std::cell::RefCell;
use std::fmt::{self, Display};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};

/// Receives the name of the thread or task, and the panic message.
pub type PanicHandler = fn(name: &str, message: &str);

static DEFAULT_PANIC_HANDLER: OnceLock<PanicHandler> = OnceLock::new();

thread_local! {
    static CURRENT_SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Sets the panic handler for threads outside any [`Scope`]. Only the first call has an effect. If the handler returns,
/// the panic continues to unwind.
pub fn set_handler(handler: PanicHandler) {
    let _ = DEFAULT_PANIC_HANDLER.set(handler);
}

type ScopePanicHandler = dyn Fn(&str, &str) + Send + Sync;

/// Groups the threads of one node under one panic handler. A node may share its process with other nodes and with a
/// host program.
///
/// A thread inherits the scope of the thread that starts it. A task has the scope of the thread that polls it.
#[derive(Clone)]
pub struct Scope(Arc<ScopePanicHandler>);

impl Scope {
    /// Creates a scope whose panics go to `handler`, with the arguments of a [`PanicHandler`].
    pub fn new(handler: impl Fn(&str, &str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(handler))
    }

    /// The scope of this thread.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT_SCOPE.try_with(|scope| scope.borrow().clone()).ok().flatten()
    }

    /// Runs `work` on this thread within the scope. Returns `None` after a panic, which is reported under `name`.
    pub fn run<T>(&self, name: &str, work: impl FnOnce() -> T) -> Option<T> {
        let outer = CURRENT_SCOPE.replace(Some(self.clone()));
        let result = catch_unwind(AssertUnwindSafe(|| supervise(&name, work)));
        CURRENT_SCOPE.set(outer);
        result.ok()
    }
}

impl PartialEq for Scope {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scope").finish_non_exhaustive()
    }
}

/// Wraps the body of a new thread, so that it inherits the scope of this thread.
pub(crate) fn inherit_scope<T>(body: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let scope = Scope::current();
    move || {
        CURRENT_SCOPE.set(scope);
        body()
    }
}

/// Runs `work`, and reports a panic under `name`.
#[inline]
pub(crate) fn supervise<T>(name: &dyn Display, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| report_and_resume_panic(name, panic))
}

#[cold]
fn report_and_resume_panic(name: &dyn Display, panic: Box<dyn Any + Send>) -> ! {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
    match (Scope::current(), DEFAULT_PANIC_HANDLER.get()) {
        (Some(Scope(handler)), _) => handler(&name.to_string(), message),
        (None, Some(handler)) => handler(&name.to_string(), message),
        (None, None) => {}
    }
    resume_unwind(panic)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::task;
    use parking_lot::Mutex;

    static PANIC_REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

    #[tokio::test]
    async fn panics_are_reported_unless_the_work_is_isolated() {
        super::set_handler(|name, message| PANIC_REPORTS.lock().push(format!("{name}: {message}")));
        assert!(task::spawn_isolated(async { panic!("isolated task") }).await.is_err());
        assert!(task::isolated_thread("isolated", || panic!("isolated thread")).unwrap().join().is_err());
        assert!(task::blocking("blocking", || panic!("blocking work")).await.is_err());
        assert_eq!(*PANIC_REPORTS.lock(), [""; 0]);

        assert!(task::thread("worker", || panic!("literal")).unwrap().join().is_err());
        let line = line!() + 1;
        assert!(task::spawn(async move { panic!("in line {line}") }).await.is_err());
        let task = format!("task at {}:{line}:17: in line {line}", file!());
        assert_eq!(*PANIC_REPORTS.lock(), ["thread worker: literal", &task]);
    }
}
