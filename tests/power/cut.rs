//! Power cuts, which lose all unsynced data. The store must open without manual repair, and no acknowledged message may
//! be lost.
//!
//! SIGKILL does not test this, because the page cache survives it.

use crate::load::Load;
use crate::support::{Broker, Disk, Packet, Read, missing, ms, secs};
use crate::{number_from_env, seeded_random};
use std::time::Instant;

/// Settings for continual small checkpoints.
const FREQUENT_CHECKPOINT_SETTINGS: &[&str] = &[
    "store.checkpoint_interval=5ms",
    "store.checkpoint_size=16KiB",
    "store.segment_size=1MiB",
    "store.journal_budget=4MiB",
    "store.free_space_floor=8MiB",
    "store.reserve=1MiB",
    "session.max_inflight=20",
];

/// Settings for larger checkpoints in larger journal segments, for all shards in turn.
const LARGE_CHECKPOINT_SETTINGS: &[&str] = &[
    "store.checkpoint_interval=5ms",
    "store.segment_size=8MiB",
    "store.free_space_floor=8MiB",
    "store.reserve=1MiB",
    "store.shards=4",
];

/// Settings for the smallest journal segments, which are then recycled all the time. The test combines them with a file
/// system that does not order writes.
const SMALL_SEGMENT_SETTINGS: &[&str] = &[
    "store.checkpoint_interval=20ms",
    "store.checkpoint_size=64KiB",
    "store.segment_size=128KiB",
    "store.journal_budget=1MiB",
    "store.free_space_floor=8MiB",
    "store.reserve=1MiB",
    "store.sled_cache=1MiB",
];

#[test]
fn power_cut_during_constant_checkpoints_loses_nothing() {
    run_power_cuts("power cut, restless", FREQUENT_CHECKPOINT_SETTINGS, "data=ordered");
}

#[test]
fn power_cut_during_large_checkpoints_loses_nothing() {
    run_power_cuts("power cut, roomy", LARGE_CHECKPOINT_SETTINGS, "data=ordered");
}

#[test]
fn power_cut_while_segments_are_recycled_loses_nothing() {
    run_power_cuts("power cut, recycling", SMALL_SEGMENT_SETTINGS, "data=writeback");
}

/// Checks the test itself: a broker that acknowledges before it syncs must lose messages.
#[test]
fn power_cut_test_detects_missing_syncs() {
    let test = "power cut, unsynced";
    let mut broker = Broker::prepare(&[
        "store.durability=interval",
        "store.sync_interval=1h",
        "store.checkpoint_interval=1h",
        "store.free_space_floor=8MiB",
        "store.reserve=1MiB",
    ]);
    let disk = match Disk::ext4(&broker.data(), broker.scratch().join("image"), 256, "data=ordered") {
        Ok(disk) => disk,
        Err(reason) => missing(&reason),
    };
    broker.start_again();
    let loses_messages = |round: u32| {
        let mut p = broker.v311("p");
        for n in 0..200 {
            assert_eq!(p.retain(&format!("r/{round}/{n}"), "kept", 1), 0);
        }
        disk.cut();
        broker.kill();
        disk.power_on();
        broker.start_again();
        let mut r = broker.v311("r");
        r.subscribe(&format!("r/{round}/#"), 0);
        let mut kept = 0;
        while let Read::Packet(Packet::Publish(_)) = r.read_packet(secs(1)) {
            kept += 1;
        }
        println!("{test}: acknowledged 200, of them kept {kept}");
        kept < 200
    };
    // Try several times, because other programs can make the kernel flush the page cache just before a cut.
    assert!((0..10).any(loses_messages), "{test}: the power was not cut, so the other tests prove nothing");
}

/// Cuts the power repeatedly under load. The configured number of cuts is divided among the three tests.
fn run_power_cuts(test: &str, settings: &[&str], options: &str) {
    let mut random = seeded_random(test);
    let mut broker = Broker::prepare(settings);
    let disk = match Disk::ext4(&broker.data(), broker.scratch().join("image"), 256, options) {
        Ok(disk) => disk,
        Err(reason) => missing(&reason),
    };
    let configured_cuts = number_from_env("NIGHTJAR_CRASH_POWER_CUTS");
    let rounds = configured_cuts.map_or(2, |cuts| cuts.div_ceil(3));
    let cut = |broker: &mut Broker| {
        disk.cut();
        broker.kill();
        disk.power_on();
    };
    // Also cut the power while the broker initializes a new data directory.
    let mut startup_cuts = 0;
    for _ in 0..2 {
        broker.launch();
        std::thread::sleep(ms(random.below(60)));
        cut(&mut broker);
        startup_cuts += 1;
    }
    broker.start_again();
    let mut load = Load::start(broker.port(), &mut random);
    let (mut cuts, mut slowest) = (0, ms(0));
    for _ in 0..rounds {
        std::thread::sleep(ms(300 + random.below(1200)));
        cut(&mut broker);
        cuts += 1;
        // The power may fail again during the recovery or just after it.
        while random.below(3) == 0 {
            broker.launch();
            std::thread::sleep(ms(random.below(200)));
            cut(&mut broker);
            startup_cuts += 1;
        }
        let start = Instant::now();
        broker.start_again();
        slowest = slowest.max(start.elapsed());
        load.record_retained_reads();
    }
    let acknowledged = load.acknowledged_count();
    load.finish(test);
    // The store must not create blob files, because sled never syncs them.
    let blobs = std::fs::read_dir(broker.data().join("sled/blobs")).map_or(0, Iterator::count);
    assert_eq!(blobs, 0, "{test}: pages that are too large for sled's own file");
    println!(
        "{test}: cuts {cuts} under load and {startup_cuts} of starts, {acknowledged} numbers acknowledged until the last, slowest start {slowest:?}"
    );
    assert!(slowest < secs(30), "{test}: a start took {slowest:?}");
}
