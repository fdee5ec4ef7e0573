//! What a checkpoint and a slow disk cost those who need neither.
//!
//! The ignored tests judge by the clock, and need a machine that has nothing else to do.

use crate::support::burst::{absent_subscriber, absent_subscribers, publish_all};
use crate::support::service::{BadReads, thread_time};
use crate::support::wire::{PUBACK, Packet};
use crate::support::{Broker, Client, Connect, Publish, Read, ms, prop, secs, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The worst PUBACK beside something may take so many times as long as the worst one without it.
const TIMES: u32 = 3;
/// The worst one without it counts as at least this: any busy thread can keep another one waiting for a time slice.
const TIME_SLICE: Duration = ms(4);
/// Their median is judged, since a machine has its hiccups.
const ROUNDS: usize = 5;

/// A broker with a queue on its disk for each of the readers, and none of them in its memory.
fn with_old_queues(readers: usize, messages: usize) -> (Broker, BadReads, Vec<Connect>) {
    let mut broker = Broker::with(&["store.shards=1", "store.sled_cache=1MiB", "store.checkpoint_interval=1s"]);
    let subscribe = |number| absent_subscriber(&broker, &format!("reader-{number}"), &format!("old/{number}"));
    let connects = (0..readers).map(subscribe).collect();
    absent_subscriber(&broker, "steady", "steady");
    let message = |number: usize| Publish::new(&format!("old/{}", number % readers), [7; 10_000]);
    assert_eq!(publish_all(&mut broker.v5("p"), (0..readers * messages).map(message)), 0);
    let reads = BadReads::new(&mut broker);
    broker.checkpoint();
    broker.restart();
    (broker, reads, connects)
}

#[test]
fn what_is_in_memory_does_not_wait_for_a_read_of_the_disk() {
    // More pages than sled keeps, however small its cache is.
    let (broker, reads, readers) = with_old_queues(1, 4_000);
    let mut publisher = broker.v5("p");
    publisher.retain("state", "on", 1);
    reads.hang();
    let mut reader = readers[0].open(&broker);
    let reading = std::thread::spawn(move || (0..4_000).for_each(|_| drop(reader.expect_publish())));
    reads.wait_until_met();
    assert_eq!(publisher.publish("steady", "x", 1), 0);
    for connect in [Connect::v5("lamp"), Connect::v5("lamp").persistent()] {
        let mut lamp = connect.open(&broker);
        lamp.subscribe("state", 1);
        lamp.expect_payload("on");
    }
    assert!(!reading.is_finished());
    reads.mend();
    reading.join().unwrap();
}

/// A member connects, and the job `new` comes while what waits for it is read from a disk that hangs. Returns its connection
/// and the first message that it gets.
fn first_beside_a_new_job(broker: &mut Broker, reads: &BadReads, member: &Connect) -> (Client, Publish) {
    // Reading these nearly always drives the rest out of sled's cache.
    let reader = absent_subscriber(broker, "reader", "old");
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
        cached.is_some() || reads.were_met()
    });
    // A member that seems idle is sent it with its PUBACK.
    assert_eq!(broker.v5("p").publish("jobs", "new", 1), 0);
    reads.mend();
    let first = cached.unwrap_or_else(|| worker.expect_publish());
    (worker, first)
}

#[test]
fn a_members_own_messages_go_first_while_they_are_read() {
    let (mut broker, reads, _) = with_old_queues(0, 0);
    let connect = absent_subscriber(&broker, "worker", "own");
    let mut worker = connect.open(&broker);
    worker.subscribe("$share/g/jobs", 1);
    worker.disconnect();
    assert_eq!(broker.v5("p").publish("own", "own", 1), 0);
    let (mut worker, first) = first_beside_a_new_job(&mut broker, &reads, &connect);
    assert_eq!(first.text(), "own");
    worker.expect_payload("new");
}

#[test]
fn a_job_that_is_read_to_be_sent_again_keeps_its_place_and_its_turn() {
    let (mut broker, reads, _) = with_old_queues(0, 0);
    let connect = Connect::v5("worker").persistent().manual().receive_maximum(1);
    let mut worker = connect.open(&broker);
    worker.subscribe("$share/g/jobs", 1);
    assert_eq!(broker.v5("p").publish("jobs", "first", 1), 0);
    worker.expect_payload("first");
    worker.disconnect();
    let (mut worker, first) = first_beside_a_new_job(&mut broker, &reads, &connect);
    assert_eq!((first.text(), first.dup), ("first".into(), true));
    worker.expect_nothing();
    worker.ack(PUBACK, first.id);
    worker.expect_payload("new");
}

