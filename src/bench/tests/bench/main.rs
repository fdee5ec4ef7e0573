//! End-to-end tests of the benchmark, against Nightjar and against a faulty broker.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

mod faulty;

use faulty::InjectedFault;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};
use tempfile::TempDir;

const BENCH_EXECUTABLE: &str = env!("CARGO_BIN_EXE_nightjar-bench");

/// The command for one short round at a small scale, with its output in `directory`.
fn bench_command(directory: &TempDir, arguments: &[&str]) -> Command {
    let mut command = Command::new(BENCH_EXECUTABLE);
    command.args(["--rounds", "1", "--out"]).arg(directory.path()).args(arguments);
    for (option, value) in [("--scale", "0.02"), ("--seconds", "0.1"), ("--settle", "0")] {
        if !arguments.contains(&option) {
            command.args([option, value]);
        }
    }
    command
}

/// Runs the command, and returns its exit code and all output.
fn run_to_end(mut command: Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The argument of `--broker` for the Nightjar that was built with these tests.
fn nightjar_broker_argument() -> String {
    let program =
        env::var_os("NIGHTJAR_BIN").map_or(Path::new(BENCH_EXECUTABLE).with_file_name("nightjar"), PathBuf::from);
    assert!(program.is_file(), "{} is missing: run `cargo build` first", program.display());
    format!("nightjar={}", program.display())
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn each_kind_of_load_measures_nightjar() {
    let rows = "devices pairs-qos2 fan-out-qos0 shared crash retained filters idle pings-10k tls-resumed dashboard large \
                cluster-sessions";
    let (rows, directory): (Vec<&str>, _) = (rows.split(' ').collect(), TempDir::new().unwrap());
    let (code, printed) =
        run_to_end(bench_command(&directory, &[&rows[..], &["--broker", &nightjar_broker_argument()]].concat()));
    assert_eq!(code, 0, "{printed}");

    let read = |name| fs::read_to_string(directory.path().join(name)).unwrap();
    let runs = read("runs.tsv");
    for row in rows {
        let fields: Vec<&str> = runs.lines().find(|line| line.starts_with(row)).expect(row).split('\t').collect();
        let (cpu, memory): (f64, f64) = (fields[4].parse().unwrap(), fields[9].parse().unwrap());
        assert!((cpu > 0.0 || row == "idle") && memory > 1e6, "{fields:?}");
    }
    assert!(printed.starts_with(&read("results.md")) && read("cpu.svg").contains(", one node<"), "{printed}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3, "the brokers' data is removed");
}

#[test]
fn cluster_rows_count_syncs_and_time_acknowledgements() {
    let directory = TempDir::new().unwrap();
    let (code, printed) = run_to_end(bench_command(
        &directory,
        &["cluster-follower", "--seconds", "1", "--broker", &nightjar_broker_argument()],
    ));
    assert_eq!(code, 0, "{printed}");
    let runs = fs::read_to_string(directory.path().join("runs.tsv")).unwrap();
    let (head, run) = runs.trim_end().split_once('\n').unwrap();
    for column in ["syncs_each", "puback_p50_seconds", "puback_max_seconds"] {
        let (_, value) = head.split('\t').zip(run.split('\t')).find(|(name, _)| *name == column).expect(column);
        assert!(value.parse::<f64>().unwrap() > 0.0, "{runs}");
    }
}

#[test]
fn storage_rows_report_disk_space_and_do_not_fill_a_large_disk() {
    let directory = TempDir::new().unwrap();
    let (code, printed) =
        run_to_end(bench_command(&directory, &["abandoned", "refill", "--broker", &nightjar_broker_argument()]));
    assert!(code == 0 && printed.contains("| written") && printed.contains("is skipped: fills the disk"), "{printed}");
    let runs = fs::read_to_string(directory.path().join("runs.tsv")).unwrap();
    let column = runs.split('\t').position(|name| name == "disk_bytes").unwrap();
    let disk: f64 = runs.lines().last().unwrap().split('\t').nth(column).unwrap().parse().unwrap();
    assert!(disk > 4e6, "{runs}");
}

#[test]
fn deferred_work_counts_towards_cpu_but_not_towards_the_rate() {
    let directory = TempDir::new().unwrap();
    let recipe = directory.path().join("busy.sh");
    fs::write(&recipe, format!("while :; do :; done &\n{}", include_str!("../../recipes/nightjar.sh"))).unwrap();
    let broker = nightjar_broker_argument().replacen("nightjar", recipe.to_str().unwrap(), 1);
    let started_at = Instant::now();
    let (code, printed) = run_to_end(bench_command(&directory, &["retained", "--settle", "3", "--broker", &broker]));
    assert_eq!(code, 0, "{printed}");

    let runs = fs::read_to_string(directory.path().join("runs.tsv")).unwrap();
    let fields: Vec<&str> = runs.lines().nth(1).unwrap().split('\t').collect();
    let (cpu_each, took): (f64, f64) = (fields[4].parse().unwrap(), fields[6].parse().unwrap());
    assert!(
        cpu_each * faulty::RETAINED_TOPIC_COUNT as f64 > 0.2 && took + 3.0 < started_at.elapsed().as_secs_f64(),
        "{runs}"
    );
}

/// The values in one column of `runs.tsv`, without the empty ones.
fn read_tsv_column(directory: &TempDir, name: &str) -> Vec<f64> {
    let runs = fs::read_to_string(directory.path().join("runs.tsv")).unwrap();
    let index = runs.lines().next().unwrap().split('\t').position(|head| head == name).expect(name);
    runs.lines().filter_map(|line| line.split('\t').nth(index)?.parse().ok()).collect()
}

#[test]
fn instructions_are_counted_for_each_interval() {
    let directory = TempDir::new().unwrap();
    let (code, printed) =
        run_to_end(bench_command(&directory, &["crash", "--instructions", "--broker", &nightjar_broker_argument()]));
    assert!(code == 0 && printed.contains("| instructions | ratio |"), "{printed}");
    if printed.contains("is skipped: needs Valgrind") {
        nightjar_test_support::missing("Valgrind and strace");
    }
    let counts = read_tsv_column(&directory, "instructions_each");
    assert!(counts.len() == 3 && counts.iter().all(|&count| count > 100.0), "{printed}");
    assert!(read_tsv_column(&directory, "cpu_seconds_each").is_empty());
}

#[test]
fn rows_that_cannot_count_instructions_are_skipped() {
    let directory = TempDir::new().unwrap();
    let running = format!("mqtt://{}", faulty::start(InjectedFault::None));
    let mut command = bench_command(&directory, &["idle", "cluster-light", "--instructions"]);
    command.args(["--broker", &nightjar_broker_argument(), "--broker", &running]).env("PATH", directory.path());
    let (code, printed) = run_to_end(command);
    for reason in ["needs Valgrind", "does not support cluster", "must start the broker"] {
        assert!(code == 0 && printed.contains(reason), "{reason}: {printed}");
    }
}

/// Runs one benchmark against Nightjar at the smallest scale, and returns the output directory.
fn run_at_smallest_scale(row: &str) -> TempDir {
    let directory = TempDir::new().unwrap();
    let (code, printed) =
        run_to_end(bench_command(&directory, &[row, "--scale", "0.001", "--broker", &nightjar_broker_argument()]));
    assert!(code == 0 && !printed.contains("void"), "{printed}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3, "the brokers' data is removed");
    directory
}

#[test]
fn a_broadcast_times_other_publishers() {
    let directory = run_at_smallest_scale("broadcast");
    assert_eq!(read_tsv_column(&directory, "count"), [200.0; 2]);
    assert_eq!(read_tsv_column(&directory, "puback_max_seconds").len(), 1);
    assert_eq!(read_tsv_column(&directory, "failed_readiness_checks"), [0.0]);
}

#[test]
fn a_replaced_node_delivers_the_broadcast() {
    let directory = run_at_smallest_scale("cluster-fleet");
    assert_eq!(read_tsv_column(&directory, "count"), [1_000.0; 3]);
    assert_eq!(read_tsv_column(&directory, "puback_max_seconds").len(), 2);
}

#[test]
fn restarts_report_their_reads() {
    let reads = read_tsv_column(&run_at_smallest_scale("backlog-restarts"), "read_bytes_each");
    assert!(reads.len() == 2 && reads[0] > 300.0, "{reads:?}");
}

#[test]
fn a_replaced_node_delivers_the_backlog() {
    assert_eq!(read_tsv_column(&run_at_smallest_scale("cluster-snapshot"), "count"), [500.0]);
}

#[test]
fn firmware_downloads_report_journal_writes() {
    assert!(read_tsv_column(&run_at_smallest_scale("cluster-firmware"), "written_bytes_each").pop().unwrap() > 0.0);
}

#[test]
fn a_bridge_delivers_its_backlog_after_a_kill() {
    let directory = run_at_smallest_scale("weekend");
    assert_eq!(read_tsv_column(&directory, "count"), [20_000.0; 3]);
    assert!(read_tsv_column(&directory, "memory_bytes")[2] > 1e6);
}

/// Runs the benchmark program against the broker at `address`. Returns its exit code and output.
fn run_against_broker(address: SocketAddr, arguments: &[&str]) -> (i32, String) {
    run_to_end(bench_command(
        &TempDir::new().unwrap(),
        &[arguments, &["--broker", &format!("mqtt://{address}")]].concat(),
    ))
}

fn assert_invalid_run((code, printed): (i32, String), why: &str) {
    assert!(code == 1 && printed.contains("| void") && printed.contains(why), "{why}: {printed}");
}

#[test]
fn a_correct_broker_has_a_valid_result() {
    for (address, row) in [
        (faulty::start(InjectedFault::None), "pairs-qos0"),
        (faulty::start(InjectedFault::None), "steady"),
        (faulty::start_retaining_broker(&[0x31]), "retained"),
    ] {
        let (code, printed) = run_against_broker(address, &[row]);
        assert!(code == 0 && !printed.contains("void"), "{printed}");
    }
}

#[test]
fn one_fault_invalidates_the_row() {
    for (fault, row, why) in [
        (InjectedFault::Lose, "pairs-qos0", "1 lost, 0 repeated, 0 out of order"),
        (InjectedFault::Repeat, "pairs-qos0", "0 lost, 1 repeated, 0 out of order"),
        (InjectedFault::Reorder, "pairs-qos0", "0 lost, 0 repeated, 1 out of order"),
        (InjectedFault::Lengthen, "pairs-qos0", "a message arrived damaged"),
        (InjectedFault::FlipLastBit, "pairs-qos0", "a message arrived damaged"),
        (InjectedFault::ChangeTopic, "pairs-qos0", "a message arrived damaged"),
        (InjectedFault::LowerQos, "pairs-qos1", "changed the QoS"),
    ] {
        assert_invalid_run(run_against_broker(faulty::start(fault), &[row]), why);
    }
}

#[test]
fn duplicates_do_not_prolong_the_wait_for_a_lost_message() {
    assert_invalid_run(run_against_broker(faulty::start(InjectedFault::LoseAndResend), &["steady"]), "1 lost");
}

#[test]
fn a_broker_that_falls_behind_a_rate_is_void() {
    assert_invalid_run(
        run_against_broker(faulty::start(InjectedFault::SlowDown), &["steady", "--seconds", "0.5"]),
        "does not keep up",
    );
}

#[test]
fn retained_messages_must_arrive_once_with_the_retain_flag() {
    assert_invalid_run(
        run_against_broker(faulty::start_retaining_broker(&[0x31, 0x31]), &["retained"]),
        "of 2000 messages, 0 lost",
    );
    assert_invalid_run(run_against_broker(faulty::start_retaining_broker(&[0x30]), &["retained"]), "the flag RETAIN");
}

#[test]
fn an_external_broker_must_respond_and_match_the_given_pid() {
    let directory = TempDir::new().unwrap();
    let with = |id: u32| {
        run_to_end(bench_command(
            &directory,
            &["idle", "--broker", &format!("mqtt://{}={id}", faulty::start(InjectedFault::None))],
        ))
    };
    assert_eq!(with(std::process::id()).0, 0);

    let mut other = Command::new("sleep").arg("60").spawn().unwrap();
    let (code, printed) = with(other.id());
    other.kill().and_then(|()| other.wait()).unwrap();
    assert!(code == 2 && printed.contains("does not listen on port"), "{printed}");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || drop(listener.accept()));
    let (code, printed) = run_against_broker(address, &["idle"]);
    assert!(code == 2 && printed.contains("closed a connection"), "{printed}");
}

#[test]
fn a_missing_program_override_is_an_error() {
    let directory = TempDir::new().unwrap();
    let mut command = bench_command(&directory, &["idle"]);
    command.env("NIGHTJAR_BIN", directory.path().join("missing"));
    let (code, printed) = run_to_end(command);
    assert!(code == 2 && printed.contains("NIGHTJAR_BIN: no executable"), "{printed}");
}

#[test]
fn results_list_setting_overrides_and_mask_secrets() {
    let directory = TempDir::new().unwrap();
    let mut command = bench_command(&directory, &["steady", "--growth", "--broker", &nightjar_broker_argument()]);
    command.env("NIGHTJAR_NODE__WORKERS", "1").env("NIGHTJAR_ADMIN__TOKEN", "sixteen-characters-or-more");
    let (code, printed) = run_to_end(command);
    assert!(code == 0 && printed.contains("`NIGHTJAR_NODE__WORKERS=1`") && !printed.contains("sixteen"), "{printed}");
    assert!(printed.contains("80 messages/s; ten times: 10 pairs, QoS 1, 64 B, 80 messages/s"), "{printed}");
}

#[test]
fn recipes_may_have_crlf_line_endings_and_special_characters() {
    let directory = TempDir::new().unwrap();
    let recipe = directory.path().join("a=b.sh");
    fs::write(&recipe, "# name: a\tb\r\n\r\necho '<b>'\r\n").unwrap();
    let recipe = recipe.to_str().unwrap();
    let (_, printed) = run_to_end(bench_command(&directory, &["idle", "--broker", recipe, "--broker", recipe]));
    assert!(printed.contains("a b (b.sh) (2) is void: the broker has ended: \\<b>\n"), "{printed}");
}

#[test]
fn the_output_of_a_failed_recipe_is_reported() {
    let directory = TempDir::new().unwrap();
    let recipe = directory.path().join("broken.sh");
    fs::write(&recipe, "# name: broken\necho no such option >&2\n").unwrap();
    let (code, printed) =
        run_to_end(bench_command(&directory, &["idle", "tls-full", "--broker", recipe.to_str().unwrap()]));
    assert!(code == 1 && printed.contains("broken is void: the broker has ended: no such option"), "{printed}");
    assert!(printed.contains("broken is skipped: needs a recipe with the setup `tls`"), "{printed}");
}

#[test]
fn a_broker_does_not_outlive_a_benchmark_that_is_killed() {
    let directory = TempDir::new().unwrap();
    let (recipe, id) = (directory.path().join("slow.sh"), directory.path().join("id"));
    fs::write(&recipe, format!("sleep 1\necho $$ >'{}'\nexec sleep 60\n", id.display())).unwrap();
    let mut command = bench_command(&directory, &["idle", "--broker", recipe.to_str().unwrap()]);
    let mut running = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the recipe runs", || fs::read_to_string(&id).is_ok_and(|id| id.ends_with('\n')));
    running.kill().and_then(|()| running.wait()).unwrap();

    // `/proc/PID/exe` disappears when a process exits, even before it is reaped.
    let program = format!("/proc/{}/exe", fs::read_to_string(&id).unwrap().trim());
    wait_until("the broker ends", || !Path::new(&program).exists());
    wait_until("its data is removed", || fs::read_dir(directory.path()).unwrap().count() == 2);
}
