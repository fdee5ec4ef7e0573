//! The effect of a restore or an import on the target directory and on unrelated files in it.

use crate::support::{Broker, Disk, missing, need, secs};
use crate::{back_up, run_nightjar, run_nightjar_failing, run_nightjar_ok, write_lines};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

/// A running broker with one retained message, and a backup of it.
fn broker_with_backup() -> (Broker, PathBuf) {
    let broker = Broker::start();
    broker.v311("p").retain("a", "kept", 1);
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    (broker, file)
}

#[track_caller]
fn restart_and_expect_retained(broker: &mut Broker) {
    broker.start_again();
    let mut reader = broker.v311("r");
    reader.subscribe("#", 0);
    reader.expect_payload("kept");
}

/// Lists a directory recursively.
fn list_recursively(directory: &Path) -> Vec<PathBuf> {
    let own = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = own.flat_map(|path| list_recursively(&path).into_iter().chain([path])).collect();
    all.sort();
    all
}

#[test]
fn restore_rejects_a_locked_or_non_empty_data_directory() {
    let (mut used, file) = broker_with_backup();
    run_nightjar_failing(4, &[&"store", &"restore", &file, &"--data", &used.data()]);
    used.terminate();
    assert!(
        run_nightjar_failing(1, &[&"store", &"restore", &file, &"--data", &used.data()]).contains("1 retained message")
    );
    assert!(
        run_nightjar_failing(1, &[&"store", &"restore", &file, &"--data", &used.data(), &"--dry-run"])
            .contains("1 retained")
    );
    run_nightjar_ok(&[&"store", &"restore", &file, &"--dry-run"]);
    restart_and_expect_retained(&mut used);
}

#[test]
fn restore_and_import_keep_unrelated_files() {
    let (broker, file) = broker_with_backup();
    let lines = broker.scratch().join("lines");
    write_lines(&lines, [json!({"type": "retained", "topic": "b", "payload": "x"})]);
    let names = ["cluster/n1.toml", "journal-2026.txt", "restored/a", "restoring/a", "snapshot-monday.backup"];
    let fill = |directory: &Path| {
        for path in names.map(|name| directory.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::copy(&file, path).unwrap();
        }
    };
    let foreign = broker.scratch().join("foreign");
    fill(&foreign);
    let before = list_recursively(&foreign);
    for (command, input) in [("restore", &file), ("import", &lines)] {
        assert!(
            run_nightjar_failing(1, &[&"store", &command, input, &"--data", &foreign]).contains("contains \"cluster\"")
        );
    }
    assert!(run_nightjar_failing(1, &[&"store", &"set-aside", &"--data", &foreign]).contains("not a data directory"));
    assert_eq!(list_recursively(&foreign), before);

    // The data directory of a broker that has stored nothing also accepts a restore.
    let mut unused = Broker::start();
    unused.terminate();
    fill(&unused.data());
    run_nightjar_ok(&[&"store", &"restore", &unused.data().join("snapshot-monday.backup"), &"--data", &unused.data()]);
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &unused.data()]);
    restart_and_expect_retained(&mut unused);
    assert!(names.iter().all(|name| unused.data().join(name).is_file()), "{:?}", list_recursively(&unused.data()));
}

#[test]
fn a_cluster_data_directory_is_rejected_with_the_cluster_procedure() {
    let (broker, file) = broker_with_backup();
    let (node, lines) = (broker.scratch().join("node"), broker.scratch().join("lines"));
    write_lines(&lines, [json!({"type": "session", "client_id": "c"})]);
    fs::create_dir(&node).unwrap();
    ["lock", "cluster"].into_iter().for_each(|name| fs::write(node.join(name), "").unwrap());
    assert!(run_nightjar_failing(1, &[&"store", &"restore", &file, &"--data", &node]).contains("ctl cluster replace"));
    assert!(run_nightjar_failing(1, &[&"store", &"import", &lines, &"--data", &node]).contains("start a new cluster"));
}

#[test]
fn an_interrupted_restore_or_import_is_atomic() {
    let (mut old, file) = broker_with_backup();
    let mut restored = Broker::prepare(&[]);
    let data = restored.data();
    fs::create_dir_all(data.join("restore.unfinished")).unwrap();
    restored.launch();
    assert_eq!(restored.wait_exit(secs(20)).code(), Some(1));
    assert!(restored.log().contains("a restore was interrupted"), "{}", restored.log());
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &data]);
    fs::create_dir(data.join("new-state.moving")).unwrap();
    fs::rename(data.join("sled"), data.join("new-state.moving/sled")).unwrap();
    restart_and_expect_retained(&mut restored);

    old.kill();
    fs::create_dir(old.data().join("import.unfinished")).unwrap();
    restart_and_expect_retained(&mut old);
    assert!(!old.data().join("import.unfinished").exists());
    // Simulate an interruption after the committing rename, with half of the old state deleted.
    old.v311("p").retain("a", "of the old state", 1);
    old.kill();
    let new = old.scratch().join("new");
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &new]);
    fs::rename(new, old.data().join("new-state.whole")).unwrap();
    fs::remove_dir_all(old.data().join("sled")).unwrap();
    restart_and_expect_retained(&mut old);
}

#[test]
fn a_full_disk_is_reported_and_leaves_the_data_unchanged() {
    let scratch = tempfile::tempdir().unwrap();
    let (small, lines) = (scratch.path().join("small"), scratch.path().join("lines"));
    let _disk = Disk::tmpfs(&small, 72).unwrap_or_else(|why| missing(&why));
    let retain = |n| json!({"type": "retained", "topic": format!("t/{n}"), "payload": "x".repeat(500_000)});
    write_lines(&lines, (0..1).map(retain));
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &small]);
    write_lines(&lines, (0..120).map(retain));
    let output_text = run_nightjar_failing(1, &[&"store", &"import", &lines, &"--data", &small]);
    assert!(output_text.contains("the disk is full") && output_text.lines().count() == 1, "{output_text}");
    assert!(run_nightjar_ok(&[&"store", &"export", &"--data", &small]).contains(r#""type":"end","retained":1,"#));
}

#[test]
fn files_created_as_root_belong_to_the_data_directory_owner() {
    need("root", rustix::process::geteuid().is_root());
    let (mut broker, file) = broker_with_backup();
    broker.terminate();
    let (data, lines, owner) = (broker.data(), broker.scratch().join("lines"), 4_711);
    write_lines(&lines, [json!({"type": "session", "client_id": "c"})]);
    fs::create_dir(data.join("backups")).unwrap();
    let kept = data.join("backups/monday");
    fs::rename(file, &kept).unwrap();
    let all = || list_recursively(&data).into_iter().chain([data.clone()]);
    all().for_each(|path| chown(path, Some(owner), Some(owner)).unwrap());
    let check = |arguments: &[&dyn AsRef<std::ffi::OsStr>], code| {
        let output = run_nightjar(&[&[&"store" as _][..], arguments, &[&"--data", &data]].concat());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(all().find(|path| path.metadata().unwrap().uid() != owner), None, "{output:?}");
    };
    for name in ["rollback-period", "peer-addresses"] {
        fs::write(data.join(name), "").unwrap();
    }
    check(&[&"export"], 0);
    check(&[&"import", &lines], 0);
    check(&[&"restore", &kept], 1);
    check(&[&"set-aside"], 1);
    // Follow the manual's procedure, with a backup in the directory for scheduled backups.
    check(&[&"set-aside", &"--yes"], 0);
    check(&[&"restore", &kept], 0);
    restart_and_expect_retained(&mut broker);
}
