//! Limits the rate at which a bridge's backlog is sent, without I/O.
//!
//! 1. The queue is sent in order. Each new message allows one message to be sent, so new messages are never limited.
//! 2. The catch-up rate allows further messages, so the backlog always shrinks.
//! 3. The backlog consists of the messages that were queued before the connection began, during a stall, or by a replay.
//!    It also includes the backlog of another broker that passes through this one.

use nightjar_base::Tick;
use nightjar_config::MOSQUITTO_CATCH_UP_RATE;

/// If nothing is sent for this long, the waiting messages become part of the backlog. A network can fail and recover
/// without ending the connection.
const STALL_MS: u64 = 2_000;
/// A message that has taken this long from another broker is part of that broker's backlog.
const LATE_MS: u64 = 2_000;
/// Late messages that keep arriving for this long count as new, because the other broker's clock may be slow.
const MAX_LATE_RUN_MS: u64 = 60_000;
/// The allowance of this much time may be sent at once.
const BURST_MS: u64 = 250;
/// How long after a catch-up the remote may report its drops. mosquitto reports every ten seconds by default.
const REPORT_DELAY_MS: u64 = 30_000;
/// A catch-up of fewer messages is not blamed for drops.
const MIN_BLAMED_MESSAGES: u64 = 100;
/// Each report of drops divides the rate by this number.
const SLOWDOWN_FACTOR: u64 = 3;
/// If the drops continue after this many reductions, a lower rate does not prevent them. For example, the queue of an
/// offline client is full. The configured rate then applies again.
const MAX_SLOWDOWNS: u32 = 3;
/// The drops between a report and its effect appear in the next report. That report is ignored if it is this many
/// times smaller.
const RESIDUE_DIVISOR: u64 = 20;
/// How long the drops and the reduced rate are remembered after a catch-up.
const MEMORY_MS: u64 = 3_600_000;

/// The pace of one bridge's queue.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The catch-up rate in messages per second, or 0 for unlimited.
    configured_rate: u64,
    backlog: u64,
    /// The number of messages that new messages allow to be sent. It is briefly negative if a message is sent or
    /// reported as replayed before it is reported as queued.
    credit: i64,
    /// When a message was last sent, or `credit` became positive.
    progressed_at: Tick,
    is_stalled: bool,
    /// When the latest series of late messages began, and when its last message arrived.
    late_run: Option<(Tick, Tick)>,
    /// The allowance of the catch-up rate that is used up at `refilled_at`, in thousandths of a message.
    used_allowance: u64,
    refilled_at: Tick,
    /// How much of the backlog the latest catch-up has sent, and when it last sent some.
    backlog_sent: (u64, Tick),
    drops: RemoteDrops,
}

/// The messages that the remote has dropped during catch-ups.
#[derive(Debug, Default)]
struct RemoteDrops {
    total: u64,
    latest: u64,
    slowdowns: u32,
}

impl Pace {
    /// Starts a connection whose queue has `backlog` messages.
    pub(crate) fn start(&mut self, rate: u64, backlog: u64, now: Tick) {
        self.set_rate(rate);
        (self.backlog, self.credit, self.progressed_at, self.is_stalled) = (backlog, 0, now, false);
    }

    /// Sets the configured rate. A new value also replaces a reduced rate.
    pub(crate) fn set_rate(&mut self, rate: u64) {
        if std::mem::replace(&mut self.configured_rate, rate) != rate {
            self.drops = RemoteDrops::default();
        }
    }

    /// The current rate in messages per second, or 0 for unlimited.
    pub(crate) fn rate(&self) -> u64 {
        match (self.configured_rate, self.drops.slowdowns) {
            (0, steps @ 1..=MAX_SLOWDOWNS) => MOSQUITTO_CATCH_UP_RATE / SLOWDOWN_FACTOR.pow(steps - 1),
            (rate, steps @ 1..=MAX_SLOWDOWNS) => rate.div_ceil(SLOWDOWN_FACTOR.pow(steps)),
            (rate, _) => rate,
        }
    }

