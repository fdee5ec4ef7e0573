//! Tests of full disks and damaged journals, and of the limits on the journal's size.

use super::*;
use crate::files::Files;
use crate::segment::HEADER_BLOCK_BYTES;
use crate::{Health, segment};
use std::sync::atomic::Ordering;

fn new_disk_and_tables(seed: u64) -> (SimDisk, Arc<SimTables>) {
    let disk = SimDisk::new(seed);
    let tables = Arc::new(SimTables::new(&disk, 0));
    (disk, tables)
}

fn start(config: StoreConfig, disk: &SimDisk, tables: &Arc<SimTables>) -> Store {
    open(config, disk, tables).unwrap().start_standalone(Box::new(RecordingHandler::default())).unwrap()
}

/// A configuration that writes checkpoints only on request.
fn config_without_checkpoints() -> StoreConfig {
    StoreConfig { checkpoint_interval: Duration::from_secs(3600), ..small_config(Durability::Sync) }
}

/// The disk of a killed store, with `count` submissions in its journal and none in its tables.
fn disk_with_journal_only(count: u64) -> (SimDisk, Arc<SimTables>) {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(config_without_checkpoints(), &disk, &tables);
    for number in 0..count {
        submit_and_wait(&store, vec![retain_topic_op(&store, &format!("t/{number}"), &[7; 100])]);
    }
    // Cut the power, so that stopping the store cannot write a final checkpoint.
    disk.fail_in(1);
    store.stop();
    disk.power_cut();
    (disk, tables)
}

fn expect_open_error(disk: &SimDisk, tables: &Arc<SimTables>) -> StoreError {
    open(config_without_checkpoints(), disk, tables).map(|_| ()).expect_err("damage must be refused")
}

#[test]
fn submissions_are_applied_and_reported_in_order() {
    let (disk, tables) = new_disk_and_tables(1);
    let handler = RecordingHandler::default();
    let store = open(config_without_checkpoints(), &disk, &tables)
        .unwrap()
        .start_standalone(Box::new(handler.clone()))
        .unwrap();
    let waiter = Arc::new(LastPosition::default());
    for number in 0..1000 {
        let mut ops = vec![attach_op(&store, &format!("client {number}"))];
        let position = store.submit(&mut ops, Some(Arc::clone(&waiter) as _));
        assert!(ops.is_empty());
        assert_eq!(position, Position(number + 1));
    }
    assert_eq!(store.barrier(Arc::clone(&waiter) as _), Position(1001));
    wait_until("all waiters", || *waiter.0.lock() == Position(1001));
    wait_until("the watermark", || handler.0.lock().applied_positions.last() == Some(&Position(1001)));
    assert_eq!((store.applied(), store.submitted()), (Position(1001), Position(1001)));
    let recorded = handler.0.lock();
    assert_eq!(recorded.effects.len(), 1000);
    assert!(recorded.applied_positions.is_sorted());
    for (shard, effect) in &recorded.effects {
        let Effect::Attached { client_id, .. } = effect else { panic!("{effect:?}") };
        assert_eq!(*shard, store.shard_of(client_id));
    }
    drop(recorded);
    wait_until("the count of the last batch", || store.stats().ops == 1000);
    assert!(store.stats().syncs < 1000);
    assert!(!store.congested());
    store.stop();
}

#[test]
fn submissions_after_a_stop_are_dropped() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(config_without_checkpoints(), &disk, &tables);
    let other = store.clone();
    store.stop();
    let position = submit(&other, vec![retain_topic_op(&other, "t", b"1")]);
    assert!(!other.wait_blocking(position, Duration::from_millis(20)));
    assert_eq!(retained_payload(&other, "t"), None);
}

#[test]
fn the_error_names_a_zeroed_or_truncated_segment() {
    for change in [0, 1, 2] {
        let (disk, tables) = disk_with_journal_only(20);
        disk.damage(&segment::file_name(1), |content| match change {
            0 => content.fill(0),
            1 => content.truncate(content.len() / 2),
            _ => content.clear(),
        });
        let error = expect_open_error(&disk, &tables);
        assert!(matches!(&error, StoreError::Corrupt { file, .. } if file.ends_with(segment::file_name(1))), "{error}");
        assert!(error.is_damage(), "{error}");
    }
}

/// The offset of the last complete record in the first segment.
fn last_record_offset(disk: &SimDisk) -> usize {
    let content = disk.open(&segment::file_name(1)).unwrap().read_all().unwrap();
    let file = std::path::Path::new("x");
    let mut last = 0;
    segment::scan(&content, &segment::Header::parse(&content, file).unwrap(), file, |offset, _| {
        last = offset;
        Ok(())
    })
    .unwrap();
    last
}

