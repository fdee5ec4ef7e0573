//! Checkpoints and slow disk reads must not delay clients that depend on neither.
//!
//! The ignored tests measure wall-clock latency, and need an idle machine.

use crate::support::burst::{offline_subscriber, offline_subscribers, publish_all};
use crate::support::service::{BadReads, thread_time};
use crate::support::wire::{PUBACK, Packet};
use crate::support::{Broker, Client, Connect, Publish, Read, ms, prop, secs, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The maximum ratio of the worst PUBACK latency during a disturbance to the worst latency without it.
const MAX_SLOWDOWN_FACTOR: u32 = 3;
/// The lower bound for the baseline latency, because any busy thread can delay another by a time slice.
const SCHEDULER_TIME_SLICE: Duration = ms(4);
/// The number of rounds. The tests compare medians, to tolerate outliers.
const MEASUREMENT_ROUNDS: usize = 5;

/// Starts a broker with a queue for each reader that is on disk and not cached.
fn start_with_uncached_queues(readers: usize, messages: usize) -> (Broker, BadReads, Vec<Connect>) {
    let mut broker = Broker::with(&["store.shards=1", "store.sled_cache=1MiB", "store.checkpoint_interval=1s"]);
    let subscribe = |number| offline_subscriber(&broker, &format!("reader-{number}"), &format!("old/{number}"));
    let connects = (0..readers).map(subscribe).collect();
    offline_subscriber(&broker, "steady", "steady");
    let message = |number: usize| Publish::new(&format!("old/{}", number % readers), [7; 10_000]);
    assert_eq!(publish_all(&mut broker.v5("p"), (0..readers * messages).map(message)), 0);
    let reads = BadReads::new(&mut broker);
    broker.checkpoint();
    broker.restart();
    (broker, reads, connects)
}

#[test]
fn cached_data_is_served_while_a_disk_read_hangs() {
    // Queue more pages than sled caches at its smallest cache size.
    let (broker, reads, readers) = start_with_uncached_queues(1, 4_000);
    let mut publisher = broker.v5("p");
    publisher.retain("state", "on", 1);
    reads.hang();
    let mut reader = readers[0].open(&broker);
    let reading = std::thread::spawn(move || (0..4_000).for_each(|_| drop(reader.expect_publish())));
    reads.wait_until_triggered();
    assert_eq!(publisher.publish("steady", "x", 1), 0);
    for connect in [Connect::v5("lamp"), Connect::v5("lamp").persistent()] {
        let mut lamp = connect.open(&broker);
        lamp.subscribe("state", 1);
        lamp.expect_payload("on");
    }
    assert!(!reading.is_finished());
    reads.repair();
    reading.join().unwrap();
}

/// Connects a member, and publishes the job `new` while the read of the member's backlog hangs. Returns the connection
/// and the first message that it receives.
fn first_message_when_racing_a_new_job(broker: &mut Broker, reads: &BadReads, member: &Connect) -> (Client, Publish) {
    // Reading these messages almost always evicts everything else from sled's cache.
    let reader = offline_subscriber(broker, "reader", "old");
    assert_eq!(publish_all(&mut broker.v5("p"), (0..4_000).map(|_| Publish::new("old", [7; 10_000]))), 0);
    broker.checkpoint();
    broker.restart();
    let mut reader = reader.open(broker);
    (0..4_000).for_each(|_| drop(reader.expect_publish()));
    reads.hang();
    let (mut worker, mut cached) = (member.open(broker), None);
    wait_until("the broker reads its tables, or their cache", secs(15), || {
        if let Read::Packet(Packet::Publish(message)) = worker.read_packet(ms(1)) {
            cached = Some(message);
        }
        cached.is_some() || reads.were_triggered()
    });
    // If the member wrongly appeared idle, the broker would send it this job before the PUBACK.
    assert_eq!(broker.v5("p").publish("jobs", "new", 1), 0);
    reads.repair();
    let first = cached.unwrap_or_else(|| worker.expect_publish());
    (worker, first)
}

#[test]
fn a_new_job_does_not_overtake_a_members_own_messages_during_a_disk_read() {
    let (mut broker, reads, _) = start_with_uncached_queues(0, 0);
    let connect = offline_subscriber(&broker, "worker", "own");
    let mut worker = connect.open(&broker);
    worker.subscribe("$share/g/jobs", 1);
    worker.disconnect();
    assert_eq!(broker.v5("p").publish("own", "own", 1), 0);
    let (mut worker, first) = first_message_when_racing_a_new_job(&mut broker, &reads, &connect);
    assert_eq!(first.text(), "own");
    worker.expect_payload("new");
}

#[test]
fn a_new_job_does_not_overtake_a_retransmission_during_a_disk_read() {
    let (mut broker, reads, _) = start_with_uncached_queues(0, 0);
    let connect = Connect::v5("worker").persistent().manual().receive_maximum(1);
    let mut worker = connect.open(&broker);
    worker.subscribe("$share/g/jobs", 1);
    assert_eq!(broker.v5("p").publish("jobs", "first", 1), 0);
    worker.expect_payload("first");
    worker.disconnect();
    let (mut worker, first) = first_message_when_racing_a_new_job(&mut broker, &reads, &connect);
    assert_eq!((first.text(), first.dup), ("first".into(), true));
    worker.expect_nothing();
    worker.ack(PUBACK, first.id);
    worker.expect_payload("new");
}

#[test]
fn a_stale_bridged_value_is_detected_without_a_disk_read() {
    let (mut broker, reads, _) = start_with_uncached_queues(1, 1);
    let (large, topics) = ("x".repeat(10_000), 4_000);
    let hash = large.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let value = |number: u64, millis: u64, mark: &str| {
        let stamp = format!("0000000000000007/{:x}/00/{hash:08x}", millis << 22 | number << 1);
        let publish = Publish { retain: true, ..Publish::new(&format!("value/{number}"), &large).qos(1) };
        publish.prop(prop::user("nightjar", &stamp)).prop(prop::user("mark", mark))
    };
    let bridge = Connect::v5("bridge").prop(prop::user("nightjar-bridge", "7"));
    // Use timestamps an hour ahead, so that the time of storage cannot decide which value is newer.
    let values = (0..topics).map(|number| value(number, now + 3_600_000, "newer"));
    assert_eq!(publish_all(&mut bridge.open(&broker), values), 0);
    broker.checkpoint();
    broker.restart();
    reads.hang();
    let mut other = bridge.open(&broker);
    for number in (0..topics).step_by(100) {
        assert!(other.publish_as(value(number, now + 1_800_000, "older")) < 0x80);
    }
    reads.repair();
    let mut reader = broker.v5("reader");
    reader.subscribe("value/100", 1);
    let kept = format!("{:?}", reader.expect_publish().props);
    assert!(kept.contains("newer"), "{kept}");
}

#[test]
fn shutdown_fits_dockers_ten_second_timeout_although_the_disk_hangs() {
    let (mut broker, reads, readers) = start_with_uncached_queues(1, 4_000);
    reads.hang();
    let mut reader = readers[0].open(&broker);
    let reading = std::thread::spawn(move || while let Read::Packet(_) = reader.read_packet(secs(20)) {});
    reads.wait_until_triggered();
    broker.signal_term();
    assert!(broker.wait_exit(secs(10)).success());
    broker.wait_log(&["shutdown timed out"]);
    reading.join().unwrap();
}

/// Publishes one message of a light, steady, durable load. Returns its PUBACK latency.
fn measure_puback_latency(publisher: &mut Client) -> Duration {
    std::thread::sleep(ms(2));
    let start = Instant::now();
    assert_eq!(publisher.publish("steady", "x", 1), 0);
    start.elapsed()
}

/// Asserts that `disturbance` does not slow PUBACKs too much. Each round has the worst latency without and with the
/// disturbance.
fn assert_latency_unaffected(disturbance: &str, rounds: Vec<(Duration, Duration)>) {
    let (mut baseline, mut disturbed): (Vec<_>, Vec<_>) = rounds.into_iter().unzip();
    baseline.sort();
    disturbed.sort();
    println!("the worst PUBACK beside {disturbance}: {disturbed:.1?}; without: {baseline:.1?}");
    let (baseline, disturbed) = (baseline[MEASUREMENT_ROUNDS / 2], disturbed[MEASUREMENT_ROUNDS / 2]);
    assert!(
        disturbed <= MAX_SLOWDOWN_FACTOR * baseline.max(SCHEDULER_TIME_SLICE),
        "beside {disturbance} {disturbed:?}, without {baseline:?}"
    );
}

#[test]
#[ignore = "measures latency: tests/long.sh spare_neighbours"]
fn puback_latency_is_stable_during_a_checkpoint_of_100_000_sessions() {
    let broker = Broker::with(&["store.shards=1", "store.segment_size=64MiB", "store.checkpoint_size=1GiB"]);
    offline_subscriber(&broker, "steady", "steady");
    offline_subscribers(&broker, 100_000, |_| "all".to_owned());
    let mut publisher = broker.v5("p");
    let mut round = || {
        // Modify every session before the next checkpoint, which starts ten seconds after the previous one.
        assert_eq!(publisher.publish("all", "x", 1), 0);
        let (mut baseline, mut disturbed, mut last_busy) = (ms(0), ms(0), None);
        let start = thread_time(&broker, "checkpoint");
        let mut worked = start;
        while last_busy.is_none_or(|last: Instant| last.elapsed() < secs(1)) {
            let took = measure_puback_latency(&mut publisher);
            if std::mem::replace(&mut worked, thread_time(&broker, "checkpoint")) != worked {
                last_busy = Some(Instant::now());
            }
            let worst = if last_busy.is_some() { &mut disturbed } else { &mut baseline };
            *worst = took.max(*worst);
        }
        (baseline, disturbed, worked - start)
    };
    // A warm-up round aligns the following rounds with the end of a checkpoint.
    round();
    let rounds: Vec<_> = (0..MEASUREMENT_ROUNDS).map(|_| round()).collect();
    assert!(rounds.iter().all(|(_, _, worked)| *worked > ms(50)), "some checkpoints had little to do: {rounds:?}");
    assert_latency_unaffected(
        "a checkpoint",
        rounds.into_iter().map(|(baseline, disturbed, _)| (baseline, disturbed)).collect(),
    );
}

#[test]
#[ignore = "measures latency: tests/long.sh spare_neighbours"]
fn puback_latency_is_stable_while_others_read_from_a_slow_disk() {
    let (broker, reads, readers) = start_with_uncached_queues(2 * MEASUREMENT_ROUNDS, 2_000);
    let mut publisher = broker.v5("p");
    let mut worst = || {
        let start = Instant::now();
        std::iter::from_fn(|| (start.elapsed() < secs(3)).then(|| measure_puback_latency(&mut publisher)))
            .max()
            .unwrap()
    };
    let round = |readers: &[Connect]| {
        reads.repair();
        let (baseline, is_over) = (worst(), &AtomicBool::new(false));
        reads.slow_down();
        let disturbed = std::thread::scope(|scope| {
            for mut reader in readers.iter().map(|reader| reader.open(&broker)) {
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        reader.read_packet(ms(100));
                    }
                });
            }
            let disturbed = worst();
            is_over.store(true, Ordering::Relaxed);
            disturbed
        });
        assert!(reads.were_triggered(), "nothing was read from the disk");
        (baseline, disturbed)
    };
    assert_latency_unaffected("readers on a slow disk", readers.chunks(2).map(round).collect());
}

#[test]
fn appending_to_an_uncached_journal_does_not_read_from_disk() {
    let broker = Broker::with(&["store.shards=1", "store.checkpoint_interval=1h"]);
    offline_subscriber(&broker, "steady", "steady");
    let mut publisher = broker.v5("p");
    let mut threads =
        std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().map(|task| task.unwrap().path());
    let thread = threads.find(|task| std::fs::read_to_string(task.join("comm")).unwrap() == "journal\n").unwrap();
    let read = || -> u64 {
        let counts = std::fs::read_to_string(thread.join("io")).unwrap();
        counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
    };
    let files = std::fs::read_dir(broker.data()).unwrap().map(|entry| entry.unwrap().path());
    for file in files.filter(|path| path.is_file()).filter_map(|path| std::fs::File::open(path).ok()) {
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
    let before = read();
    (0..100).for_each(|_| assert_eq!(publisher.publish("steady", [7; 3_000], 1), 0));
    assert!(read() - before <= 32 << 10, "{} bytes, more than the partly written page needs", read() - before);
}
