//! Stops a session's queue at a stream message that its client may no longer receive.
//!
//! A stream reader queues messages ahead of its client, so a permission can be lost after they have left the stream.
//! The reader decides whether the queue waits at such a message, as it does for the messages in the stream.

use crate::core::message::STREAM_OFFSET_PROPERTY;
use crate::core::outbound::send_state::SendState;
use crate::core::outbound::send_state::queue_entries::EntryBlockReason;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_shard::Entry;
use std::sync::Arc;
use tokio::sync::Notify;

/// A queued message that the client may not receive, and that claims to be from a stream. Publishers can set the same
/// user property, so the reader must verify the claim.
#[derive(Clone)]
pub(crate) struct DeniedEntry {
    pub(crate) sequence: u64,
    pub(crate) stream_offset: u64,
    pub(crate) topic: Arc<str>,
}

pub(super) struct DeniedEntryGate {
    reader_wakeup: Arc<Notify>,
    waiting: Option<DeniedEntry>,
    /// Denied entries before this sequence number become dead letters without waiting.
    first_undecided: u64,
}

fn stream_offset(entry: &Entry) -> Option<u64> {
    forwarded_in(entry.message.properties()).find_map(|property| match property {
        Forwarded::User(STREAM_OFFSET_PROPERTY, offset) => offset.parse().ok(),
        _ => None,
    })
}

impl SendState {
    /// Makes the queue stop at denied stream messages, and notify `reader_wakeup` when it does.
    pub(crate) fn stop_at_denied_entries(&mut self, reader_wakeup: Arc<Notify>) {
        self.denied_entry_gate = Some(Box::new(DeniedEntryGate { reader_wakeup, waiting: None, first_undecided: 0 }));
    }

    /// Stops the queue at a denied entry if a stream reader must decide about it. Returns whether it has stopped.
    pub(super) fn ask_reader_about(&mut self, entry: &Entry) -> bool {
        let gate = self.denied_entry_gate.as_mut().filter(|gate| entry.sequence >= gate.first_undecided);
        let Some((gate, stream_offset)) = gate.zip(stream_offset(entry)) else { return false };
        gate.waiting =
            Some(DeniedEntry { sequence: entry.sequence, stream_offset, topic: entry.message.topic().into() });
        gate.reader_wakeup.notify_one();
        self.next_entry_blocked_by = Some(EntryBlockReason::Permission);
        true
    }

    /// The entry at which the queue has stopped.
    pub(crate) fn denied_entry(&self) -> Option<DeniedEntry> {
        self.denied_entry_gate.as_ref()?.waiting.clone()
    }

    /// Lets the queue continue. With `gives_up`, the entry becomes a dead letter if it is still denied.
    pub(crate) fn release_denied_entry(&mut self, gives_up: bool) {
        let Some(gate) = &mut self.denied_entry_gate else { return };
        if let Some(entry) = gate.waiting.take().filter(|_| gives_up) {
            gate.first_undecided = entry.sequence + 1;
        }
        self.next_entry_blocked_by.take_if(|reason| *reason == EntryBlockReason::Permission);
    }
}
