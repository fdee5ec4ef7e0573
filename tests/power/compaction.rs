//! Compaction returns disk space, and loses nothing when it is interrupted.

use crate::load::Load;
use crate::support::burst::{offline_subscriber, publish_all};
use crate::support::command::nightjar;
use crate::support::{Broker, Disk, Publish, Random, missing, ms, secs, wait_until};
use crate::{number_from_env, seeded_random};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::{Duration, Instant};

fn numbered_payload(number: usize) -> Vec<u8> {
    number.to_be_bytes().repeat(1_250)
}

/// Queues `count` messages of 10 KB, and writes them to the tables.
fn store_backlog(broker: &Broker, count: usize) {
    let messages = (0..count).map(|number| Publish::new("backlog", numbered_payload(number)).qos(1));
    publish_all(&mut broker.v5("publisher"), messages);
    broker.checkpoint();
}

#[test]
fn a_delivered_backlog_returns_its_space_while_other_clients_publish() {
    let mut broker = Broker::with(&["store.segment_size=64MiB"]);
    let reader = offline_subscriber(&broker, "reader", "backlog");
    store_backlog(&broker, 10_000);
    assert!(broker.disk_mib() > 150);
    let mut reader = reader.open(&broker);
    (0..10_000).for_each(|number| drop(reader.expect_payload(numbered_payload(number))));
    let (mut sensor, mut last) = (broker.v5("sensor"), 0);
    wait_until("the database and the journal have shrunk", secs(120), || {
        last += 1;
        assert_eq!(sensor.retain("sensor", last.to_string(), 1), 0);
        std::thread::sleep(ms(200));
        broker.disk_mib() < 64
    });
    broker.crash();
    let mut client = broker.v5("client");
    client.subscribe("sensor", 0);
    client.expect_payload(last.to_string());
}

#[test]
fn a_compaction_without_enough_space_is_refused_and_succeeds_later() {
    let mut broker = Broker::prepare(&[]);
    let disk = Disk::tmpfs(&broker.data(), 256).unwrap_or_else(|reason| missing(&reason));
    broker.start_again();
    let reader = offline_subscriber(&broker, "reader", "backlog");
    store_backlog(&broker, 2_000);
    let compact = || broker.ctl_command(&["store", "compact"]).output().unwrap();
    let mut refusal = String::new();
    // Retry, because the first compaction may find disk space that the journal has just freed.
    wait_until("the compaction is refused", secs(60), || {
        disk.fill();
        let output = compact();
        refusal = String::from_utf8(output.stderr).unwrap();
        !output.status.success()
    });
    assert!(refusal.contains("free some space"), "{refusal}");
    disk.release();
    assert!(compact().status.success());
    let mut reader = reader.open(&broker);
    (0..2_000).for_each(|number| drop(reader.expect_payload(numbered_payload(number))));
}

