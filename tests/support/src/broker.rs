//! Runs the broker as a child process with its own port and data directory, and keeps its log for failed tests.

use super::{Client, Connect, V311, WAIT_TIMEOUT, secs, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::Duration;

/// The environment variable with a command that starts a different broker, with the placeholders `{port}` and `{data}`.
/// That broker gets no settings.
const OTHER_BROKER_VARIABLE: &str = "NIGHTJAR_TEST_BROKER_CMD";

/// The environment variable with the path of a Nightjar binary to test instead of the one that was built with the
/// tests.
const PROGRAM_VARIABLE: &str = "NIGHTJAR_BIN";

/// The environment variable with a directory that receives the complete log of each broker whose test failed.
const LOG_DIRECTORY_VARIABLE: &str = "NIGHTJAR_TEST_LOGS";

/// The path of the binary under test.
pub fn program() -> String {
    std::env::var(PROGRAM_VARIABLE).unwrap_or_else(|_| built_program())
}

/// The binary that was built with the tests. Cargo sets its path when running a test, but not when compiling a library.
fn built_program() -> String {
    std::env::var("CARGO_BIN_EXE_nightjar").unwrap_or_else(|_| {
        // The test was started without cargo. It is at `PROFILE/deps/NAME`, and the broker at `PROFILE/nightjar`.
        let test = std::env::current_exe().expect("the path of the test program");
        let program = test.ancestors().nth(2).expect("a test program lies in `deps`").join("nightjar");
        assert!(program.exists(), "{} is not there: name the program by {PROGRAM_VARIABLE}", program.display());
        program.to_string_lossy().into_owned()
    })
}

/// A broker process, running or stopped. Dropping it kills the process, and prints its log if the test failed.
#[derive(Debug)]
pub struct Broker {
    child: Option<Child>,
    port: u16,
    directory: tempfile::TempDir,
    settings: Vec<String>,
    /// Whether the broker uses the listeners of a config file.
    configured: bool,
    /// The network namespace of the broker, if it is not the test's.
    namespace: Option<String>,
    flags: Vec<&'static str>,
    variables: Vec<(&'static str, &'static str)>,
    /// The binary to run instead of the one under test, if any.
    program: Option<String>,
    /// The length of the log when the process was started.
    previous_log_length: usize,
}

impl Broker {
    /// Starts a broker with the default settings.
    #[track_caller]
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Starts a broker with settings of the form `section.key=value`.
    #[track_caller]
    pub fn with(settings: &[&str]) -> Self {
        let mut broker = Self::prepare(settings);
        broker.launch();
        broker.wait_ready();
        broker
    }

    /// Prepares a broker without starting it.
    pub fn prepare(settings: &[&str]) -> Self {
        let directory = tempfile::Builder::new().prefix("nightjar-test-").tempdir().expect("temporary folder");
        let settings = settings.iter().map(|s| (*s).into()).collect();
        Self {
            child: None,
            port: free_port(),
            directory,
            settings,
            configured: false,
            namespace: None,
            flags: Vec::new(),
            variables: Vec::new(),
            program: None,
            previous_log_length: 0,
        }
    }

    /// Starts a broker with this config file, in which `{port}` and `{folder}` are replaced by the broker's port and
    /// scratch directory. `files` (name and content) are written to that directory first.
    #[track_caller]
    pub fn configured(config: &str, files: &[(&str, &str)]) -> Self {
        Self::configured_with(config, files, &[])
    }

    /// Starts a broker with this config file and settings of the form `section.key=value`.
    #[track_caller]
    pub fn configured_with(config: &str, files: &[(&str, &str)], settings: &[&str]) -> Self {
        let mut broker = Self::prepare(settings);
        broker.configured = true;
        files.iter().for_each(|(name, text)| broker.write(name, text));
        broker.configure(config);
        broker.start_again();
        broker
    }

    /// Prepares a broker with this config file and these settings.
    pub fn prepare_with_config(config: &str, settings: &[&str]) -> Self {
        let mut broker = Self::prepare(settings);
        broker.configured = true;
        broker.configure(config);
        broker
    }

    /// Starts the broker with the config file that is already in its scratch directory.
    #[track_caller]
    pub fn start_with_existing_config(&mut self) {
        self.configured = true;
        self.start_again();
    }

    /// Adds a command-line flag for the next start.
    pub fn add_flag(&mut self, flag: &'static str) {
        self.flags.push(flag);
    }

    /// Adds an environment variable for the next start.
    pub fn add_variable(&mut self, name: &'static str, value: &'static str) {
        self.variables.push((name, value));
    }

    /// Sets the network namespace for the next start.
    pub fn set_namespace(&mut self, namespace: String) {
        self.namespace = Some(namespace);
    }

    /// Sets the binary for the next start. `None` selects the binary under test.
    pub fn set_program(&mut self, program: Option<&str>) {
        self.program = program.map(str::to_owned);
    }

    /// Writes a file with mode 0600 to the scratch directory.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.directory.path().join(name);
        fs::write(&path, text).expect("write a file");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("set the mode");
    }

    /// Writes the config file.
    pub fn configure(&self, config: &str) {
        let directory = self.directory.path().to_string_lossy();
        self.write("nightjar.toml", &config.replace("{port}", &self.port.to_string()).replace("{folder}", &directory));
    }

    /// The path of the config file.
    pub fn config_path(&self) -> PathBuf {
        self.directory.path().join("nightjar.toml")
    }

    /// Sends SIGHUP, and returns the log line with the result of the reload.
    #[track_caller]
    pub fn reload(&self) -> String {
        let lines = |log: &str| {
            let results = |line: &&str| line.contains(" reloaded") || line.contains("not reloaded");
            log.lines().filter(results).map(str::to_owned).collect::<Vec<_>>()
        };
        let before = lines(&self.log()).len();
        self.signal(Signal::HUP);
        let mut results = Vec::new();
        wait_until("the broker reloads", WAIT_TIMEOUT, || {
            results = lines(&self.log());
            results.len() > before
        });
        results.swap_remove(before)
    }

    /// The command that starts the broker.
    pub fn command(&self) -> Command {
        if let Ok(other) = std::env::var(OTHER_BROKER_VARIABLE) {
            let data = self.data();
            fs::create_dir_all(&data).expect("data folder");
            let line = other.replace("{port}", &self.port.to_string()).replace("{data}", &data.to_string_lossy());
            let mut command = Command::new("sh");
            command.args(["-c", &format!("exec {line}")]);
            return command;
        }
        let binary = self.program.clone().unwrap_or_else(program);
        let mut command = match &self.namespace {
            None => Command::new(binary),
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace, &binary]);
                command
            }
        };
        command.arg("serve").arg("--data").arg(self.data());
        if self.configured {
            command.arg("--config").arg(self.config_path());
        } else {
            command.args(["--listen", &format!("127.0.0.1:{}", self.port), "--anonymous"]);
        }
        // Segments are preallocated, so tests use small ones. Several shards expose more bugs than one.
        let defaults = ["store.segment_size=1MiB", "store.reserve=1MiB", "store.shards=3", "admin.address=off"];
        for setting in defaults.into_iter().chain(self.settings.iter().map(String::as_str)) {
            command.args(["--set", setting]);
        }
        command.args(&self.flags).envs(self.variables.iter().copied());
        command
    }

    /// Starts the process and does not wait.
    pub fn launch(&mut self) {
        assert!(self.child.is_none(), "already running");
        self.previous_log_length = self.log().len();
        let log = || File::options().create(true).append(true).open(self.log_path()).expect("log file");
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(log()).stderr(log());
        self.child = Some(command.spawn().expect("start the broker"));
    }

    /// Waits until the broker answers a CONNECT.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait_until("the broker answers", secs(60), || {
            if let Some(status) = self.try_wait() {
                // Another test may use the same port for a moment.
                if self.log()[self.previous_log_length..].contains("Address already in use") {
                    self.child = None;
                    self.launch();
                    return false;
                }
                panic!("the broker ended at start: {status}");
            }
            if self.configured {
                return self.all_listeners_are_open();
            }
            match Connect::v311("nightjar-test-probe").try_open(self.port, secs(5)) {
                Some(probe) => {
                    probe.disconnect();
                    true
                }
                None => false,
            }
        });
    }

    /// Whether all listeners of the config file are open.
    fn all_listeners_are_open(&self) -> bool {
        let config = fs::read_to_string(self.config_path()).expect("read the config");
        let log = self.log().split_off(self.previous_log_length).replace("the admin API is listening", "");
        log.matches(" listening ").count() >= config.matches("[listeners.").count()
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().and_then(|c| c.try_wait().expect("wait for the broker"))
    }

    /// The MQTT port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The process ID.
    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("running").id()
    }

    /// Whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.try_wait().is_none()
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// A temporary directory for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.directory.path()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("kill the broker");
            child.wait().expect("wait for the broker");
        }
    }

    /// Sends SIGTERM, and asserts that the broker exits with code 0.
    #[track_caller]
    pub fn terminate(&mut self) {
        let status = self.stop();
        assert_eq!(status.code(), Some(0), "exit after SIGTERM: {status}");
    }

    /// Sends SIGTERM and returns the exit status.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.signal_term();
        self.wait_exit(secs(30))
    }

    /// Sends SIGTERM and does not wait.
    pub fn signal_term(&self) {
        self.signal(Signal::TERM);
    }

    /// Suspends the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        // The other threads keep running until the main thread is scheduled and handles the signal.
        wait_until("the process has stopped", WAIT_TIMEOUT, || {
            let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
            !["R", "S", "D"].iter().any(|state| status.contains(&format!("State:\t{state}")))
        });
    }

    /// Resumes a paused process with SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.child.as_ref().expect("running")), signal).expect("send a signal");
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_exit(&mut self, limit: Duration) -> ExitStatus {
        let mut status = None;
        wait_until("the broker ends", limit, || {
            status = self.try_wait();
            status.is_some()
        });
        self.child = None;
        status.expect("the condition held")
    }

    /// Waits until the tables contain everything that was acknowledged. A stop does not guarantee this, because it
    /// abandons a slow checkpoint.
    #[track_caller]
    pub fn checkpoint(&self) {
        // A backup requests a checkpoint and waits for it.
        let output = self.ctl_command(&["backup", "-"]).stdout(Stdio::null()).output().expect("run ctl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// The disk space of the data directory in MiB.
    pub fn disk_mib(&self) -> u64 {
        // `du` fails if a file disappears during the scan, but it still prints the total.
        let output = Command::new("du").arg("-sm").arg(self.data()).output().expect("run du");
        String::from_utf8_lossy(&output.stdout)
            .split_whitespace()
            .next()
            .and_then(|mib| mib.parse().ok())
            .expect("a size")
    }

    /// The bytes that the process has passed to `write` calls. Sockets use `send`, which is not counted.
    pub fn written_bytes(&self) -> u64 {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.pid())).expect("the process runs");
        counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).expect("a count")
    }

    /// Stops the broker with SIGTERM and starts it on the same data.
    #[track_caller]
    pub fn restart(&mut self) {
        self.terminate();
        self.start_again();
    }

    /// Kills the broker and starts it on the same data.
    #[track_caller]
    pub fn crash(&mut self) {
        self.kill();
        self.start_again();
    }

    /// Starts the broker on the same data after `kill` or `terminate`.
    #[track_caller]
    pub fn start_again(&mut self) {
        self.launch();
        self.wait_ready();
    }

    fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Everything that the broker has written to its log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Waits for a log line with all of these parts. Returns the line.
    #[track_caller]
    pub fn wait_log(&self, parts: &[&str]) -> String {
        let mut found = None;
        wait_until(&format!("a log line with {parts:?}"), WAIT_TIMEOUT, || {
            found = self.log().lines().find(|l| parts.iter().all(|p| l.contains(p))).map(str::to_owned);
            found.is_some()
        });
        found.expect("the condition held")
    }

    /// Resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("process status");
        let line = status.lines().find(|l| l.starts_with("VmRSS:")).expect("VmRSS");
        line.split_whitespace().nth(1).expect("a number").parse().expect("a number")
    }

    /// Connects an MQTT 3.1.1 client with default options.
    #[track_caller]
    pub fn v311(&self, id: &str) -> Client {
        Connect::v311(id).open(self)
    }

    /// Connects an MQTT 5 client with default options.
    #[track_caller]
    pub fn v5(&self, id: &str) -> Client {
        Connect::v5(id).open(self)
    }

    /// Connects a client of this protocol version with default options.
    #[track_caller]
    pub fn client(&self, version: u8, id: &str) -> Client {
        Connect::of(version, id).open(self)
    }

    /// Opens a TCP connection without sending CONNECT.
    #[track_caller]
    pub fn socket(&self) -> Client {
        Client::raw(self.port, V311)
    }

    /// Opens a TCP connection for this protocol version without sending CONNECT.
    #[track_caller]
    pub fn socket_for(&self, version: u8) -> Client {
        Client::raw(self.port, version)
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            if let Ok(directory) = std::env::var(LOG_DIRECTORY_VARIABLE) {
                let name = crate::test_name().replace("::", ".");
                fs::write(Path::new(&directory).join(format!("{name}-{}", self.port)), &log).ok();
            }
            let tail: Vec<&str> = log.lines().rev().take(60).collect();
            println!("--- end of the broker's log, port {} ---", self.port);
            tail.iter().rev().for_each(|line| println!("{line}"));
        }
    }
}

/// Returns a port that no other test uses, even while nothing listens on it. The port is below the ephemeral range, so
/// no outgoing connection uses it either.
pub fn free_port() -> u16 {
    static UNUSED_PORTS: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut ports = UNUSED_PORTS.lock().expect("the mutex is not poisoned");
    loop {
        let Some(port) = ports.next() else {
            *ports = reserve_ports();
            continue;
        };
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return port;
        }
    }
}

/// Reserves a range of ports by keeping the port just below the range bound until the process exits.
fn reserve_ports() -> Range<u16> {
    const PORTS_PER_RANGE: u16 = 250;
    let guard = |first: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *first)).map(std::mem::forget).is_ok();
    let first =
        (10_000..30_000).step_by(PORTS_PER_RANGE.into()).find(guard).expect("a range of ports that no test holds");
    first + 1..first + PORTS_PER_RANGE
}
