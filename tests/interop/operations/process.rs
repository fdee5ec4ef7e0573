//! A child process that does not outlive its test, and a reader for its output.

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::NamedTempFile;

pub(super) struct Process(Child);

impl Process {
    /// Appends the output to `log`, which several processes may share.
    pub(super) fn start(command: &mut Command, log: &Path) -> Self {
        let output = || File::options().create(true).append(true).open(log).unwrap();
        Self(command.stdin(Stdio::null()).stdout(output()).stderr(output()).spawn().unwrap())
    }

    /// Like `start`, for a process that reads commands. Its error output bypasses `log`, where it could split a line.
    pub(super) fn start_with_input(command: &mut Command, log: &Path) -> Self {
        let output = File::options().append(true).open(log).unwrap();
        Self(command.stdin(Stdio::piped()).stdout(output).spawn().unwrap())
    }

    pub(super) fn write_line(&mut self, line: &str) {
        self.0.stdin.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub(super) fn is_running(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A temporary file that is read while processes append to it.
pub(super) struct Log {
    file: BufReader<NamedTempFile>,
    partial_line: String,
}

impl Log {
    pub(super) fn new() -> Self {
        Self { file: BufReader::new(NamedTempFile::new().unwrap()), partial_line: String::new() }
    }

    pub(super) fn path(&self) -> &Path {
        self.file.get_ref().path()
    }

    /// The next line with its line break, if it is complete.
    pub(super) fn next_line(&mut self) -> Option<String> {
        self.file.read_line(&mut self.partial_line).ok()?;
        self.partial_line.ends_with('\n').then(|| std::mem::take(&mut self.partial_line))
    }
}
