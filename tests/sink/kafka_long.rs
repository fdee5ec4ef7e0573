//! Long runs of the Kafka sink, for `tests/long.sh`.

use crate::kafka_server::{Kafka, values_with_key};
use crate::long::{number_from_env, publish_during_faults, sensor_reading};
use crate::support::burst::publish_all;
use crate::support::{Broker, Publish, ms, processor_time};
use crate::{
    bridge_config, bridge_status, config_with_listener, start_with_sink, wait_for_bridge_status,
    wait_for_outcome_counts,
};
use std::collections::HashSet;
use std::time::Instant;

const PARTITION_COUNT: usize = 6;
/// The size of a benchmark record in a batch.
const RECORD_BYTES: usize = 128;

#[test]
#[ignore = "tests/long.sh kill_kafka"]
fn no_message_is_lost_when_the_broker_or_a_leader_is_killed() {
    let mut kafka = Kafka::start(3, "min.insync.replicas=2");
    kafka.run_tool(&format!("create plant {PARTITION_COUNT} 3"));
    let (mut broker, mut leader_kills) = (start_with_sink(&kafka.url("plant"), ""), 0);
    let counts = publish_during_faults(&[broker.port()], |random| {
        if random.below(2) == 0 {
            broker.crash();
        } else {
            let leader = kafka.run_tool("leaders plant")[random.below(PARTITION_COUNT as u64) as usize]
                .as_u64()
                .unwrap() as usize;
            kafka.kill(leader);
            kafka.start_again(leader);
            leader_kills += 1;
        }
        let accepted = bridge_status(&broker)["account"]["accepted"].as_u64();
        wait_for_bridge_status(&broker, "the sink catches up", |status| {
            status["account"]["delivered"].as_u64() > accepted
        });
    });
    wait_for_outcome_counts(&broker);
    let (records, total) = (kafka.run_tool("read plant"), counts.iter().sum::<usize>());
    for (index, count) in counts.iter().enumerate() {
        let mut seen = HashSet::new();
        let first_copies =
            values_with_key(&records, &format!("t/{index}")).into_iter().filter(|number| seen.insert(*number));
        assert!(first_copies.eq(0..*count), "t/{index}");
    }
    assert_eq!(records.iter().map(|record| &record["headers"][0]).collect::<HashSet<_>>().len(), total, "distinct IDs");
    println!("{total} messages in order, {} duplicates, {leader_kills} kills of a leader", records.len() - total);
}

/// Drains a backlog of `count` messages with these settings, and prints the rate, the CPU time and the memory.
fn measure_drain_rate(kafka: &Kafka, count: usize, lines: &str) -> f64 {
    let tables = bridge_config(&kafka.url("plant"), &format!("queue_messages = 'unlimited'\nmode = 'paused'\n{lines}"));
    let mut broker = Broker::configured_with(&config_with_listener(&tables), &[], &["store.segment_size=64MiB"]);
    let messages = (0..count).map(sensor_reading).map(|(topic, payload)| Publish::new(&topic, payload));
    assert_eq!(publish_all(&mut broker.v5("publisher"), messages), 0);
    // After a restart the backlog is on disk, and the memory that publishing needed is free.
    broker.restart();
    let (begin, cpu_before) = (Instant::now(), processor_time(broker.pid()));
    let mut resident = Vec::new();
    broker.ctl(&["bridge", "resume", "out"]);
    while bridge_status(&broker)["account"]["queued"] != 0 {
        resident.push(broker.resident_kib() >> 10);
        std::thread::sleep(ms(250));
    }
    let rate = count as f64 / begin.elapsed().as_secs_f64();
    let cpu = (processor_time(broker.pid()) - cpu_before).as_secs_f64() * 1e6 / count as f64;
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], count);
    let samples: Vec<_> = resident.iter().step_by(resident.len() / 10 + 1).collect();
    println!("sink [{lines}]: {rate:.0} records/s, {cpu:.2} µs of CPU each; resident MiB: {samples:?}");
    rate
}

#[test]
#[ignore = "tests/long.sh drain_to_kafka"]
fn backlog_drains_at_a_rate_comparable_to_the_java_producer() {
    let (count, kafka) = (number_from_env("NIGHTJAR_SINK_BACKLOG", 1_000_000), Kafka::start(1, ""));
    kafka.run_tool(&format!("create plant {PARTITION_COUNT} 1"));
    for _ in 0..number_from_env("NIGHTJAR_SINK_ROUNDS", 3) {
        let java_ms =
            kafka.run_tool(&format!("produce plant {count} {}", 1_000 * RECORD_BYTES / PARTITION_COUNT))[0].as_f64();
        let java = count as f64 * 1e3 / java_ms.unwrap();
        println!("Java: {java:.0} records/s; ratio {:.2}", measure_drain_rate(&kafka, count, "") / java);
        measure_drain_rate(&kafka, count, "filter = 'payload.value > 20'");
    }
}
