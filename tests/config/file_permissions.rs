//! F67: files and folders without the necessary rights are reported in one line that names the user, the owner and the
//! mode.

use super::Setup;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// A user without files.
const NOBODY: u32 = 65_534;

/// Runs `check-config` and `serve` as a user without special rights. Both must end with exit code 2; returns the
/// output.
fn refused(setup: &Setup, arguments: &[&str]) -> String {
    let (_place, program) = program_for_all();
    fs::set_permissions(setup.folder.path(), Permissions::from_mode(0o755)).unwrap();
    let mut output = Vec::new();
    for command in ["check-config", "serve"] {
        let mut run = Command::new(&program);
        run.arg(command).args(arguments).env_clear().current_dir("/");
        if rustix::process::geteuid().is_root() {
            run.uid(NOBODY).gid(NOBODY);
        }
        let done = run.output().unwrap();
        assert_eq!(done.status.code(), Some(2), "{done:?}");
        output.push(String::from_utf8(done.stderr).unwrap());
    }
    assert_eq!(output[0], output[1], "the same text from both commands");
    output.remove(0)
}

/// The program in a folder that everybody can read.
fn program_for_all() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("nightjar");
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    // Not with `fs::copy`: a test that forks at the same time would keep the copy open for writing, and it could not be
    // started.
    assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_nightjar")).arg(&program).status().unwrap().success());
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    (folder, program)
}

fn user() -> u32 {
    if rustix::process::geteuid().is_root() { NOBODY } else { rustix::process::geteuid().as_raw() }
}

fn one_line_with(output: &str, parts: &[&str]) {
    let first = output.lines().next().unwrap();
    for part in parts {
        assert!(first.contains(part), "{part:?} in {output}");
    }
}

#[test]
fn f67_unreadable_config_file() {
    let setup = Setup::file("");
    let file = setup.path();
    fs::set_permissions(&file, Permissions::from_mode(0o000)).unwrap();
    let output = refused(&setup, &["--config", file.to_str().unwrap()]);
    let owner = format!("the file belongs to user {}", rustix::process::geteuid().as_raw());
    let we = format!("runs as user {}", user());
    one_line_with(
        &output,
        &[file.to_str().unwrap(), "permission denied", "needs read access", &we, &owner, "mode 0000"],
    );
}

#[test]
fn an_unreadable_cluster_secret_is_reported_with_its_owner() {
    let setup = Setup::file(super::cluster_secret::SECRET);
    fs::set_permissions(setup.path(), Permissions::from_mode(0o000)).unwrap();
    let file = format!("--set=cluster.secret_file={}", setup.path().display());
    // The data directory cannot be created either, so `serve` stops before it logs anything.
    let data = format!("--data={}/data", setup.path().display());
    let output = refused(&setup, &[&data, "--set=cluster.listen=127.0.0.1:7883", &file]);
    let line = output.lines().find(|line| line.contains("cluster.secret_file")).unwrap_or_else(|| panic!("{output}"));
    one_line_with(line, &["permission denied", "needs read access", "mode 0000"]);
}

#[test]
fn f67_unwritable_data_folder() {
    let setup = Setup::without_file();
    let data = setup.folder.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, Permissions::from_mode(0o555)).unwrap();
    let output = refused(&setup, &["--data", data.to_str().unwrap()]);
    let we = format!("runs as user {}", user());
    one_line_with(&output, &[data.to_str().unwrap(), "needs read, write and search access", &we, "mode 0555"]);
}

#[test]
fn f67_data_folder_cannot_be_created() {
    let setup = Setup::without_file();
    let closed = setup.folder.path().join("closed");
    fs::create_dir(&closed).unwrap();
    fs::set_permissions(&closed, Permissions::from_mode(0o555)).unwrap();
    let data = closed.join("deep/data");
    let output = refused(&setup, &["--data", data.to_str().unwrap()]);
    let on = format!("needs write and search access in {}", closed.display());
    one_line_with(&output, &[data.to_str().unwrap(), "cannot create the directory", &on, "mode 0555"]);
}

#[test]
fn f67_data_folder_that_is_a_file() {
    let setup = Setup::file("");
    let file = setup.path();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let output = refused(&setup, &["--data", file.to_str().unwrap()]);
    one_line_with(&output, &["node.data", "is not a directory", "mode 0644"]);
}
