//! Runs third-party programs, from `PATH` or from where `tests/install-tool.sh` puts them.

use crate::support::missing;
use std::env;
use std::path::PathBuf;
use std::process::Command;

/// `PATH`, followed by the directories of the installed tools.
pub(crate) fn search_path() -> String {
    let root = env::current_dir().unwrap().join("target/tools");
    let installed = ["helm", "actionlint", "kubernetes"].map(|tool| format!("{}/{tool}/bin", root.display()));
    format!("{}:{}", env::var("PATH").unwrap(), installed.join(":"))
}

/// Ends the test if the program is not installed.
#[track_caller]
pub(crate) fn find_program(program: &str) -> PathBuf {
    let found = env::split_paths(&search_path()).map(|directory| directory.join(program)).find(|path| path.is_file());
    found.unwrap_or_else(|| missing(&format!("{program}, see tests/install-tool.sh")))
}

/// The standard output of a command, or all of its output if it fails.
pub(crate) fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    if output.status.success() { Ok(stdout) } else { Err(stdout + &String::from_utf8_lossy(&output.stderr)) }
}
