//! Records the commit that `nightjar --version` prints.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=NIGHTJAR_COMMIT");
    println!("cargo::rerun-if-changed=src");
    // Only release builds track the Git reflog. Otherwise every commit would rebuild all integration tests.
    if env::var("PROFILE").is_ok_and(|profile| profile == "release")
        && let Some(reflog) = git(&["rev-parse", "--git-path", "logs/HEAD"])
    {
        println!("cargo::rerun-if-changed={reflog}");
    }
    let given = env::var("NIGHTJAR_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| git(&["rev-parse", "--short=8", "HEAD"]));
    println!("cargo::rustc-env=NIGHTJAR_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

fn git(arguments: &[&str]) -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    if !Path::new(".git").exists() {
        return None;
    }
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
