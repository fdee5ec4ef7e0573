//! Benchmarks a bridge against mosquitto's bridge in the same run. The normal test run skips these tests.
//!
//! Run `cargo test --release --test bridge measure -- --ignored --nocapture --test-threads 1`.
//!
//! - `NIGHTJAR_BIN`: the broker binary, which should be a release build.
//! - `MOSQUITTO_BIN`: a mosquitto binary other than the one on the path.
//! - `MEASURE_BACKLOG`: the number of queued messages.
//! - `MEASURE_INFLIGHT`: the maximum number of messages in flight.
//! - `MEASURE_VERSION`: the MQTT version of both bridges, `5` (default) or `3.1.1`.

use super::support::burst::{publish, receive};
use super::support::{Broker, Mosquitto, Packet, Read, V311, ms, processor_time, secs, wait_until};
use super::{config_with_listener, mosquitto_bridge_config, wait_for_bridge_state, wait_until_bridged};
use std::fs;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const INFLIGHT_WINDOW: usize = 1_000;

/// Microseconds of processor time that a process has used.
fn cpu_micros(pid: u32) -> u64 {
    processor_time(pid).as_micros() as u64
}

fn messages_per_second(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}

/// The MQTT version of both bridges.
fn mqtt_version() -> String {
    std::env::var("MEASURE_VERSION").unwrap_or_else(|_| "5".to_owned())
}

/// The broker under test, which bridges `a/# out 1` to the remote.
enum MeasuredBroker {
    Nightjar(Broker),
    Mosquitto(Mosquitto),
}

impl MeasuredBroker {
    fn start_nightjar(remote: u16) -> Self {
        let table = format!(
            "[bridges.hub]\naddress = \"mqtt://127.0.0.1:{remote}\"\ntopics = [\"a/# out 1\"]\nretry_base = \"100ms\"\n\
             retry_cap = \"200ms\"\nmax_inflight = {}\nversion = \"{}\"\nqueue_messages = \"unlimited\"\nqueue_bytes = \
             \"unlimited\"\n",
            std::env::var("MEASURE_INFLIGHT").unwrap_or_else(|_| "1000".to_owned()),
            mqtt_version()
        );
        let broker = Broker::configured(&config_with_listener(&table), &[]);
        wait_for_bridge_state(&broker, "1");
        Self::Nightjar(broker)
    }

    fn start_mosquitto(remote: u16) -> Self {
        let name = if mqtt_version() == "5" { "mqttv50" } else { "mqttv311" };
        let lines = format!("topic a/# out 1\ncleansession false\nbridge_protocol_version {name}\n");
        let limits = "max_queued_messages 0\nmax_inflight_messages 1000\nset_tcp_nodelay true\nsys_interval 1\n";
        let middle = Mosquitto::with(&(limits.to_owned() + &mosquitto_bridge_config(remote, &lines)));
        wait_until_bridged(middle.port(), remote, "a/joined", "a/joined");
        Self::Mosquitto(middle)
    }

    fn port(&self) -> u16 {
        match self {
            Self::Nightjar(broker) => broker.port(),
            Self::Mosquitto(broker) => broker.port(),
        }
    }

    fn pid(&self) -> u32 {
        match self {
            Self::Nightjar(broker) => broker.pid(),
            Self::Mosquitto(broker) => broker.pid(),
        }
    }
}

/// Starts a mosquitto that accepts all messages, as the remote broker.
fn start_remote() -> Mosquitto {
    Mosquitto::with("max_queued_messages 0\nmax_inflight_messages 1000\nset_tcp_nodelay true\nsys_interval 1\n")
}

