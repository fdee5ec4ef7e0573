//! Counts user-space instructions with Valgrind's Callgrind, which needs no hardware counters.

use super::node::POLL_INTERVAL;
use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The response timeout for a broker that runs under Valgrind.
pub(super) const VALGRIND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for a Callgrind dump before waking the broker with a connection, in case it is blocked in a system
/// call.
const BROKER_WAKE_INTERVAL: Duration = Duration::from_secs(2);

/// A script that runs the broker under Callgrind, with strace making every `prctl` call fail.
///
/// Under Valgrind 3.19, `prctl(PR_GET_AUXV)` returns Valgrind's own auxiliary vector, which crashes programs that use
/// rustix. If the call fails, rustix reads `/proc/self/auxv`, which Valgrind emulates. strace cannot select calls by
/// argument. Its option `-D` lets the broker keep the process ID of the start script.
const WRAPPER_SCRIPT: &str = r#"#!/bin/sh
exec strace -D -f --seccomp-bpf -o /dev/null -e trace=prctl -e inject=prctl:error=EINVAL \
    valgrind -q --tool=callgrind --fair-sched=yes --trace-children=yes --vgdb-poll=500 \
    --vgdb-prefix="${0%/*}/vgdb" --callgrind-out-file="${0%/*}/callgrind.%p" "$COUNTED_PROGRAM" "$@"
"#;

/// Whether Valgrind and strace are installed, and the system permits strace to trace processes.
pub(crate) fn is_available() -> bool {
    let succeeds = |program, option| Command::new(program).arg(option).output().is_ok_and(|out| out.status.success());
    succeeds("valgrind", "--version") && succeeds("vgdb", "--help") && super::slow_disk::is_available()
}

/// Writes a script that runs `$COUNTED_PROGRAM` under Callgrind, with its dumps in `directory`.
pub(super) fn write_wrapper_script(directory: &Path) -> io::Result<PathBuf> {
    let path = directory.join("callgrind.sh");
    fs::write(&path, WRAPPER_SCRIPT)?;
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Counts the instructions that all threads of `process` have executed since it started. `port` is its MQTT port.
pub(super) fn count_instructions(directory: &Path, process: u32, port: u16) -> Option<u64> {
    request_dump(directory, process, port)?;
    // Sum all dumps, because each dump resets Callgrind's counters.
    let dumps = (1..).map_while(|part| fs::read(directory.join(format!("callgrind.{process}.{part}"))).ok());
    dumps
        .map(|dump| parse_instruction_total(&String::from_utf8_lossy(&dump)))
        .sum::<Option<u64>>()
        .filter(|&sum| sum > 0)
}

fn request_dump(directory: &Path, process: u32, port: u16) -> Option<()> {
    let mut command = Command::new("vgdb");
    command.arg(format!("--vgdb-prefix={}/vgdb", directory.display())).arg(format!("--pid={process}"));
    command.args(["--max-invoke-ms=0", "dump"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut vgdb = command.spawn().ok()?;
    let started_at = Instant::now();
    let mut next_wake = BROKER_WAKE_INTERVAL;
    while matches!(vgdb.try_wait(), Ok(None)) {
        if started_at.elapsed() > VALGRIND_RESPONSE_TIMEOUT {
            vgdb.kill().ok()?;
        } else if started_at.elapsed() > next_wake {
            // Wake the broker with a connection: Valgrind answers only while the broker runs, and vgdb cannot interrupt
            // a process that strace traces.
            let _ = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), BROKER_WAKE_INTERVAL);
            next_wake += BROKER_WAKE_INTERVAL;
        }
        thread::sleep(POLL_INTERVAL);
    }
    vgdb.wait().ok()?.success().then_some(())
}

fn parse_instruction_total(dump: &str) -> Option<u64> {
    dump.lines().rev().find_map(|line| line.strip_prefix("totals:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_dump_has_a_total() {
        assert_eq!(
            parse_instruction_total("events: Ir\nfn=(1) main\n0 7\n\ntotals: 5000000000\n"),
            Some(5_000_000_000)
        );
        assert_eq!(parse_instruction_total("events: Ir\nsummary: 7\nfn=(1) main\n"), None);
    }
}
