//! Ctrl-C and SIGTERM end a command at once, so nothing is dropped: what must not stay is seen to here.

use super::Failure;
use nightjar_platform::signal::{Signal, Signals};
use nightjar_platform::task;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Builder;

/// From now on SIGINT and SIGTERM have `clean_up` run, beside whatever the command does, and end the process as a shell reports
/// these signals.
pub(super) fn on_interrupt(clean_up: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    // Without its terminal the command is still worth finishing.
    on_first(
        |signal| signal != Signal::Reload,
        move |signal| {
            clean_up();
            std::process::exit(if signal == Signal::Stop("SIGINT") { 130 } else { 143 });
        },
    )
}

/// For a command that sees to it itself: from now on SIGINT, SIGTERM and SIGHUP end nothing, and set the flag.
pub(super) fn defer() -> Result<Arc<AtomicBool>, Failure> {
    let flag = Arc::new(AtomicBool::new(false));
    let set = Arc::clone(&flag);
    on_first(|_| true, move |_| set.store(true, Ordering::Relaxed)).map(|()| flag)
}

/// Calls `then` in a thread of its own with the first signal that `counts`. All others are ignored.
fn on_first(counts: fn(Signal) -> bool, then: impl FnOnce(Signal) + Send + 'static) -> Result<(), Failure> {
    let watch = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut signals = runtime.block_on(async { Signals::new() })?;
        task::thread("signals", move || {
            let mut all = std::iter::repeat_with(|| runtime.block_on(signals.next()));
            if let Some(signal) = all.find(|signal| counts(*signal)) {
                then(signal);
            }
        })
    };
    watch().map(drop).map_err(|error: std::io::Error| Failure::Other(error.into()))
}
