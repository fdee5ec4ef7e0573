//! The stored formats of operations and rows, which must never change.

use crate::fixture::{Attach, Fixture, Rows, enqueue_op, retain_op, subscribe_op, will_with_delay};
use nightjar_base::{SessionId, ShardId, Wall, encoding};
use nightjar_shard::{NEVER, Op, Overflow, QueueLimits, Shard};

/// Operations that create each kind of row in format version 1, except the row of a large shared message.
fn sample_ops() -> Vec<Op> {
    let attach = |client: &str, epoch, expiry| Op::Attach {
        client_id: client.into(),
        user: Some("user".into()),
        clean_start: false,
        expiry,
        epoch,
        will: will_with_delay(7),
        limits: QueueLimits { messages: 3, bytes: 4_000, policy: Overflow::DropOldest },
        now: Wall(1),
    };
    let (one, other) = (SessionId(1), SessionId(2));
    vec![
        attach("one", 5, NEVER),
        attach("other", 6, 60),
        subscribe_op(one, "a/+", true),
        enqueue_op(&[one, other], b"first"),
        enqueue_op(&[one], b"second"),
        Op::PubrecReceived { session: one, sequences: vec![1] },
        Op::InboundReceived { session: other, packet_id: 9 },
        retain_op("kept", b"value", Some(99)),
        Op::Detach { session: other, epoch: 6, expiry: None, discard_will: false, first_unsent: 2, now: Wall(3) },
        Op::Expire { session: other, now: Wall(4) },
    ]
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// The rows that [`sample_ops`] creates, each as `key value` in hex.
fn sample_rows_as_hex() -> Vec<String> {
    let (mut shard, mut effects) = (Shard::new(ShardId(2)), Vec::new());
    for (index, op) in (1..).zip(sample_ops()) {
        shard.apply(index, op, &mut effects);
    }
    let changes = shard.freeze(&Rows::new()).unwrap();
    changes.iter().map(|change| format!("{} {}", to_hex(&change.key), to_hex(change.value.as_ref().unwrap()))).collect()
}

const V1_ROWS_HEX: &str = include_str!("v1-rows.txt");
const V1_OPS_HEX: &str = include_str!("v1-ops.txt");

#[test]
fn op_encoding_is_stable() {
    let bytes: Vec<String> = sample_ops().iter().map(|op| to_hex(&encoding::encode(op))).collect();
    assert_eq!(bytes, V1_OPS_HEX.lines().collect::<Vec<_>>());
    for (bytes, op) in V1_OPS_HEX.lines().zip(sample_ops()) {
        assert_eq!(encoding::decode::<Op>(&from_hex(bytes)).unwrap(), op);
    }
}

#[test]
fn row_encoding_is_stable() {
    assert_eq!(sample_rows_as_hex(), V1_ROWS_HEX.lines().collect::<Vec<_>>());
}

#[test]
fn rows_of_an_older_release_are_readable() {
    let rows = V1_ROWS_HEX.lines().map(|row| row.split_once(' ').unwrap());
    let tables: Rows = rows.map(|(key, value)| (from_hex(key), from_hex(value))).collect();
    let shard = Shard::load(ShardId(2), &tables).unwrap();
    let one = shard.session(shard.session_id_by_client("one").unwrap()).unwrap();
    assert_eq!((one.epoch(), one.attached(), one.queued()), (5, true, 1));
    assert_eq!((one.received().collect::<Vec<_>>(), one.subscription_count()), (vec![1], 1));
    let other = shard.session(shard.session_id_by_client("other").unwrap()).unwrap();
    assert_eq!((other.attached(), other.first_unsent(), other.inbound()), (false, 2, &[9][..]));
    assert_eq!((other.expires(), other.will_due()), (Some(Wall(60_003)), Some(Wall(7_003))));
    assert!(shard.has_retained("kept"));
}

/// Operations and rows that a cluster uses since version 3 of its protocol.
#[test]
fn protocol_3_op_and_row_encoding_is_stable() {
    let (mut fixture, session) = (Fixture::new(), SessionId(1));
    fixture.attach(Attach::default());
    let ops = [
        Op::InboundAccepted { session, packet_id: 9, digest: 5 },
        Op::SetPacketIds { session, packet_ids: vec![(1, 7)] },
    ];
    let bytes = [
        "1c000000010000000000000009000500000000000000".to_owned(),
        "1d0000000100000000000000010000000000000001000000000000000700".to_owned(),
    ];
    for (op, bytes) in ops.into_iter().zip(bytes) {
        assert_eq!(to_hex(&encoding::encode(&op)), bytes);
        fixture.apply(op);
    }
    fixture.checkpoint();
    let row = fixture.tables.iter().find(|(key, _)| key[2] == 2).map(|(_, value)| to_hex(value)).unwrap();
    let queue = "0100000000000000 0100000000000000 0000000000000000 0000000000000000 0100000000000000 0900";
    let flight = "0000000000000000 0000 0000000000000000";
    let identifiers = "0100000000000000 0500000000000000 0100000000000000 0100000000000000 0700";
    assert_eq!(row, format!("03{queue}{flight}{identifiers}").replace(' ', ""));
    fixture.reload();
    let loaded = fixture.shard.session(session).unwrap();
    assert_eq!((loaded.inbound(), loaded.inbound_digests()), (&[9][..], &[5][..]));
    assert_eq!(loaded.packet_ids().collect::<Vec<_>>(), [(1, 7)]);
}

/// Fails if a variant or a field of a released operation is inserted, moved or changed.
#[test]
fn released_operations_keep_their_fields() {
    let describe = |variant: u32| {
        let op: Op = encoding::decode_prefix(&[&variant.to_le_bytes()[..], &[0; 256]].concat()).unwrap();
        format!("{} {op:?}", encoding::encode(&op).len())
    };
    let recorded: Vec<_> = include_str!("released_ops.txt").lines().collect();
    assert_eq!(recorded.len(), 62);
    (0..).zip(recorded).for_each(|(variant, line)| assert_eq!(describe(variant), line));
}

/// Fails if a new operation is listed under a protocol version that is already released.
#[test]
fn released_protocols_keep_their_operations() {
    const OPERATION_COUNTS: [u32; 6] = [20, 28, 32, 34, 58, 62];
    for variant in 0..u32::from(u8::MAX) {
        let expected = 1 + OPERATION_COUNTS.partition_point(|count| *count <= variant);
        match encoding::decode_prefix::<Op>(&[&variant.to_le_bytes()[..], &[0; 256]].concat()) {
            Ok(Op::ActivateProtocol { .. }) => assert_eq!(expected, 6, "operation {variant}"),
            Err(_) => assert_eq!(expected, 7, "operation {variant}"),
            Ok(op) => assert_eq!(usize::from(op.min_protocol()), expected, "{op:?}"),
        }
    }
}
