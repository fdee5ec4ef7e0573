//! A shell with its own network, process and mount namespaces and its own directory. Examples can use the default
//! ports, cannot reach the outside, and end with the shell.

use crate::support::broker::program;
use crate::support::{WAIT_TIMEOUT, ms, need, secs, wait_until};
use std::cell::Cell;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;
use std::{env, fs, thread};
use tempfile::TempDir;

const UNSHARE_OPTIONS: [&str; 7] =
    ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"];

/// The hosts of the examples. Each node has an address, so all can use the same ports.
const HOSTS_FILE_TEXT: &str = "127.0.0.1 localhost broker broker.example.org hub.example
127.0.0.11 node1\n127.0.0.12 node2\n127.0.0.13 node3\n127.0.0.14 node4\n";

/// Sets up the namespaces. The second mount hides the socket of an installed broker, which `ctl` would find.
const NAMESPACE_SETUP_SCRIPT: &str = "set -e; ip link set lo up; mount --bind .jobs/hosts /etc/hosts
[ ! -d /var/lib/nightjar ] || mount -t tmpfs none /var/lib/nightjar; set +e";

/// The system directories that examples use. They are redirected into the sandbox's directory.
const SYSTEM_DIRECTORIES: [&str; 6] =
    ["/etc/nightjar", "/etc/mosquitto", "/etc/bash_completion.d", "/var/lib/nightjar", "/run/secrets", "/srv"];

pub(crate) struct Sandbox {
    shell: Child,
    directory: TempDir,
    job_count: Cell<usize>,
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let path = format!("{}:/usr/sbin", env::var("PATH").unwrap());
        let works = |command: &mut Command| command.env("PATH", &path).output().is_ok_and(|ran| ran.status.success());
        need("namespaces, by unshare", works(Command::new("unshare").args(UNSHARE_OPTIONS).arg("true")));
        for tool in ["ip", "curl", "mosquitto_sub"] {
            need(tool, works(Command::new("sh").args(["-c", &format!("command -v {tool}")])));
        }
        let directory = tempfile::tempdir().unwrap();
        for name in SYSTEM_DIRECTORIES.iter().chain(&["/.jobs"]) {
            fs::create_dir_all(directory.path().join(&name[1..])).unwrap();
        }
        let jobs = directory.path().join(".jobs");
        symlink(fs::canonicalize(program()).unwrap(), jobs.join("nightjar")).unwrap();
        fs::write(jobs.join("hosts"), HOSTS_FILE_TEXT).unwrap();
        let mut command = Command::new("unshare");
        command.args(UNSHARE_OPTIONS).arg("bash").current_dir(&directory).stdin(Stdio::piped());
        command.env_clear().env("PATH", format!("{}:{path}", jobs.display())).env("HOME", directory.path());
        let sandbox = Self { shell: command.spawn().unwrap(), directory, job_count: Cell::new(0) };
        sandbox.send_to_shell(NAMESPACE_SETUP_SCRIPT);
        sandbox
    }

    fn send_to_shell(&self, line: &str) {
        writeln!(self.shell.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    /// Replaces the system directories in `text` with their counterparts in the sandbox.
    fn redirect_paths_to_sandbox(&self, text: &str) -> String {
        let root = self.directory.path().display();
        SYSTEM_DIRECTORIES
            .iter()
            .fold(text.to_owned(), |text, directory| text.replace(directory, &format!("{root}{directory}")))
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.directory.path().join(file.trim_start_matches('/')), self.redirect_paths_to_sandbox(text))
            .unwrap();
    }

    /// Starts a command, and does not wait for it.
    pub(crate) fn start(&self, command: &str) -> ShellJob {
        let number = self.job_count.replace(self.job_count.get() + 1);
        let files = format!(".jobs/{number}");
        self.write(&format!("{files}.sh"), command);
        let start = format!("bash -ec \"$(cat {files}.sh)\" </dev/null >{files}.out 2>&1 & echo $! >{files}.pid");
        self.send_to_shell(&format!("({start}; wait $!; echo $? >{files}.code) 2>/dev/null &"));
        ShellJob { command: command.to_owned(), sandbox_root: self.directory.path().to_owned(), number }
    }

    /// Runs a command that has to succeed, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        self.start(command).expect_success()
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub(crate) fn retry_until_success(&self, command: &str) {
        let started_at = Instant::now();
        loop {
            let job = self.start(command);
            if job.wait() == 0 {
                return;
            }
            assert!(started_at.elapsed() < secs(60), "`{command}` never succeeds:\n{}", job.output());
            thread::sleep(ms(100));
        }
    }

    /// Stops a job with SIGTERM, as a service manager does.
    pub(crate) fn stop(&self, job: &ShellJob) {
        self.run(&format!("kill $(cat .jobs/{}.pid)", job.number));
        job.wait();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Waiting closes the shell's input. The shell is the first process of its namespace, so all others end with it.
        let _ = self.shell.wait();
    }
}

/// A running or finished command.
pub(crate) struct ShellJob {
    command: String,
    sandbox_root: PathBuf,
    number: usize,
}

impl ShellJob {
    fn read_job_file(&self, ending: &str) -> String {
        let file = Path::new(".jobs").join(format!("{}.{ending}", self.number));
        fs::read_to_string(self.sandbox_root.join(file)).unwrap_or_default()
    }

    /// The output so far, with the sandbox's paths translated back to those in the manual.
    pub(crate) fn output(&self) -> String {
        self.read_job_file("out").replace(self.sandbox_root.to_str().unwrap(), "")
    }

    fn exit_code(&self) -> Option<i32> {
        self.read_job_file("code").strip_suffix('\n')?.parse().ok()
    }

    /// Waits until the command exits, and returns its exit code.
    #[track_caller]
    pub(crate) fn wait(&self) -> i32 {
        wait_until(&format!("`{}` ends", self.command), secs(60), || self.exit_code().is_some());
        self.exit_code().unwrap()
    }

    #[track_caller]
    pub(crate) fn expect_success(&self) -> String {
        assert_eq!(self.wait(), 0, "`{}` fails:\n{}", self.command, self.output());
        self.output()
    }

    /// Waits until the output satisfies `is_right`.
    #[track_caller]
    pub(crate) fn wait_for_output(&self, what: &str, is_right: impl Fn(&str) -> bool) {
        let started_at = Instant::now();
        loop {
            let (is_over, output) = (self.exit_code().is_some() || started_at.elapsed() > WAIT_TIMEOUT, self.output());
            if is_right(&output) {
                return;
            }
            assert!(!is_over, "`{}` should print\n{what}\nand prints\n{output}", self.command);
            thread::sleep(ms(10));
        }
    }

    #[track_caller]
    pub(crate) fn expect_output(&self, text: &str) {
        self.wait_for_output(text, |output| output.contains(text));
    }
}
