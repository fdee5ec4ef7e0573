//! What a load costs in memory; alone in its process, since it reads the process's resident memory.
#![allow(clippy::unwrap_used, dead_code, unreachable_pub)]

#[path = "rules/bench.rs"]
mod bench;

use bench::{Attach, Bench, enqueue_to};
use nightjar_base::{SessionId, ShardId};
use nightjar_shard::Shard;

/// The most memory that was resident, in KiB.
fn peak() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_million_entries_of_broadcasts_are_loaded_with_a_few_bytes_each() {
    let mut bench = Bench::new();
    let attach = |number| bench.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() }).0;
    let sessions: Vec<SessionId> = (0..500).map(attach).collect();
    for number in 1..=2_000 {
        bench.apply(enqueue_to(&sessions, &[7; 200]));
        if number % 40 == 0 {
            bench.checkpoint();
        }
    }
    let before = peak();
    assert_eq!(Shard::load(ShardId(0), &bench.tables).unwrap().queued_messages(), 1_000_000);
    assert!(peak() - before < 8 << 10, "{} KiB", peak() - before);
}
