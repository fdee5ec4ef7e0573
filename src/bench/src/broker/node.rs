//! One run of a recipe: a group of processes that does not outlive the benchmark.

use super::{port, slow_disk};
use crate::fault::Fault;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long a broker may take to listen or to stop. It may have many sessions to read or to save.
pub(super) const START_AND_STOP: Duration = Duration::from_secs(120);
/// How often it is looked at meanwhile.
pub(super) const POLL: Duration = Duration::from_millis(10);
/// After so long the user is told what the benchmark waits for.
const NOTICE: Duration = Duration::from_secs(3);
pub(super) const DOES_NOT_LISTEN: &str = "does not listen on $PORT";

/// Waits until its input closes, which is when the benchmark ends in whatever way. Then it cleans up.
const WATCHDOG: &str = r#"read -r _; kill -s KILL -- "-$1"; sleep 1; rm -rf "$2""#;

/// What a node is started with, the first time and again.
pub(super) struct Launch {
    pub(super) script: String,
    pub(super) variables: Vec<(&'static str, String)>,
    pub(super) port: u16,
    pub(super) admin_port: u16,
    pub(super) slow_disk: bool,
    /// The folder of this node, inside that of the whole run.
    pub(super) folder: PathBuf,
    pub(super) folder_of_run: PathBuf,
}

pub(super) struct Node {
    /// It leads the group. It is reaped last, so that until then its id cannot become another's.
    leader: Child,
    watchdog: Child,
    port: u16,
    log: PathBuf,
}

impl Node {
    pub(super) fn start(launch: &Launch) -> io::Result<Self> {
        let shell = |script: &str, is_slow: bool| {
            let mut command = if is_slow { slow_disk::command("sh") } else { Command::new("sh") };
            command.args(["-c", script, "sh"]).process_group(0);
            command
        };
        fs::create_dir_all(&launch.folder)?;
        let log = launch.folder.join("output.log");
        let output = File::create(&log)?;
        let mut recipe = shell(&launch.script, launch.slow_disk);
        recipe.current_dir(&launch.folder).envs(launch.variables.iter().cloned()).env("PORT", launch.port.to_string());
        let mut leader = recipe.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;

        let mut watchdog = shell(WATCHDOG, false);
        watchdog.arg(leader.id().to_string()).arg(&launch.folder_of_run);
        match watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(watchdog) => Ok(Self { leader, watchdog, port: launch.port, log }),
            Err(error) => leader.kill().and(leader.wait()).and(Err(error)),
        }
    }

    pub(super) fn process(&self) -> u32 {
        self.leader.id()
    }

    pub(super) fn listens(&self) -> bool {
        port::is_held_by(self.port, self.leader.id())
    }

    pub(super) fn wait_until_it_listens(&self, timeout: Duration) -> Result<(), Fault> {
        self.wait_until(DOES_NOT_LISTEN, timeout, || {
            self.check_alive()?;
            Ok(self.listens())
        })
    }

    /// Asks it to stop, and waits until it has.
    pub(super) fn stop(&self) -> Result<(), Fault> {
        kill_process_group(Pid::from_child(&self.leader), Signal::TERM)?;
        self.wait_until("does not stop", START_AND_STOP, || Ok(self.has_ended()))
    }

    pub(super) fn check_alive(&self) -> Result<(), Fault> {
        if self.has_ended() { Err(self.fault("has ended")) } else { Ok(()) }
    }

    fn has_ended(&self) -> bool {
        let without_reaping = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        !matches!(waitid(WaitId::Pid(Pid::from_child(&self.leader)), without_reaping), Ok(None))
    }

    fn wait_until(
        &self,
        otherwise: &'static str,
        timeout: Duration,
        done: impl Fn() -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let (began, mut is_told) = (Instant::now(), false);
        while !done()? {
            if !is_told && began.elapsed() > NOTICE {
                eprintln!("  the broker {otherwise} yet; it has {} s", timeout.as_secs());
                is_told = true;
            }
            if began.elapsed() > timeout {
                return Err(self.fault(otherwise));
            }
            thread::sleep(POLL);
        }
        Ok(())
    }

    /// With the last lines that the broker has printed.
    fn fault(&self, what: &'static str) -> Fault {
        let log = String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = log.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        Fault::Process { what, last_words: lines[lines.len().saturating_sub(3)..].join(" / ") }
    }
}

impl Drop for Node {
    /// Like `kill -9`. What fails here has ended already.
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.leader), Signal::KILL);
        let _ = self.watchdog.kill().and_then(|()| self.watchdog.wait());
        let _ = self.leader.wait();
    }
}
