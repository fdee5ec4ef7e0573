//! Online backups of shards, and the data directories restored from them.

use super::{RecordingHandler, enqueue_op, retain_topic_op, retained_payload, small_config, wait_until};
use crate::backup::BackupFeed;
use crate::{Contents, Durability, Restoration, RestoredShard, Store, StoreConfig};
use nightjar_base::{FrozenRows, SessionId, ShardId, Wall};
use nightjar_shard::Change;
use std::mem::DropGuard;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn config(directory: &Path) -> StoreConfig {
    StoreConfig { folder: directory.to_owned(), shards: 1, sled_cache_bytes: 1 << 20, ..small_config(Durability::Sync) }
}

fn start(directory: &Path) -> Store {
    Store::open(config(directory)).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap()
}

fn retained_number(store: &Store, topic: &str) -> u64 {
    retained_payload(store, topic).map_or(0, |payload| String::from_utf8(payload).unwrap().parse().unwrap())
}

/// Backs up the store's only shard, and restores it into a new directory.
fn back_up_and_restore(store: &Store, directory: &Path) -> RestoredShard {
    let mut restoration = Restoration::begin(directory, 7, 1).unwrap();
    let copied = store.copy_shard(ShardId(0), &mut |rows| {
        restoration.write_rows(ShardId(0), rows).unwrap();
        Ok(())
    });
    let restored = restoration.load_shard(ShardId(0)).unwrap();
    restoration.shards()[0].resume_copy(Wall(5), Wall(5));
    assert_eq!(restored.totals, copied.unwrap(), "the restored totals match the reported totals");
    restoration.finish().unwrap();
    restored
}

#[test]
fn a_backup_is_consistent_and_includes_earlier_writes() {
    let directory = tempfile::tempdir().unwrap();
    let store = start(&directory.path().join("data"));
    // Retain enough topics that the backup needs several chunks.
    let mut ops = (0..4_000).map(|n| retain_topic_op(&store, &format!("many/{n}"), &[9; 200])).collect();
    store.submit(&mut ops, None);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1_u64.. {
                let text = n.to_string();
                // "a" sorts before all other topics, and "z" after them.
                let mut ops =
                    ["a", "many/17", "z"].map(|topic| retain_topic_op(&store, topic, text.as_bytes())).to_vec();
                let position = store.submit(&mut ops, None);
                assert!(store.wait_blocking(position, super::WAIT_TIMEOUT));
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        // The writer must stop even if the test panics.
        let _stop_writer = DropGuard::new(&is_done, |is_done| is_done.store(true, Ordering::Relaxed));
        wait_until("all topics are there", || retained_number(&store, "z") > 0);
        for round in 0..10 {
            let before = retained_number(&store, "a");
            let to = directory.path().join(format!("copy-{round}"));
            assert_eq!(back_up_and_restore(&store, &to).totals.retained, 4_002);
            let opened = Store::open(config(&to)).unwrap();
            let all = ["a", "many/17", "z"].map(|topic| retained_number(opened.store(), topic));
            assert!(all[0] >= before && all == [all[0]; 3], "round {round}: {all:?}, {before} before");
            wait_until("there is something new", || retained_number(&store, "a") > all[0]);
        }
    });
    store.stop();
}

#[test]
fn a_copy_in_memory_mode_needs_no_disk() {
    let directory = tempfile::tempdir().unwrap();
    let config = StoreConfig { durability: Durability::Memory, ..config(directory.path()) };
    let store = Store::open(config).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap();
    store.submit(&mut vec![retain_topic_op(&store, "a", b"1")], None);
    wait_until("it is applied", || retained_number(&store, "a") == 1);
    assert_eq!(back_up_and_restore(&store, &directory.path().join("copy")).totals.retained, 1);
    store.stop();
}

#[test]
fn a_backup_fails_when_too_many_changes_are_buffered() {
    let rows = |bytes| [Change { key: vec![1], value: Some(vec![0; bytes]) }].into_iter().collect::<FrozenRows>();
    let mut feed = BackupFeed::default();
    feed.record_written(rows(1));
    let first = feed.begin();
    feed.record_written(rows(300 << 20));
    assert_eq!(feed.take_unsent_changes(first).unwrap().len(), 1, "a single checkpoint is taken, however large it is");
    feed.record_written(rows(150 << 20));
    feed.record_written(rows(150 << 20));
    assert!(feed.take_unsent_changes(first).unwrap_err().to_string().contains("changes faster"));
    let second = feed.begin();
    assert!(feed.take_unsent_changes(first).unwrap_err().to_string().contains("another backup"));
    feed.end(first);
    assert!(feed.take_unsent_changes(second).unwrap().is_empty());
    feed.end(second);
    assert!(feed.take_unsent_changes(second).is_err());
}

#[test]
fn readable_data_is_salvaged_from_a_damaged_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (intact, damaged) = (directory.path().join("whole"), directory.path().join("damaged"));
    let config = StoreConfig { checkpoint_interval: Duration::from_secs(3_600), ..config(&intact) };
    let store = Store::open(config.clone()).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap();
    let mut ops = (0..50).map(|n| retain_topic_op(&store, &format!("t/{n}"), &[9; 300])).collect::<Vec<_>>();
    // Enqueue a message for a session that does not exist.
    ops.push(enqueue_op(ShardId(0), SessionId(77), b"stray"));
    let position = store.submit(&mut ops, None);
    assert!(store.wait_blocking(position, super::WAIT_TIMEOUT));
    // Copy only the journal, as a killed process leaves it, and truncate its segments.
    std::fs::create_dir(&damaged).unwrap();
    for entry in std::fs::read_dir(&intact).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if name == "lock" || name.starts_with("journal-") {
            std::fs::copy(entry.path(), damaged.join(&name)).unwrap();
        }
        if name.starts_with("journal-") {
            let copy = std::fs::File::options().write(true).open(damaged.join(name)).unwrap();
            copy.set_len(copy.metadata().unwrap().len() - 100).unwrap();
        }
    }
    store.stop();
    let contents = Contents::read(&intact).unwrap();
    assert!(contents.damage().is_empty() && contents.strays().is_empty());
    assert_eq!(contents.shards()[0].retained_count(), 50);

    assert!(Store::open(StoreConfig { folder: damaged.clone(), ..config }).is_err_and(|error| error.is_damage()));
    let contents = Contents::read(&damaged).unwrap();
    assert!(!contents.damage().is_empty());
    assert_eq!(contents.shards()[0].retained_count(), 50);
    let strays: Vec<_> = contents.strays().iter().map(|stray| stray.message.payload().to_vec()).collect();
    assert_eq!(strays, [b"stray".to_vec()]);
}
