//! One broker node, started by a recipe (a shell script) in a process group that never outlives the benchmark.

use super::{port, slow_disk};
use crate::fault::Fault;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long a broker may take to start listening or to stop. The limit is generous, because the broker may have many
/// sessions to load or save.
pub(super) const START_STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The polling interval while waiting for a broker.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// If waiting for the broker takes longer than this, the benchmark prints what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);
pub(super) const NOT_LISTENING_MESSAGE: &str = "does not listen on $PORT";

/// A script that kills the node and deletes its data when standard input closes, which happens no matter how the
/// benchmark exits.
const WATCHDOG_SCRIPT: &str = r#"read -r _; kill -s KILL -- "-$1"; sleep 1; rm -rf "$2""#;

/// The parameters for starting or restarting a node.
pub(super) struct LaunchConfig {
    pub(super) start_script: String,
    pub(super) environment_variables: Vec<(&'static str, String)>,
    pub(super) port: u16,
    pub(super) admin_port: u16,
    pub(super) slow_disk: bool,
    /// The node's own directory, inside `run_directory`.
    pub(super) directory: PathBuf,
    pub(super) run_directory: PathBuf,
}

pub(super) struct Node {
    /// The leader of the node's process group. It is reaped last, so that its process ID cannot be reused until then.
    process_group_leader: Child,
    watchdog: Child,
    port: u16,
    log_path: PathBuf,
}

impl Node {
    pub(super) fn start(launch: &LaunchConfig) -> io::Result<Self> {
        let shell = |script: &str, is_slow: bool| {
            let mut command = if is_slow { slow_disk::command_with_delayed_syncs("sh") } else { Command::new("sh") };
            command.args(["-c", script, "sh"]).process_group(0);
            command
        };
        fs::create_dir_all(&launch.directory)?;
        let log = launch.directory.join("output.log");
        let output = File::create(&log)?;
        let mut recipe = shell(&launch.start_script, launch.slow_disk);
        recipe
            .current_dir(&launch.directory)
            .envs(launch.environment_variables.iter().cloned())
            .env("PORT", launch.port.to_string());
        let mut leader = recipe.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;

        let mut watchdog = shell(WATCHDOG_SCRIPT, false);
        watchdog.arg(leader.id().to_string()).arg(&launch.run_directory);
        match watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(watchdog) => Ok(Self { process_group_leader: leader, watchdog, port: launch.port, log_path: log }),
            Err(error) => leader.kill().and(leader.wait()).and(Err(error)),
        }
    }

    pub(super) fn process_id(&self) -> u32 {
        self.process_group_leader.id()
    }

    pub(super) fn is_listening(&self) -> bool {
        port::is_held_by(self.port, self.process_group_leader.id())
    }

    pub(super) fn wait_until_listening(&self, timeout: Duration) -> Result<(), Fault> {
        self.wait_until(NOT_LISTENING_MESSAGE, timeout, || {
            self.check_alive()?;
            Ok(self.is_listening())
        })
    }

    /// Sends SIGTERM, and waits until the node has exited.
    pub(super) fn stop(&self) -> Result<(), Fault> {
        kill_process_group(Pid::from_child(&self.process_group_leader), Signal::TERM)?;
        self.wait_until("does not stop", START_STOP_TIMEOUT, || Ok(self.has_exited()))
    }

    pub(super) fn check_alive(&self) -> Result<(), Fault> {
        if self.has_exited() { Err(self.fault_with_output("has ended")) } else { Ok(()) }
    }

    fn has_exited(&self) -> bool {
        let without_reaping = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        !matches!(waitid(WaitId::Pid(Pid::from_child(&self.process_group_leader)), without_reaping), Ok(None))
    }

    fn wait_until(
        &self,
        timeout_message: &'static str,
        timeout: Duration,
        done: impl Fn() -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let (started_at, mut notice_printed) = (Instant::now(), false);
        while !done()? {
            if !notice_printed && started_at.elapsed() > WAIT_NOTICE_DELAY {
                eprintln!("  the broker {timeout_message} yet; it has {} s", timeout.as_secs());
                notice_printed = true;
            }
            if started_at.elapsed() > timeout {
                return Err(self.fault_with_output(timeout_message));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Builds a fault that includes the last lines of the broker's output.
    fn fault_with_output(&self, what: &'static str) -> Fault {
        let log = String::from_utf8_lossy(&fs::read(&self.log_path).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = log.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        Fault::Process { what, output_tail: lines[lines.len().saturating_sub(3)..].join(" / ") }
    }
}

impl Drop for Node {
    /// Kills the node with SIGKILL. Errors are ignored, because they mean that the process has already exited.
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process_group_leader), Signal::KILL);
        let _ = self.watchdog.kill().and_then(|()| self.watchdog.wait());
        let _ = self.process_group_leader.wait();
    }
}
