//! A child process that does not outlive its test.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(super) struct Process(Child);

impl Process {
    /// Appends the output to `log`, which several processes may share.
    pub(super) fn start(command: &mut Command, log: &Path) -> Self {
        let output = || File::options().create(true).append(true).open(log).unwrap();
        Self(command.stdin(Stdio::null()).stdout(output()).stderr(output()).spawn().unwrap())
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