#[test]
#[ignore = "benchmark: takes minutes and needs an idle machine"]
fn measure_processor_time_and_latency() {
    const MESSAGE_COUNT: u64 = 200_000;
    for round in 0..3 {
        for name in ["nightjar", "mosquitto"] {
            let remote = start_remote();
            let middle = if name == "nightjar" {
                MeasuredBroker::start_nightjar(remote.port())
            } else {
                MeasuredBroker::start_mosquitto(remote.port())
            };
            let (port, pid) = (middle.port(), middle.pid());
            let before = cpu_micros(pid);
            let load = || drop(std::thread::spawn(move || publish(port, "a/load", MESSAGE_COUNT, INFLIGHT_WINDOW)));
            let time = receive(remote.port(), "a/load", MESSAGE_COUNT, true, load);
            let each = (cpu_micros(pid) - before) as f64 / MESSAGE_COUNT as f64;
            // Measure the latency to the remote with one message at a time.
            let mut seen = super::connect_subscriber(remote.port(), "seen", &["a/one"]);
            let mut client = super::support::mosquitto::open(port, &super::support::Connect::v311("one"));
            let mut times: Vec<Duration> = (0..500)
                .map(|_| {
                    let begin = Instant::now();
                    client.send_publish(super::support::Publish::new("a/one", "x").qos(1));
                    seen.expect_payload("x");
                    begin.elapsed()
                })
                .collect();
            times.sort();
            println!(
                "round {round} {name}: {:.0} msg/s, {each:.2} us a message, latency p50 {:?} p99 {:?}",
                messages_per_second(MESSAGE_COUNT, time),
                times[250],
                times[495]
            );
        }
    }
}

#[test]
#[ignore = "benchmark: takes minutes and needs an idle machine"]
fn measure_a_backlog_of_a_million() {
    let count: u64 = std::env::var("MEASURE_BACKLOG").map_or(1_000_000, |count| count.parse().unwrap());
    for round in 0..2 {
        let remote = start_remote();
        let direct = messages_per_second(count, publish(remote.port(), "a/direct", count, INFLIGHT_WINDOW).time);
        println!(
            "round {round}: directly {direct:.0} msg/s, {:.2} us a message at the remote",
            cpu_micros(remote.pid()) as f64 / count as f64
        );
        for name in ["nightjar", "mosquitto"] {
            let mut remote = start_remote();
            let port = remote.port();
            let middle = if name == "nightjar" {
                MeasuredBroker::start_nightjar(port)
            } else {
                MeasuredBroker::start_mosquitto(port)
            };
            remote.kill();
            std::thread::sleep(ms(500));
            let enqueue = messages_per_second(count, publish(middle.port(), "a/load", count, INFLIGHT_WINDOW).time);
            // Give the broker time to write the backlog to disk.
            std::thread::sleep(secs(10));
            let (pid, waiting) = (middle.pid(), resident_kib(middle.pid()));
            let before = cpu_micros(pid);
            remote.launch();
            // Drain without a subscriber, as in the measurement without a bridge.
            let drain = measure_receive_rate(&remote, count);
            let mut peak_kib = 0;
            wait_until("the backlog is gone", secs(300), || {
                peak_kib = peak_kib.max(resident_kib(pid));
                drain.is_finished()
            });
            let drain = drain.join().unwrap();
            println!(
                "round {round} {name}: enqueue {enqueue:.0} msg/s, drain {drain:.0} msg/s ({:.2} of direct), {:.2} us a message, \
                 {:.2} at the remote, {waiting} KiB before, {peak_kib} KiB at most meanwhile",
                drain / direct,
                (cpu_micros(pid) - before) as f64 / count as f64,
                cpu_micros(remote.pid()) as f64 / count as f64
            );
        }
    }
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Measures how many messages per second a mosquitto receives, until it has `count`. Uses the first and last samples of
/// mosquitto's own counter.
fn measure_receive_rate(remote: &Mosquitto, count: u64) -> JoinHandle<f64> {
    let mut client = remote.client(V311, "asks");
    client.subscribe("$SYS/broker/publish/messages/received", 0);
    std::thread::spawn(move || {
        let mut counts: Vec<(Instant, u64)> = Vec::new();
        loop {
            // The timeout is long, because the counter does not change while a bridge with a large backlog starts.
            let Read::Packet(Packet::Publish(message)) = client.read_packet(secs(120)) else {
                panic!("the remote does not report its message count: {counts:?}")
            };
            let received: u64 = String::from_utf8_lossy(&message.payload).parse().unwrap();
            if received >= count {
                break;
            }
            // Skip the first samples, which count only unrelated messages.
            if received > 1_000 {
                counts.push((Instant::now(), received));
            }
        }
        let [(begin, first_count), .., (end, last_count)] = counts[..] else {
            panic!("too few to measure: {counts:?}")
        };
        messages_per_second(last_count - first_count, end - begin)
    })
}
