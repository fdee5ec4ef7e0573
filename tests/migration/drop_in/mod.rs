//! Nightjar in mosquitto's place: both brokers take turns with one configuration and one volume.

mod configuration;
mod interruptions;
mod passwords;
mod round_trip;

use crate::support::broker::{free_port, program};
use crate::support::command::{nightjar, run_ok};
use crate::support::mosquitto::open;
use crate::support::{Client, Connect, V5, WAIT_TIMEOUT, missing, secs, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

const PERSISTENCE: &str = "persistence true\npersistence_location {folder}/data/\n";
const OPEN_LISTENER: &str = "listener {port} 127.0.0.1\nallow_anonymous true\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Mosquitto,
    Nightjar,
}

/// The directories `config` and `data` of a mosquitto installation, and the broker that currently uses them.
struct Installation {
    folder: tempfile::TempDir,
    port: u16,
    process: Option<Child>,
    /// The environment variables of the next start.
    variables: Vec<(&'static str, String)>,
}

impl Installation {
    fn new(conf: &str) -> Self {
        let installation =
            Self { folder: tempfile::tempdir().unwrap(), port: free_port(), process: None, variables: Vec::new() };
        for directory in ["bin", "config", "data", "work"] {
            fs::create_dir(installation.path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(program(), installation.path("bin/mosquitto")).unwrap();
        installation.configure(conf);
        installation
    }

    /// An installation with persistence, anonymous access and these further lines.
    fn persistent(lines: &str) -> Self {
        Self::new(&format!("{PERSISTENCE}{OPEN_LISTENER}{lines}"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Writes a file, and replaces `{folder}` and `{port}` in it.
    fn write(&self, name: &str, text: &str) {
        let text = text.replace("{folder}", self.folder.path().to_str().unwrap());
        fs::write(self.path(name), text.replace("{port}", &self.port.to_string())).unwrap();
    }

    fn configure(&self, conf: &str) {
        // If the tests run as root, another user could not enter the directory.
        self.write("config/mosquitto.conf", &format!("{conf}\nuser root\n"));
    }

    fn file_names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn database(&self) -> Vec<u8> {
        fs::read(self.path("data/mosquitto.db")).unwrap()
    }

    fn command(&self, program: Program) -> Command {
        let mut command = match program {
            Program::Mosquitto => Command::new(std::env::var_os("MOSQUITTO_BIN").unwrap_or_else(|| "mosquitto".into())),
            Program::Nightjar => Command::new(self.path("bin/mosquitto")),
        };
        command.arg("-c").arg(self.path("config/mosquitto.conf")).current_dir(self.path("work")).stdin(Stdio::null());
        command.envs(self.variables.iter().cloned());
        command
    }

    fn launch(&mut self, program: Program) {
        assert!(self.process.is_none(), "a broker is running");
        let log = File::create(self.path("log")).unwrap();
        let process = self.command(program).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        self.process = Some(process.unwrap_or_else(|_| missing("mosquitto")));
    }

    /// Starts a broker, and waits until it answers a CONNECT.
    #[track_caller]
    fn start(&mut self, program: Program) {
        self.launch(program);
        wait_until("the broker listens", secs(60), || {
            assert_eq!(self.exit_status(), None, "{program:?} has ended");
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
        Connect::v311("probe").send_to_port(self.port).recv();
    }

    /// Starts Nightjar, which must fail. Returns its output.
    #[track_caller]
    fn start_failing(&mut self) -> String {
        self.launch(Program::Nightjar);
        assert!(!self.wait_for_exit().success());
        self.log()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().unwrap().try_wait().unwrap()
    }

    #[track_caller]
    fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the broker exits", secs(60), || self.exit_status().is_some());
        self.process.take().unwrap().wait().unwrap()
    }

    #[track_caller]
    fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert!(self.wait_for_exit().success());
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            process.wait().unwrap();
        }
    }

    /// Starts a broker, runs `action`, and stops the broker.
    #[track_caller]
    fn run(&mut self, program: Program, action: impl FnOnce(&Self)) {
        self.start(program);
        action(self);
        self.stop();
    }

    /// The output of the latest broker.
    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    #[track_caller]
    fn wait_for_log(&self, text: &str) {
        wait_until(text, WAIT_TIMEOUT, || self.log().contains(text));
    }

    #[track_caller]
    fn expect_log(&self, text: &str) {
        assert!(self.log().contains(text), "the log lacks {text:?}");
    }

    #[track_caller]
    fn connect(&self, connect: &Connect) -> Client {
        open(self.port, connect)
    }

    /// Connects the persistent session that most tests fill.
    #[track_caller]
    fn reader(&self) -> Client {
        self.connect(&Connect::v5("reader").persistent())
    }

    #[track_caller]
    fn create_reader(&self) {
        let mut reader = self.reader();
        reader.subscribe("plant/#", 1);
        reader.disconnect();
    }

    #[track_caller]
    fn publish(&self, payloads: &[impl AsRef<[u8]>]) {
        let mut publisher = self.connect(&Connect::v5("publisher"));
        for payload in payloads {
            assert_eq!(publisher.publish("plant/a", payload, 1), 0);
        }
    }

    /// Empties the reader's queue, which must have exactly these payloads.
    #[track_caller]
    fn expect_queue(&self, payloads: &[impl AsRef<[u8]>]) {
        let mut reader = self.reader();
        assert!(reader.session_present);
        payloads.iter().for_each(|payload| drop(reader.expect_payload(payload)));
        self.publish(&["end of queue"]);
        reader.expect_payload("end of queue");
        reader.disconnect();
    }

    fn export_command(&self) -> Command {
        let mut command = nightjar();
        command.args(["export", "mosquitto", "--conf"]).arg(self.path("config/mosquitto.conf"));
        command
    }

    /// Adds a user with mosquitto's tool. The password equals the name.
    fn add_mosquitto_user(&self, name: &str) {
        let path = self.path("config/passwords");
        File::options().create(true).append(true).open(&path).unwrap();
        run_ok(Command::new("mosquitto_passwd").arg("-b").arg(path).args([name, name]));
    }

    /// Whether the broker accepts a user whose password equals its name.
    fn accepts(&self, user: &str) -> bool {
        login(V5, "login", user).try_open(self.port, WAIT_TIMEOUT).is_some()
    }
}

/// A CONNECT of a user whose password equals its name.
fn login(version: u8, id: &str, user: &str) -> Connect {
    Connect::of(version, id).user(user, Some(user.as_bytes()))
}

impl Drop for Installation {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            println!("--- the output of the latest broker ---\n{}", self.log());
        }
    }
}
