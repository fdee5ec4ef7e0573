//! Scheduled backups.

use crate::support::command::{nightjar, stdout_and_stderr};
use crate::support::{Broker, Disk, list_files, missing, secs, wait_until};
use crate::{run_nightjar_ok, start_restored};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{SystemTime, UNIX_EPOCH};

fn backup_status(broker: &Broker) -> Value {
    wait_until("the admin API is open", secs(10), || broker.data().join("admin.sock").exists());
    let answer = run_nightjar_ok(&[&"ctl", &"--data", &broker.data(), &"--json", &"status"]);
    serde_json::from_str::<Value>(&answer).unwrap()["backup"].clone()
}

#[test]
fn the_newest_files_are_kept() {
    let broker = Broker::with(&["backup.every=1s", "backup.keep=3"]);
    broker.v311("p").retain("a", "kept", 1);
    let directory = broker.data().join("backups");
    let names = || {
        let all = if directory.exists() { list_files(&directory) } else { Default::default() };
        let whole = all.into_iter().filter(|name| name.extension().is_some_and(|extension| extension == "backup"));
        whole.collect::<Vec<_>>()
    };
    wait_until("a backup exists", secs(30), || !names().is_empty());
    let first = names().remove(0);
    wait_until("the first backup is deleted", secs(30), || !names().contains(&first));
    // Copy the newest file immediately, because rotation will soon delete it too.
    let (newest, copy) = (directory.join(names().pop().unwrap()), broker.scratch().join("copy"));
    fs::copy(&newest, &copy).unwrap();
    assert!((1..=4).contains(&names().len()), "{:?}", names());
    let mode = |path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(copy.clone()), mode(directory.clone())), (0o600, 0o700), "a copy has the mode of the file");
    let status = backup_status(&broker);
    assert!(status["every_seconds"] == 1 && status["last_at"].is_string() && status["error"].is_null(), "{status}");
    let restored = start_restored(&copy, &[]);
    let mut reader = restored.v311("r");
    reader.subscribe("#", 0);
    reader.expect_payload("kept");
}

#[test]
fn a_failed_backup_is_reported_in_the_status_and_the_log() {
    let broker = Broker::with(&["backup.every=1h", "backup.folder=/dev/null/backups"]);
    wait_until("the backup fails", secs(30), || backup_status(&broker)["error"].is_string());
    let status = backup_status(&broker);
    assert!(status["error"].as_str().unwrap().contains("/dev/null/backups"), "{status}");
    broker.wait_log(&["ERROR", "the scheduled backup failed", "/dev/null/backups"]);
}

#[test]
fn a_backup_runs_at_its_local_time_and_not_again_after_a_restart() {
    let mut broker = Broker::prepare(&["backup.every=1d", "backup.at=00:00"]);
    let count = |broker: &Broker| list_files(&broker.data().join("backups")).len();
    // A POSIX zone may have any offset. In this one, midnight is some seconds after `now`.
    let zone_with_midnight_in = |seconds: u64| {
        let offset = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + seconds) % 86_400;
        &*format!("XXX{}:{}:{}", offset / 3_600, offset / 60 % 60, offset % 60).leak()
    };
    broker.add_variable("TZ", zone_with_midnight_in(43_200));
    broker.start_again();
    broker.wait_log(&["scheduled backup completed"]);
    broker.restart();
    wait_until("the schedule is loaded", secs(30), || backup_status(&broker)["last_at"].is_string());
    assert_eq!(count(&broker), 1, "only the first backup does not wait for its time");
    broker.add_variable("TZ", zone_with_midnight_in(3));
    broker.restart();
    wait_until("the backup runs at midnight", secs(30), || count(&broker) == 2);
}

#[test]
fn mistakes_in_a_schedule_are_reported_by_check_config() {
    let check = |settings: &str| {
        let output =
            nightjar().arg("check-config").args(settings.split(' ').flat_map(|it| ["--set", it])).output().unwrap();
        (output.status.success(), stdout_and_stderr(&output))
    };
    for (settings, is_valid, text) in [
        ("backup.at=03:30", false, "needs backup.every in whole days"),
        ("backup.at=03:30 backup.every=6h", false, "needs backup.every in whole days"),
        ("backup.at=24:00 backup.every=1d", false, "a time of day from"),
        ("backup.at=3:30 backup.every=1w", true, "no errors"),
        ("backup.at=03:30 backup.every=off", true, "no errors"),
        ("backup.every=1d backup.folder=s3://bucket/nightjar", true, "not a URL"),
        ("backup.every=1d backup.folder=/no/such/disk", true, "is not a directory"),
    ] {
        let (has_passed, output) = check(settings);
        assert!(has_passed == is_valid && output.contains(text), "{settings}: {output}");
    }
}

#[test]
fn rotation_keeps_the_backups_of_other_brokers() {
    let directory = tempfile::tempdir().unwrap();
    let settings = ["backup.every=1h", "backup.keep=1", &format!("backup.folder={}", directory.path().display())];
    for count in 1..=2 {
        let broker = Broker::with(&settings);
        broker.wait_log(&["scheduled backup completed"]);
        assert_eq!(list_files(directory.path()).len(), count);
    }
}

#[test]
fn scheduled_backups_respect_the_free_space_floor() {
    let mut broker = Broker::prepare(&["backup.every=1h", "store.free_space_floor=100MiB"]);
    let _disk = Disk::tmpfs(&broker.data(), 100).unwrap_or_else(|why| missing(&why));
    broker.start_again();
    wait_until("the backup fails", secs(30), || backup_status(&broker)["error"].is_string());
    assert!(backup_status(&broker)["last_at"].is_null() && list_files(&broker.data().join("backups")).is_empty());
    let output_text =
        String::from_utf8(crate::run_nightjar(&[&"ctl", &"--data", &broker.data(), &"status"]).stdout).unwrap();
    assert!(output_text.contains("backups: the backup would leave less than store.free_space_floor"), "{output_text}");
    broker.kill();
}
