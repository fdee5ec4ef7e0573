//! A disk that is short of space or full: backups yield, the alert explains, and the operator can free space.

use crate::incompressible_bytes;
use crate::support::burst::{offline_subscriber, publish_all};
use crate::support::cluster::Cluster;
use crate::support::command::{nightjar, stdout_and_stderr};
use crate::support::{Broker, Connect, Disk, Publish, list_files, missing, ms, secs, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = secs(120);
const PLANT_STREAM: &str = r#"streams.plant.topics=["plant/#"]"#;
const MESSAGE_BYTES: usize = 100_000;
const BUDGET_WARNING: &str = "the configured budgets cannot fit the disk";

fn mount(broker: &Broker, mebibytes: u64) -> Disk {
    Disk::tmpfs(&broker.data(), mebibytes).unwrap_or_else(|reason| missing(&reason))
}

fn start_on_tmpfs(mebibytes: u64, settings: &[&str]) -> (Broker, Disk) {
    let mut broker = Broker::prepare(settings);
    let disk = mount(&broker, mebibytes);
    broker.start_again();
    (broker, disk)
}

fn free_mib(broker: &Broker) -> u64 {
    let space = rustix::fs::statvfs(broker.data()).unwrap();
    (space.f_bavail * space.f_frsize) >> 20
}

/// Another program takes all but `leave_mib` of the free space.
fn occupy(broker: &Broker, leave_mib: u64) -> PathBuf {
    let path = broker.data().join("another program");
    // The broker may allocate space between the measurement and the allocation.
    wait_until("the space is taken", TIMEOUT, || {
        let file = File::create(&path).unwrap();
        let bytes = (free_mib(broker) - leave_mib) << 20;
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes).is_ok()
    });
    path
}

/// A message with a unique payload, because the broker stores equal payloads only once.
fn message(topic: &str) -> Publish {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    Publish::new(topic, NUMBER.fetch_add(1, Ordering::Relaxed).to_le_bytes().repeat(MESSAGE_BYTES / 8))
}

fn publish_mb(broker: &Broker, topic: &str, megabytes: usize) {
    let mut publisher = broker.v5("publisher");
    for _ in 0..megabytes {
        publish_all(&mut publisher, (0..10).map(|_| message(topic)));
    }
}

fn receive_mb(broker: &Broker, reader: &Connect, megabytes: usize) {
    let mut reader = reader.open(broker);
    (0..10 * megabytes).for_each(|_| assert_eq!(reader.expect_publish().payload.len(), MESSAGE_BYTES));
}

fn plant(broker: &Broker, field: &str) -> u64 {
    broker.ctl_json(&["stream", "show", "plant"])[field].as_u64().unwrap()
}

fn is_short(broker: &Broker) -> bool {
    broker.ctl_json(&["store"])["is_disk_short"] == true
}

/// Waits for the alert about a short disk.
fn wait_for_disk_alert(broker: &Broker) -> Value {
    let mut found = None;
    wait_until("the disk alert is active", TIMEOUT, || {
        let answer = broker.ctl_json(&["alerts"]);
        let alerts = answer["alerts"].as_array().cloned().unwrap_or_default();
        found = alerts.into_iter().find(|alert| alert["text"].as_str().unwrap().contains("stop growing"));
        found.is_some()
    });
    found.unwrap()
}

fn run_command_of(alert: &Value, broker: &Broker) {
    broker.ctl(&alert["command"].as_str().unwrap().split(' ').skip(2).collect::<Vec<_>>());
}

fn backups(broker: &Broker) -> Vec<PathBuf> {
    let directory = broker.data().join("backups");
    let files = if directory.exists() { list_files(&directory) } else { Default::default() };
    files.into_iter().filter(|name| name.extension().is_some_and(|extension| extension == "backup")).collect()
}

