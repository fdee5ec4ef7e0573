//! Detects whether the remote still has queued messages for the bridge.
//!
//! No remote reports this. But a remote sends its backlog as fast as the bridge acknowledges it. If everything is
//! acknowledged and PINGRESP arrives before another message, the backlog is empty. This also holds on a slow network,
//! where silence alone proves nothing.

use nightjar_base::Tick;
use std::collections::HashSet;

/// The remote's backlog counts as ended after this long without a message, which leaves it time to read from disk.
const BACKLOG_END_QUIET_MS: u64 = 500;
/// The minimum interval between two PINGREQ packets.
const MIN_PING_INTERVAL_MS: u64 = 50;
/// A backlog of this many messages may have filled the remote's queue. This is the default limit of mosquitto 1.
pub(crate) const POSSIBLY_FULL_QUEUE_LENGTH: usize = 100;

/// The QoS 1 and 2 messages that the remote delivers at the start of a connection.
#[derive(Debug, Default)]
pub(crate) struct RemoteBacklog {
    is_watched: bool,
    /// Whether the backlog is still arriving: messages have come without a gap since the connection began.
    is_arriving: bool,
    /// The packet identifiers of the incoming QoS 1 and 2 messages that are not fully acknowledged.
    open_packet_ids: HashSet<u16>,
    /// How many packets arrived while `is_arriving` was set.
    packet_count: usize,
    last_activity_at: Tick,
    /// The time of the last PINGREQ, and a flag that is true if no incoming message has been in flight since then.
    last_ping: (Tick, bool),
    /// For how many milliseconds the remote is known to have had nothing to send.
    quiet_ms: Option<u64>,
}

impl RemoteBacklog {
    /// Starts watching the backlog of a new connection. `session_present` is true if the remote has kept the session.
    pub(crate) fn new(session_present: bool, now: Tick) -> Self {
        Self { is_watched: true, is_arriving: session_present, last_activity_at: now, ..Self::default() }
    }

    /// Records that the QoS exchange of the incoming message with this packet identifier has begun or continues.
    #[inline]
    pub(crate) fn record_exchange_open(&mut self, packet_id: u16, now: Tick) {
        if self.is_watched {
            self.open_packet_ids.insert(packet_id);
            self.packet_count += usize::from(self.is_arriving);
            self.record_activity(now);
        }
    }

    /// Records that the incoming message with this packet identifier is fully acknowledged.
    #[inline]
    pub(crate) fn record_exchange_complete(&mut self, packet_id: u16, now: Tick) {
        if self.is_watched {
            self.open_packet_ids.remove(&packet_id);
            self.record_activity(now);
        }
    }

    /// Records that a message or acknowledgement was exchanged, after which the remote may have more to send.
    pub(crate) fn record_activity(&mut self, now: Tick) {
        (self.last_activity_at, self.last_ping.1, self.quiet_ms) = (now, false, None);
    }

    /// Whether to send PINGREQ now, because the response would show that the remote has nothing more to send.
    #[inline]
    pub(crate) fn wants_ping(&self, now: Tick) -> bool {
        let is_due = || match self.is_arriving {
            true => now.since(self.last_ping.0) >= MIN_PING_INTERVAL_MS,
            false => now.since(self.last_activity_at.max(self.last_ping.0)) >= BACKLOG_END_QUIET_MS,
        };
        self.is_watched && self.open_packet_ids.is_empty() && is_due()
    }

    pub(crate) fn record_ping_sent(&mut self, now: Tick) {
        self.last_ping = (now, self.open_packet_ids.is_empty());
    }

    pub(crate) fn record_ping_answered(&mut self) {
        if std::mem::take(&mut self.last_ping.1) {
            (self.is_arriving, self.quiet_ms) = (false, Some(self.last_ping.0.since(self.last_activity_at)));
        }
    }

    /// Records that the backlog is over, because a message that was queued behind it has arrived.
    pub(crate) fn record_end(&mut self) {
        self.is_arriving = false;
    }

    /// Stops watching the backlog.
    pub(crate) fn stop_watching(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Whether a message that arrives now probably belongs to the backlog.
    pub(crate) fn is_arriving(&self) -> bool {
        self.is_arriving
    }

    pub(crate) fn has_open_exchanges(&self) -> bool {
        !self.open_packet_ids.is_empty()
    }

    pub(crate) fn packet_count(&self) -> usize {
        self.packet_count
    }

    /// Whether the whole backlog has arrived.
    pub(crate) fn has_ended(&self) -> bool {
        self.was_quiet_for(BACKLOG_END_QUIET_MS)
    }

    /// Whether the remote has had nothing to send for `time` milliseconds.
    pub(crate) fn was_quiet_for(&self, time: u64) -> bool {
        self.quiet_ms.is_some_and(|quiet_ms| quiet_ms >= time)
    }

    pub(crate) fn last_activity_at(&self) -> Tick {
        self.last_activity_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete_ping(backlog: &mut RemoteBacklog, now: u64) {
        backlog.record_ping_sent(Tick(now));
        backlog.record_ping_answered();
    }

    #[test]
    fn a_backlog_runs_until_a_ping_is_answered_before_another_message() {
        let mut backlog = RemoteBacklog::new(true, Tick(0));
        backlog.record_ping_sent(Tick(0));
        backlog.record_exchange_open(1, Tick(1));
        backlog.record_ping_answered();
        assert!(backlog.is_arriving() && !backlog.wants_ping(Tick(9_000)));
        complete_ping(&mut backlog, 9_000);
        assert!(backlog.is_arriving(), "the remote may wait for the acknowledgement");
        backlog.record_exchange_complete(1, Tick(9_100));
        assert!(backlog.wants_ping(Tick(9_100)));
        complete_ping(&mut backlog, 9_100);
        assert!(!backlog.is_arriving() && !backlog.has_ended());
        assert!(!backlog.wants_ping(Tick(9_599)) && backlog.wants_ping(Tick(9_600)));
        complete_ping(&mut backlog, 9_600);
        assert!(backlog.has_ended());
        backlog.record_exchange_open(2, Tick(9_700));
        assert!(!backlog.is_arriving() && !backlog.has_ended());
    }
}
