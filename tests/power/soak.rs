//! Simulates months of a small server's workload in a few minutes. Disk use, memory, startup time and writes must not
//! trend upward.
//!
//! The first half of the run has no restarts, so that a leak adds up. The second half restarts after every cycle.

use crate::number_from_env;
use crate::support::burst::{offline_subscriber, publish_all};
use crate::support::{Broker, Client, Connect, Publish, processor_time, secs};
use std::ops::Range;
use std::time::Instant;

const RETAINED_TOPIC_COUNT: usize = 2_000;
const BACKLOG_MESSAGE_COUNT: usize = 3_000;
const BRIDGED_MESSAGE_COUNT: usize = 500;
const ONE_TIME_CLIENTS: usize = 1_000;
/// The number of single-use clients at the start, which exceeds the presence records that the memory watermark allows.
const INITIAL_ONE_TIME_CLIENTS: usize = 33_000;

const BROKER_CONFIG: &str = r#"
sys.presence = true
limits.memory_high_watermark = "512MiB"
session.queue_messages = 20_000

[store]
checkpoint_interval = "500ms"
checkpoint_size = "8MiB"
sled_cache = "8MiB"
journal_budget = "32MiB"

[listeners.main]
address = "127.0.0.1:{port}"
anonymous = true

[bridges.hub]
address = "mqtt://127.0.0.1:{hub}"
topics = ["up/# out 1"]
"#;

/// Connects clients with single-use identifiers. Every fourth leaves a session, which expires.
fn connect_one_time_clients(broker: &Broker, numbers: Range<usize>) {
    for number in numbers {
        let expiry = if number % 4 == 0 { 2 } else { 0 };
        let mut client = Connect::v5(&format!("once-{number}")).expiry(expiry).open(broker);
        client.subscribe(&format!("reply/{number}"), 1);
        client.rst();
    }
}

/// Runs one cycle of the workload. Returns the number of published messages.
fn run_workload_cycle(broker: &Broker, at_hub: &mut Client, cycle: usize) -> usize {
    let (mut publisher, value) = (broker.v5("publisher"), |size: usize| cycle.to_be_bytes().repeat(size / 8));
    let state =
        |number| Publish::new(&format!("state/{}", number * 733 % RETAINED_TOPIC_COUNT), value(304)).retain().qos(1);
    publish_all(&mut publisher, (0..2 * RETAINED_TOPIC_COUNT).map(state));

    publish_all(&mut publisher, (0..BACKLOG_MESSAGE_COUNT).map(|_| Publish::new("backlog", value(10_000)).qos(1)));
    connect_one_time_clients(
        broker,
        INITIAL_ONE_TIME_CLIENTS + cycle * ONE_TIME_CLIENTS..INITIAL_ONE_TIME_CLIENTS + (cycle + 1) * ONE_TIME_CLIENTS,
    );
    let mut reader = Connect::v5("reader").persistent().open(broker);
    (0..BACKLOG_MESSAGE_COUNT).for_each(|_| drop(reader.expect_payload(value(10_000))));
    // SUBACK makes the acknowledgements before it durable.
    reader.subscribe("backlog", 1);
    reader.disconnect();

    publish_all(&mut publisher, (0..BRIDGED_MESSAGE_COUNT).map(|_| Publish::new("up/reading", value(200)).qos(1)));
    // After a kill the bridge may repeat messages of the previous cycle.
    (0..BRIDGED_MESSAGE_COUNT).for_each(|_| while at_hub.expect_publish().payload != value(200) {});
    2 * RETAINED_TOPIC_COUNT + BACKLOG_MESSAGE_COUNT + BRIDGED_MESSAGE_COUNT
}

/// The means of the second and of the last quarter of the samples. The first quarter is the warm-up.
fn early_and_late_means(samples: &[u64]) -> (u64, u64) {
    let quarter = samples.len() / 4;
    assert!(quarter >= 4, "{} cycles are too few for a trend", samples.len());
    let mean = |part: &[u64]| part.iter().sum::<u64>() / quarter as u64;
    (mean(&samples[quarter..2 * quarter]), mean(&samples[samples.len() - quarter..]))
}

fn trends_upward(samples: &[u64]) -> bool {
    let (early, late) = early_and_late_means(samples);
    late > early + early / 4
}

#[test]
fn a_leak_is_a_trend_and_a_sawtooth_is_not() {
    assert!(trends_upward(&(100..200).collect::<Vec<_>>()));
    assert!(!trends_upward(&(0..100).map(|cycle| 50 + cycle % 7 * 20).collect::<Vec<_>>()));
}

#[test]
#[ignore = "a long run: tests/long.sh soak"]
fn nothing_trends_upward() {
    let half = secs(number_from_env("NIGHTJAR_SOAK_SECONDS").unwrap_or(600) / 2);
    let hub = Broker::start();
    let mut at_hub = Connect::v5("hub-reader").keep_alive(0).open(&hub);
    at_hub.subscribe("up/#", 1);
    let mut broker = Broker::configured(&BROKER_CONFIG.replace("{hub}", &hub.port().to_string()), &[]);
    offline_subscriber(&broker, "abandoned", "state/#");
    offline_subscriber(&broker, "reader", "backlog");
    connect_one_time_clients(&broker, 0..INITIAL_ONE_TIME_CLIENTS);

    let (mut cycle, mut rising) = (0, Vec::new());
    for restarts in [false, true] {
        let [mut disk, mut memory, mut written, mut start]: [Vec<u64>; 4] = Default::default();
        let end = Instant::now() + half;
        while Instant::now() < end {
            let before = broker.written_bytes();
            let messages = run_workload_cycle(&broker, &mut at_hub, cycle);
            written.push((broker.written_bytes() - before) / messages as u64);
            disk.push(broker.disk_mib());
            memory.push(broker.resident_kib() >> 10);
            cycle += 1;
            if restarts {
                [Broker::restart, Broker::crash][cycle % 2](&mut broker);
                start.push(processor_time(broker.pid()).as_millis() as u64);
            }
        }
        let series = [("disk MiB", disk), ("memory MiB", memory), ("bytes/message", written), ("start CPU ms", start)];
        for (name, samples) in series.into_iter().filter(|(_, samples)| !samples.is_empty()) {
            println!("soak, restarts {restarts}, {name}: {:?} of {samples:?}", early_and_late_means(&samples));
            rising.extend(trends_upward(&samples).then_some(name));
        }
    }
    assert!(rising.is_empty(), "these trend upward: {rising:?}");
}