#[test]
fn every_flipped_bit_before_the_last_record_is_refused() {
    for number in 0..60 {
        let (disk, tables) = disk_with_journal_only(20);
        let last = last_record_offset(&disk);
        let at = if number < 20 {
            number * 3
        } else {
            HEADER_BLOCK_BYTES + (last - HEADER_BLOCK_BYTES) * (number - 20) / 40
        };
        disk.damage(&segment::file_name(1), |content| content[at] ^= 4);
        let error = expect_open_error(&disk, &tables);
        assert!(matches!(error, StoreError::Corrupt { .. }), "{at}: {error}");
    }
}

#[test]
fn a_truncated_tail_never_reappears() {
    let config =
        || StoreConfig { durability: Durability::Interval(Duration::from_secs(3600)), ..config_without_checkpoints() };
    // Writes these topics, and returns the disk as a killed process would leave it.
    let killed = |disk: &SimDisk, tables: &Arc<SimTables>, topics: &[&str]| {
        let store = start(config(), disk, tables);
        topics.iter().for_each(|topic| submit_and_wait(&store, vec![retain_topic_op(&store, topic, &[7; 100])]));
        let image = disk.image();
        store.stop();
        (image.clone(), Arc::new(SimTables::new(&image, 0)))
    };
    let (disk, tables) = new_disk_and_tables(1);
    let (disk, tables) = killed(&disk, &tables, &["t/1", "t/2", "t/3"]);
    // Damage a record that was not synced; the one after it, of equal length, stays valid.
    let last = last_record_offset(&disk);
    disk.damage(&segment::file_name(1), |content| content[last - 20] ^= 1);
    let (disk, tables) = killed(&disk, &tables, &["t/4"]);
    let opened = open(config(), &disk, &tables).unwrap();
    let found = ["t/1", "t/2", "t/3", "t/4"].map(|topic| retained_payload(opened.store(), topic).is_some());
    assert_eq!(found, [true, false, false, true]);
}

#[test]
fn a_missing_segment_is_refused() {
    let (disk, tables) = disk_with_journal_only(900);
    let names: Vec<String> = disk.list().unwrap().into_iter().map(|(name, _)| name).collect();
    let journal: Vec<&String> = names.iter().filter(|name| segment::parse_file_name(name).is_some()).collect();
    assert!(journal.len() >= 3);
    disk.remove(journal[1]).unwrap();
    assert!(matches!(expect_open_error(&disk, &tables), StoreError::Corrupt { .. }));
    for name in &journal {
        let _ = disk.remove(name);
    }
    assert!(expect_open_error(&disk, &tables).to_string().contains("journal is missing"));
}

#[test]
fn lost_tables_are_rebuilt_only_from_a_complete_journal() {
    let (disk, _) = disk_with_journal_only(20);
    let empty = Arc::new(SimTables::new(&disk, 0));
    let opened = open(config_without_checkpoints(), &disk, &empty).unwrap();
    assert_eq!(retained_payload(opened.store(), "t/19"), Some(vec![7; 100]));

    let (disk, tables) = new_disk_and_tables(3);
    let store = start(small_config(Durability::Sync), &disk, &tables);
    for number in 0..2000 {
        submit(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 50), &[7; 100])]);
        if number % 100 == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    wait_until("trimmed", || disk.open(&segment::file_name(1)).is_err());
    store.stop();
    let empty = Arc::new(SimTables::new(&disk, 0));
    assert!(expect_open_error(&disk, &empty).is_damage());
    assert!(open(config_without_checkpoints(), &disk, &tables).is_ok());
}

#[test]
fn temporary_table_errors_are_not_reported_as_damage() {
    let (disk, _) = disk_with_journal_only(20);
    let error = expect_open_error(&disk, &Arc::new(SimTables::new(&disk, 1)));
    assert!(!error.is_damage(), "{error}");
}

#[test]
fn a_full_disk_stalls_and_recovers_by_itself() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(StoreConfig { reserve_bytes: 0, ..config_without_checkpoints() }, &disk, &tables);
    submit_and_wait(&store, vec![retain_topic_op(&store, "before", b"1")]);
    wait_until("a spare", || disk.used() >= 128 << 10);
    disk.set_capacity(disk.used());
    let mut number = 0;
    wait_until("the stall", || {
        number += 1;
        submit(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 10), &[1; 4000])]);
        matches!(store.health(), Health::Stalled { .. })
    });
    let stuck = store.applied();
    assert!(store.congested());
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(store.applied(), stuck, "nothing is acknowledged that is not written");
    assert_eq!(retained_payload(&store, "before"), Some(b"1".to_vec()));
    disk.set_capacity(u64::MAX);
    let last = store.submitted();
    assert!(store.wait_blocking(last, WAIT_TIMEOUT));
    assert_eq!(store.health(), Health::Writable);
    submit_and_wait(&store, vec![retain_topic_op(&store, "after", b"2")]);
    store.stop();
    let opened = open(config_without_checkpoints(), &disk, &tables).unwrap();
    assert_eq!(retained_payload(opened.store(), "after"), Some(b"2".to_vec()));
    assert_eq!(retained_payload(opened.store(), "t/0"), Some(vec![1; 4000]));
}

