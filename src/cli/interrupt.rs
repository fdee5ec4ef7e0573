//! Signal handling for commands. Ctrl-C and SIGTERM end the process without running destructors, so cleanup needs a
//! handler.

use super::Failure;
use nightjar_platform::signal::{Signal, Signals};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Builder;

/// The signal thread holds this lock from the start of its cleanup until the process exits.
static CLEANUP_LOCK: Mutex<()> = Mutex::new(());

/// On SIGINT or SIGTERM, runs `clean_up` concurrently with the command, and exits with the shell's code for that
/// signal.
pub(super) fn on_interrupt(clean_up: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    // SIGHUP is ignored, so that the command finishes even if its terminal is closed.
    on_first_signal(
        |signal| signal != Signal::Reload,
        move |signal| {
            let _cleanup = CLEANUP_LOCK.lock();
            clean_up();
            std::process::exit(if signal == Signal::Stop("SIGINT") { 130 } else { 143 });
        },
    )
}

/// Never returns if the cleanup of [`on_interrupt`] has begun. That cleanup can make the command fail, and such a
/// failure must not be reported in place of the signal.
pub(super) fn wait_for_cleanup() {
    drop(CLEANUP_LOCK.lock());
}

/// Makes SIGINT, SIGTERM and SIGHUP set the returned flag instead of ending the process. The command must check the
/// flag.
pub(super) fn catch_signals() -> Result<Arc<AtomicBool>, Failure> {
    let flag = Arc::new(AtomicBool::new(false));
    let set = Arc::clone(&flag);
    on_first_signal(|_| true, move |_| set.store(true, Ordering::Relaxed)).map(|()| flag)
}

/// Calls `handler` on a separate thread for the first signal that `is_selected` accepts. The other signals that
/// `Signals` listens for are ignored.
fn on_first_signal(
    is_selected: fn(Signal) -> bool,
    handler: impl FnOnce(Signal) + Send + 'static,
) -> Result<(), Failure> {
    let watch = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut signals = runtime.block_on(async { Signals::new() })?;
        task::thread("signals", move || {
            let mut all = std::iter::repeat_with(|| runtime.block_on(signals.next()));
            if let Some(signal) = all.find(|signal| is_selected(*signal)) {
                handler(signal);
            }
        })
    };
    watch().map(drop).map_err(|error: std::io::Error| Failure::Other(error.into()))
}
