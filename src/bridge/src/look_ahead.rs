//! Finds a *control message* when everything in a bridge's window fails.
//!
//! That is the first queued message of a topic that has not been tried, so sending it early reorders no topic. If the
//! remote accepts it, the failing messages are at fault. Otherwise the bridge waits, and every message stays queued.

use nightjar_base::fnv1a;
use nightjar_broker::internal::StoredEntry;
use std::collections::{HashSet, VecDeque};

/// The search ends when this many topics have failed.
const MAX_TOPICS: usize = 65_536;
/// One search reads at most this many pages. The next search continues after them.
const MAX_PAGES: usize = 256;

/// The state of the search since the remote last accepted a message.
#[derive(Debug, Default)]
pub(crate) struct LookAhead {
    tried: HashSet<u64>,
    next: u64,
    /// The sequences of the control messages so far.
    controls: VecDeque<u64>,
    /// How many of those control messages are due to be repeated.
    repeats: usize,
}

impl LookAhead {
    /// Records a failure on the topic with this hash.
    pub(crate) fn record(&mut self, topic: u64) {
        if self.tried.len() < MAX_TOPICS {
            self.tried.insert(topic);
        }
    }

    /// Repeats up to `limit` control messages once there is no new one, because the remote may have recovered in part.
    pub(crate) fn repeat(&mut self, limit: usize) {
        self.repeats = self.controls.len().min(limit);
    }

    pub(crate) fn has_tried(&self, topic: u64) -> bool {
        self.tried.contains(&topic)
    }

    /// Returns the next control message. `read` returns the page that starts at a sequence, and the sequence after that
    /// page.
    pub(crate) fn find(&mut self, read: impl Fn(u64) -> Option<(Vec<StoredEntry>, u64)>) -> Option<StoredEntry> {
        for _ in 0..MAX_PAGES {
            let Some((page, end)) = read(self.next).filter(|_| self.tried.len() < MAX_TOPICS) else { break };
            // An entry with identifiers is a copy of a retained message, which the remote may not need.
            let mut candidates = page.into_iter().filter(|entry| entry.identifiers.is_none());
            if let Some(found) = candidates.find(|entry| self.tried.insert(fnv1a(entry.message.topic_bytes()))) {
                self.next = found.sequence + 1;
                self.controls.push_back(found.sequence);
                return Some(found);
            }
            self.next = end;
        }
        self.repeats = self.repeats.checked_sub(1)?;
        let sequence = *self.controls.front()?;
        self.controls.rotate_left(1);
        read(sequence)?.0.into_iter().find(|entry| entry.sequence == sequence)
    }
}
