//! The send window, which divides a queue's entries into in-flight and waiting ones.

use super::{FIRST_SEQUENCE, InFlight, Queue};

impl Queue {
    /// The sequence before which all entries are in flight.
    pub(crate) fn in_flight_end(&self) -> u64 {
        self.in_flight.end_sequence
    }

    /// The send window and the end of the in-flight range, as stored for [`Self::restore_in_flight`].
    pub(crate) fn stored_in_flight(&self) -> (u16, u64) {
        let InFlight { window, end_sequence: end, message_count: messages, .. } = self.in_flight;
        if window == 0 && messages == 0 && end != FIRST_SEQUENCE { (0, 0) } else { (window, end) }
    }

    /// If no entry is in flight, records that explicitly by setting the end of the in-flight range to the first
    /// sequence. An end of 0 would be ambiguous, because it is also the value for older releases, which stored no
    /// in-flight state.
    pub(crate) fn record_nothing_in_flight(&mut self) {
        if self.in_flight.message_count == 0 {
            self.in_flight.end_sequence = FIRST_SEQUENCE;
        }
    }

    /// Marks all entries before `end` as in flight.
    pub(crate) fn extend_in_flight(&mut self, end: u64) {
        let added = self.entry_weights_from(self.in_flight.end_sequence).take_while(|(at, _)| *at < end);
        let (messages, bytes) =
            added.fold((0, 0), |(messages, bytes), (_, weight)| (messages + 1, bytes + weight.bytes()));
        self.in_flight.message_count += messages;
        self.in_flight.bytes += bytes;
        self.in_flight.end_sequence = self.in_flight.end_sequence.max(end);
    }

    /// The number and total size of the entries that are not in flight yet.
    pub(crate) fn waiting_count_and_bytes(&self) -> (u64, u64) {
        (self.len - self.in_flight.message_count, self.bytes - self.in_flight.bytes)
    }

    /// The sequence of the oldest entry that is not in flight yet.
    pub(crate) fn oldest_waiting_sequence(&self) -> Option<u64> {
        self.entry_weights_from(self.in_flight.end_sequence).next().map(|(sequence, _)| sequence)
    }

    /// Starts later searches for a waiting entry after `sequence`. Called when the oldest waiting entry is removed.
    pub(crate) fn start_waiting_search_after(&mut self, sequence: u64) {
        self.in_flight.end_sequence = self.in_flight.end_sequence.max(sequence + 1);
    }

    /// Whether a new entry would be in flight immediately.
    pub(crate) fn has_window_room(&self) -> bool {
        self.len == self.in_flight.message_count && self.free_window_slots() > 0
    }

    /// The number of free slots in the send window.
    pub(crate) fn free_window_slots(&self) -> u64 {
        u64::from(self.in_flight.window)
            .saturating_sub(self.in_flight.message_count + self.awaiting_pubcomp.len() as u64)
    }

    /// Sets the send window of a connection, and fills it with waiting entries.
    pub(crate) fn open_window(&mut self, window: u16) {
        self.in_flight.window = window;
        self.fill_window();
    }

    /// Closes the send window on disconnect. In-flight entries from `first_unsent` on return to the waiting state.
    pub(crate) fn close_window(&mut self, first_unsent: u64) {
        self.in_flight.window = 0;
        let end = self.in_flight.end_sequence;
        if first_unsent < end {
            let returned: Vec<u64> = self
                .entry_weights_from(first_unsent)
                .take_while(|(at, _)| *at < end)
                .map(|(_, weight)| weight.bytes())
                .collect();
            self.in_flight.message_count -= returned.len() as u64;
            self.in_flight.bytes -= returned.iter().sum::<u64>();
            self.in_flight.end_sequence = first_unsent;
        }
        if self.in_flight.message_count == 0 {
            self.in_flight.end_sequence = 0;
        }
    }

    /// Marks waiting entries as in flight until the send window is full.
    pub(super) fn fill_window(&mut self) {
        while self.free_window_slots() > 0 {
            let waiting = if self.len > self.in_flight.message_count {
                self.entry_weights_from(self.in_flight.end_sequence).next()
            } else {
                None
            };
            let Some((sequence, weight)) = waiting else {
                self.in_flight.end_sequence = self.next_sequence;
                return;
            };
            self.in_flight.end_sequence = sequence + 1;
            self.in_flight.message_count += 1;
            self.in_flight.bytes += weight.bytes();
        }
    }
}
