//! The parts of `.ci/run`. A stand-in for make prints the targets instead of running them.

use crate::support::command::{run_ok, run_with_code};
use std::fs;
use std::process::Command;

fn ci_command(arguments: &[&str]) -> Command {
    let script =
        r#"make() { echo "$1${PARTITION:+:$PARTITION}"; }; cargo() { :; }; export -f make cargo; .ci/run "$@""#;
    let mut command = Command::new("bash");
    command.args(["-c", script, "bash"]).args(arguments);
    command
}

fn printed_lines(arguments: &[&str]) -> Vec<String> {
    run_ok(&mut ci_command(arguments)).lines().filter(|line| !line.starts_with("---")).map(str::to_owned).collect()
}

#[test]
fn the_parallel_jobs_run_every_documented_target() {
    let all = printed_lines(&[]).join(" ");
    assert!(fs::read_to_string("CONTRIBUTING.md").unwrap().contains(&format!("It runs `make {all}`")), "{all}");
    let parallel: Vec<_> = printed_lines(&["--jobs"]).iter().flat_map(|job| printed_lines(&[job])).collect();
    let partitions = "test-extended:1/3 test-extended:2/3 test-extended:3/3";
    assert_eq!(parallel.join(" "), all.replace("test-extended", partitions));
}

#[test]
fn an_unknown_part_fails() {
    for arguments in [&["none"][..], &["extended:"], &["core", "kafka"]] {
        run_with_code(&mut ci_command(arguments), 2);
    }
}
