//! The QoS 2 entries of a queue between PUBREC and PUBCOMP.

use super::{Queue, ReleasedEntry};

impl Queue {
    /// The sequences of the QoS 2 messages that have a PUBREC and await PUBCOMP, in ascending order.
    pub(crate) fn awaiting_pubcomp(&self) -> impl Iterator<Item = u64> {
        self.awaiting_pubcomp.iter().copied()
    }

    /// The sequences at or after `from` that have a PUBREC and await PUBCOMP, in ascending order.
    pub(crate) fn awaiting_pubcomp_from(&self, from: u64) -> impl Iterator<Item = u64> {
        let (Ok(first) | Err(first)) = self.find_awaiting_pubcomp(from);
        self.awaiting_pubcomp.range(first..).copied()
    }

    /// Searches `awaiting_pubcomp` for `sequence`. Checks both ends first, because clients acknowledge in order.
    fn find_awaiting_pubcomp(&self, sequence: u64) -> Result<usize, usize> {
        match (self.awaiting_pubcomp.front(), self.awaiting_pubcomp.back()) {
            (Some(&first), _) if first == sequence => Ok(0),
            (_, Some(&last)) if last < sequence => Err(self.awaiting_pubcomp.len()),
            _ => self.awaiting_pubcomp.binary_search(&sequence),
        }
    }

    /// Whether PUBREC was seen for `sequence`, and PUBCOMP was not.
    pub(crate) fn is_awaiting_pubcomp(&self, sequence: u64) -> bool {
        self.find_awaiting_pubcomp(sequence).is_ok()
    }

    /// Records a PUBREC and removes the entry at `sequence`, if there is one.
    pub(crate) fn release_on_pubrec(&mut self, sequence: u64) -> Option<ReleasedEntry> {
        self.entry_weight(sequence)?;
        // Record the PUBREC before the release, so that no other entry takes the slot in the send window.
        self.record_pubrec(sequence);
        self.remove_and_refill_window(sequence)
    }

    /// Adds `sequence` to the `awaiting_pubcomp` set. Returns false if the sequence was never assigned.
    pub(crate) fn record_pubrec(&mut self, sequence: u64) -> bool {
        if sequence >= self.next_sequence() {
            return false;
        }
        if let Err(at) = self.find_awaiting_pubcomp(sequence) {
            self.awaiting_pubcomp.insert(at, sequence);
        }
        true
    }

    /// Removes `sequence` from the `awaiting_pubcomp` set after a PUBCOMP. Returns whether it was in the set.
    pub(crate) fn record_pubcomp(&mut self, sequence: u64) -> bool {
        let Ok(at) = self.find_awaiting_pubcomp(sequence) else { return false };
        self.awaiting_pubcomp.remove(at);
        self.fill_window();
        true
    }
}
