//! Flow control for snapshot chunks. The window grows while that adds no delay, so a high-latency link is fully used,
//! and chunks do not queue ahead of heartbeats on a slow link.

use crate::raft::timing::MIN_HEARTBEAT_INTERVAL;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct ChunkWindow {
    size: usize,
    /// The maximum number of chunks in flight that the receiver accepts.
    max_size: usize,
    fastest_round_trip: Duration,
}

impl ChunkWindow {
    pub(super) fn new(limit: u8) -> Self {
        Self { size: 1, max_size: limit.max(1).into(), fastest_round_trip: Duration::MAX }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Records the round-trip time of a chunk.
    pub(super) fn record_round_trip(&mut self, round_trip: Duration) {
        // With a longer round trip than this, one more queued chunk could make heartbeats late.
        let slow = MIN_HEARTBEAT_INTERVAL * 2 / 3;
        self.fastest_round_trip = self.fastest_round_trip.min(round_trip);
        let has_room = round_trip <= self.fastest_round_trip * 3 / 2 && round_trip <= slow;
        self.size = if has_room { self.size + 1 } else { self.size - 1 }.clamp(1, self.max_size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest window reached on a link with this latency and transfer time per chunk.
    fn largest_window(limit: u8, latency_ms: u64, chunk_ms: u64) -> Option<usize> {
        let mut window = ChunkWindow::new(limit);
        let sizes = (0..100).map(|_| {
            window
                .record_round_trip(Duration::from_millis((latency_ms + chunk_ms).max(chunk_ms * window.size() as u64)));
            window.size()
        });
        sizes.max()
    }

    #[test]
    fn latency_opens_the_window_but_low_bandwidth_does_not() {
        assert_eq!(
            [
                largest_window(16, 20, 1),
                largest_window(16, 1, 50),
                largest_window(16, 1, 500),
                largest_window(1, 20, 1)
            ],
            [16, 2, 1, 1].map(Some)
        );
    }
}
