//! Rows of very large messages. A freeze keeps the message in memory and encodes one part per step, so that steps stay
//! short.
//!
//! Such a row is never read while incomplete, because readers find the message in
//! [`LoadedMessages`](crate::loaded::LoadedMessages) and share it.

use crate::codec::{self, RetainedV1};
use nightjar_base::{Change, parts};
use nightjar_mqtt::Message;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The very large queued or retained message that a row stores.
#[derive(Debug)]
pub(super) enum LongRowValue {
    Queued(Arc<Message>),
    Retained(Vec<RetainedV1>),
}

impl Serialize for LongRowValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Queued(message) => message.serialize(serializer),
            Self::Retained(messages) => messages.serialize(serializer),
        }
    }
}

#[derive(Debug)]
struct PendingRow {
    value: LongRowValue,
    total_parts: u16,
    written_parts: u16,
}

/// The rows that still have unwritten parts, by their key without the part number.
#[derive(Debug, Default)]
pub(super) struct LongRows(BTreeMap<Vec<u8>, PendingRow>);

impl LongRows {
    /// Adds a row. Returns how many parts it will have.
    pub(super) fn add(&mut self, base: Vec<u8>, value: LongRowValue) -> u16 {
        let parts = codec::encoded_length(&value).div_ceil(parts::LENGTH);
        let parts = u16::try_from(parts).expect("a packet is at most 256 MiB on the wire");
        self.0.insert(base, PendingRow { value, total_parts: parts, written_parts: 0 });
        parts
    }

    /// Encodes the next unwritten part of a row. Returns `None` when all rows are written.
    pub(super) fn encode_next_part(&mut self) -> Option<Change> {
        let mut entry = self.0.first_entry()?;
        let key = parts::key(entry.key(), entry.get().written_parts);
        let row = entry.get_mut();
        let start = usize::from(row.written_parts) * parts::LENGTH;
        let value = codec::encode_range(&row.value, start..start + parts::LENGTH);
        row.written_parts += 1;
        if row.written_parts == row.total_parts {
            entry.remove();
        }
        Some(Change { key, value: Some(value) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::large_messages::LONG_MESSAGE_BYTES;

    #[test]
    fn incremental_encoding_matches_single_step_encoding() {
        for size in (6 * parts::LENGTH - 30..6 * parts::LENGTH).chain([LONG_MESSAGE_BYTES]) {
            let payload: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let message = Arc::new(Message::new("topic", &[], &payload));
            let (mut rows, mut at_once) = (LongRows::default(), Vec::new());
            let parts = parts::put(&mut at_once, b"base", codec::encode(&*message), 0);
            assert_eq!(rows.add(b"base".to_vec(), LongRowValue::Queued(message)), parts);
            assert!(std::iter::from_fn(|| rows.encode_next_part()).eq(at_once), "{size} bytes");
        }
    }
}
