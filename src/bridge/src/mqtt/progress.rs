//! Detects an unresponsive remote without penalizing slow networks.
//!
//! As for clients, a timeout starts only when the operating system has accepted the packet's last byte, because the
//! remote cannot answer a packet that is still being sent. A timeout is also suspended while the answer may be queued
//! behind other incoming data.

use nightjar_base::Tick;

/// A connection counts as busy while it receives data faster than this.
const BUSY_BYTES_PER_SECOND: u64 = 256;
/// How many written bytes the operating system and the network may buffer.
const MAX_NETWORK_BUFFER_BYTES: usize = 128 * 1024;
/// The speed of a slow network in bytes per millisecond (8 kbit/s).
const SLOW_BYTES_PER_MS: u64 = 1;

/// For how many milliseconds a message of this size may be in transit after its last byte was written.
pub(super) fn max_transit_ms(size: usize) -> u64 {
    size.min(MAX_NETWORK_BUFFER_BYTES) as u64 / SLOW_BYTES_PER_MS
}

/// Positions in the byte stream to the remote: the bytes written so far, and the end of the queued output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamPosition {
    pub(super) written_bytes: u64,
    pub(super) queued_bytes: u64,
}

/// Measures how fast bytes arrive from the remote.
#[derive(Debug, Default)]
pub(super) struct InflowMeter {
    /// The bytes received since the last check.
    bytes_since_check: u64,
    checked_at: Tick,
    last_busy_at: Option<Tick>,
}

impl InflowMeter {
    pub(super) fn new(now: Tick) -> Self {
        Self { checked_at: now, ..Self::default() }
    }

    pub(super) fn record_bytes(&mut self, bytes: usize) {
        self.bytes_since_check += bytes as u64;
    }

    /// Measures the rate of incoming bytes since the last call. The relay calls this periodically.
    pub(super) fn update_rate(&mut self, now: Tick) {
        if std::mem::take(&mut self.bytes_since_check) * 1_000 > now.since(self.checked_at) * BUSY_BYTES_PER_SECOND {
            self.last_busy_at = Some(now);
        }
        self.checked_at = now;
    }

    /// Whether data arrived faster than [`BUSY_BYTES_PER_SECOND`] at some point within the last `time` milliseconds.
    pub(super) fn was_busy(&self, now: Tick, time: u64) -> bool {
        self.last_busy_at.is_some_and(|at| now.since(at) < time)
    }
}

/// A packet that waits for an answer.
#[derive(Clone, Copy, Debug, Default)]
struct AwaitedPacket {
    /// The stream position after the packet's last byte.
    end_position: u64,
    /// When the packet's last byte was written to the socket.
    written_at: Option<Tick>,
}

impl AwaitedPacket {
    fn record_if_written(&mut self, position: StreamPosition, now: Tick) {
        if self.written_at.is_none() && position.written_bytes >= self.end_position {
            self.written_at = Some(now);
        }
    }
}

/// The oldest message that the remote has not acknowledged. Acknowledgements arrive in order [MQTT-4.6.0-2], so a
/// remote that skips one has lost that message, as some do under load.
#[derive(Debug, Default)]
pub(super) struct OldestUnacked {
    packet_id: Option<u16>,
    awaited: AwaitedPacket,
}

impl OldestUnacked {
    /// Whether the `oldest` message has waited for its acknowledgement for `timeout` milliseconds.
    pub(super) fn is_overdue(
        &mut self,
        oldest: Option<u16>,
        position: StreamPosition,
        now: Tick,
        timeout: u64,
    ) -> bool {
        if oldest != self.packet_id {
            // The message is already queued, so it ends at this position at the latest.
            *self = Self {
                packet_id: oldest,
                awaited: AwaitedPacket { end_position: position.queued_bytes, written_at: None },
            };
        }
        self.awaited.record_if_written(position, now);
        oldest.is_some() && self.awaited.written_at.is_some_and(|at| now.since(at) >= timeout)
    }

    /// Whether the remote has answered a PINGREQ that was sent after this message. If so, other incoming data cannot be
    /// delaying the acknowledgement.
    pub(super) fn is_overtaken_by(&self, ping: &PingTracker) -> bool {
        ping.answered_end_position > self.awaited.end_position
    }
}

/// The PINGREQ that waits for an answer.
#[derive(Debug)]
pub(super) struct PingTracker {
    awaited: Option<AwaitedPacket>,
    /// The stream position after the last PINGREQ that was answered.
    answered_end_position: u64,
    written_bytes: u64,
    /// When bytes were last written to the remote.
    last_written_at: Tick,
}

