//! Runs a test deterministically: the same seed gives the same order of events.
//!
//! | source of nondeterminism | within [`run`] |
//! | --- | --- |
//! | scheduling | one thread runs all tasks, and runs each [`Thread`](crate::thread::Thread) as a coroutine |
//! | time | stands still while anything can run, then jumps to the next deadline |
//! | [`entropy`](crate::entropy), `select!`, the wake order of `watch` channels | follow from the seed |
//! | [`memory`](crate::memory) | constant |
//! | the iteration order of hash maps | fixed for [`collections`](crate::collections); behaviour must not depend on that of others |

pub(crate) mod coroutine;

pub use coroutine::current_thread;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Callbacks through which a test advances its simulated clocks and runs its checks, outside any task.
pub trait Observer {
    /// Called when simulated time has advanced by `millis`, before any task runs at the new time.
    fn time_passed(&self, millis: u64);

    /// Called when all tasks are waiting. Returns whether to call this again within a millisecond, even if no task
    /// runs.
    fn idle(&self) -> bool;

    /// Called when a thread or task has panicked, whether supervised or not.
    fn panicked(&self, report: String);
}

thread_local! {
    /// When the simulation on this thread started; `None` if there is none.
    static START_INSTANT: Cell<Option<Instant>> = const { Cell::new(None) };
    static ELAPSED_MS: Cell<u64> = const { Cell::new(0) };
    static RANDOM_STATE: Cell<u64> = const { Cell::new(0) };
    static POLL_COUNT: Cell<u64> = const { Cell::new(0) };
    /// The value of `POLL_COUNT` when the simulation was last idle, with no runnable task and no socket event.
    static POLL_COUNT_WHEN_IDLE: Cell<u64> = const { Cell::new(0) };
    static OBSERVER: RefCell<Option<Arc<dyn Observer>>> = const { RefCell::new(None) };
}

/// Runs `main` as a simulation on the current thread.
///
/// # Panics
/// If `main` panics, or if tokio was built without `--cfg tokio_unstable`.
pub fn run<F: Future>(seed: u64, main: F) -> F::Output {
    install_panic_hook();
    let _reset = DropGuard::new((), |()| {
        START_INSTANT.set(None);
        drop(OBSERVER.take());
    });
    let idle = Arc::new(Notify::new());
    let mut builder = Builder::new_current_thread();
    builder.enable_all().start_paused(true).on_thread_unpark(report_elapsed_time).on_thread_park({
        let idle = Arc::clone(&idle);
        move || {
            if POLL_COUNT.get() != POLL_COUNT_WHEN_IDLE.get() {
                idle.notify_one();
            }
        }
    });
    seed_runtime(&mut builder, seed);
    builder.build().expect("a runtime without threads can be built").block_on(async {
        START_INSTANT.set(Some(Instant::now()));
        [&ELAPSED_MS, &POLL_COUNT, &POLL_COUNT_WHEN_IDLE].into_iter().for_each(|counter| counter.set(0));
        RANDOM_STATE.set(seed);
        tokio::spawn(hold_time_until_idle(idle));
        let mut main = pin!(main);
        poll_fn(|context| {
            count_poll();
            main.as_mut().poll(context)
        })
        .await
    })
}

#[cfg(tokio_unstable)]
fn seed_runtime(builder: &mut Builder, seed: u64) {
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes())).on_before_task_poll(|_| count_poll());
}

#[cfg(not(tokio_unstable))]
fn seed_runtime(_: &mut Builder, _: u64) {
    panic!("a simulation needs `--cfg tokio_unstable`: add it to RUSTFLAGS, which overrides .cargo/config.toml");
}

/// Sets the observer of the running simulation.
pub fn observe(observer: Arc<dyn Observer>) {
    OBSERVER.set(Some(observer));
}

/// How often tasks and threads have been polled. Two runs that differ in any way almost certainly differ in this number.
#[must_use]
pub fn polls() -> u64 {
    POLL_COUNT.get()
}

/// The simulated time since the start.
#[must_use]
pub fn elapsed() -> Duration {
    Duration::from_millis(ELAPSED_MS.get())
}

/// Whether a simulation runs on this thread.
#[inline]
pub(crate) fn is_running() -> bool {
    START_INSTANT.get().is_some()
}

