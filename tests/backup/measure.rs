//! Measures the cost of backups. Run these with `make test-long PART=back_up`, preferably with `CARGOFLAGS=--release`.

use crate::support::broker::program;
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, burst, ms, secs, wait_until};
use crate::{back_up, write_lines};
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Publishes `count` retained messages of 120 bytes, each on its own topic, and queues them for an offline session.
fn fill_broker(port: u16, count: u32) {
    let mut queue = Connect::v311("queue").clean(false).try_open(port, secs(10)).unwrap();
    queue.subscribe("kept/#", 1);
    queue.disconnect();
    let mut stream = burst::connect(port, "filler", true);
    let (mut sent, mut acknowledged, mut buffer) = (0, 0, vec![0; 64 * 1024]);
    // Each acknowledgement has four bytes.
    while acknowledged < count as usize * 4 {
        let mut batch = Vec::new();
        while sent < count && (sent as usize) < acknowledged / 4 + 900 {
            let topic = format!("kept/{:02}/{sent:07}", sent % 100);
            let id = (sent % 65_535 + 1) as u16;
            // Remaining lengths from 128 on take two bytes.
            let length = 2 + topic.len() + 2 + 120;
            batch.extend([0x33, length as u8 & 0x7f | 0x80, (length >> 7) as u8, 0, topic.len() as u8]);
            batch.extend(topic.as_bytes());
            batch.extend(id.to_be_bytes());
            batch.extend([b'x'; 120]);
            sent += 1;
        }
        stream.write_all(&batch).unwrap();
        acknowledged += stream.read(&mut buffer).unwrap();
    }
}

/// The peak resident memory of a process, in MiB.
fn peak_memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or("0 kB");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or_default() / 1024
}

/// Runs a command, and returns its duration and peak memory.
fn measure_command(arguments: &[&str]) -> (Duration, u64) {
    let (begin, mut memory) = (Instant::now(), 0);
    let mut child = nightjar().args(arguments).stdout(Stdio::null()).spawn().unwrap();
    loop {
        memory = memory.max(peak_memory_mib(child.id()));
        if let Some(status) = child.try_wait().unwrap() {
            assert!(status.success(), "{arguments:?}");
            return (begin.elapsed(), memory);
        }
        std::thread::sleep(ms(5));
    }
}

fn path_as_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Imports `count` retained and `count` queued messages, backs them up and restores them. Returns the peak memory of
/// each step in MiB. For the backup, that is the memory of `ctl` plus the broker's growth.
fn measure_round_trip(count: u32) -> [(&'static str, u64); 3] {
    let settings = ["store.shards=1", "session.queue_messages=unlimited", "session.queue_bytes=unlimited"];
    let mut broker = Broker::prepare(&settings);
    let [lines, file, new] = ["lines", "backup", "new"].map(|name| broker.scratch().join(name));
    let (data, payload) = (broker.data(), "x".repeat(120));
    let retained = |n| json!({"type": "retained", "topic": format!("kept/{n:07}"), "payload": payload});
    let queued =
        |n| json!({"type": "queued", "client_id": "s", "topic": format!("kept/{n:07}"), "payload": payload, "qos": 1});
    let session = json!({"type": "session", "client_id": "s"});
    write_lines(&lines, (0..count).map(retained).chain([session]).chain((0..count).map(queued)));
    let step = |what: &'static str, arguments: &[&str]| {
        let (time, memory) = measure_command(arguments);
        println!("{what} of {count} and {count} messages: {time:.1?}, {memory} MiB");
        assert!(time < secs(600), "{what} takes more than minutes");
        (what, memory)
    };
    let import = step("import", &["store", "import", path_as_str(&lines), "--data", path_as_str(&data)]);
    broker.start_again();
    wait_until("the admin API is open", secs(60), || data.join("admin.sock").exists());
    let before = peak_memory_mib(broker.pid());
    let (what, of_ctl) = step("backup", &["ctl", "--data", path_as_str(&data), "backup", path_as_str(&file)]);
    let after = peak_memory_mib(broker.pid());
    println!("the file has {} MiB; the broker had {before} MiB, then {after}", file.metadata().unwrap().len() >> 20);
    broker.kill();
    let restore = step("restore", &["store", "restore", path_as_str(&file), "--data", path_as_str(&new)]);
    let last = Command::new("sh")
        .args(["-c", &format!("{} store export --data {} | tail -1", program(), path_as_str(&new))])
        .output();
    let end: serde_json::Value = serde_json::from_slice(&last.unwrap().stdout).unwrap();
    assert_eq!(end, json!({"type": "end", "retained": count, "sessions": 1, "queued": count, "damaged": 0}));
    [import, (what, of_ctl + after - before), restore]
}

#[test]
#[ignore = "a long run"]
fn two_million_messages_round_trip_in_minutes_with_bounded_memory() {
    let count = std::env::var("MESSAGES").map_or(1_000_000, |count| count.parse().unwrap());
    // Compare with a run of a quarter of the messages, which already fills the caches. The additional messages total
    // 200 MiB, far more than the allowed growth.
    for ((what, of_quarter), (_, of_all)) in measure_round_trip(count / 4).into_iter().zip(measure_round_trip(count)) {
        assert!(of_all <= of_quarter + 64, "{what}: {of_quarter} MiB, and {of_all} for four times as many");
    }
}

#[test]
#[ignore = "a long run"]
fn a_backup_at_most_doubles_acknowledgement_latency() {
    const MEASUREMENT_ROUNDS: usize = 7;
    let broker = Broker::start();
    fill_broker(broker.port(), 200_000);
    let (data, file) = (broker.data(), broker.scratch().join("backup"));
    let p99 = |what: &str| {
        let mut latencies = burst::publish(broker.port(), "t/x", 10_000, 4).latencies;
        latencies.sort();
        let percentile = |percent: usize| latencies[latencies.len() * percent / 100];
        println!("{what}: PUBACK after {:.2?} (half), {:.2?} (99 of 100)", percentile(50), percentile(99));
        percentile(99)
    };
    let mut session = Connect::v311("away").clean(false).open(&broker);
    session.subscribe("t/#", 1);
    session.disconnect();
    let round = |_| {
        let (alone, is_over) = (p99("alone"), AtomicBool::new(false));
        let with_backups = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    back_up(&data, &file);
                }
            });
            let with_backups = p99("beside backups, one after the other");
            is_over.store(true, Ordering::Relaxed);
            with_backups
        });
        with_backups.div_duration_f64(alone)
    };
    // Use the median, because other load on the machine distorts single rounds.
    let mut factors: Vec<f64> = (0..MEASUREMENT_ROUNDS).map(round).collect();
    factors.sort_by(f64::total_cmp);
    println!("the 99th percentile is {:.2} times as long; all rounds: {factors:.2?}", factors[MEASUREMENT_ROUNDS / 2]);
    assert!(factors[MEASUREMENT_ROUNDS / 2] <= 2.0);
}
