//! Simulates a slow disk by delaying syncs with strace. A preloaded library would miss Go programs, which bypass libc.

use std::process::Command;
use std::time::Duration;

pub(crate) const SYNC_DELAY: Duration = Duration::from_millis(20);

/// A command that runs `program` and its descendants with delayed syncs.
pub(super) fn command_with_delayed_syncs(program: &str) -> Command {
    let mut command = Command::new("strace");
    // With -D, the tracer is not among the broker's processes, so its CPU time is not counted.
    command.args(["-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"]);
    command.arg(format!("inject=fsync,fdatasync:delay_exit={}", SYNC_DELAY.as_micros())).arg(program);
    command
}

/// Whether strace is installed, and the system permits it to trace processes.
pub(crate) fn is_available() -> bool {
    command_with_delayed_syncs("true").output().is_ok_and(|output| output.status.success() && output.stderr.is_empty())
}
