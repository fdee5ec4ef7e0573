//! Logs: named queues that are read without consuming, and trimmed from the front. Requires cluster protocol 5.
//!
//! A log is stored like the queue of a session, so snapshots, backups and compaction need nothing else. It does not count
//! towards the sessions or the queued messages.

use crate::apply::mark_dirty;
use crate::effect::Entry;
use crate::op::QueueLimits;
use crate::queue::Released;
use crate::session::Session;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::Wall;
use nightjar_mqtt::{Message, QoS};
use std::sync::Arc;

/// Begins the client ID in the row of a log. No client ID contains a zero byte [MQTT-1.5.4-2], and the row of a shared
/// subscription has only one.
pub(crate) const LOG_PREFIX: &str = "\0\0";

impl Shard {
    /// The log with this name, if anything was appended to it. [`Self::read_stored`] reads its entries.
    #[doc(hidden)]
    #[must_use]
    pub fn log(&self, name: &str) -> Option<&Session> {
        let mut logs = self.sessions.logs.values().map(|log| &**log);
        logs.find(|log| log.client_id.strip_prefix(LOG_PREFIX) == Some(name))
    }

    pub(crate) fn append_to_log(&mut self, name: &str, messages: Vec<Arc<Message>>, max_messages: u64, now: Wall) {
        let existing = self.log(name).map(Session::id).and_then(|id| self.sessions.logs.remove(&id));
        let mut log = match existing {
            Some(mut log) => {
                self.sessions.freezer.write_before_change(&mut log);
                log
            }
            None => {
                let client_id = format!("{LOG_PREFIX}{name}").into();
                Box::new(Session::new(self.new_session_id(), client_id, QueueLimits::UNLIMITED))
            }
        };
        for message in messages {
            self.record_arrival(now);
            let entry = Entry {
                sequence: log.queue.next(),
                message,
                qos: QoS::AtLeastOnce,
                retain: false,
                identifiers: None,
                share: None,
                pubrec_received: false,
            };
            let stored = StoredEntry { entry, arrived: self.last_arrival(), history: None };
            let weight = Weight::of_stored(&stored);
            self.totals.unfrozen_bytes += weight.bytes();
            self.added.add(&stored.message, weight);
            log.queue.push(stored, weight);
        }
        let excess = usize::try_from(log.queued().saturating_sub(max_messages)).unwrap_or(usize::MAX);
        for sequence in log.entries_from(0).take(excess).collect::<Vec<_>>() {
            if let Some(Released { bytes, unfrozen: true }) = log.queue.release(sequence) {
                self.totals.unfrozen_bytes -= bytes;
            }
        }
        log.rows.queue_dirty = true;
        mark_dirty(&mut self.dirty_sessions, &mut log);
        self.sessions.logs.insert(log.id, log);
    }
}