#[test]
fn the_reserve_is_used_first_and_restored_later() {
    let (disk, tables) = new_disk_and_tables(1);
    let config = StoreConfig { reserve_bytes: 256 << 10, ..config_without_checkpoints() };
    let store = start(config, &disk, &tables);
    let has_reserve = || disk.open("reserve").is_ok();
    wait_until("the reserve and a spare", || has_reserve() && disk.used() >= 384 << 10);
    disk.set_capacity(disk.used());
    let mut number = 0;
    wait_until("the reserve to be used", || {
        number += 1;
        submit_and_wait(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 10), &[1; 4000])]);
        !has_reserve()
    });
    assert_eq!(store.health(), Health::Writable);
    disk.set_capacity(u64::MAX);
    wait_until("the reserve again", has_reserve);
    store.stop();
}

#[test]
fn a_store_on_a_full_disk_can_be_stopped() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(StoreConfig { reserve_bytes: 0, ..config_without_checkpoints() }, &disk, &tables);
    disk.set_capacity(disk.used());
    wait_until("the stall", || {
        submit(&store, vec![retain_topic_op(&store, "t", &[1; 4000])]);
        !matches!(store.health(), Health::Writable)
    });
    store.stop();
}

#[test]
fn checkpoints_wait_for_disk_space_and_slow_publishers_down() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(config_without_checkpoints(), &disk, &tables);
    wait_until("the start", || disk.open("reserve").is_ok());
    disk.set_capacity(disk.used() + (256 << 10));
    let mut number = 0;
    wait_until("congestion", || {
        number += 1;
        submit(&store, vec![retain_topic_op(&store, &format!("t/{number}"), &[1; 4000])]);
        store.congested()
    });
    assert!(store.wait_blocking(store.submitted(), WAIT_TIMEOUT));
    // The publisher has stopped early enough, but another program takes the space of the checkpoint.
    disk.set_capacity(0);
    store.core.segment_pool.delete_reserve_and_spares();
    submit_and_wait(&store, vec![retain_topic_op(&store, "last", &[1; 4000])]);
    store.checkpoint();
    wait_until("the pause is reported", || store.stats().checkpoint_held && store.lacks_space());
    disk.set_capacity(u64::MAX);
    wait_until("the journal is trimmed", || !store.congested() && !store.stats().checkpoint_held);
    store.stop();
}

#[test]
fn a_publisher_that_heeds_congestion_never_pauses_the_checkpoints() {
    let (disk, tables) = new_disk_and_tables(1);
    disk.set_capacity(4 << 20);
    let store = start(StoreConfig { free_space_floor: u64::MAX, ..config_without_checkpoints() }, &disk, &tables);
    let mut count = 0;
    while !store.lacks_space() {
        wait_until("room or a full disk", || !store.congested() || store.lacks_space());
        submit_and_wait(&store, vec![retain_topic_op(&store, &format!("t/{count}"), &[1; 4000])]);
        assert!(!store.stats().checkpoint_held && store.is_writable());
        count += 1;
    }
    // The floor is a third of the disk, which leaves room for 700 messages.
    assert!((400..=700).contains(&count), "{count} messages");
    (0..count).for_each(|number| _ = submit(&store, vec![retain_topic_op(&store, &format!("t/{number}"), b"")]));
    wait_until("the deletion makes room", || {
        store.measure_allowance();
        !store.congested()
    });
    store.stop();
}

#[test]
fn the_rows_of_a_running_checkpoint_count_towards_backpressure() {
    let (disk, tables) = new_disk_and_tables(1);
    let config =
        StoreConfig { checkpoint_overlay_bytes: 100_000, journal_budget: 64 << 20, ..config_without_checkpoints() };
    let store = start(config, &disk, &tables);
    tables.set_paused(true);
    let add = |bytes| submit_and_wait(&store, vec![retain_topic_op(&store, "t", &vec![1; bytes])]);
    add(120_000);
    wait_until("the checkpoint is in the journal", || {
        store.core.counters.journal_bytes_written.load(Ordering::Relaxed) > 240_000
    });
    add(50_000);
    assert!(!store.is_behind_with_checkpoints());
    add(120_000);
    assert!(store.is_behind_with_checkpoints());
    tables.set_paused(false);
    wait_until("backpressure ends", || !store.congested());
    store.stop();
}