/// The next number of the seeded sequence (splitmix64).
pub(crate) fn random() -> u64 {
    let state = RANDOM_STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    RANDOM_STATE.set(state);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn observer() -> Option<Arc<dyn Observer>> {
    OBSERVER.try_with(|observer| observer.borrow().clone()).ok().flatten()
}

fn count_poll() {
    POLL_COUNT.set(POLL_COUNT.get() + 1);
}

fn report_elapsed_time() {
    let Some(start) = START_INSTANT.get() else { return };
    let now = nightjar_base::millis(start.elapsed());
    let passed = now - ELAPSED_MS.replace(now);
    if let Some(observer) = observer().filter(|_| passed > 0) {
        observer.time_passed(passed);
    }
}

/// Keeps simulated time from advancing while any task can run. By itself, tokio would advance the time even though a
/// socket has become ready.
async fn hold_time_until_idle(idle: Arc<Notify>) {
    loop {
        let is_busy = observer().is_some_and(|observer| observer.idle());
        let before = POLL_COUNT.get();
        // This polls the sockets, and runs the tasks that they wake.
        tokio::task::yield_now().await;
        if POLL_COUNT.get() == before + 1 {
            POLL_COUNT_WHEN_IDLE.set(POLL_COUNT.get());
            if is_busy {
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            }
        }
        idle.notified().await;
    }
}

/// Passes each panic on a simulation's thread to the simulation's observer. Without this hook, tokio would only drop
/// the task.
fn install_panic_hook() {
    static INSTALL_PANIC_HOOK: Once = Once::new();
    INSTALL_PANIC_HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous(panic);
            if let Some(observer) = observer() {
                observer.panicked(panic.to_string());
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::thread::{self, Condvar, Thread};
    use crate::{clock, entropy, net, task};
    use parking_lot::Mutex;

    /// The events of three threads that sleep for random times, and of a `select!` among ready branches.
    fn record_events(seed: u64) -> Vec<(u64, u64)> {
        run(seed, async {
            let events = Arc::new(Mutex::new(Vec::new()));
            let threads = (0..3).map(|number| {
                let events = Arc::clone(&events);
                let work = move || {
                    for _ in 0..10 {
                        thread::sleep(Duration::from_secs(entropy::u64() % 100));
                        events.lock().push((number, clock::uptime().0));
                    }
                };
                Thread::spawn("sleeper", work).unwrap()
            });
            let threads: Vec<_> = threads.collect();
            task::blocking("join", || threads.into_iter().for_each(Thread::join)).await.unwrap();
            for _ in 0..30 {
                let branch = tokio::select! { () = async {} => 3, () = async {} => 4 };
                events.lock().push((branch, 0));
            }
            events.lock().clone()
        })
    }

    #[test]
    fn the_seed_decides_the_order_of_events() {
        assert_eq!(record_events(1).len(), 60);
        assert_eq!(record_events(1), record_events(1));
        assert_ne!(record_events(1), record_events(2));
    }

    #[test]
    fn a_condition_variable_waits_in_simulated_time() {
        run(0, async {
            let shared = Arc::new((Mutex::new(()), Condvar::default()));
            let waiter = Arc::clone(&shared);
            let waits = task::spawn(task::blocking("waiter", move || {
                [(); 2]
                    .map(|()| (waiter.1.wait_for(&mut waiter.0.lock(), Duration::from_secs(60)), elapsed().as_secs()))
            }));
            task::sleep(Duration::from_secs(70)).await;
            shared.1.notify_one();
            assert_eq!(waits.await.unwrap().unwrap(), [(true, 60), (false, 70)]);
        });
    }

    #[test]
    fn time_stands_still_while_a_socket_is_ready() {
        run(0, async {
            let (near, far) = net::socket_pair().unwrap();
            let far = net::UnixStream::from_std(far).unwrap();
            let _deadline = task::spawn_owned(task::sleep(Duration::from_secs(1)));
            let reader = task::spawn(async move { far.readable().await.map(|()| elapsed()) });
            near.writable().await.unwrap();
            near.try_write(b"x").unwrap();
            assert_eq!(reader.await.unwrap().unwrap(), Duration::ZERO);
        });
    }
}