#[test]
fn space_can_be_freed_after_another_program_has_filled_the_disk() {
    let (mut broker, disk) = start_on_tmpfs(1024, &[]);
    broker.ctl(&["stream", "set", "plant", "--topic", "plant/#", "--max-bytes", "250MiB"]);
    let reader = offline_subscriber(&broker, "reader", "jobs");
    for _ in 0..10 {
        publish_mb(&broker, "plant/a", 20);
        publish_mb(&broker, "jobs", 2);
    }
    broker.checkpoint();
    fs::create_dir(broker.data().join("damaged")).unwrap();
    fs::write(broker.data().join("damaged/db"), vec![1; 3 << 20]).unwrap();
    disk.fill();
    let alert = wait_for_disk_alert(&broker);
    for part in ["In use: other programs", "streams 19", "queues and other live data", "journal", "quarantine 3 MiB"] {
        assert!(alert["text"].as_str().unwrap().contains(part), "{part}: {alert}");
    }
    assert!(alert["next"].as_str().unwrap().contains("nightjar ctl stream trim plant --yes"), "{alert}");
    assert_eq!(plant(&broker, "messages"), 2_000);

    disk.fill();
    broker.ctl(&["stream", "set", "plant", "--max-bytes", "1MiB"]);
    broker.ctl(&["stream", "trim", "plant", "--yes"]);
    run_command_of(&alert, &broker);
    assert!(free_mib(&broker) > 150, "{} MiB\n{}", free_mib(&broker), broker.log());
    broker.crash();
    receive_mb(&broker, &reader, 20);
}

#[test]
fn a_trim_frees_space_although_a_backlog_awaits_its_checkpoint() {
    let (mut broker, disk) = start_on_tmpfs(512, &[]);
    broker.ctl(&["stream", "set", "plant", "--topic", "plant/#", "--max-bytes", "100MiB"]);
    let reader = offline_subscriber(&broker, "reader", "jobs");
    publish_mb(&broker, "plant/a", 60);
    // The checkpoint creates the reserve. The restart shortens the journal, which would cause another checkpoint.
    broker.checkpoint();
    broker.restart();
    publish_mb(&broker, "jobs", 12);
    disk.fill();
    broker.ctl(&["stream", "set", "plant", "--max-bytes", "5MiB"]);
    broker.ctl(&["stream", "trim", "plant", "--yes"]);
    broker.ctl(&["store", "compact"]);
    assert!(free_mib(&broker) > 60, "{} MiB\n{}", free_mib(&broker), broker.log());
    broker.crash();
    receive_mb(&broker, &reader, 12);
}

#[test]
fn clients_and_deletions_continue_when_another_program_takes_the_released_reserve_too() {
    let (mut broker, disk) = start_on_tmpfs(512, &[]);
    broker.ctl(&["stream", "set", "plant", "--topic", "plant/#", "--max-bytes", "100MiB"]);
    let reader = offline_subscriber(&broker, "reader", "jobs");
    // With this much live data, no compaction starts, which would release the whole reserve.
    publish_mb(&broker, "plant/a", 90);
    publish_mb(&broker, "jobs", 12);
    broker.checkpoint();
    broker.restart();
    // These subscriptions need more than the journal's own reserve and its spare segments.
    let (mut client, filter) = (Connect::v5("client").persistent().expiry(60).open(&broker), "x".repeat(30_000));
    for _ in 0..150 {
        disk.fill();
        assert_eq!(client.subscribe(&filter, 1), 1);
        assert_eq!(client.unsubscribe(&filter), 0);
    }
    receive_mb(&broker, &reader, 12);
    broker.ctl(&["stream", "remove", "plant", "--yes"]);
    broker.ctl(&["store", "compact"]);
    assert!(free_mib(&broker) > 60, "{} MiB\n{}", free_mib(&broker), broker.log());
    broker.kill();
}

#[test]
fn an_erasure_on_a_full_disk_blocks_no_publisher() {
    let (mut broker, _disk) = start_on_tmpfs(256, &[PLANT_STREAM]);
    let message = |number| Publish::new(&format!("plant/{}", number % 5), incompressible_bytes(number, 4_000));
    publish_all(&mut broker.v5("publisher"), (0..4_000).map(message));
    broker.restart();
    let other = occupy(&broker, 3);
    let output = broker.ctl_command(&["erase", "plant/3", "--yes"]).output().unwrap();
    assert!(!output.status.success() && stdout_and_stderr(&output).contains("disk is full"));
    fs::remove_file(other).unwrap();
    occupy(&broker, 40);
    assert_eq!(broker.v5("publisher").publish("elsewhere", "message", 1), 0x10);
    wait_until("checkpoints are not paused", TIMEOUT, || {
        let log = broker.log();
        log.matches("checkpoints are paused").count() == log.matches("checkpoints resume").count()
    });
    broker.ctl(&["erase", "plant/3", "--yes"]);
    assert_eq!(broker.ctl_json(&["erase", "plant/3", "--dry-run"])["streams"], serde_json::json!({}));
    assert_eq!(broker.v5("publisher").retain("elsewhere", "message", 1), 0);
}

