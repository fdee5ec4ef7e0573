//! Delayed messages.

use crate::fixture::{Fixture, write_changes};
use nightjar_base::{SessionId, ShardId, Wall, encoding};
use nightjar_mqtt::Message;
use nightjar_shard::{DelayedId, DelayedMessage, Op, PublicationId, Shard};
use std::sync::Arc;

fn delay_op(due: u64, payload: &str, publication: Option<(PublicationId, u64)>) -> Op {
    let message = Arc::new(Message::new("t", &[], payload.as_bytes()));
    Op::Delay { delayed: Arc::new(DelayedMessage::new(message, Wall(due), Some("c".into()))), publication }
}

fn remove_delayed_op(due: u64, number: u64) -> Op {
    Op::RemoveDelayed { ids: vec![DelayedId::new(Wall(due), number)] }
}

fn delayed_payloads(fixture: &Fixture) -> String {
    let read = fixture.shard.read_delayed(&fixture.tables, fixture.shard.delayed_ids(None)).unwrap();
    read.iter().map(|(_, delayed)| String::from_utf8_lossy(delayed.message.payload())).collect()
}

#[test]
fn messages_keep_their_order_and_numbers_through_a_reload() {
    let mut fixture = Fixture::new();
    [(9, "c"), (5, "a"), (1, "-")]
        .into_iter()
        .for_each(|(due, payload)| drop(fixture.apply(delay_op(due, payload, None))));
    fixture.apply(remove_delayed_op(1, 3));
    fixture.reload();
    fixture.apply(delay_op(5, "b", None));
    assert_eq!(delayed_payloads(&fixture), "abc");
    assert!(fixture.shard.has_delayed(DelayedId::new(Wall(5), 4)), "a number is never used again");
    [(9, 1), (5, 2), (5, 4)].into_iter().for_each(|(due, number)| drop(fixture.apply(remove_delayed_op(due, number))));
    fixture.reload();
    assert_eq!((fixture.shard.delayed_count(), fixture.tables.len()), (0, 1));
}

#[test]
fn a_freeze_includes_delayed_messages_removed_while_it_runs() {
    let mut fixture = Fixture::new();
    ["a", "b"].into_iter().for_each(|payload| drop(fixture.apply(delay_op(1, payload, None))));
    fixture.shard.begin_freeze();
    fixture.apply(remove_delayed_op(1, 1));
    fixture.apply(delay_op(1, "c", None));
    assert_eq!(delayed_payloads(&fixture), "bc");
    let rows = fixture.shard.continue_freeze(&fixture.tables, usize::MAX).unwrap().unwrap();
    write_changes(&mut fixture.tables, &rows.to_changes());
    fixture.shard.thaw();
    let frozen =
        Fixture { shard: Shard::load(ShardId(0), &fixture.tables).unwrap(), tables: fixture.tables.clone(), index: 0 };
    assert_eq!(delayed_payloads(&frozen), "ab");
    fixture.reload();
    assert_eq!(delayed_payloads(&fixture), "bc");
}

#[test]
fn a_repeated_publication_is_stored_once() {
    let (mut fixture, id) = (Fixture::new(), PublicationId { session: (ShardId(0), SessionId(1)), number: 7 });
    for (digest, payload) in [(1, "a"), (1, "a"), (2, "b")] {
        fixture.apply(delay_op(1, payload, Some((id, digest))));
    }
    assert_eq!(delayed_payloads(&fixture), "ab");
}

#[test]
fn a_publisher_is_remembered_while_its_messages_may_be_repeated() {
    let (mut fixture, publisher) = (Fixture::new(), DelayedId::new(Wall(5_999), 1).publisher());
    fixture.apply(delay_op(5_999, "a", None));
    fixture.apply(delay_op(6_000, "b", None));
    assert!(fixture.shard.may_repeat_delayed(publisher, Wall(9_000)));
    fixture.apply(remove_delayed_op(5_999, 1));
    assert_eq!([5_000, 9_000].map(|since| fixture.shard.may_repeat_delayed(publisher, Wall(since))), [true, false]);
    assert!(!fixture.shard.may_repeat_delayed(SessionId(6), Wall(0)));
}

#[test]
fn the_bytes_of_operations_and_rows_never_change() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut lines: Vec<_> =
        [delay_op(9, "x", None), remove_delayed_op(9, 1)].map(|op| hex(&encoding::encode(&op))).into();
    let mut fixture = Fixture::new();
    fixture.apply(delay_op(9, "x", None));
    fixture.checkpoint();
    lines.extend(fixture.tables.iter().map(|(key, value)| format!("{} {}", hex(key), hex(value))));
    assert_eq!(lines.join("\n"), include_str!("v4-delayed.txt").trim_end());
}
