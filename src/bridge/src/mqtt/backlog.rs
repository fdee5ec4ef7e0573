//! Detects whether the remote still has queued messages for the bridge.
//!
//! No remote reports this. But a remote sends its backlog as fast as the bridge acknowledges it. If everything is
//! acknowledged and PINGRESP arrives before another message, the backlog is empty. This also holds on a slow network,
//! where silence alone proves nothing.

use nightjar_base::Tick;
use std::collections::HashSet;

/// The backlog has ended after this long without a message, even if the remote reads it from disk.
const QUIET_MS: u64 = 500;
/// The minimum interval between two PINGREQ packets.
const PING_INTERVAL_MS: u64 = 50;
/// A remote queue that has held this many messages may have been full. This is the default limit of mosquitto 1.
pub(crate) const POSSIBLY_FULL_LENGTH: usize = 100;

/// The QoS 1 and 2 messages that the remote delivers at the start of a connection.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    is_watched: bool,
    /// Messages have arrived without a gap since the connection began.
    is_running: bool,
    /// Packet identifiers of the exchanges that are not complete.
    open: HashSet<u16>,
    /// How many packets arrived while `is_running` was set.
    length: usize,
    active_at: Tick,
    /// When the last PINGREQ was sent, and whether there has been no activity since.
    last_ping: (Tick, bool),
    /// For how many milliseconds the remote is known to have had nothing to send.
    quiet_ms: Option<u64>,
}

impl Backlog {
    /// Starts watching a new connection. `session_present`: the remote has kept the session.
    pub(crate) fn new(session_present: bool, now: Tick) -> Self {
        Self { is_watched: true, is_running: session_present, active_at: now, ..Self::default() }
    }

    /// Records that the exchange with this packet identifier has begun or continues.
    #[inline]
    pub(crate) fn opened(&mut self, packet_id: u16, now: Tick) {
        if self.is_watched {
            self.open.insert(packet_id);
            self.length += usize::from(self.is_running);
            self.record_activity(now);
        }
    }

    /// Records that the exchange with this packet identifier is complete.
    #[inline]
    pub(crate) fn completed(&mut self, packet_id: u16, now: Tick) {
        if self.is_watched {
            self.open.remove(&packet_id);
            self.record_activity(now);
        }
    }

    /// Records activity, after which the remote may have more to send.
    pub(crate) fn record_activity(&mut self, now: Tick) {
        (self.active_at, self.last_ping.1, self.quiet_ms) = (now, false, None);
    }

    /// Whether a PINGRESP would provide new information.
    #[inline]
    pub(crate) fn wants_ping(&self, now: Tick) -> bool {
        let is_due = || match self.is_running {
            true => now.since(self.last_ping.0) >= PING_INTERVAL_MS,
            false => now.since(self.active_at.max(self.last_ping.0)) >= QUIET_MS,
        };
        self.is_watched && self.open.is_empty() && is_due()
    }

    pub(crate) fn ping_sent(&mut self, now: Tick) {
        self.last_ping = (now, self.open.is_empty());
    }

    pub(crate) fn ping_answered(&mut self) {
        if std::mem::take(&mut self.last_ping.1) {
            (self.is_running, self.quiet_ms) = (false, Some(self.last_ping.0.since(self.active_at)));
        }
    }

    /// Records a message that was queued behind the whole backlog.
    pub(crate) fn record_end(&mut self) {
        self.is_running = false;
    }

    /// Stops watching the backlog.
    pub(crate) fn stop(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Whether a message that arrives now probably belongs to the backlog.
    pub(crate) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(crate) fn has_open_exchanges(&self) -> bool {
        !self.open.is_empty()
    }

    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// Whether the whole backlog has arrived.
    pub(crate) fn has_ended(&self) -> bool {
        self.was_quiet_for(QUIET_MS)
    }

    /// Whether the remote has had nothing to send for `time` milliseconds.
    pub(crate) fn was_quiet_for(&self, time: u64) -> bool {
        self.quiet_ms.is_some_and(|quiet_ms| quiet_ms >= time)
    }

    pub(crate) fn active_at(&self) -> Tick {
        self.active_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ping(backlog: &mut Backlog, now: u64) {
        backlog.ping_sent(Tick(now));
        backlog.ping_answered();
    }

    #[test]
    fn a_backlog_runs_until_a_ping_is_answered_before_another_message() {
        let mut backlog = Backlog::new(true, Tick(0));
        backlog.ping_sent(Tick(0));
        backlog.opened(1, Tick(1));
        backlog.ping_answered();
        assert!(backlog.is_running() && !backlog.wants_ping(Tick(9_000)));
        ping(&mut backlog, 9_000);
        assert!(backlog.is_running(), "the remote may wait for the acknowledgement");
        backlog.completed(1, Tick(9_100));
        assert!(backlog.wants_ping(Tick(9_100)));
        ping(&mut backlog, 9_100);
        assert!(!backlog.is_running() && !backlog.has_ended());
        assert!(!backlog.wants_ping(Tick(9_599)) && backlog.wants_ping(Tick(9_600)));
        ping(&mut backlog, 9_600);
        assert!(backlog.has_ended());
        backlog.opened(2, Tick(9_700));
        assert!(!backlog.is_running() && !backlog.has_ended());
    }
}
