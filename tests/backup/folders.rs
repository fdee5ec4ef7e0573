//! What a restore and an import do to the folder that they are given, and to whatever else is in it.

use crate::support::{Broker, Disk, missing, need, secs};
use crate::{back_up, done, failed, run, write_lines};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

/// A running broker with one retained message, and a backup of it.
fn backed_up() -> (Broker, PathBuf) {
    let broker = Broker::start();
    broker.v311("p").retain("a", "kept", 1);
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    (broker, file)
}

#[track_caller]
fn expect_kept(broker: &mut Broker) {
    broker.start_again();
    let mut reader = broker.v311("r");
    reader.subscribe("#", 0);
    reader.expect_payload("kept");
}

/// Everything below a folder.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let own = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = own.flat_map(|path| entries(&path).into_iter().chain([path])).collect();
    all.sort();
    all
}

#[test]
fn a_folder_that_is_used_is_not_touched() {
    let (mut used, file) = backed_up();
    failed(4, &[&"store", &"restore", &file, &"--data", &used.data()]);
    used.terminate();
    assert!(failed(1, &[&"store", &"restore", &file, &"--data", &used.data()]).contains("1 retained message"));
    assert!(failed(1, &[&"store", &"restore", &file, &"--data", &used.data(), &"--dry-run"]).contains("1 retained"));
    done(&[&"store", &"restore", &file, &"--dry-run"]);
    expect_kept(&mut used);
}

#[test]
fn no_file_of_somebody_else_is_removed() {
    let (broker, file) = backed_up();
    let lines = broker.scratch().join("lines");
    write_lines(&lines, [json!({"type": "retained", "topic": "b", "payload": "x"})]);
    let names = ["cluster/n1.toml", "journal-2026.txt", "restored/a", "restoring/a", "snapshot-monday.backup"];
    let fill = |folder: &Path| {
        for path in names.map(|name| folder.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::copy(&file, path).unwrap();
        }
    };
    let foreign = broker.scratch().join("foreign");
    fill(&foreign);
    let before = entries(&foreign);
    for (command, input) in [("restore", &file), ("import", &lines)] {
        assert!(failed(1, &[&"store", &command, input, &"--data", &foreign]).contains("contains \"cluster\""));
    }
    assert!(failed(1, &[&"store", &"set-aside", &"--data", &foreign]).contains("not a data directory"));
    assert_eq!(entries(&foreign), before);

    // A broker that was only started has a folder too.
    let mut unused = Broker::start();
    unused.terminate();
    fill(&unused.data());
    done(&[&"store", &"restore", &unused.data().join("snapshot-monday.backup"), &"--data", &unused.data()]);
    done(&[&"store", &"import", &lines, &"--data", &unused.data()]);
    expect_kept(&mut unused);
    assert!(names.iter().all(|name| unused.data().join(name).is_file()), "{:?}", entries(&unused.data()));
}

#[test]
fn the_folder_of_a_node_names_the_way_for_clusters() {
    let (broker, file) = backed_up();
    let (node, lines) = (broker.scratch().join("node"), broker.scratch().join("lines"));
    write_lines(&lines, [json!({"type": "session", "client_id": "c"})]);
    fs::create_dir(&node).unwrap();
    ["lock", "cluster"].into_iter().for_each(|name| fs::write(node.join(name), "").unwrap());
    assert!(failed(1, &[&"store", &"restore", &file, &"--data", &node]).contains("ctl cluster replace"));
    assert!(failed(1, &[&"store", &"import", &lines, &"--data", &node]).contains("start a new cluster"));
}

#[test]
fn what_was_interrupted_has_happened_wholly_or_not_at_all() {
    let (mut old, file) = backed_up();
    let mut restored = Broker::prepare(&[]);
    let data = restored.data();
    fs::create_dir_all(data.join("restore.unfinished")).unwrap();
    restored.launch();
    assert_eq!(restored.wait_exit(secs(20)).code(), Some(1));
    assert!(restored.log().contains("a restore was interrupted"), "{}", restored.log());
    done(&[&"store", &"restore", &file, &"--data", &data]);
    fs::create_dir(data.join("new-state.moving")).unwrap();
    fs::rename(data.join("sled"), data.join("new-state.moving/sled")).unwrap();
    expect_kept(&mut restored);

    old.kill();
    fs::create_dir(old.data().join("import.unfinished")).unwrap();
    expect_kept(&mut old);
    assert!(!old.data().join("import.unfinished").exists());
    // Behind the rename that decides, with half of the old state gone.
    old.v311("p").retain("a", "of the old state", 1);
    old.kill();
    let new = old.scratch().join("new");
    done(&[&"store", &"restore", &file, &"--data", &new]);
    fs::rename(new, old.data().join("new-state.whole")).unwrap();
    fs::remove_dir_all(old.data().join("sled")).unwrap();
    expect_kept(&mut old);
}

#[test]
fn a_full_disk_is_named_and_leaves_the_folder_as_it_was() {
    let scratch = tempfile::tempdir().unwrap();
    let (small, lines) = (scratch.path().join("small"), scratch.path().join("lines"));
    let _disk = Disk::tmpfs(&small, 72).unwrap_or_else(|why| missing(&why));
    let retain = |n| json!({"type": "retained", "topic": format!("t/{n}"), "payload": "x".repeat(500_000)});
    write_lines(&lines, (0..1).map(retain));
    done(&[&"store", &"import", &lines, &"--data", &small]);
    write_lines(&lines, (0..120).map(retain));
    let said = failed(1, &[&"store", &"import", &lines, &"--data", &small]);
    assert!(said.contains("the disk is full") && said.lines().count() == 1, "{said}");
    assert!(done(&[&"store", &"export", &"--data", &small]).contains(r#""type":"end","retained":1,"#));
}

#[test]
fn what_root_leaves_belongs_to_the_owner_of_the_folder() {
    need("root", rustix::process::geteuid().is_root());
    let (mut broker, file) = backed_up();
    broker.terminate();
    let (data, lines, owner) = (broker.data(), broker.scratch().join("lines"), 4_711);
    write_lines(&lines, [json!({"type": "session", "client_id": "c"})]);
    fs::create_dir(data.join("backups")).unwrap();
    let kept = data.join("backups/monday");
    fs::rename(file, &kept).unwrap();
    let all = || entries(&data).into_iter().chain([data.clone()]);
    all().for_each(|path| chown(path, Some(owner), Some(owner)).unwrap());
    let check = |arguments: &[&dyn AsRef<std::ffi::OsStr>], code| {
        let output = run(&[&[&"store" as _][..], arguments, &[&"--data", &data]].concat());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(all().find(|path| path.metadata().unwrap().uid() != owner), None, "{output:?}");
    };
    check(&[&"export"], 0);
    check(&[&"import", &lines], 0);
    check(&[&"restore", &kept], 1);
    check(&[&"set-aside"], 1);
    // The steps of the manual, with a backup that the broker has made by itself.
    check(&[&"set-aside", &"--yes"], 0);
    check(&[&"restore", &kept], 0);
    expect_kept(&mut broker);
}
