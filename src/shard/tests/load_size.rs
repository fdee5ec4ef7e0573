//! The memory cost of loading a shard. This is a separate test binary, because it reads the process's resident memory.
#![allow(clippy::unwrap_used, dead_code, unreachable_pub)]

#[path = "rules/fixture.rs"]
mod fixture;

use fixture::{Attach, Fixture, enqueue_op};
use nightjar_base::{SessionId, ShardId};
use nightjar_shard::Shard;

/// The peak resident memory, in KiB.
fn peak_resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn loading_a_million_broadcast_entries_needs_a_few_bytes_each() {
    let mut fixture = Fixture::new();
    let attach = |number| fixture.attach(Attach { client: format!("c{number}").leak(), ..Attach::default() }).0;
    let sessions: Vec<SessionId> = (0..500).map(attach).collect();
    for number in 1..=2_000 {
        fixture.apply(enqueue_op(&sessions, &[7; 200]));
        if number % 40 == 0 {
            fixture.checkpoint();
        }
    }
    let before = peak_resident_kib();
    assert_eq!(Shard::load(ShardId(0), &fixture.tables).unwrap().queued_messages(), 1_000_000);
    assert!(peak_resident_kib() - before < 8 << 10, "{} KiB", peak_resident_kib() - before);
}