    /// The number of messages that the remote has dropped during recent catch-ups.
    pub(crate) fn remote_dropped(&mut self, now: Tick) -> u64 {
        self.advance(now);
        self.drops.total
    }

    /// Records a queued message that has taken `transit_ms` from another broker.
    pub(crate) fn record_queued(&mut self, transit_ms: u64, now: Tick) {
        self.advance(now);
        let is_late = transit_ms >= LATE_MS && {
            let began_at = self.late_run.filter(|(_, last)| now.since(*last) < LATE_MS).map_or(now, |(first, _)| first);
            self.late_run = Some((began_at, now));
            now.since(began_at) < MAX_LATE_RUN_MS
        };
        if self.credit >= 0 && (is_late || self.is_stalled) {
            self.backlog += 1;
        } else {
            self.credit += 1;
        }
    }

    /// Records that the next `count` queued messages are old.
    pub(crate) fn record_replayed(&mut self, count: u64) {
        self.backlog += count;
        self.credit = self.credit.saturating_sub_unsigned(count);
    }

    /// The number of messages that may be sent now.
    pub(crate) fn allowance(&mut self, now: Tick) -> u64 {
        self.advance(now);
        if self.backlog == 0 || self.rate() == 0 {
            return u64::MAX;
        }
        self.spare_credit() + (self.rate() * BURST_MS).saturating_sub(self.used_allowance).div_ceil(1_000)
    }

    pub(crate) fn record_sent(&mut self, count: u64, now: Tick) {
        let from_backlog = count.saturating_sub(self.spare_credit()).min(self.backlog);
        (self.credit, self.progressed_at) = (self.credit.saturating_sub_unsigned(count - from_backlog), now);
        self.is_stalled = false;
        if from_backlog > 0 {
            self.backlog -= from_backlog;
            self.used_allowance += from_backlog * 1_000;
            self.backlog_sent = (self.backlog_sent.0 + from_backlog, now);
        }
    }

    /// Adjusts the rate after the remote has dropped `count` messages. Returns whether the rate has changed.
    pub(crate) fn record_remote_drops(&mut self, count: u64, now: Tick) -> bool {
        self.advance(now);
        if self.backlog_sent.0 < MIN_BLAMED_MESSAGES {
            return false;
        }
        let (old_rate, drops) = (self.rate(), &mut self.drops);
        drops.total = drops.total.saturating_add(count);
        if count > std::mem::replace(&mut drops.latest, count) / RESIDUE_DIVISOR {
            drops.slowdowns = drops.slowdowns.saturating_add(1);
        }
        self.rate() != old_rate
    }

    fn spare_credit(&self) -> u64 {
        self.credit.max(0).unsigned_abs()
    }

