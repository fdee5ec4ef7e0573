//! Runs Debian's mosquitto as the remote broker for bridge tests.

use super::broker::free_port;
use super::{Client, Connect, WAIT_TIMEOUT, missing, secs, wait_until};
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A mosquitto process, running or stopped. Dropping it kills the process, and prints its log if the test failed.
#[derive(Debug)]
pub struct Mosquitto {
    child: Option<Child>,
    port: u16,
    folder: tempfile::TempDir,
    /// Whether a plain anonymous CONNECT would fail, so the readiness probe only opens a TCP connection.
    needs_tcp_probe: bool,
    start_count: usize,
    /// Whether to run without `-v`, which logs every packet.
    is_quiet: bool,
}

impl Mosquitto {
    /// Starts a mosquitto that accepts anonymous clients, with these additional configuration lines.
    #[track_caller]
    pub fn with(lines: &str) -> Self {
        let mut broker = Self::prepare();
        broker.configure(&format!("listener {} 127.0.0.1\nallow_anonymous true\n{lines}\n", broker.port));
        broker.launch();
        broker
    }

    /// Starts a mosquitto that accepts anonymous clients.
    #[track_caller]
    pub fn start() -> Self {
        Self::with("")
    }

    /// Prepares a mosquitto without configuring or starting it.
    pub fn prepare() -> Self {
        let folder = tempfile::Builder::new().prefix("nightjar-mosquitto-").tempdir().expect("temporary folder");
        Self { child: None, port: free_port(), folder, needs_tcp_probe: false, start_count: 0, is_quiet: false }
    }

    /// Writes the config file, replacing `{folder}` with the scratch directory.
    pub fn configure(&mut self, text: &str) {
        let folder = self.folder.path().to_string_lossy();
        let user_line = format!("user {}\n", current_user());
        fs::write(self.folder.path().join("mosquitto.conf"), user_line + &text.replace("{folder}", &folder))
            .expect("write the configuration");
        self.is_quiet = text.contains("sys_interval 1");
        self.needs_tcp_probe = text.contains("certfile") || text.contains("protocol websockets");
    }

    /// Starts the process, and waits until it answers.
    #[track_caller]
    pub fn launch(&mut self) {
        let log = || File::options().create(true).append(true).open(self.folder.path().join("log")).expect("log file");
        let mut command = Command::new(std::env::var("MOSQUITTO_BIN").unwrap_or_else(|_| "mosquitto".to_owned()));
        if !self.is_quiet {
            command.arg("-v");
        }
        command.arg("-c").arg(self.folder.path().join("mosquitto.conf"));
        self.start_count += 1;
        let child = command.stdin(Stdio::null()).stdout(log()).stderr(log()).spawn();
        self.child = Some(child.unwrap_or_else(|_| missing("mosquitto")));
        let (port, needs_tcp_probe) = (self.port, self.needs_tcp_probe);
        wait_until("mosquitto answers", WAIT_TIMEOUT, || {
            if let Some(status) = self.child.as_mut().and_then(|child| child.try_wait().expect("wait")) {
                panic!("mosquitto ended: {status}\n{}", self.log());
            }
            if needs_tcp_probe {
                return std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
            }
            Connect::v311("nightjar-test-probe").try_open(port, secs(5)).map(Client::disconnect).is_some()
        });
    }

    /// As [`Self::launch`], for a configuration that requires a password.
    #[track_caller]
    pub fn launch_with_tcp_probe(&mut self) {
        self.needs_tcp_probe = true;
        self.launch();
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("running").id()
    }

    /// The MQTT port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The number of restarts.
    pub fn restarts(&self) -> usize {
        self.start_count - 1
    }

    /// The scratch directory.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let pid = rustix::process::Pid::from_child(&child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = child.wait();
        }
    }

    /// Connects a client.
    #[track_caller]
    pub fn client(&self, version: u8, id: &str) -> Client {
        open(self.port, &Connect::of(version, id))
    }
}

/// Opens a connection to the broker on this port.
#[track_caller]
pub fn open(port: u16, connect: &Connect) -> Client {
    connect.try_open(port, WAIT_TIMEOUT).expect("the broker accepts the client")
}

/// The user that mosquitto runs as. By default it would drop root privileges and could not read its directory.
fn current_user() -> String {
    let output = Command::new("id").arg("-un").output().expect("id");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(60).collect();
            println!("--- end of mosquitto's log, port {} ---", self.port);
            tail.iter().rev().for_each(|line| println!("{line}"));
        }
    }
}
