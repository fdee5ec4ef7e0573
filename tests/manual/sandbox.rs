//! A shell with a network, processes and a folder of its own. Examples use the default ports there, reach nothing outside,
//! and end with it.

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

const NAMESPACES: [&str; 7] =
    ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"];

/// The hosts of the examples. Each node has an address, so all can use the same ports.
const HOSTS: &str = "127.0.0.1 localhost broker broker.example.org hub.example
127.0.0.11 node1\n127.0.0.12 node2\n127.0.0.13 node3\n127.0.0.14 node4\n";

/// The mounts are the sandbox's own. The second one hides the socket of an installed broker, which `ctl` would find.
const PREPARE: &str = "set -e; ip link set lo up; mount --bind .jobs/hosts /etc/hosts
[ ! -d /var/lib/nightjar ] || mount -t tmpfs none /var/lib/nightjar; set +e";

/// Folders of the machine that examples name. They are moved into the sandbox's folder.
const FOLDERS: [&str; 6] =
    ["/etc/nightjar", "/etc/mosquitto", "/etc/bash_completion.d", "/var/lib/nightjar", "/run/secrets", "/srv"];

pub(crate) struct Sandbox {
    shell: Child,
    folder: TempDir,
    jobs: Cell<usize>,
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let path = format!("{}:/usr/sbin", env::var("PATH").unwrap());
        let works = |command: &mut Command| command.env("PATH", &path).output().is_ok_and(|ran| ran.status.success());
        need("namespaces, by unshare", works(Command::new("unshare").args(NAMESPACES).arg("true")));
        for tool in ["ip", "curl", "mosquitto_sub"] {
            need(tool, works(Command::new("sh").args(["-c", &format!("command -v {tool}")])));
        }
        let folder = tempfile::tempdir().unwrap();
        for name in FOLDERS.iter().chain(&["/.jobs"]) {
            fs::create_dir_all(folder.path().join(&name[1..])).unwrap();
        }
        let jobs = folder.path().join(".jobs");
        symlink(fs::canonicalize(program()).unwrap(), jobs.join("nightjar")).unwrap();
        fs::write(jobs.join("hosts"), HOSTS).unwrap();
        let mut command = Command::new("unshare");
        command.args(NAMESPACES).arg("bash").current_dir(&folder).stdin(Stdio::piped());
        command.env_clear().env("PATH", format!("{}:{path}", jobs.display())).env("HOME", folder.path());
        let sandbox = Self { shell: command.spawn().unwrap(), folder, jobs: Cell::new(0) };
        sandbox.send(PREPARE);
        sandbox
    }

    fn send(&self, line: &str) {
        writeln!(self.shell.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    /// The text with the sandbox's folders in place of the machine's.
    fn inside(&self, text: &str) -> String {
        let root = self.folder.path().display();
        FOLDERS.iter().fold(text.to_owned(), |text, folder| text.replace(folder, &format!("{root}{folder}")))
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.path().join(file.trim_start_matches('/')), self.inside(text)).unwrap();
    }

    /// Starts a command, and does not wait for it.
    pub(crate) fn start(&self, command: &str) -> Job {
        let number = self.jobs.replace(self.jobs.get() + 1);
        let files = format!(".jobs/{number}");
        self.write(&format!("{files}.sh"), command);
        let start = format!("bash -ec \"$(cat {files}.sh)\" </dev/null >{files}.out 2>&1 & echo $! >{files}.pid");
        self.send(&format!("({start}; wait $!; echo $? >{files}.code) 2>/dev/null &"));
        Job { command: command.to_owned(), root: self.folder.path().to_owned(), number }
    }

    /// Runs a command that has to succeed, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        self.start(command).succeeds()
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub(crate) fn until(&self, command: &str) {
        let begun = Instant::now();
        loop {
            let job = self.start(command);
            if job.wait() == 0 {
                return;
            }
            assert!(begun.elapsed() < secs(60), "`{command}` never succeeds:\n{}", job.output());
            thread::sleep(ms(100));
        }
    }

    /// Ends a job as a service manager does.
    pub(crate) fn stop(&self, job: &Job) {
        self.run(&format!("kill $(cat .jobs/{}.pid)", job.number));
        job.wait();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // This closes the shell's input. It is the first process of its namespace, so the others end with it.
        let _ = self.shell.wait();
    }
}

/// A command that runs, or has run.
pub(crate) struct Job {
    command: String,
    root: PathBuf,
    number: usize,
}

impl Job {
    fn read(&self, ending: &str) -> String {
        let file = Path::new(".jobs").join(format!("{}.{ending}", self.number));
        fs::read_to_string(self.root.join(file)).unwrap_or_default()
    }

    /// What it has printed so far, with the folders as the manual names them.
    pub(crate) fn output(&self) -> String {
        self.read("out").replace(self.root.to_str().unwrap(), "")
    }

    fn code(&self) -> Option<i32> {
        self.read("code").strip_suffix('\n')?.parse().ok()
    }

    /// Waits for its end, and returns its exit code.
    #[track_caller]
    pub(crate) fn wait(&self) -> i32 {
        wait_until(&format!("`{}` ends", self.command), secs(60), || self.code().is_some());
        self.code().unwrap()
    }

    #[track_caller]
    pub(crate) fn succeeds(&self) -> String {
        assert_eq!(self.wait(), 0, "`{}` fails:\n{}", self.command, self.output());
        self.output()
    }

    /// Waits until its output is as `is_right` wants it.
    #[track_caller]
    pub(crate) fn expect(&self, what: &str, is_right: impl Fn(&str) -> bool) {
        let begun = Instant::now();
        loop {
            let (is_over, output) = (self.code().is_some() || begun.elapsed() > WAIT_TIMEOUT, self.output());
            if is_right(&output) {
                return;
            }
            assert!(!is_over, "`{}` should print\n{what}\nand prints\n{output}", self.command);
            thread::sleep(ms(10));
        }
    }

    #[track_caller]
    pub(crate) fn prints(&self, text: &str) {
        self.expect(text, |output| output.contains(text));
    }
}
