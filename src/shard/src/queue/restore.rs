//! Rebuilds a queue from its row and its pages during a load.

use super::{InFlight, Queue, Straggler};
use crate::weight::Weight;
use nightjar_base::Wall;

impl Queue {
    /// Restores the send window, and the sequences of the entries before the head, during a load.
    pub(crate) fn restore_in_flight(&mut self, stragglers: &[u64], window: u16, end: u64) {
        let known = |&sequence| (sequence, Straggler { weight: Weight::REMOVED, entry: None });
        self.stragglers = stragglers.iter().map(known).collect();
        self.in_flight = InFlight { window, end_sequence: end, message_count: 0, bytes: 0 };
    }

    /// Restores a page entry's weight and expiry time during a load. Must be called in ascending sequence order.
    pub(crate) fn restore_entry(&mut self, sequence: u64, weight: Weight, expires: Option<Wall>) {
        if sequence >= self.next_sequence {
            return;
        }
        if sequence < self.head {
            let Some(straggler) = self.stragglers.get_mut(&sequence) else { return };
            straggler.weight = weight;
        } else {
            self.entry_weights.pad_to((sequence - self.head) as usize);
            self.entry_weights.push_back(weight);
        }
        self.len += 1;
        self.bytes += weight.bytes();
        if sequence < self.in_flight.end_sequence {
            self.in_flight.message_count += 1;
            self.in_flight.bytes += weight.bytes();
        }
        self.expiry_times.extend(expires.map(|at| (at, sequence)));
    }

    /// Finishes a load by dropping the entries that the pages still contain, but that the queue's row lists as removed.
    pub(crate) fn drop_removed_entries(&mut self, removed: &[u64]) {
        self.entry_weights.pad_to((self.next_sequence - self.head) as usize);
        for &sequence in removed {
            self.remove_entry(sequence);
        }
    }
}
