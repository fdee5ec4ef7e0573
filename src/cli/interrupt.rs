//! Ctrl-C and SIGTERM end a command at once, so nothing is dropped: what must not stay is seen to here.

use super::Failure;
use nightjar_platform::signal::{Signal, Signals};
use nightjar_platform::task;
use tokio::runtime::Builder;

/// From now on SIGINT and SIGTERM have `clean_up` run, beside whatever the command does, and end the process as a shell reports
/// these signals.
pub(super) fn on_interrupt(clean_up: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let watch = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut signals = runtime.block_on(async { Signals::new() })?;
        task::thread("signals", move || {
            let name = loop {
                // Without its terminal the command is still worth finishing.
                if let Signal::Stop(name) = runtime.block_on(signals.next()) {
                    break name;
                }
            };
            clean_up();
            std::process::exit(if name == "SIGINT" { 130 } else { 143 });
        })
    };
    watch().map(drop).map_err(|error: std::io::Error| Failure::Other(error.into()))
}