impl PingTracker {
    pub(super) fn new(now: Tick) -> Self {
        Self { awaited: None, answered_end_position: 0, written_bytes: 0, last_written_at: now }
    }

    /// Records a queued PINGREQ that ends at this stream position.
    pub(super) fn record_sent(&mut self, end: u64) {
        self.awaited = Some(AwaitedPacket { end_position: end, written_at: None });
    }

    pub(super) fn record_answer(&mut self) {
        self.answered_end_position =
            self.awaited.take().map_or(self.answered_end_position, |awaited| awaited.end_position);
    }

    pub(super) fn is_pending(&self) -> bool {
        self.awaited.is_some()
    }

    /// Whether the remote is unresponsive: nothing has arrived for 1.5 times `keep_alive`, and the remote has had half
    /// of `keep_alive` to answer. PINGREQ may reach the remote up to `transit_ms` milliseconds after being written.
    pub(super) fn is_overdue(
        &mut self,
        position: StreamPosition,
        received_at: Tick,
        now: Tick,
        (keep_alive, transit_ms): (u64, u64),
    ) -> bool {
        if position.written_bytes != self.written_bytes {
            (self.written_bytes, self.last_written_at) = (position.written_bytes, now);
        }
        let Some(awaited) = &mut self.awaited else { return false };
        awaited.record_if_written(position, now);
        let may_answer = match awaited.written_at {
            Some(at) => now.since(at) >= keep_alive / 2 + transit_ms,
            None => now.since(self.last_written_at) >= keep_alive + keep_alive / 2 + transit_ms,
        };
        may_answer && now.since(received_at) >= keep_alive + keep_alive / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_position(written: u64, queued: u64) -> StreamPosition {
        StreamPosition { written_bytes: written, queued_bytes: queued }
    }

    #[test]
    fn a_message_is_overdue_only_after_it_was_written() {
        let mut oldest = OldestUnacked::default();
        assert!(!oldest.is_overdue(Some(1), stream_position(0, 100), Tick(0), 10));
        assert!(
            !oldest.is_overdue(Some(1), stream_position(50, 300), Tick(1_000), 10),
            "the message is still being written"
        );
        assert!(!oldest.is_overdue(Some(1), stream_position(100, 300), Tick(1_001), 10));
        assert!(oldest.is_overdue(Some(1), stream_position(200, 900), Tick(1_011), 10), "later output does not matter");
        assert!(!oldest.is_overdue(Some(2), stream_position(200, 900), Tick(1_011), 10));
        assert!(!oldest.is_overdue(None, stream_position(900, 900), Tick(9_000), 10));
    }

    #[test]
    fn incoming_data_may_delay_an_acknowledgement_until_a_later_ping_is_answered() {
        let (mut oldest, mut ping, mut inflow) =
            (OldestUnacked::default(), PingTracker::new(Tick(0)), InflowMeter::new(Tick(0)));
        ping.record_sent(50);
        oldest.is_overdue(Some(1), stream_position(100, 100), Tick(0), 10);
        ping.record_answer();
        assert!(!oldest.is_overtaken_by(&ping));
        ping.record_sent(102);
        ping.record_answer();
        assert!(oldest.is_overtaken_by(&ping));
        for (bytes, now, is_busy) in [(100, 1_000, false), (5_000, 2_000, true), (0, 3_000, true), (9, 4_000, false)] {
            inflow.record_bytes(bytes);
            inflow.update_rate(Tick(now));
            assert_eq!(inflow.was_busy(Tick(now), 2_000), is_busy, "{now}");
        }
    }

    #[test]
    fn a_ping_is_overdue_only_if_the_remote_could_have_answered() {
        let mut ping = PingTracker::new(Tick(0));
        assert!(!ping.is_overdue(stream_position(0, 0), Tick(0), Tick(900), (100, 0)));
        ping.record_sent(500);
        assert!(
            !ping.is_overdue(stream_position(100, 500), Tick(0), Tick(1_000), (100, 0)),
            "a large message precedes PINGREQ"
        );
        assert!(ping.is_overdue(stream_position(100, 500), Tick(0), Tick(1_150), (100, 0)), "no bytes are written");
        assert!(!ping.is_overdue(stream_position(500, 500), Tick(0), Tick(1_200), (100, 0)));
        assert!(!ping.is_overdue(stream_position(900, 900), Tick(1_220), Tick(1_250), (100, 0)), "data has arrived");
        assert!(ping.is_overdue(stream_position(900, 900), Tick(0), Tick(1_250), (100, 0)));
        assert!(
            !ping.is_overdue(stream_position(900, 900), Tick(0), Tick(1_250), (100, 1)),
            "the system still holds a message"
        );
        ping.record_answer();
        assert!(!ping.is_pending());
    }
}
