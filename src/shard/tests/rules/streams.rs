//! Streams, and the positions of their readers.

use crate::fixture::{Attach, Fixture, enqueue_op, subscribe_op};
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::Message;
use nightjar_shard::{Expected, Op, Record, RecordChange, StoredEntry, StreamPosition, stream_id};
use std::sync::Arc;

fn read_stored_entries(fixture: &Fixture, queue: SessionId) -> Vec<StoredEntry> {
    let mut entries = Vec::new();
    fixture.shard.read_stored(&fixture.tables, queue, 0, usize::MAX, usize::MAX, &mut entries).unwrap();
    entries
}

#[test]
fn the_id_of_a_stream_never_changes() {
    assert_eq!(stream_id("a"), SessionId(0x6f63_dc4c_8601_ec8c));
}

#[test]
fn a_stream_shares_the_arrival_time_of_queues_and_never_reuses_an_offset() {
    let (mut fixture, stream) = (Fixture::new(), stream_id("s"));
    let (session, _) = fixture.attach(Attach::default());
    let mut op = enqueue_op(&[session, stream], b"first");
    if let Op::Enqueue { now, .. } = &mut op {
        *now = Wall(5);
    }
    fixture.apply(op.clone());
    fixture.reload();
    assert!(
        read_stored_entries(&fixture, stream)[0].arrived.is_some()
            && read_stored_entries(&fixture, stream) == read_stored_entries(&fixture, session)
    );
    assert_eq!((fixture.shard.session_count(), fixture.shard.queued_messages()), (1, 1));
    fixture.apply(Op::TrimLog { log: stream, before: u64::MAX });
    fixture.reload();
    fixture.apply(op);
    assert_eq!(fixture.shard.stream_offsets(stream), 2..3);
}

#[test]
fn a_late_qos0_message_keeps_its_time_without_rewinding_the_arrival_clock() {
    let (mut fixture, stream) = (Fixture::new(), stream_id("s"));
    let mut message = Message::new("t", &[], b"");
    message.expires = Some(Wall(1));
    for now in [9_000, 8_000, 9_000] {
        fixture.apply(Op::RecordUnacknowledged {
            stream,
            message: Arc::new(message.clone()),
            retain: false,
            now: Wall(now),
        });
    }
    fixture.reload();
    let times: Vec<u64> =
        read_stored_entries(&fixture, stream).iter().map(|entry| entry.arrived.unwrap().0.get()).collect();
    assert_eq!(times, [9_000_000, 8_000_000, 9_000_001]);
    assert!(fixture.due(u64::MAX).is_empty());
}

#[test]
fn a_page_is_queued_once_however_often_it_is_submitted() {
    let (mut fixture, stream) = (Fixture::new(), stream_id("s"));
    let (session, _) = fixture.attach(Attach::default());
    fixture.apply(enqueue_op(&[stream], b"x"));
    let (page, [first, second]) = (read_stored_entries(&fixture, stream), [1, 2].map(StreamPosition::Offset));
    let step = |from, to, entries| Op::QueueFromStream { session, filter: "$stream/s".into(), from, to, entries };
    let record = Some(Record { value: "1".into(), expires: None });
    let change = Box::new(RecordChange { key: "replay".into(), expected: Expected::Absent, record });
    for _ in 0..2 {
        fixture.apply(subscribe_op(session, "$stream/s", false));
        fixture.apply(step(None, first, Vec::new()));
        fixture.apply(step(Some(first), second, page.clone()));
        fixture.apply(Op::RequeueIf { change: change.clone(), session, entries: page.clone(), now: Wall(0) });
        fixture.reload();
    }
    let subscription = fixture.shard.session(session).unwrap().subscription("$stream/s").unwrap();
    assert_eq!((subscription.stream_position(), read_stored_entries(&fixture, session).len()), (Some(second), 2));
}
