//! Finds a *control message*, as in a controlled experiment, when the remote rejects all of a bridge's in-flight
//! messages.
//!
//! The control message is the first queued message of a topic that has not been tried, so sending it early reorders no
//! topic. If the remote accepts it, the rejected messages are at fault. Otherwise the bridge waits, and every message
//! stays queued.

use nightjar_base::fnv1a;
use nightjar_broker::StoredEntry;
use std::collections::{HashSet, VecDeque};

/// The search for a control message ends when this many topics have failed.
const MAX_TRIED_TOPICS: usize = 65_536;
/// One search reads at most this many pages of the queue. The next search continues after them.
const MAX_PAGES_PER_SEARCH: usize = 256;

/// The progress of the search for a control message since the remote last accepted a message.
#[derive(Debug, Default)]
pub(crate) struct ControlMessageSearch {
    tried_topic_hashes: HashSet<u64>,
    next_sequence: u64,
    /// The queue sequence numbers of the control messages that were found so far.
    control_sequences: VecDeque<u64>,
    /// How many of the earlier control messages may still be sent again.
    remaining_repeats: usize,
}

impl ControlMessageSearch {
    /// Records a failure on the topic with this hash.
    pub(crate) fn record_failed_topic(&mut self, topic: u64) {
        if self.tried_topic_hashes.len() < MAX_TRIED_TOPICS {
            self.tried_topic_hashes.insert(topic);
        }
    }

    /// Allows up to `limit` earlier control messages to be sent again once no untried topic is left, because the remote
    /// may accept some topics by now.
    pub(crate) fn allow_control_repeats(&mut self, limit: usize) {
        self.remaining_repeats = self.control_sequences.len().min(limit);
    }

    pub(crate) fn has_tried_topic(&self, topic: u64) -> bool {
        self.tried_topic_hashes.contains(&topic)
    }

    /// Returns the next control message. Given a sequence number, `read` returns the page of the queue that starts
    /// there, and the sequence number after that page.
    pub(crate) fn find_control_message(
        &mut self,
        read: impl Fn(u64) -> Option<(Vec<StoredEntry>, u64)>,
    ) -> Option<StoredEntry> {
        for _ in 0..MAX_PAGES_PER_SEARCH {
            let Some((page, end)) =
                read(self.next_sequence).filter(|_| self.tried_topic_hashes.len() < MAX_TRIED_TOPICS)
            else {
                break;
            };
            // An entry with subscription identifiers is a copy of a retained message, which the remote may not need.
            let mut candidates = page.into_iter().filter(|entry| entry.identifiers.is_none());
            if let Some(found) =
                candidates.find(|entry| self.tried_topic_hashes.insert(fnv1a(entry.message.topic_bytes())))
            {
                self.next_sequence = found.sequence + 1;
                self.control_sequences.push_back(found.sequence);
                return Some(found);
            }
            self.next_sequence = end;
        }
        self.remaining_repeats = self.remaining_repeats.checked_sub(1)?;
        let sequence = *self.control_sequences.front()?;
        self.control_sequences.rotate_left(1);
        read(sequence)?.0.into_iter().find(|entry| entry.sequence == sequence)
    }
}
