//! F67: a file or directory with insufficient permissions is reported in one line that names the user, the owner and
//! the mode.

use super::ConfigSetup;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// The ID of a user that owns no files.
const NOBODY_UID: u32 = 65_534;

/// Runs `check-config` and `serve` as an unprivileged user. Both must exit with code 2. Returns their standard error.
fn startup_error(setup: &ConfigSetup, arguments: &[&str]) -> String {
    let (_binary_directory, program) = world_readable_binary();
    fs::set_permissions(setup.directory.path(), Permissions::from_mode(0o755)).unwrap();
    let mut output = Vec::new();
    for command in ["check-config", "serve"] {
        let mut run = Command::new(&program);
        run.arg(command).args(arguments).env_clear().current_dir("/");
        if rustix::process::geteuid().is_root() {
            run.uid(NOBODY_UID).gid(NOBODY_UID);
        }
        let result = run.output().unwrap();
        assert_eq!(result.status.code(), Some(2), "{result:?}");
        output.push(String::from_utf8(result.stderr).unwrap());
    }
    assert_eq!(output[0], output[1], "the same text from both commands");
    output.remove(0)
}

/// Copies the binary to a world-readable directory.
fn world_readable_binary() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("nightjar");
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    // Avoid `fs::copy`: a child that another test forks meanwhile would inherit the descriptor that is open for
    // writing, and executing the copy would fail.
    assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_nightjar")).arg(&program).status().unwrap().success());
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    (directory, program)
}

fn unprivileged_uid() -> u32 {
    if rustix::process::geteuid().is_root() { NOBODY_UID } else { rustix::process::geteuid().as_raw() }
}

fn assert_first_line_contains(output: &str, parts: &[&str]) {
    let first = output.lines().next().unwrap();
    for part in parts {
        assert!(first.contains(part), "{part:?} in {output}");
    }
}

#[test]
fn f67_unreadable_config_file() {
    let setup = ConfigSetup::with_file("");
    let file = setup.config_path();
    fs::set_permissions(&file, Permissions::from_mode(0o000)).unwrap();
    let output = startup_error(&setup, &["--config", file.to_str().unwrap()]);
    let owner = format!("the file belongs to user {}", rustix::process::geteuid().as_raw());
    let runs_as = format!("runs as user {}", unprivileged_uid());
    assert_first_line_contains(
        &output,
        &[file.to_str().unwrap(), "permission denied", "needs read access", &runs_as, &owner, "mode 0000"],
    );
}

#[test]
fn an_unreadable_cluster_secret_is_reported_with_its_owner() {
    let setup = ConfigSetup::with_file(super::cluster_secret::CLUSTER_SECRET);
    fs::set_permissions(setup.config_path(), Permissions::from_mode(0o000)).unwrap();
    let file = format!("--set=cluster.secret_file={}", setup.config_path().display());
    // The data directory cannot be created either, so `serve` stops before it logs anything.
    let data = format!("--data={}/data", setup.config_path().display());
    let output = startup_error(&setup, &[&data, "--set=cluster.listen=127.0.0.1:7883", &file]);
    let line = output.lines().find(|line| line.contains("cluster.secret_file")).unwrap_or_else(|| panic!("{output}"));
    assert_first_line_contains(line, &["permission denied", "needs read access", "mode 0000"]);
}

#[test]
fn f67_unwritable_data_directory() {
    let setup = ConfigSetup::without_file();
    let data = setup.directory.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, Permissions::from_mode(0o555)).unwrap();
    let output = startup_error(&setup, &["--data", data.to_str().unwrap()]);
    let runs_as = format!("runs as user {}", unprivileged_uid());
    assert_first_line_contains(
        &output,
        &[data.to_str().unwrap(), "needs read, write and search access", &runs_as, "mode 0555"],
    );
}

#[test]
fn f67_data_directory_cannot_be_created() {
    let setup = ConfigSetup::without_file();
    let read_only = setup.directory.path().join("closed");
    fs::create_dir(&read_only).unwrap();
    fs::set_permissions(&read_only, Permissions::from_mode(0o555)).unwrap();
    let data = read_only.join("deep/data");
    let output = startup_error(&setup, &["--data", data.to_str().unwrap()]);
    let needs_access = format!("needs write and search access in {}", read_only.display());
    assert_first_line_contains(
        &output,
        &[data.to_str().unwrap(), "cannot create the directory", &needs_access, "mode 0555"],
    );
}

#[test]
fn f67_data_directory_is_a_file() {
    let setup = ConfigSetup::with_file("");
    let file = setup.config_path();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let output = startup_error(&setup, &["--data", file.to_str().unwrap()]);
    assert_first_line_contains(&output, &["node.data", "is not a directory", "mode 0644"]);
}
