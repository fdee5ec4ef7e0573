//! Pins a very large retained message in pieces, so that other clients' operations can commit in between. A pinned
//! message is stored in a shard once, and operations refer to it by a key.
//!
//! A piece is a pinned message without a topic, and has its index in place of properties. Nodes that need the same
//! message submit its pieces in random order, and reuse the pieces that other nodes have submitted.

use nightjar_base::{Position, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::entropy;
use nightjar_shard::Op;
use nightjar_store::Store;
use std::sync::Arc;

const MAX_PIECE_BYTES: usize = 256 << 10;

pub(super) fn is_message_piece(message: &Message) -> bool {
    message.topic_bytes().is_empty()
}

pub(super) struct PiecewisePin {
    pub(super) shard: ShardId,
    pub(super) message: Arc<Message>,
    /// The indexes of the pieces that are not pinned yet.
    unpinned_piece_indexes: Vec<usize>,
    piece_keys: Vec<u64>,
    /// The store position of the operation that joins the pieces into one message. `None` until that operation is
    /// submitted.
    join_op_position: Option<Position>,
    /// Whether the upload has made no progress since the last periodic cleanup.
    pub(super) is_idle: bool,
}

impl PiecewisePin {
    pub(super) fn new(shard: ShardId, message: Arc<Message>) -> Self {
        let count = message.payload().len().div_ceil(MAX_PIECE_BYTES);
        Self {
            shard,
            message,
            unpinned_piece_indexes: (0..count).collect(),
            piece_keys: vec![0; count],
            join_op_position: None,
            is_idle: false,
        }
    }

    /// Submits the next operation, and returns the position to wait for. Returns `None` when the upload has ended, even
    /// if it failed because a piece was lost or expired.
    pub(super) fn submit_next_op(&mut self, store: &Store, now: Wall) -> Option<Position> {
        self.is_idle = false;
        if let Some(position) = self.join_op_position {
            return (store.applied() < position).then_some(position);
        }
        let pinned: Vec<_> = store.lock(self.shard).pinned().map(|(key, message)| (key, Arc::clone(message))).collect();
        if pinned.iter().any(|(_, message)| *message == self.message) {
            return None;
        }
        let key = entropy::u64();
        let submit = |op| Some(store.submit(&mut vec![(self.shard, op)], None));
        while !self.unpinned_piece_indexes.is_empty() {
            let index =
                self.unpinned_piece_indexes.swap_remove(entropy::u64() as usize % self.unpinned_piece_indexes.len());
            let payload = self.message.payload().chunks(MAX_PIECE_BYTES).nth(index)?;
            let piece = Message::new("", &(index as u64).to_le_bytes(), payload);
            let known = pinned.iter().find(|(_, message)| **message == piece);
            self.piece_keys[index] = known.map_or(key, |(key, _)| *key);
            if known.is_none() {
                return submit(Op::Pin { key, message: Arc::new(piece), now });
            }
        }
        let head = Arc::new(self.message.with_payload(&[]));
        self.join_op_position = submit(Op::JoinPins { key, head, pieces: std::mem::take(&mut self.piece_keys), now });
        self.join_op_position
    }
}
