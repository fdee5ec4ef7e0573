//! Logs: named queues that are read without consuming, and trimmed from the front. Requires cluster protocol 5.
//!
//! A log is stored like the queue of a session, so snapshots, backups and compaction need nothing else. It does not
//! count towards the sessions or the queued messages.

use crate::apply::mark_dirty;
use crate::effect::Entry;
use crate::op::QueueLimits;
use crate::queue::ReleasedEntry;
use crate::session::Session;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::{Owner, SessionId, Wall};
use nightjar_mqtt::{Message, QoS};
use std::ops::Range;
use std::sync::Arc;

pub(crate) fn new_log(id: SessionId, name: &str) -> Box<Session> {
    let mut log = Session::new(id, Owner::Log(name).client_id().into(), QueueLimits::UNLIMITED);
    log.queue.is_log = true;
    Box::new(log)
}

impl Shard {
    /// The log with this name, if anything was ever appended to it. [`Self::read_stored`] reads the log's entries.
    #[must_use]
    pub fn log(&self, name: &str) -> Option<&Session> {
        let mut logs = self.sessions.logs.values().map(|log| &**log);
        logs.find(|log| log.owner() == Owner::Log(name))
    }

    pub(crate) fn append_to_log(&mut self, name: &str, messages: Vec<Arc<Message>>, max_messages: u64, now: Wall) {
        let id = self.log(name).map(Session::id).unwrap_or_else(|| self.allocate_session_id());
        let end =
            self.sessions.logs.entry(id).or_insert_with(|| new_log(id, name)).next_sequence() + messages.len() as u64;
        for message in messages {
            self.advance_arrival_time(now);
            let entry = Entry {
                sequence: 0,
                message,
                qos: QoS::AtLeastOnce,
                retain: false,
                identifiers: None,
                share: None,
                pubrec_received: false,
            };
            self.push_to_log(id, StoredEntry { entry, arrived: self.last_arrival_time(), history: None });
        }
        self.trim_log(id, end.saturating_sub(max_messages));
    }

    /// Appends an entry to the log `id`, and gives the entry the log's next sequence.
    pub(crate) fn push_to_log(&mut self, id: SessionId, mut stored: StoredEntry) {
        let Some(log) = self.sessions.log_mut(id) else { return };
        let weight = Weight::of_stored_entry(&stored);
        self.totals.unfrozen_bytes += weight.bytes();
        self.added_bytes.add(&stored.message, weight);
        stored.entry.sequence = log.queue.next_sequence();
        log.queue.push(stored, weight);
        log.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, log);
    }

    /// Removes the log's entries before the sequence `before`.
    pub(crate) fn trim_log(&mut self, id: SessionId, before: u64) {
        let Range { start, end } = self.stream_offsets(id);
        self.remove_from_log(id, start..before.min(end));
    }

    pub(crate) fn remove_from_log(&mut self, id: SessionId, sequences: impl Iterator<Item = u64>) {
        let Some(log) = self.sessions.log_mut(id) else { return };
        for sequence in sequences {
            if let Some(ReleasedEntry { bytes, was_in_memory: true }) = log.queue.remove_and_refill_window(sequence) {
                self.totals.unfrozen_bytes -= bytes;
            }
        }
        log.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, log);
    }
}
