//! Runs the commands of the binary under test, and checks their exit codes.

use crate::Broker;
use crate::broker::program;
use serde_json::Value;
use std::process::{Command, Output};

/// A command that runs the binary under test.
pub fn nightjar() -> Command {
    Command::new(program())
}

/// The standard output of a process, followed by its standard error.
pub fn stdout_and_stderr(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn run_ok(command: &mut Command) -> String {
    String::from_utf8(run_with_code(command, 0).stdout).expect("the output is UTF-8")
}

/// Runs a command that must exit with `code`.
#[track_caller]
pub fn run_with_code(command: &mut Command, code: i32) -> Output {
    let output = command.output().expect("run a command");
    assert_eq!(output.status.code(), Some(code), "{command:?}: {}", stdout_and_stderr(&output));
    output
}

impl Broker {
    /// The command `nightjar ctl` with these arguments, for this broker.
    pub fn ctl_command(&self, arguments: &[&str]) -> Command {
        let mut command = nightjar();
        command.arg("ctl").args(arguments).arg("--data").arg(self.data());
        command
    }

    /// Runs a `ctl` command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ctl(&self, arguments: &[&str]) -> String {
        run_ok(&mut self.ctl_command(arguments))
    }

    /// Runs a `ctl` command that may fail.
    pub fn ctl_output(&self, arguments: &[&str]) -> Output {
        self.ctl_command(arguments).output().expect("run ctl")
    }

    /// Runs a `ctl` command that may fail, and returns its standard output and standard error.
    pub fn ctl_text(&self, arguments: &[&str]) -> String {
        stdout_and_stderr(&self.ctl_output(arguments))
    }

    /// Runs a `ctl --json` command that may fail. Returns `null` if it prints no JSON.
    pub fn ctl_json(&self, arguments: &[&str]) -> Value {
        serde_json::from_slice(&self.ctl_output(&[&["--json"], arguments].concat()).stdout).unwrap_or_default()
    }
}
