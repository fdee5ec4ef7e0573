//! The send window, which divides a queue's entries into in-flight and waiting ones.

use super::{FIRST_SEQUENCE, InFlight, Queue};

impl Queue {
    /// The sequence before which all entries are in flight.
    pub(crate) fn in_flight_end(&self) -> u64 {
        self.in_flight.end
    }

    /// The send window and the end of the in-flight range, as stored for [`Self::restore_in_flight`].
    pub(crate) fn stored_in_flight(&self) -> (u16, u64) {
        let InFlight { window, end, messages, .. } = self.in_flight;
        if window == 0 && messages == 0 && end != FIRST_SEQUENCE { (0, 0) } else { (window, end) }
    }

    /// If nothing is in flight, records that explicitly. An end of 0 is ambiguous, because older versions stored no
    /// in-flight state.
    pub(crate) fn record_nothing_in_flight(&mut self) {
        if self.in_flight.messages == 0 {
            self.in_flight.end = FIRST_SEQUENCE;
        }
    }

    /// Marks all entries before `end` as in flight.
    pub(crate) fn extend_in_flight(&mut self, end: u64) {
        let added = self.live_from(self.in_flight.end).take_while(|(at, _)| *at < end);
        let (messages, bytes) =
            added.fold((0, 0), |(messages, bytes), (_, weight)| (messages + 1, bytes + weight.bytes()));
        self.in_flight.messages += messages;
        self.in_flight.bytes += bytes;
        self.in_flight.end = self.in_flight.end.max(end);
    }

    /// The number of waiting entries, and their bytes.
    pub(crate) fn waiting(&self) -> (u64, u64) {
        (self.len - self.in_flight.messages, self.bytes - self.in_flight.bytes)
    }

    /// The oldest waiting entry.
    pub(crate) fn oldest_waiting(&self) -> Option<u64> {
        self.live_from(self.in_flight.end).next().map(|(sequence, _)| sequence)
    }

    /// Starts later searches for a waiting entry after `sequence`. Called when the oldest waiting entry is removed.
    pub(crate) fn advance_past(&mut self, sequence: u64) {
        self.in_flight.end = self.in_flight.end.max(sequence + 1);
    }

    /// Whether a new entry would be in flight immediately.
    pub(crate) fn has_window_room(&self) -> bool {
        self.len == self.in_flight.messages && self.free_window() > 0
    }

    /// The number of free slots in the send window.
    pub(crate) fn free_window(&self) -> u64 {
        u64::from(self.in_flight.window).saturating_sub(self.in_flight.messages + self.received.len() as u64)
    }

    /// Sets the send window of a connection, and fills it with waiting entries.
    pub(crate) fn open_window(&mut self, window: u16) {
        self.in_flight.window = window;
        self.fill_window();
    }

    /// Closes the send window on disconnect. In-flight entries from `first_unsent` on return to the waiting state.
    pub(crate) fn close_window(&mut self, first_unsent: u64) {
        self.in_flight.window = 0;
        let end = self.in_flight.end;
        if first_unsent < end {
            let returned: Vec<u64> = self
                .live_from(first_unsent)
                .take_while(|(at, _)| *at < end)
                .map(|(_, weight)| weight.bytes())
                .collect();
            self.in_flight.messages -= returned.len() as u64;
            self.in_flight.bytes -= returned.iter().sum::<u64>();
            self.in_flight.end = first_unsent;
        }
        if self.in_flight.messages == 0 {
            self.in_flight.end = 0;
        }
    }

    /// Moves waiting entries into the window, as far as it has room.
    pub(super) fn fill_window(&mut self) {
        while self.free_window() > 0 {
            let waiting =
                if self.len > self.in_flight.messages { self.live_from(self.in_flight.end).next() } else { None };
            let Some((sequence, weight)) = waiting else {
                self.in_flight.end = self.next;
                return;
            };
            self.in_flight.end = sequence + 1;
            self.in_flight.messages += 1;
            self.in_flight.bytes += weight.bytes();
        }
    }
}
