//! A disk that temporarily fails to read and write some blocks, as with a loose cable or a network volume, followed by
//! a power cut.
//!
//! After a failed write, Linux still serves the unwritten data from the page cache until the power is cut. A broker
//! that relied on that data would lose everything that it wrote afterwards.

use crate::load::Load;
use crate::support::burst::{offline_subscriber, publish_all};
use crate::support::service::BadReads;
use crate::support::{Broker, Connect, Disk, Publish, copy_directory, missing, ms, secs, wait_until};
use crate::{incompressible_bytes, number_from_env, seeded_random};
use std::path::{Path, PathBuf};
use std::time::Instant;

const BROKER_SETTINGS: &[&str] = &[
    "store.checkpoint_interval=30ms",
    "store.segment_size=1MiB",
    "store.journal_budget=4MiB",
    "store.free_space_floor=8MiB",
    "store.reserve=1MiB",
];

#[test]
fn failing_disk_followed_by_a_power_cut_loses_nothing() {
    let test = "failing disk";
    let mut random = seeded_random(test);
    let mut broker = Broker::prepare(BROKER_SETTINGS);
    let rounds = number_from_env("NIGHTJAR_CRASH_FAILING_DISKS").unwrap_or(4);
    // Offline clients consume less than is published, so the disk size grows with the number of rounds.
    let disk = match Disk::ext4(&broker.data(), broker.scratch().join("image"), 512 + 16 * rounds, "data=ordered") {
        Ok(disk) => disk,
        Err(reason) => missing(&reason),
    };
    broker.start_again();
    let mut load = Load::start(broker.port(), &mut random);
    let (mut round, mut failed, mut failed_starts, mut kills) = (0, 0, 0, 0);
    // The disk may recover before the broker hits the error, so extend a short run until the broker has hit it once.
    while round < rounds || (failed == 0 && round < 20) {
        std::thread::sleep(ms(200 + random.below(800)));
        let file = if round % 2 == 0 { newest_segment(&broker.data()) } else { broker.data().join("sled/db") };
        let end = end_of_content(&file);
        let fails =
            disk.fail_after_offset(&file, end + random.below(32 << 10)) || disk.fail_after_offset(&file, end / 2);
        let (start, timeout) = (Instant::now(), ms(100 + random.below(2000)));
        while broker.is_running() && start.elapsed() < timeout {
            std::thread::sleep(ms(5));
        }
        // A broker that hits the error must exit, so that the next process starts from the data on disk.
        if broker.is_running() {
            broker.kill();
            kills += 1;
        } else {
            assert_eq!(broker.wait_exit(secs(1)).code(), Some(70), "{test}: exit code");
            failed += 1;
        }
        // Imitate a service manager, which may restart the broker while the disk is still failing.
        if fails && random.below(2) == 0 {
            failed_starts += u64::from(!try_start(&mut broker));
            broker.kill();
        }
        disk.repair();
        broker.start_again();
        while random.below(2) == 0 {
            std::thread::sleep(ms(random.below(400)));
            broker.crash();
            kills += 1;
        }
        std::thread::sleep(ms(random.below(600)));
        disk.cut();
        broker.kill();
        disk.power_on();
        broker.start_again();
        load.record_retained_reads();
        round += 1;
    }
    println!("{test}: the disk ended {failed} brokers and {failed_starts} starts; {kills} kills, {round} power cuts");
    load.finish(test);
    assert!(failed > rounds / 10, "{test}: the disk failed too seldom, so this proves nothing");
}

/// The kernel would write unsynced startup data later, when the disk may be failing.
#[test]
fn a_first_start_syncs_the_database_configuration() {
    let mut broker = Broker::prepare(BROKER_SETTINGS);
    let disk = Disk::ext4(&broker.data(), broker.scratch().join("image"), 128, "data=ordered");
    let disk = disk.unwrap_or_else(|reason| missing(&reason));
    broker.start_again();
    let path = broker.data().join("sled/conf");
    let settings = std::fs::read(&path).unwrap();
    disk.cut();
    broker.kill();
    disk.power_on();
    assert_eq!(std::fs::read(&path).unwrap(), settings);
}

/// sled treats a failed read as the end of its log, and would overwrite the rest.
#[test]
fn a_failed_read_during_startup_loses_nothing() {
    const MESSAGE_COUNT: usize = 1_500;
    let mut broker = Broker::with(&["store.checkpoint_interval=20ms", "store.journal_budget=4MiB"]);
    let reader = offline_subscriber(&broker, "reader", "t");
    let message = |number: usize| Publish::new("t", incompressible_bytes(number as u64, 10_000));
    assert_eq!(publish_all(&mut broker.v5("p"), (0..MESSAGE_COUNT).map(message)), 0);
    broker.checkpoint();
    broker.terminate();
    let (intact, tables) = (broker.scratch().join("whole"), broker.data().join("sled/db"));
    assert!(tables.metadata().unwrap().len() > 16 << 20, "three segments, so that one in the middle can be missed");
    copy_directory(&broker.data(), &intact);
    let reads = BadReads::new(&mut broker);
    let mut stopped_unchanged = 0;
    // The first reads belong to sled's recovery, and later ones load pages.
    for number in (1..=number_from_env("NIGHTJAR_CRASH_FAILING_READS").unwrap_or(20) as u32).chain([100]) {
        reads.fail(number);
        let started = try_start(&mut broker);
        broker.kill();
        assert!(reads.were_triggered() && !started, "read {number} has failed, and so has the start");
        reads.repair();
        if std::fs::read(&tables).unwrap() == std::fs::read(intact.join("sled/db")).unwrap() {
            stopped_unchanged += 1;
            continue;
        }
        broker.start_again();
        let mut client = reader.open(&broker);
        (0..MESSAGE_COUNT)
            .for_each(|at| assert!(client.expect_publish().payload == message(at).payload, "read {number}"));
        broker.kill();
        std::fs::remove_dir_all(broker.data()).unwrap();
        copy_directory(&intact, &broker.data());
    }
    assert!((9..20).contains(&stopped_unchanged), "{stopped_unchanged} reads were those of the recovery");
}

/// Starts the broker on a failing disk, and returns whether it serves clients. If it exits, it must not report damage.
fn try_start(broker: &mut Broker) -> bool {
    broker.launch();
    let mut answers = false;
    wait_until("the broker answers or ends", secs(60), || {
        answers = Connect::v311("probe").try_open(broker.port(), ms(500)).is_some();
        answers || !broker.is_running()
    });
    if !answers {
        let code = broker.wait_exit(secs(1)).code();
        assert!(matches!(code, Some(1 | 70)), "exit code {code:?} on a disk that fails");
    }
    answers
}

fn newest_segment(data: &Path) -> PathBuf {
    let files = std::fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("journal-")).max().unwrap()
}

/// Returns the offset after the last nonzero byte of a zero-filled file.
fn end_of_content(path: &Path) -> u64 {
    std::fs::read(path).unwrap().iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1)
}
