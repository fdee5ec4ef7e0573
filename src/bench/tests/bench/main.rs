//! The benchmark as its users run it: against Nightjar, and against a broker that makes mistakes.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

mod faulty;

use faulty::Mistake;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};
use tempfile::TempDir;

const BENCH: &str = env!("CARGO_BIN_EXE_nightjar-bench");

/// One short round at a small size, with its files in `folder`.
fn bench(folder: &TempDir, arguments: &[&str]) -> Command {
    let mut command = Command::new(BENCH);
    command.args(["--rounds", "1", "--seconds", "0.1", "--scale", "0.02", "--out"]).arg(folder.path()).args(arguments);
    command
}

/// The exit code, and all that was printed.
fn finish(mut command: Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The argument of `--broker` for the Nightjar that was built with these tests.
fn nightjar() -> String {
    let program = env::var_os("NIGHTJAR_BIN").map_or(Path::new(BENCH).with_file_name("nightjar"), PathBuf::from);
    assert!(program.is_file(), "{} is missing: run `cargo build` first", program.display());
    format!("nightjar={}", program.display())
}

fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < Duration::from_secs(20), "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn each_kind_of_load_measures_nightjar() {
    let rows = "devices pairs-qos2 fan-out-qos0 shared crash retained filters idle pings-10k tls-resumed dashboard large \
                cluster-sessions";
    let (rows, folder): (Vec<&str>, _) = (rows.split(' ').collect(), TempDir::new().unwrap());
    let (code, printed) = finish(bench(&folder, &[&rows[..], &["--broker", &nightjar()]].concat()));
    assert_eq!(code, 0, "{printed}");

    let read = |name| fs::read_to_string(folder.path().join(name)).unwrap();
    let runs = read("runs.tsv");
    for row in rows {
        let fields: Vec<&str> = runs.lines().find(|line| line.starts_with(row)).expect(row).split('\t').collect();
        let (cpu, memory): (f64, f64) = (fields[4].parse().unwrap(), fields[9].parse().unwrap());
        assert!((cpu > 0.0 || row == "idle") && memory > 1e6, "{fields:?}");
    }
    assert!(printed.starts_with(&read("results.md")) && read("cpu.svg").contains(", one node<"), "{printed}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3, "the brokers' data is removed");
}

/// Runs one pair at QoS 0 against a broker that makes this mistake once.
fn against(mistake: Mistake) -> (i32, String) {
    let broker = format!("mqtt://{}", faulty::start(mistake));
    finish(bench(&TempDir::new().unwrap(), &["pairs-qos0", "--broker", &broker]))
}

#[test]
fn a_broker_without_mistakes_has_a_result() {
    let (code, printed) = against(Mistake::None);
    assert!(code == 0 && !printed.contains("void"), "{printed}");
}

#[test]
fn one_mistake_voids_the_row() {
    for (mistake, why) in [
        (Mistake::Lose, "1 lost, 0 repeated, 0 out of order"),
        (Mistake::Repeat, "0 lost, 1 repeated, 0 out of order"),
        (Mistake::Reorder, "0 lost, 0 repeated, 1 out of order"),
        (Mistake::Damage, "a message arrived damaged"),
    ] {
        let (code, printed) = against(mistake);
        assert!(code == 1 && printed.contains("| void") && printed.contains(why), "{printed}");
    }
}

#[test]
fn a_recipe_that_fails_is_quoted() {
    let folder = TempDir::new().unwrap();
    let recipe = folder.path().join("broken.sh");
    fs::write(&recipe, "# name: broken\necho no such option >&2\n").unwrap();
    let (code, printed) = finish(bench(&folder, &["idle", "tls-full", "--broker", recipe.to_str().unwrap()]));
    assert!(code == 1 && printed.contains("broken is void: the broker has ended: no such option"), "{printed}");
    assert!(printed.contains("broken is skipped: needs a recipe with the setup `tls`"), "{printed}");
}

#[test]
fn a_broker_does_not_outlive_a_benchmark_that_is_killed() {
    let folder = TempDir::new().unwrap();
    let (recipe, id) = (folder.path().join("slow.sh"), folder.path().join("id"));
    fs::write(&recipe, format!("sleep 1\necho $$ >'{}'\nexec sleep 60\n", id.display())).unwrap();
    let mut command = bench(&folder, &["idle", "--broker", recipe.to_str().unwrap()]);
    let mut running = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the recipe runs", || fs::read_to_string(&id).is_ok_and(|id| id.ends_with('\n')));
    running.kill().and_then(|()| running.wait()).unwrap();

    // A process that has ended has no program, even if nobody has reaped it.
    let program = format!("/proc/{}/exe", fs::read_to_string(&id).unwrap().trim());
    wait_until("the broker ends", || !Path::new(&program).exists());
    wait_until("its data is removed", || fs::read_dir(folder.path()).unwrap().count() == 2);
}
