//! Delayed messages.

use crate::bench::{Bench, write};
use bincode::Options;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_shard::internal::Op;
use nightjar_shard::{DelayedId, DelayedMessage, PublicationId, Shard};
use std::sync::Arc;

fn delay(due: u64, payload: &str, publication: Option<(PublicationId, u64)>) -> Op {
    let message = Arc::new(Message::new("t", &[], payload.as_bytes()));
    Op::Delay { delayed: Arc::new(DelayedMessage::new(message, Wall(due), Some("c".into()))), publication }
}

fn remove(due: u64, number: u64) -> Op {
    Op::RemoveDelayed { ids: vec![DelayedId::new(Wall(due), number)] }
}

fn payloads(bench: &Bench) -> String {
    let read = bench.shard.read_delayed(&bench.tables, bench.shard.delayed_ids(None)).unwrap();
    read.iter().map(|(_, delayed)| String::from_utf8_lossy(delayed.message.payload())).collect()
}

#[test]
fn messages_keep_their_order_and_numbers_through_a_reload() {
    let mut bench = Bench::new();
    [(9, "c"), (5, "a"), (1, "-")].into_iter().for_each(|(due, payload)| drop(bench.apply(delay(due, payload, None))));
    bench.apply(remove(1, 3));
    bench.reload();
    bench.apply(delay(5, "b", None));
    assert_eq!(payloads(&bench), "abc");
    assert!(bench.shard.has_delayed(DelayedId::new(Wall(5), 4)), "a number is never used again");
    [(9, 1), (5, 2), (5, 4)].into_iter().for_each(|(due, number)| drop(bench.apply(remove(due, number))));
    bench.reload();
    assert_eq!((bench.shard.delayed_count(), bench.tables.len()), (0, 1));
}

#[test]
fn a_freeze_keeps_what_is_removed_while_it_runs() {
    let mut bench = Bench::new();
    ["a", "b"].into_iter().for_each(|payload| drop(bench.apply(delay(1, payload, None))));
    bench.shard.begin_freeze();
    bench.apply(remove(1, 1));
    bench.apply(delay(1, "c", None));
    assert_eq!(payloads(&bench), "bc");
    let rows = bench.shard.continue_freeze(&bench.tables, usize::MAX).unwrap().unwrap();
    write(&mut bench.tables, &rows.to_changes());
    bench.shard.thaw();
    let frozen =
        Bench { shard: Shard::load(ShardId(0), &bench.tables).unwrap(), tables: bench.tables.clone(), index: 0 };
    assert_eq!(payloads(&frozen), "ab");
    bench.reload();
    assert_eq!(payloads(&bench), "bc");
}

#[test]
fn a_repeated_publication_is_stored_once() {
    let (mut bench, id) = (Bench::new(), PublicationId { session: (ShardId(0), SessionId(1)), number: 7 });
    for (digest, payload) in [(1, "a"), (1, "a"), (2, "b")] {
        bench.apply(delay(1, payload, Some((id, digest))));
    }
    assert_eq!(payloads(&bench), "ab");
}

#[test]
fn a_publisher_is_remembered_while_its_messages_may_be_repeated() {
    let (mut bench, publisher) = (Bench::new(), DelayedId::new(Wall(5_999), 1).publisher());
    bench.apply(delay(5_999, "a", None));
    bench.apply(delay(6_000, "b", None));
    assert!(bench.shard.may_repeat_delayed(publisher, Wall(9_000)));
    bench.apply(remove(5_999, 1));
    assert_eq!([5_000, 9_000].map(|since| bench.shard.may_repeat_delayed(publisher, Wall(since))), [true, false]);
    assert!(!bench.shard.may_repeat_delayed(SessionId(6), Wall(0)));
}

#[test]
fn the_bytes_of_operations_and_rows_never_change() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let options = bincode::DefaultOptions::new().with_fixint_encoding();
    let mut lines: Vec<_> = [delay(9, "x", None), remove(9, 1)].map(|op| hex(&options.serialize(&op).unwrap())).into();
    let mut bench = Bench::new();
    bench.apply(delay(9, "x", None));
    bench.checkpoint();
    lines.extend(bench.tables.iter().map(|(key, value)| format!("{} {}", hex(key), hex(value))));
    assert_eq!(lines.join("\n"), include_str!("v4-delayed.txt").trim_end());
}
