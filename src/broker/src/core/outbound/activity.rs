//! When a client last published, and at what rate.
//!
//! The rate is computed from two checkpoints, each a time and a message count. Only the client's own messages advance
//! them, so an idle client costs nothing.

use nightjar_base::Wall;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The minimum time between two checkpoints, in milliseconds.
const CHECKPOINT_INTERVAL_MS: u32 = 60_000;

/// A client's publishing activity. Only the connection's task writes these values, so the counters need no atomic
/// read-modify-write instruction.
#[derive(Debug, Default)]
pub(crate) struct PublishActivity {
    publish_count: AtomicU64,
    /// The time at which the client last published, or 0 if it has not published.
    last_publish_ms: AtomicU64,
    /// The older and the newer [`RateCheckpoint`], from which the publish rate is computed.
    rate_checkpoints: [AtomicU64; 2],
    last_topic: Mutex<Option<Arc<str>>>,
    /// The end of the last pause that a rate limit has imposed, or 0 if there was none.
    throttled_until_ms: AtomicU64,
}

/// The time of a published message and the client's message count at that time, each truncated to 32 bits. Only
/// differences between checkpoints are used.
#[derive(Clone, Copy)]
struct RateCheckpoint {
    time_ms: u32,
    publish_count: u32,
}

impl RateCheckpoint {
    fn new(at: Wall, count: u64) -> Self {
        Self { time_ms: at.0 as u32, publish_count: count as u32 }
    }

    fn load(from: &AtomicU64) -> Self {
        let bits = from.load(Relaxed);
        Self { time_ms: (bits >> 32) as u32, publish_count: bits as u32 }
    }

    fn store(self, to: &AtomicU64) {
        to.store(u64::from(self.time_ms) << 32 | u64::from(self.publish_count), Relaxed);
    }
}

impl PublishActivity {
    /// Counts one PUBLISH packet.
    #[inline(always)]
    pub(crate) fn record_publish(&self, now: Wall) {
        self.publish_count.store(self.publish_count().wrapping_add(1), Relaxed);
        if self.last_publish_ms.load(Relaxed) != now.0 {
            self.update_checkpoints(now);
        }
    }

    #[inline(never)]
    fn update_checkpoints(&self, now: Wall) {
        let [older, newer] = &self.rate_checkpoints;
        let current = RateCheckpoint::new(now, self.publish_count());
        let previous = if self.publish_count() == 1 { current } else { RateCheckpoint::load(newer) };
        if self.publish_count() == 1 || current.time_ms.wrapping_sub(previous.time_ms) >= CHECKPOINT_INTERVAL_MS {
            previous.store(older);
            current.store(newer);
        }
        self.last_publish_ms.store(now.0, Relaxed);
    }

    pub(crate) fn record_throttled(&self, until: Wall) {
        self.throttled_until_ms.store(until.0, Relaxed);
    }

    /// The end of the last pause that a rate limit has imposed.
    pub(crate) fn throttled_until(&self) -> Option<Wall> {
        Some(Wall(self.throttled_until_ms.load(Relaxed))).filter(|until| until.0 > 0)
    }

    /// Records the topic of the last message. This takes a lock, so it is called once per read and not per message.
    pub(crate) fn set_last_topic(&self, topic: &Arc<str>) {
        let mut last = self.last_topic.lock();
        if !last.as_ref().is_some_and(|last| Arc::ptr_eq(last, topic)) {
            *last = Some(Arc::clone(topic));
        }
    }

    pub(crate) fn last_topic(&self) -> Option<Arc<str>> {
        self.last_topic.lock().clone()
    }

    /// Takes over the time of the last message from the client's previous connection.
    pub(crate) fn inherit_last_message_time(&self, last: Option<Wall>) {
        self.last_publish_ms.store(last.map_or(0, |at| at.0), Relaxed);
    }

    /// The number of PUBLISH packets on this connection.
    #[inline(always)]
    pub(crate) fn publish_count(&self) -> u64 {
        self.publish_count.load(Relaxed)
    }

    pub(crate) fn last_message_time(&self) -> Option<Wall> {
        Some(Wall(self.last_publish_ms.load(Relaxed))).filter(|at| at.0 != 0)
    }

    /// The client's messages per second. It is 0 before the second message, and once the client has been silent for a
    /// minute and for three times its usual interval.
    pub(crate) fn messages_per_second(&self, now: Wall) -> f64 {
        let first = RateCheckpoint::load(&self.rate_checkpoints[0]);
        let last = self.last_message_time().unwrap_or(now);
        let current = RateCheckpoint::new(last, self.publish_count());
        let messages = current.publish_count.wrapping_sub(first.publish_count);
        let span = current.time_ms.wrapping_sub(first.time_ms);
        let Some(interval) = span.checked_div(messages) else { return 0.0 };
        let silence = u32::try_from(now.0.saturating_sub(last.0)).unwrap_or(u32::MAX);
        if silence > interval.saturating_mul(3).max(CHECKPOINT_INTERVAL_MS) {
            return 0.0;
        }
        // Silence counts only beyond the client's usual interval, so waiting for the next regular message does not
        // lower the rate.
        let millis = span.saturating_add(silence.saturating_sub(interval)).max(1_000);
        (f64::from(messages) * 1e9 / f64::from(millis)).round() / 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A start time shortly before the low 32 bits of the time wrap around.
    const START_TIME_MS: u64 = (400 << 32) - 100_000;

    fn simulate_publisher(interval_ms: u64, count: u64) -> (PublishActivity, u64) {
        let activity = PublishActivity::default();
        (0..count).for_each(|number| activity.record_publish(Wall(START_TIME_MS + number * interval_ms)));
        (activity, START_TIME_MS + (count - 1) * interval_ms)
    }

    #[test]
    fn a_regular_publisher_has_a_steady_rate() {
        for (interval_ms, rate) in [(10, 100.0), (3_000, 0.333_333), (600_000, 0.001_667)] {
            for count in [200, 201, 30_000] {
                let (activity, last) = simulate_publisher(interval_ms, count);
                assert_eq!(activity.last_message_time(), Some(Wall(last)));
                assert_eq!(
                    [last, last + interval_ms].map(|now| activity.messages_per_second(Wall(now))),
                    [rate; 2],
                    "{interval_ms}"
                );
            }
        }
    }

    #[test]
    fn the_rate_of_a_silent_publisher_falls_to_zero() {
        let (activity, last) = simulate_publisher(1_000, 100);
        assert!((0.5..0.9).contains(&activity.messages_per_second(Wall(last + 30_000))));
        assert_eq!(activity.messages_per_second(Wall(last + 60_001)), 0.0);
    }

    #[test]
    fn the_rate_follows_a_change_within_two_minutes() {
        let (activity, last) = simulate_publisher(10, 100_000);
        (1..=60).for_each(|number| activity.record_publish(Wall(last + number * 2_000)));
        assert_eq!(activity.messages_per_second(Wall(last + 120_000)), 0.5);
    }

    #[test]
    fn a_single_or_inherited_message_gives_no_rate() {
        let (activity, last) = simulate_publisher(1, 1);
        assert_eq!(activity.messages_per_second(Wall(last)), 0.0);
        let activity = PublishActivity::default();
        assert_eq!((activity.last_message_time(), activity.messages_per_second(Wall(START_TIME_MS))), (None, 0.0));
        activity.inherit_last_message_time(Some(Wall(START_TIME_MS)));
        assert_eq!(
            (activity.last_message_time(), activity.messages_per_second(Wall(START_TIME_MS + 5))),
            (Some(Wall(START_TIME_MS)), 0.0)
        );
    }
}
