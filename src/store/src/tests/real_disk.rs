//! Tests on a real disk with sled.

use super::*;
use crate::{export, set_aside};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn config(directory: &Path) -> StoreConfig {
    StoreConfig { folder: directory.to_owned(), sled_cache_bytes: 1 << 20, ..small_config(Durability::Sync) }
}

fn start(directory: &Path) -> Store {
    Store::open(config(directory)).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap()
}

/// Creates a directory with data in journal and tables.
fn fill_directory(directory: &Path) {
    let store = start(directory);
    for number in 0..200 {
        submit(&store, vec![retain_topic_op(&store, &format!("t/{number}"), &[9; 300])]);
    }
    wait_until("a checkpoint", || store.stats().checkpoints > 0);
    store.stop();
}

#[test]
fn acknowledged_messages_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    fill_directory(&path);
    let opened = Store::open(config(&path)).unwrap();
    for number in 0..200 {
        assert_eq!(retained_payload(opened.store(), &format!("t/{number}")), Some(vec![9; 300]), "{number}");
    }
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o700);
    assert_eq!(mode(&path.join("lock")), 0o600);
    for (name, _) in opened.store().core.files.list().unwrap() {
        if name.starts_with("journal-") {
            assert_eq!(mode(&path.join(name)), 0o600);
        }
    }
}

#[test]
fn the_lock_error_names_the_holding_process() {
    let directory = tempfile::tempdir().unwrap();
    let store = start(directory.path());
    let error = Store::open(config(directory.path())).unwrap_err();
    assert!(matches!(error, StoreError::Locked { pid, .. } if pid == Some(std::process::id())), "{error}");
    assert!(matches!(export(directory.path(), &mut Vec::new()), Err(StoreError::Locked { .. })));
    assert!(matches!(set_aside(directory.path()), Err(StoreError::Locked { .. })));
    store.stop();
    start(directory.path()).stop();
}

#[test]
fn an_existing_directory_keeps_its_shard_count() {
    let directory = tempfile::tempdir().unwrap();
    start(directory.path()).stop();
    let store = Store::open(StoreConfig { shards: 7, ..config(directory.path()) }).unwrap();
    assert_eq!(store.store().shard_count(), 3);
}

#[test]
fn shards_of_keys_never_change() {
    let shards = |count| ["", "a", "client-1", "sensors/7/temperature"].map(|key| super::super::shard_of(key, count).0);
    assert_eq!(shards(1), [0, 0, 0, 0]);
    assert_eq!(shards(16), [1, 0, 10, 13]);
}

#[test]
fn damage_is_rejected_exported_and_quarantined() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    fill_directory(&path);
    let segment = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let segment = segment.filter(|path| path.to_string_lossy().contains("journal-")).max().unwrap();
    let content = std::fs::read(&segment).unwrap();
    std::fs::write(&segment, &content[..content.len() / 2]).unwrap();
    let error = Store::open(config(&path)).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("journal-"), "{error}");

    let mut out = Vec::new();
    export(&path, &mut out).unwrap();
    let text = String::from_utf8(out).unwrap();
    assert!(text.ends_with("# end\n") && text.contains("\ndamage "), "{text}");
    let rows: Vec<&str> = text.lines().filter(|line| line.starts_with("row ")).collect();
    assert!(rows.len() > 3 && rows.is_sorted());
    for line in rows {
        let (content, crc) = line.rsplit_once(' ').unwrap();
        assert_eq!(crc, format!("{:08x}", crc32fast::hash(content.as_bytes())));
    }

    let aside = set_aside(&path).unwrap();
    assert!(aside.ends_with("data.damaged-1") && aside.is_dir() && !path.exists());
    start(&path).stop();
    assert!(set_aside(&path).unwrap().ends_with("data.damaged-2"));
    assert!(set_aside(&path).is_err());
}

#[test]
fn lost_records_at_the_end_of_a_segment_are_exported_as_damage() {
    let directory = tempfile::tempdir().unwrap();
    let (original, path) = (directory.path().join("lived"), directory.path().join("data"));
    let config = StoreConfig { checkpoint_interval: Duration::from_secs(3_600), ..config(&original) };
    let store = Store::open(config).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap();
    for number in 0..300 {
        submit(&store, vec![retain_topic_op(&store, &format!("t/{number}"), &[9; 300])]);
    }
    wait_until("all is written", || store.applied() >= store.submitted());
    // Copy the files of a running store, as a kill leaves them: a clean stop would free the older segments.
    std::fs::create_dir(&path).unwrap();
    let mut segments = Vec::new();
    for (name, _) in store.core.files.list().unwrap() {
        if name.starts_with("journal-") {
            segments.push(path.join(&name));
        }
        if name == "lock" || name.starts_with("journal-") {
            std::fs::copy(original.join(&name), path.join(&name)).unwrap();
        }
    }
    store.stop();
    segments.sort();
    let [.., segment, _] = &segments[..] else { panic!("expected at least two segments: {segments:?}") };
    let mut content = std::fs::read(segment).unwrap();
    let last = content.windows(4).rposition(|window| window == b"NJR1").unwrap();
    content[last..].fill(0);
    std::fs::write(segment, content).unwrap();
    let mut out = Vec::new();
    export(&path, &mut out).unwrap();
    let text = String::from_utf8(out).unwrap();
    let damage: Vec<_> = text.lines().filter(|line| line.starts_with("damage ")).collect();
    let expected = format!("damage {} {last} ", segment.display());
    assert!(matches!(damage[..], [line] if line.starts_with(&expected) && line.ends_with("are lost")), "{damage:?}");
}

#[test]
fn damaged_tables_never_open_as_empty_ones() {
    let directory = tempfile::tempdir().unwrap();
    for (number, file) in ["db", "conf"].into_iter().enumerate() {
        for cut in [0, 1, 2] {
            let path = directory.path().join(format!("{number}-{cut}"));
            fill_directory(&path);
            let target = path.join("sled").join(file);
            let mut content = std::fs::read(&target).unwrap();
            match cut {
                0 => content.fill(0),
                1 => content.truncate(content.len() / 2),
                _ => content.clear(),
            }
            std::fs::write(&target, content).unwrap();
            match Store::open(config(&path)) {
                Err(error) => assert!(error.is_damage(), "{file} {cut}: {error}"),
                // The journal was still complete, or sled restored the file.
                Ok(opened) => {
                    for number in 0..200 {
                        let found = retained_payload(opened.store(), &format!("t/{number}"));
                        assert_eq!(found, Some(vec![9; 300]), "{file} {cut}: t/{number}");
                    }
                }
            }
        }
    }
}

#[test]
fn a_task_can_wait_for_a_position() {
    let directory = tempfile::tempdir().unwrap();
    let store = start(directory.path());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let position = submit(&store, vec![retain_topic_op(&store, "t", b"1")]);
    runtime.block_on(store.wait(position));
    assert!(store.applied() >= position);
    runtime.block_on(store.wait(position));
    store.stop();
}
