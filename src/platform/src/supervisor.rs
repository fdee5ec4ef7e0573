//! Reports panics in the threads and tasks that the process depends on.
//!
//! Nothing joins most background work, so a panic there would leave a node running without one of its parts. Threads and tasks
//! are therefore supervised unless they are started as *isolated*, which is meant for work on behalf of one client or request.

use std::any::Any;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;

/// Receives the name of the thread or task, and the panic message.
pub type PanicHandler = fn(name: &str, message: &str);

static HANDLER: OnceLock<PanicHandler> = OnceLock::new();

/// Sets the handler for the whole process. Only the first call has an effect. If the handler returns, the panic continues.
pub fn set_handler(handler: PanicHandler) {
    let _ = HANDLER.set(handler);
}

/// Runs `work`, and reports a panic under `name`.
#[inline]
pub(crate) fn supervise<T>(name: &dyn Display, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| report(name, panic))
}

#[cold]
fn report(name: &dyn Display, panic: Box<dyn Any + Send>) -> ! {
    if let Some(handler) = HANDLER.get() {
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
        handler(&name.to_string(), message.unwrap_or("no message"));
    }
    resume_unwind(panic)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::task;
    use parking_lot::Mutex;

    static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

    #[tokio::test]
    async fn panics_are_reported_unless_the_work_is_isolated() {
        super::set_handler(|name, message| REPORTS.lock().push(format!("{name}: {message}")));
        assert!(task::spawn_isolated(async { panic!("isolated task") }).await.is_err());
        assert!(task::isolated_thread("isolated", || panic!("isolated thread")).unwrap().join().is_err());
        assert!(task::blocking("blocking", || panic!("blocking work")).await.is_err());
        assert_eq!(*REPORTS.lock(), [""; 0]);

        assert!(task::thread("worker", || panic!("literal")).unwrap().join().is_err());
        let line = line!() + 1;
        assert!(task::spawn(async move { panic!("in line {line}") }).await.is_err());
        let task = format!("task at {}:{line}:17: in line {line}", file!());
        assert_eq!(*REPORTS.lock(), ["thread worker: literal", &task]);
    }
}