#[test]
fn a_stream_that_fills_the_disk_does_not_block_queues_and_can_be_trimmed() {
    let (mut broker, disk) = start_on_tmpfs(512, &[]);
    broker.ctl(&["stream", "set", "plant", "--topic", "plant/#"]);
    let reader = offline_subscriber(&broker, "reader", "jobs");
    // The stream receives more than the disk can hold, in steps that are slow enough for the periodic checks.
    for _ in 0..60 {
        publish_mb(&broker, "plant/a", 10);
        std::thread::sleep(ms(500));
        publish_all(&mut broker.v5("p"), (0..2).map(|_| message("jobs")));
    }
    assert!((100 << 20..200 << 20).contains(&plant(&broker, "bytes")), "{}", broker.ctl(&["store"]));
    let alert = wait_for_disk_alert(&broker);
    assert!(alert["next"].as_str().unwrap().starts_with("Lower max_bytes of the stream plant"), "{alert}");

    broker.checkpoint();
    disk.fill();
    broker.ctl(&["stream", "remove", "plant", "--yes"]);
    run_command_of(&alert, &broker);
    assert!(free_mib(&broker) > 150, "{} MiB\n{}", free_mib(&broker), broker.log());
    broker.crash();
    receive_mb(&broker, &reader, 12);
}

#[test]
fn older_backups_yield_to_the_stream_and_the_newest_stays() {
    let settings = [PLANT_STREAM, "backup.every=1s", "backup.keep=100", "store.free_space_floor=64MiB"];
    let (mut broker, disk) = start_on_tmpfs(300, &settings);
    publish_mb(&broker, "plant/a", 20);
    broker.wait_log(&["scheduled backup completed"]);
    wait_until("a backup is deleted", TIMEOUT, || broker.log().contains("scheduled backup deleted"));
    let completed = |broker: &Broker| broker.log().matches("scheduled backup completed").count();
    let before = completed(&broker);
    publish_mb(&broker, "plant/a", 5);
    wait_until("backups continue", TIMEOUT, || completed(&broker) > before + 2);
    assert_eq!(plant(&broker, "messages"), 250);
    assert!(!broker.log().contains("the disk is short of space: `"), "{}", broker.log());

    wait_until("only one backup is left on the full disk", TIMEOUT, || {
        disk.fill();
        is_short(&broker) && broker.log().contains("the scheduled backup failed") && backups(&broker).len() == 1
    });
    let mut restore = nightjar();
    restore.args(["store", "restore", "--dry-run"]).arg(broker.data().join("backups").join(&backups(&broker)[0]));
    let output = restore.arg("--data").arg(broker.scratch().join("restored")).output().unwrap();
    assert!(output.status.success(), "{}", stdout_and_stderr(&output));
    broker.kill();
}

#[test]
fn a_compaction_does_not_make_the_disk_short() {
    let (mut broker, _disk) = start_on_tmpfs(1024, &[PLANT_STREAM]);
    publish_mb(&broker, "plant/a", 100);
    broker.checkpoint();
    // This leaves the disk a little above the point at which it is short.
    occupy(&broker, 400);
    (0..3).for_each(|_| drop(broker.ctl(&["store", "compact"])));
    assert!(!broker.log().contains("the disk is short of space"), "{}", broker.log());
    broker.kill();
}

