//! `tests/run.sh`, on a small crate whose tests pass, fail or lack a tool.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

const SAMPLE_TESTS_SOURCE: &str = r#"
#[test]
fn passes() {}

#[test]
fn fails_only_on_its_first_attempt() {
    assert!(std::fs::File::create_new("attempted").is_err());
}

#[test]
fn lacks_a_tool() {
    // Two threads of one test can each report a tool.
    let lines = "sample lacks_a_tool (a tool)\nsample lacks_a_tool (second tool)\n";
    std::fs::write(std::env::var("NIGHTJAR_SKIPPED").unwrap(), lines).unwrap();
    panic!("missing");
}
"#;

/// Whether the script succeeds, and what it prints.
fn run_script(directory: &Path) -> (bool, String) {
    let inherited = ["PATH", "HOME", "CARGO_HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"];
    let mut command = Command::new("bash");
    command.arg(directory.join("tests/run.sh")).env_clear();
    command.envs(inherited.into_iter().filter_map(|name| Some((name, env::var_os(name)?))));
    // The environment cannot turn retries on.
    let output = command.env("NEXTEST_RETRIES", "3").output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn a_test_that_fails_once_fails_the_run_and_a_missing_tool_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
    };
    write("Cargo.toml", "[workspace]\n[package]\nname = \"sample\"\nedition = \"2024\"\n");
    write("src/lib.rs", SAMPLE_TESTS_SOURCE);
    // The scheduling rules name tests that this crate does not have.
    let config = fs::read_to_string(".config/nextest.toml").unwrap();
    write(".config/nextest.toml", config.split_once("[test-groups]").unwrap().0);
    fs::create_dir(directory.path().join("tests")).unwrap();
    fs::copy("tests/run.sh", directory.path().join("tests/run.sh")).unwrap();

    let (is_green, output) = run_script(directory.path());
    assert!(!is_green && output.contains("fails_only_on_its_first_attempt ... FAILED"), "{output}");
    assert!(output.contains("missing on this machine:\nsample lacks_a_tool (a tool)"), "{output}");
    // `cargo test` cannot tell a missing tool from a failure.
    if !output.contains("cargo-nextest is not installed") {
        assert!(output.contains("1 passed, 1 failed, 1 skipped (NIGHTJAR_SEED=0)"), "{output}");
        assert!(output.split_once("The slowest tests:").unwrap().1.contains(" s  sample passes"), "{output}");
        let (is_green, output) = run_script(directory.path());
        assert!(is_green && output.contains("2 passed, 0 failed, 1 skipped"), "{output}");
    }
}
