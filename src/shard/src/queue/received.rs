//! The QoS 2 entries of a queue between PUBREC and PUBCOMP.

use super::{Queue, Released};

impl Queue {
    /// The sequences between PUBREC and PUBCOMP, ascending.
    pub(crate) fn received(&self) -> impl Iterator<Item = u64> {
        self.received.iter().copied()
    }

    /// The sequences between PUBREC and PUBCOMP from `from` on, ascending.
    pub(crate) fn received_from(&self, from: u64) -> impl Iterator<Item = u64> {
        let (Ok(first) | Err(first)) = self.find_received(from);
        self.received.range(first..).copied()
    }

    /// Searches `received` for `sequence`. Checks both ends first, because clients acknowledge in order.
    fn find_received(&self, sequence: u64) -> Result<usize, usize> {
        match (self.received.front(), self.received.back()) {
            (Some(&first), _) if first == sequence => Ok(0),
            (_, Some(&last)) if last < sequence => Err(self.received.len()),
            _ => self.received.binary_search(&sequence),
        }
    }

    /// Whether PUBREC was seen for `sequence`, and PUBCOMP was not.
    pub(crate) fn is_received(&self, sequence: u64) -> bool {
        self.find_received(sequence).is_ok()
    }

    /// Records a PUBREC and removes the entry at `sequence`, if there is one.
    pub(crate) fn release_on_pubrec(&mut self, sequence: u64) -> Option<Released> {
        self.weight(sequence)?;
        // Record the PUBREC before the release, so that no other entry takes the slot in the send window.
        self.record_pubrec(sequence);
        self.release(sequence)
    }

    /// Adds `sequence` to the `received` set. Returns false if the sequence was never assigned.
    pub(crate) fn record_pubrec(&mut self, sequence: u64) -> bool {
        if sequence >= self.next() {
            return false;
        }
        if let Err(at) = self.find_received(sequence) {
            self.received.insert(at, sequence);
        }
        true
    }

    /// Removes `sequence` from the `received` set after a PUBCOMP. Returns whether it was in the set.
    pub(crate) fn complete(&mut self, sequence: u64) -> bool {
        let Ok(at) = self.find_received(sequence) else { return false };
        self.received.remove(at);
        self.fill_window();
        true
    }
}