#[test]
fn budgets_that_cannot_fit_the_disk_cause_a_warning() {
    let broker = Broker::prepare_with_config("", &[]);
    let _disk = mount(&broker, 1024);
    let base =
        format!("[node]\ndata = {:?}\n[listeners.main]\naddress = '127.0.0.1:0'\nanonymous = true\n", broker.data());
    let stream = "[streams.plant]\ntopics = ['plant/#']\nmax_bytes = '100MiB'\n";
    for (settings, warns) in [
        (String::new(), false),
        ("[backup]\nevery = '1d'\n[session]\nqueue_bytes = 'unlimited'".to_owned(), false),
        (stream.to_owned(), false),
        (format!("{stream}[backup]\nevery = '1d'"), true),
        ("[streams.plant]\ntopics = ['plant/#']".to_owned(), true),
        ("[limits]\ndead_letter_bytes = '1GiB'".to_owned(), true),
        ("[limits]\nqueued_bytes_total = '1GiB'".to_owned(), true),
    ] {
        broker.configure(&format!("{base}{settings}\n"));
        let output = nightjar().args(["check-config", "--config"]).arg(broker.config_path()).output().unwrap();
        let text = stdout_and_stderr(&output);
        assert!(output.status.success() && text.contains(BUDGET_WARNING) == warns, "{settings}: {text}");
    }
}

#[test]
fn a_stream_created_at_run_time_counts_towards_the_budgets() {
    let (mut broker, _disk) = start_on_tmpfs(1024, &[]);
    let set = |size| broker.ctl_text(&["stream", "set", "a", "--topic", "a", "--max-bytes", size]);
    assert!(!set("100MiB").contains(BUDGET_WARNING) && !broker.log().contains(BUDGET_WARNING));
    assert!(set("2GiB").contains("max_bytes of streams 2048 MiB"));
    broker.wait_log(&["WARN", BUDGET_WARNING]);
    assert!(broker.ctl_text(&["reload"]).contains(BUDGET_WARNING));
    broker.kill();
    let before = broker.log().len();
    broker.start_again();
    wait_until("the start warns", TIMEOUT, || broker.log()[before..].contains(BUDGET_WARNING));
    broker.kill();
}

#[test]
fn a_node_with_a_full_disk_falls_behind_and_catches_up() {
    // The small journal makes the node catch up from a snapshot.
    let settings = [PLANT_STREAM, "store.journal_budget=16MiB", "store.segment_size=2MiB"];
    for leave_mib in [0, 60] {
        let mut cluster = Cluster::prepare_with_settings(3, &settings);
        let _disk = mount(&cluster[2], 1024);
        cluster = cluster.start_all();
        cluster.wait_for_voters();
        publish_mb(&cluster[0], "plant/a", 2);
        let other = occupy(&cluster[2], leave_mib);
        assert_eq!(wait_for_disk_alert(&cluster[0])["node"], cluster.status(2)["name"]);
        publish_mb(&cluster[0], "plant/a", 200);
        assert_eq!(plant(&cluster[0], "messages"), 2_020);
        assert!(cluster.is_running(2), "{}", cluster[2].log());
        fs::remove_file(other).unwrap();
        wait_until("the node catches up", TIMEOUT, || cluster.is_ready(2) && plant(&cluster[2], "messages") == 2_020);
        (0..3).for_each(|node| cluster.kill(node));
    }
}

#[test]
fn a_node_is_replaced_on_a_disk_that_cannot_hold_its_snapshot_three_times() {
    let journal = ["store.journal_budget=16MiB", "store.segment_size=2MiB", "store.checkpoint_size=8MiB"];
    let settings = [&journal[..], &[PLANT_STREAM, "store.free_space_floor=16MiB"]].concat();
    let mut cluster = Cluster::prepare_with_settings(3, &settings).start_all();
    cluster.wait_for_voters();
    publish_mb(&cluster[0], "plant/a", 100);
    cluster.kill(2);
    // The new disk hides the node's data.
    let _disk = mount(&cluster[2], 220);
    wait_until("the node can be replaced", TIMEOUT, || {
        cluster.ctl_output(0, &["cluster", "replace", "n3"]).status.success()
    });
    cluster.launch(2);
    wait_until("the new node has the stream", TIMEOUT, || {
        cluster.is_ready(2) && plant(&cluster[2], "messages") == 1_000
    });
    assert_eq!(plant(&cluster[0], "messages"), 1_000);
    (0..3).for_each(|node| cluster.kill(node));
}