    fn advance(&mut self, now: Tick) {
        if now <= self.refilled_at {
            return;
        }
        if self.credit > 0 && now.since(self.progressed_at) >= STALL_MS {
            self.backlog += self.spare_credit();
            (self.credit, self.is_stalled) = (0, true);
        }
        if self.credit <= 0 {
            self.progressed_at = now;
        }
        let idle_ms = now.since(self.backlog_sent.1);
        if idle_ms >= REPORT_DELAY_MS {
            self.backlog_sent.0 = 0;
        }
        if idle_ms >= MEMORY_MS {
            self.drops = RemoteDrops::default();
        }
        // The cap forgives what was sent at a higher rate.
        let used = self.used_allowance.min(self.rate() * BURST_MS + 1_000);
        self.used_allowance = used.saturating_sub(self.rate().saturating_mul(now.since(self.refilled_at)));
        self.refilled_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue that sends whatever its pace allows.
    struct Queue {
        pace: Pace,
        length: u64,
        now: Tick,
    }

    impl Queue {
        fn new(rate: u64, length: u64) -> Self {
            let mut pace = Pace::default();
            pace.start(rate, length, Tick(0));
            Self { pace, length, now: Tick(0) }
        }

        fn push(&mut self, count: u64) {
            (0..count).for_each(|_| self.pace.record_queued(0, self.now));
            self.length += count;
        }

        fn send(&mut self) -> u64 {
            let count = self.pace.allowance(self.now).min(self.length);
            self.pace.record_sent(count, self.now);
            self.length -= count;
            count
        }

        /// Returns how many messages are sent in `seconds`, while `new_rate` messages arrive per second.
        fn run(&mut self, seconds: u64, new_rate: u64) -> u64 {
            let step = |_| {
                self.now = self.now.plus_millis(10);
                self.push(new_rate / 100);
                self.send()
            };
            (0..seconds * 100).map(step).sum()
        }
    }

    #[test]
    fn a_backlog_shrinks_at_the_rate_whatever_the_new_traffic() {
        for (rate, new_rate) in [(300, 0), (300, 5_000), (1, 0), (7, 100)] {
            let mut queue = Queue::new(rate, 10_000);
            queue.run(1, new_rate);
            assert_eq!(queue.run(10, new_rate), 10 * (rate + new_rate));
        }
    }

    #[test]
    fn new_messages_are_not_limited_after_a_catch_up_or_an_idle_period() {
        let mut queue = Queue::new(300, 600);
        // Some of the backlog has expired.
        queue.length = 500;
        assert_eq!(queue.run(2, 0), 500);
        queue.now = queue.now.plus_millis(60_000);
        queue.push(50_000);
        queue.now = queue.now.plus_millis(STALL_MS - 1);
        assert_eq!(queue.send(), 50_000);
    }

    #[test]
    fn a_replay_and_the_messages_of_a_stall_are_paced() {
        let mut replayed = Queue::new(300, 0);
        replayed.pace.record_replayed(5_000);
        replayed.push(5_000);
        let mut stalled = Queue::new(300, 0);
        stalled.push(5_000);
        stalled.now = Tick(STALL_MS);
        stalled.push(500);
        for mut queue in [replayed, stalled] {
            assert_eq!([queue.send(), queue.run(1, 0)], [75, 300]);
        }
    }

    #[test]
    fn late_messages_are_paced_until_a_slow_clock_is_the_likelier_cause() {
        let mut queue = Queue::new(300, 0);
        let second = |_| {
            (0..1_000).for_each(|_| queue.pace.record_queued(LATE_MS, queue.now));
            queue.length += 1_000;
            queue.run(1, 0)
        };
        let sent: Vec<_> = (0..62).map(second).collect();
        assert_eq!([sent[1], sent[59], sent[61]], [300, 300, 1_300]);
    }

    #[test]
    fn drops_lower_the_rate_until_that_proves_useless() {
        let mut queue = Queue::new(300, 100_000);
        for (drops, rate) in [(1_000, 100), (5, 100), (200, 34), (200, 12), (100, 300), (3_000, 300)] {
            queue.run(10, 0);
            queue.pace.record_remote_drops(drops, queue.now);
            assert_eq!(queue.pace.rate(), rate);
        }
        assert_eq!(queue.pace.remote_dropped(queue.now), 4_505);
        assert_eq!(queue.pace.remote_dropped(queue.now.plus_millis(MEMORY_MS)), 0);
    }

    #[test]
    fn drops_after_an_unlimited_catch_up_limit_the_next_one() {
        let mut queue = Queue::new(0, 100_000);
        assert_eq!(queue.run(10, 0), 100_000);
        assert!(queue.pace.record_remote_drops(90_000, queue.now));
        queue.length = 100_000;
        queue.pace.start(0, queue.length, queue.now);
        queue.run(1, 0);
        assert_eq!(queue.run(1, 0), MOSQUITTO_CATCH_UP_RATE);
    }

    #[test]
    fn drops_without_a_recent_catch_up_change_nothing() {
        let mut queue = Queue::new(300, 600);
        queue.run(40, 1_000);
        assert!(!queue.pace.record_remote_drops(1_000, queue.now));
        assert_eq!(queue.pace.remote_dropped(queue.now), 0);
    }
}
