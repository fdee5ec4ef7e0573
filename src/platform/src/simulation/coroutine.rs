//! Simulated threads. Each is a coroutine with a stack of its own, which a task resumes. Blocking code therefore runs unchanged,
//! but only one thread or task runs at a time, in an order that follows from the seed.

use crate::task::process::Process;
use generator::{Generator, Gn};
use std::cell::RefCell;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The stack size of a coroutine in machine words: 1 MiB on a 64-bit machine. Only the pages that are used take memory.
const STACK_SIZE_WORDS: usize = 128 << 10;

thread_local! {
    /// The name of the running coroutine, and the waker of its task.
    static CURRENT_COROUTINE: RefCell<Option<(Arc<str>, Waker)>> = const { RefCell::new(None) };
    /// Finished coroutines whose stacks can be reused. A run starts tens of thousands of threads, and mapping a stack
    /// for each is slow.
    static REUSABLE_GENERATORS: RefCell<Vec<Generator<'static, (), ()>>> = const { RefCell::new(Vec::new()) };
}

/// The name of the simulated thread that is running; `None` in a task.
#[must_use]
pub fn current_thread() -> Option<Arc<str>> {
    CURRENT_COROUTINE.with_borrow(|current| current.as_ref().map(|(name, _)| Arc::clone(name)))
}

struct Coroutine {
    name: Arc<str>,
    /// `None` after the coroutine has finished.
    generator: Option<Generator<'static, (), ()>>,
}

impl Coroutine {
    fn resume(&mut self, waker: &Waker) -> Poll<()> {
        let Some(generator) = &mut self.generator else { return Poll::Ready(()) };
        CURRENT_COROUTINE.set(Some((Arc::clone(&self.name), waker.clone())));
        let _clear_current = DropGuard::new((), |()| CURRENT_COROUTINE.set(None));
        generator.resume();
        if !generator.is_done() {
            return Poll::Pending;
        }
        REUSABLE_GENERATORS.with_borrow_mut(|finished| finished.extend(self.generator.take()));
        Poll::Ready(())
    }
}

impl Drop for Coroutine {
    fn drop(&mut self) {
        // Leak a suspended generator, because dropping it would unwind its stack. The threads of a real process do not
        // unwind when it ends.
        std::mem::forget(self.generator.take().filter(|generator| !generator.is_done()));
    }
}

/// Starts a simulated thread in the current simulated process.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let generator = match REUSABLE_GENERATORS.with_borrow_mut(Vec::pop) {
        Some(mut generator) => {
            generator.init_code(work);
            generator
        }
        None => Gn::new_opt(STACK_SIZE_WORDS, work),
    };
    let mut coroutine = Coroutine { name: name.into(), generator: Some(generator) };
    let task = poll_fn(move |context| coroutine.resume(context.waker()));
    match Process::current() {
        Some(process) => process.spawn_thread(task),
        None => tokio::spawn(task),
    }
}

/// Suspends the current thread until `future` is ready.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let waker = CURRENT_COROUTINE.with_borrow(|current| current.as_ref().map(|(_, waker)| waker.clone()));
    let waker = waker.expect("a task must not block the simulation: use task::blocking");
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            #[expect(deprecated, reason = "the replacement needs a handle, which the blocking callers do not have")]
            Poll::Pending => generator::yield_with(()),
        }
    }
}

/// Suspends the current thread for `duration`, or until its process is killed.
pub(crate) fn sleep(duration: Duration) {
    block_on(async {
        let Some(process) = Process::current() else { return tokio::time::sleep(duration).await };
        if tokio::time::timeout(duration, process.wait_until_killed()).await.is_ok() {
            // The process was killed, so sleeps return at once. Yield anyway, because the caller may be in a loop that
            // waits for another thread.
            tokio::task::yield_now().await;
        }
    });
}