#[test]
fn a_backup_that_spans_a_compaction_is_complete() {
    let broker = Broker::start();
    let reader = offline_subscriber(&broker, "reader", "backlog");
    // Random payloads, so that the backup cannot be compressed into the buffers of the pipe.
    let mut random = seeded_random("backup and compaction");
    let payloads: Vec<Vec<u8>> =
        (0..3_000).map(|_| (0..1_250).flat_map(|_| random.next().to_le_bytes()).collect()).collect();
    publish_all(&mut broker.v5("p"), payloads.iter().map(|payload| Publish::new("backlog", payload).qos(1)));
    broker.checkpoint();
    let mut backup = broker.ctl_command(&["backup", "-"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut content = vec![0; 1 << 20];
    std::io::Read::read_exact(backup.stdout.as_mut().unwrap(), &mut content).unwrap();
    assert!(broker.ctl_command(&["store", "compact"]).status().unwrap().success());
    content.extend(backup.wait_with_output().unwrap().stdout);

    let mut restored = Broker::prepare(&[]);
    let file = restored.scratch().join("backup");
    std::fs::write(&file, content).unwrap();
    let mut restore = nightjar();
    assert!(
        restore.args(["store", "restore"]).arg(file).arg("--data").arg(restored.data()).status().unwrap().success()
    );
    restored.start_again();
    let mut reader = reader.open(&restored);
    payloads.iter().for_each(|payload| drop(reader.expect_payload(payload)));
}

#[test]
fn a_compaction_interrupted_by_a_kill_loses_nothing() {
    run_interrupted_compactions("compaction, kill", false);
}

#[test]
fn a_compaction_interrupted_by_power_loss_loses_nothing() {
    run_interrupted_compactions("compaction, power loss", true);
}

/// The phase of a compaction, as its directories show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CompactionPhase {
    Copying,
    BetweenRenames,
    Replacing,
    Idle,
}

fn current_compaction_phase(broker: &Broker) -> CompactionPhase {
    match ["sled.compacting", "sled.replaced"].map(|name| broker.data().join(name).exists()) {
        [true, false] => CompactionPhase::Copying,
        [true, true] => CompactionPhase::BetweenRenames,
        [false, true] => CompactionPhase::Replacing,
        [false, false] => CompactionPhase::Idle,
    }
}

/// Polls faster than `wait_until`, because some phases last for one sync.
fn wait_for_phase(broker: &Broker, mut is_reached: impl FnMut(CompactionPhase) -> bool) {
    let deadline = Instant::now() + secs(120);
    while !is_reached(current_compaction_phase(broker)) {
        assert!(Instant::now() < deadline, "the compaction does not advance:\n{}", broker.log());
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// The phases to interrupt, each with the longest delay after its start in milliseconds.
const INTERRUPTION_POINTS: [(CompactionPhase, u64); 4] = [
    (CompactionPhase::Copying, 400),
    (CompactionPhase::BetweenRenames, 1),
    (CompactionPhase::Replacing, 60),
    (CompactionPhase::Idle, 100),
];

fn run_interrupted_compactions(test: &str, cuts_power: bool) {
    // The queue of the load's slow subscriber keeps growing, so a long run uses several data directories.
    const ROUNDS_PER_DIRECTORY: usize = 10;
    let rounds =
        number_from_env("NIGHTJAR_CRASH_COMPACTIONS").map_or(INTERRUPTION_POINTS.len(), |rounds| rounds as usize);
    let (targets, mut random): (Vec<_>, _) =
        (INTERRUPTION_POINTS.into_iter().cycle().take(rounds).collect(), seeded_random(test));
    for targets in targets.chunks(ROUNDS_PER_DIRECTORY) {
        interrupt_compactions(targets, test, cuts_power, &mut random);
    }
}

fn interrupt_compactions(targets: &[(CompactionPhase, u64)], test: &str, cuts_power: bool, random: &mut Random) {
    const BACKLOG_MESSAGE_COUNT: usize = 1_000;
    let mut broker = Broker::prepare(&["store.checkpoint_interval=50ms", "store.segment_size=1MiB", "store.shards=2"]);
    let disk = cuts_power.then(|| {
        let image = broker.scratch().join("image");
        Disk::ext4(&broker.data(), image, 1024, "data=writeback").unwrap_or_else(|reason| missing(&reason))
    });
    broker.start_again();
    // These messages soon leave the journal, so they survive only if every compaction copies them.
    let reader = offline_subscriber(&broker, "reader", "backlog");
    store_backlog(&broker, BACKLOG_MESSAGE_COUNT);
    let (mut load, mut hits) = (Load::start(broker.port(), random), BTreeMap::new());
    for &(target, max_delay_ms) in targets {
        let mut ctl = broker.ctl_command(&["store", "compact"]);
        let mut ctl = ctl.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // On a busy machine the whole compaction may pass between two polls.
        wait_for_phase(&broker, |phase| phase != CompactionPhase::Idle || ctl.try_wait().unwrap().is_some());
        wait_for_phase(&broker, |phase| phase >= target);
        std::thread::sleep(ms(random.below(max_delay_ms)));
        // Stop the process first, because cutting the power takes longer than a phase.
        kill_process(Pid::from_raw(broker.pid() as i32).unwrap(), Signal::STOP).unwrap();
        disk.iter().for_each(Disk::cut);
        broker.kill();
        ctl.wait().unwrap();
        disk.iter().for_each(Disk::power_on);
        *hits.entry(current_compaction_phase(&broker)).or_insert(0) += 1;
        broker.start_again();
        load.record_retained_reads();
    }
    println!("{test}: interrupted {hits:?}");
    load.finish(test);
    let mut reader = reader.open(&broker);
    (0..BACKLOG_MESSAGE_COUNT).for_each(|number| drop(reader.expect_payload(numbered_payload(number))));
    assert!(!broker.log().contains("was not compacted"), "{}", broker.log());
}