/// Other programs fill the disk of a busy broker, so that its active segment is larger than the free space.
#[test]
fn a_long_segment_on_a_nearly_full_disk_does_not_block_publishers() {
    let (disk, tables) = new_disk_and_tables(1);
    let config = StoreConfig { segment_bytes: 16 << 20, journal_budget: 64 << 20, ..small_config(Durability::Sync) };
    let store = start(config, &disk, &tables);
    for number in 0..1500_u32 {
        submit_and_wait(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 20), &[1; 10_000])]);
    }
    disk.set_capacity(disk.used() + (4 << 20));
    for number in 0..3000_u32 {
        wait_until("room", || !store.congested());
        submit_and_wait(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 20), &[2; 10_000])]);
    }
    store.stop();
}

#[test]
fn the_journal_stays_within_its_budget_and_recycles_segments() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(StoreConfig { pending_bytes: 64 << 10, ..small_config(Durability::Sync) }, &disk, &tables);
    for number in 0..4000_u32 {
        while store.congested() {
            std::thread::sleep(Duration::from_millis(1));
        }
        submit(&store, vec![retain_topic_op(&store, &format!("t/{}", number % 20), &[1; 1000])]);
    }
    let last = store.submitted();
    assert!(store.wait_blocking(last, WAIT_TIMEOUT));
    assert!(disk.used() < 2 << 20, "{} bytes for 4 MB of ops", disk.used());
    // An idle store frees all segments but the current one.
    wait_until("an idle journal", || store.stats().journal_bytes < 128 << 10);
    store.stop();
}

#[test]
fn a_message_larger_than_a_segment_is_stored() {
    let (disk, tables) = new_disk_and_tables(1);
    let store = start(config_without_checkpoints(), &disk, &tables);
    let payload = vec![3; 300 << 10];
    submit_and_wait(&store, vec![retain_topic_op(&store, "large", &payload)]);
    submit_and_wait(&store, vec![retain_topic_op(&store, "small", b"1")]);
    disk.fail_in(1);
    store.stop();
    disk.power_cut();
    let opened = open(config_without_checkpoints(), &disk, &tables).unwrap();
    assert_eq!(retained_payload(opened.store(), "large"), Some(payload));
    assert_eq!(retained_payload(opened.store(), "small"), Some(b"1".to_vec()));
}

#[test]
fn a_failed_sync_is_fatal() {
    let (disk, tables) = new_disk_and_tables(1);
    let reasons = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&reasons);
    let fatal = Arc::new(move |why: &str| sink.lock().push(why.to_owned()));
    let store = start(StoreConfig { fatal, ..config_without_checkpoints() }, &disk, &tables);
    submit_and_wait(&store, vec![retain_topic_op(&store, "t", b"1")]);
    let (acknowledged, calls) = (store.applied(), disk.calls());
    disk.fail_in(1);
    submit(&store, vec![retain_topic_op(&store, "t", b"2")]);
    wait_until("the end", || matches!(store.health(), Health::Failed { .. }));
    assert!(disk.calls() > calls && store.congested());
    assert_eq!((store.applied(), reasons.lock().len()), (acknowledged, 1));
    assert_eq!(retained_payload(&store, "t"), Some(b"1".to_vec()), "nothing is visible that is not durable");
    store.stop();
}

#[test]
fn interval_durability_syncs_periodically_and_memory_never() {
    let (disk, tables) = new_disk_and_tables(1);
    let config =
        StoreConfig { durability: Durability::Interval(Duration::from_millis(5)), ..config_without_checkpoints() };
    let store = start(config, &disk, &tables);
    wait_until("the start", || disk.open("reserve").is_ok());
    let before = store.stats().syncs;
    for number in 0..50 {
        submit_and_wait(&store, vec![retain_topic_op(&store, "t", &[number])]);
    }
    assert!(store.stats().syncs - before < 45);
    let written = store.stats().syncs;
    wait_until("the last sync", || store.stats().syncs > before && store.stats().syncs >= written);
    assert!(disk.syncs() > 0);
    store.stop();

    let store = Store::open(StoreConfig { durability: Durability::Memory, ..config_without_checkpoints() }).unwrap();
    let store = store.start_standalone(Box::new(RecordingHandler::default())).unwrap();
    submit_and_wait(&store, vec![retain_topic_op(&store, "t", b"1"), retain_topic_op(&store, "u", b"2")]);
    store.checkpoint();
    wait_until("a checkpoint", || store.stats().checkpoints > 0);
    assert_eq!((retained_payload(&store, "t"), store.stats().bytes), (Some(b"1".to_vec()), 0));
    assert!(!std::path::Path::new("simulated").exists());
    store.stop();
}