#[test]
fn a_bridge_that_brings_an_older_value_is_known_without_the_disk() {
    let (mut broker, reads, _) = with_old_queues(1, 1);
    let (large, topics) = ("x".repeat(10_000), 4_000);
    let hash = large.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let value = |number: u64, millis: u64, mark: &str| {
        let stamp = format!("0000000000000007/{:x}/00/{hash:08x}", millis << 22 | number << 1);
        let publish = Publish { retain: true, ..Publish::new(&format!("value/{number}"), &large).qos(1) };
        publish.prop(prop::user("nightjar", &stamp)).prop(prop::user("mark", mark))
    };
    let bridge = Connect::v5("bridge").prop(prop::user("nightjar-bridge", "7"));
    // An hour ahead, so that the time at which they are retained does not tell.
    let values = (0..topics).map(|number| value(number, now + 3_600_000, "newer"));
    assert_eq!(publish_all(&mut bridge.open(&broker), values), 0);
    broker.checkpoint();
    broker.restart();
    reads.hang();
    let mut other = bridge.open(&broker);
    for number in (0..topics).step_by(100) {
        assert!(other.publish_as(value(number, now + 1_800_000, "older")) < 0x80);
    }
    reads.mend();
    let mut reader = broker.v5("reader");
    reader.subscribe("value/100", 1);
    let kept = format!("{:?}", reader.expect_publish().props);
    assert!(kept.contains("newer"), "{kept}");
}

#[test]
fn a_stop_ends_within_the_ten_seconds_of_docker_although_the_disk_hangs() {
    let (mut broker, reads, readers) = with_old_queues(1, 4_000);
    reads.hang();
    let mut reader = readers[0].open(&broker);
    let reading = std::thread::spawn(move || while let Read::Packet(_) = reader.read_packet(secs(20)) {});
    reads.wait_until_met();
    broker.signal_term();
    assert!(broker.wait_exit(secs(10)).success());
    broker.wait_log(&["shutdown timed out"]);
    reading.join().unwrap();
}

/// One message of a small steady load, which must be stored. Returns how long its PUBACK took.
fn steady(publisher: &mut Client) -> Duration {
    std::thread::sleep(ms(2));
    let begun = Instant::now();
    assert_eq!(publisher.publish("steady", "x", 1), 0);
    begun.elapsed()
}

/// Each round has the worst PUBACK without `what`, and the worst beside it.
fn judge(what: &str, rounds: Vec<(Duration, Duration)>) {
    let (mut without, mut beside): (Vec<_>, Vec<_>) = rounds.into_iter().unzip();
    without.sort();
    beside.sort();
    println!("the worst PUBACK beside {what}: {beside:.1?}; without: {without:.1?}");
    let (without, beside) = (without[ROUNDS / 2], beside[ROUNDS / 2]);
    assert!(beside <= TIMES * without.max(TIME_SLICE), "beside {what} {beside:?}, without {without:?}");
}

#[test]
#[ignore = "judges by the clock: tests/long.sh spare_neighbours"]
fn puback_beside_a_checkpoint_of_100_000_sessions() {
    let broker = Broker::with(&["store.shards=1", "store.segment_size=64MiB", "store.checkpoint_size=1GiB"]);
    absent_subscriber(&broker, "steady", "steady");
    absent_subscribers(&broker, 100_000, |_| "all".to_owned());
    let mut publisher = broker.v5("p");
    let mut round = || {
        // Every session has changed when the next checkpoint comes, ten seconds after the last.
        assert_eq!(publisher.publish("all", "x", 1), 0);
        let (mut without, mut beside, mut last_busy) = (ms(0), ms(0), None);
        let begun = thread_time(&broker, "checkpoint");
        let mut worked = begun;
        while last_busy.is_none_or(|last: Instant| last.elapsed() < secs(1)) {
            let took = steady(&mut publisher);
            if std::mem::replace(&mut worked, thread_time(&broker, "checkpoint")) != worked {
                last_busy = Some(Instant::now());
            }
            let worst = if last_busy.is_some() { &mut beside } else { &mut without };
            *worst = took.max(*worst);
        }
        (without, beside, worked - begun)
    };
    // It ends with a checkpoint, whenever it began.
    round();
    let rounds: Vec<_> = (0..ROUNDS).map(|_| round()).collect();
    assert!(rounds.iter().all(|(_, _, worked)| *worked > ms(50)), "some checkpoints had little to do: {rounds:?}");
    judge("a checkpoint", rounds.into_iter().map(|(without, beside, _)| (without, beside)).collect());
}

#[test]
#[ignore = "judges by the clock: tests/long.sh spare_neighbours"]
fn puback_beside_readers_on_a_slow_disk() {
    let (broker, reads, readers) = with_old_queues(2 * ROUNDS, 2_000);
    let mut publisher = broker.v5("p");
    let mut worst = || {
        let begun = Instant::now();
        std::iter::from_fn(|| (begun.elapsed() < secs(3)).then(|| steady(&mut publisher))).max().unwrap()
    };
    let round = |readers: &[Connect]| {
        reads.mend();
        let (without, is_over) = (worst(), &AtomicBool::new(false));
        reads.slow_down();
        let beside = std::thread::scope(|scope| {
            for mut reader in readers.iter().map(|reader| reader.open(&broker)) {
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        reader.read_packet(ms(100));
                    }
                });
            }
            let beside = worst();
            is_over.store(true, Ordering::Relaxed);
            beside
        });
        assert!(reads.were_met(), "nothing was read from the disk");
        (without, beside)
    };
    judge("readers on a slow disk", readers.chunks(2).map(round).collect());
}

#[test]
fn the_journal_reads_nothing_where_its_pages_have_left_the_cache() {
    let broker = Broker::with(&["store.shards=1", "store.checkpoint_interval=1h"]);
    absent_subscriber(&broker, "steady", "steady");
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
    assert!(read() - before <= 32 << 10, "{} bytes, beside the page that was begun", read() - before);
}
