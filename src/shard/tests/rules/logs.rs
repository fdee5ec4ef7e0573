//! Logs: queues that are read without consuming.

use crate::fixture::{Fixture, write_changes};
use nightjar_base::{ShardId, Wall, fnv1a};
use nightjar_mqtt::Message;
use nightjar_shard::{Op, Shard, StoredEntry};
use std::sync::Arc;

const LOG_NAMES: [&str; 2] = ["a", "b"];

fn append_op(log: &str, count: usize, bytes: usize, now: u64) -> Op {
    let messages = (0..count).map(|_| Arc::new(Message::new("t", &[], &vec![1; bytes]))).collect();
    Op::AppendToLog { log: log.into(), messages, max_messages: 20, now: Wall(now) }
}

fn read_log_entries(fixture: &Fixture, name: &str) -> Vec<StoredEntry> {
    let mut entries = Vec::new();
    if let Some(log) = fixture.shard.log(name) {
        fixture.shard.read_stored(&fixture.tables, log.id(), 0, usize::MAX, usize::MAX, &mut entries).unwrap();
    }
    entries
}

#[test]
fn a_log_keeps_its_newest_entries_and_does_not_count_as_a_session() {
    let mut fixture = Fixture::new();
    fixture.apply(Op::EnableLedger);
    let mut rows = Vec::new();
    for round in 0..100 {
        fixture.apply(append_op("a", 10, 500, round));
        fixture.reload();
        rows.push(fixture.tables.len());
    }
    let sequences: Vec<u64> = read_log_entries(&fixture, "a").iter().map(|entry| entry.sequence).collect();
    assert_eq!((sequences.len(), sequences[19] - sequences[0]), (20, 19));
    assert!(sequences[0] >= 980 && rows[99] <= rows[9], "{sequences:?} {rows:?}");
    assert_eq!(
        (fixture.shard.session_count(), fixture.shard.queued_messages(), fixture.shard.queued_bytes()),
        (0, 0, 0)
    );
}

#[test]
fn logs_do_not_depend_on_when_checkpoints_run() {
    let describe = |fixture: &Fixture| LOG_NAMES.map(|name| read_log_entries(fixture, name));
    for seed in 0..20_u64 {
        let (mut plain, mut frozen, mut at_freeze) = (Fixture::new(), Fixture::new(), None);
        plain.apply(Op::EnableLedger);
        frozen.apply(Op::EnableLedger);
        for step in 0..100 {
            let random = (fnv1a(format!("{seed} {step} step").as_bytes()) >> 16) as usize;
            let op = append_op(LOG_NAMES[random % 2], random % 31, random % 6_000, step);
            plain.apply(op.clone());
            frozen.apply(op);
            let expected = at_freeze.get_or_insert_with(|| {
                frozen.shard.begin_freeze();
                describe(&plain)
            });
            if let Some(rows) = frozen.shard.continue_freeze(&frozen.tables, 4).unwrap() {
                write_changes(&mut frozen.tables, &rows.to_changes());
                frozen.shard.thaw();
                let running = std::mem::replace(&mut frozen.shard, Shard::load(ShardId(0), &frozen.tables).unwrap());
                assert!(describe(&frozen) == *expected, "seed {seed}, step {step}: the checkpoint differs");
                frozen.shard = running;
                at_freeze = None;
            }
            assert!(describe(&frozen) == describe(&plain), "seed {seed}, step {step}");
        }
    }
}
