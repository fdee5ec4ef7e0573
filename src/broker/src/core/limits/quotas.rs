//! Limits for each address and user: the number of connections, and the rate of new connections and of messages.
//!
//! Other limits are in [`crate::core::limits`]. An entry is kept only while it has connections, or to enforce a
//! connection rate, so the tables stay small.

use nightjar_base::Tick;
use nightjar_policy::Bucket;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The connections and rates of one address or user.
struct QuotaEntry {
    /// The number of accepted connections.
    connections: usize,
    /// The number of half-open connections.
    half_open_connections: usize,
    limits: QuotaLimits,
    /// Limits the rate of new connections.
    connection_rate_bucket: Option<Bucket>,
    /// When the last connection arrived.
    last_connected_at: Tick,
    publish_rates: Arc<Mutex<Rates>>,
}

/// The addresses or users that have connections, or had one recently.
pub(crate) struct QuotaTable<K: Eq + Hash + Clone>(Mutex<HashMap<K, QuotaEntry, foldhash::fast::RandomState>>);

/// How long an address without connections is remembered, to enforce its connection rate.
const IDLE_RETENTION_MS: u64 = 10_000;
/// Idle entries are removed when the quota table is about to grow, but only if it has at least this many entries.
const MIN_ENTRIES_FOR_SWEEP: usize = 1024;

impl<K: Eq + Hash + Clone> Default for QuotaTable<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// The reason why a quota rejects a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuotaExceeded {
    /// There are too many concurrent connections.
    Connections,
    /// Connections arrive too quickly.
    Arrivals,
}

/// The limits of one address or user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QuotaLimits {
    /// The maximum number of concurrent connections.
    pub(crate) max_connections: usize,
    /// The maximum number of new connections per second, or 0 for unlimited.
    pub(crate) connection_rate: u64,
    pub(crate) publish_rate: RateLimit,
}

impl QuotaLimits {
    /// Whether no limit is set, so that counting is unnecessary.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.max_connections == usize::MAX && self.connection_rate == 0 && self.publish_rate.is_unlimited()
    }
}

impl<K: Eq + Hash + Clone> QuotaTable<K> {
    /// Counts a half-open connection of `key`.
    pub(crate) fn add_half_open(
        self: &Arc<Self>,
        key: K,
        limits: &QuotaLimits,
        now: Tick,
    ) -> Result<QuotaGuard<K>, QuotaExceeded> {
        self.acquire_guard(key, limits, now, |entry| {
            if entry.half_open_connections >= limits.max_connections {
                return Err(QuotaExceeded::Connections);
            }
            if entry.connection_rate_bucket.as_mut().is_some_and(|arrivals| !arrivals.try_take(1, now)) {
                return Err(QuotaExceeded::Arrivals);
            }
            entry.half_open_connections += 1;
            Ok(false)
        })
    }

    /// Counts an accepted connection of the address or user `key`. If `replaces` is set, the connection takes over
    /// another connection, and may exceed the limit.
    pub(crate) fn add_connection(
        self: &Arc<Self>,
        key: K,
        limits: &QuotaLimits,
        replaces: bool,
        now: Tick,
    ) -> Result<QuotaGuard<K>, QuotaExceeded> {
        self.acquire_guard(key, limits, now, |entry| entry.try_count_connection(replaces).map(|()| true))
    }

    fn acquire_guard(
        self: &Arc<Self>,
        key: K,
        limits: &QuotaLimits,
        now: Tick,
        increment: impl FnOnce(&mut QuotaEntry) -> Result<bool, QuotaExceeded>,
    ) -> Result<QuotaGuard<K>, QuotaExceeded> {
        let mut table = self.0.lock();
        if table.len() >= MIN_ENTRIES_FOR_SWEEP && table.len() == table.capacity() {
            table.retain(|_, entry| entry.is_used() || now.since(entry.last_connected_at) < IDLE_RETENTION_MS);
        }
        let entry = table.entry(key.clone()).or_insert_with(|| QuotaEntry {
            connections: 0,
            half_open_connections: 0,
            limits: *limits,
            connection_rate_bucket: new_token_bucket(limits.connection_rate, 1),
            last_connected_at: now,
            publish_rates: Arc::new(Mutex::new(Rates::new(limits.publish_rate))),
        });
        entry.apply_limits(limits);
        let connected = increment(entry)?;
        entry.last_connected_at = now;
        let rates = Arc::clone(&entry.publish_rates);
        Ok(QuotaGuard { table: Arc::clone(self), key, is_accepted: connected, publish_rates: rates })
    }

    fn release(&self, key: &K, connected: bool) {
        let mut table = self.0.lock();
        let Some(entry) = table.get_mut(key) else { return };
        *(if connected { &mut entry.connections } else { &mut entry.half_open_connections }) -= 1;
        if !entry.is_used() && entry.connection_rate_bucket.is_none() {
            table.remove(key);
        }
    }
}

impl QuotaEntry {
    fn is_used(&self) -> bool {
        self.connections + self.half_open_connections > 0
    }

    fn try_count_connection(&mut self, replaces: bool) -> Result<(), QuotaExceeded> {
        if !replaces && self.connections >= self.limits.max_connections {
            return Err(QuotaExceeded::Connections);
        }
        self.connections += 1;
        Ok(())
    }

    /// Updates the entry's limits, which a reload may have changed.
    fn apply_limits(&mut self, limits: &QuotaLimits) {
        if self.limits.connection_rate != limits.connection_rate {
            self.connection_rate_bucket = new_token_bucket(limits.connection_rate, 1);
        }
        if self.limits.publish_rate != limits.publish_rate {
            *self.publish_rates.lock() = Rates::new(limits.publish_rate);
        }
        self.limits = *limits;
    }
}

/// A token bucket with a capacity of `rate / burst_divisor`, or `None` if `rate` is 0 (unlimited).
fn new_token_bucket(rate: u64, burst_divisor: u64) -> Option<Bucket> {
    (rate > 0).then(|| Bucket::new(rate, rate / burst_divisor))
}

/// Counts one connection against an address or user until it is dropped.
pub(crate) struct QuotaGuard<K: Eq + Hash + Clone> {
    table: Arc<QuotaTable<K>>,
    key: K,
    is_accepted: bool,
    pub(crate) publish_rates: Arc<Mutex<Rates>>,
}

impl<K: Eq + Hash + Clone> QuotaGuard<K> {
    /// Turns a half-open connection into an accepted one. If `replaces` is set, the connection takes over another
    /// connection, and may exceed the limit.
    pub(crate) fn promote_to_accepted(&mut self, replaces: bool) -> Result<(), QuotaExceeded> {
        let mut table = self.table.0.lock();
        let Some(entry) = table.get_mut(&self.key) else { return Ok(()) };
        entry.try_count_connection(replaces)?;
        entry.half_open_connections -= 1;
        self.is_accepted = true;
        Ok(())
    }

    /// Updates the publish rate limit after a reload.
    pub(crate) fn set_publish_rate(&self, rate: RateLimit) {
        if let Some(entry) = self.table.0.lock().get_mut(&self.key) {
            entry.apply_limits(&QuotaLimits { publish_rate: rate, ..entry.limits });
        }
    }
}

impl<K: Eq + Hash + Clone> Drop for QuotaGuard<K> {
    fn drop(&mut self) {
        self.table.release(&self.key, self.is_accepted);
    }
}

/// Increments a counter when it is created, and decrements the counter when it is dropped.
pub(crate) struct CountGuard<'a>(&'a AtomicUsize);

impl<'a> CountGuard<'a> {
    pub(crate) fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(counter)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection's guard for its user's quota, if there is one.
pub(crate) type UserQuota = Option<QuotaGuard<Arc<str>>>;

/// A publish rate limit. In each field, 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimit {
    /// Messages per second.
    pub messages: u64,
    /// Payload and topic bytes per second.
    pub bytes: u64,
}

impl RateLimit {
    pub(crate) fn is_unlimited(&self) -> bool {
        self.messages == 0 && self.bytes == 0
    }
}

/// Token buckets for messages and bytes.
#[derive(Debug, Default)]
pub struct Rates {
    message_bucket: Option<Bucket>,
    byte_bucket: Option<Bucket>,
}

impl Rates {
    /// Creates buckets that allow a burst of one second's traffic.
    pub(crate) fn new(limit: RateLimit) -> Self {
        Self::with_burst(limit, 1)
    }

    /// Creates buckets that allow a burst of one second's traffic divided by `part`.
    pub fn with_burst(limit: RateLimit, part: u64) -> Self {
        Self {
            message_bucket: new_token_bucket(limit.messages, part),
            byte_bucket: new_token_bucket(limit.bytes, part),
        }
    }

    /// Charges published messages. Returns how many milliseconds to wait until more may be published.
    pub fn take(&mut self, messages: u64, bytes: u64, now: Tick) -> u64 {
        let take = |bucket: &mut Option<Bucket>, amount| bucket.as_mut().map_or(0, |bucket| bucket.take(amount, now));
        take(&mut self.message_bucket, messages).max(take(&mut self.byte_bucket, bytes))
    }
}

/// Applies a connection's own publish rate limit and that of its user.
pub(crate) struct PublishThrottle {
    pub(crate) connection_limit: RateLimit,
    connection_rates: Rates,
    user_rates: Option<Arc<Mutex<Rates>>>,
    uncharged_messages: u64,
    uncharged_bytes: u64,
}

impl PublishThrottle {
    /// Returns `None` if neither rate is limited.
    pub(crate) fn new(own: RateLimit, user: Option<(RateLimit, &Arc<Mutex<Rates>>)>) -> Option<Box<Self>> {
        let user = user.filter(|(limit, _)| !limit.is_unlimited()).map(|(_, rates)| Arc::clone(rates));
        (!own.is_unlimited() || user.is_some()).then(|| {
            Box::new(Self {
                connection_limit: own,
                connection_rates: Rates::new(own),
                user_rates: user,
                uncharged_messages: 0,
                uncharged_bytes: 0,
            })
        })
    }

    /// Records a message for the next [`Self::charge_recorded_messages`].
    pub(crate) fn record_message(&mut self, bytes: usize) {
        self.uncharged_messages += 1;
        self.uncharged_bytes += bytes as u64;
    }

    /// Charges the recorded messages against the rate limits. Returns how many milliseconds to pause the client.
    pub(crate) fn charge_recorded_messages(&mut self, now: Tick) -> u64 {
        let (messages, bytes) =
            (std::mem::take(&mut self.uncharged_messages), std::mem::take(&mut self.uncharged_bytes));
        if messages == 0 {
            return 0;
        }
        let user = self.user_rates.as_ref().map_or(0, |rates| rates.lock().take(messages, bytes, now));
        self.connection_rates.take(messages, bytes, now).max(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_QUOTA_LIMITS: QuotaLimits =
        QuotaLimits { max_connections: 2, connection_rate: 3, publish_rate: RateLimit { messages: 0, bytes: 0 } };

    #[test]
    fn connections_are_counted_until_their_guards_drop() {
        let table = Arc::<QuotaTable<u32>>::default();
        let mut first = table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(0)).ok();
        let second = table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(0)).ok();
        assert_eq!(table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(0)).err(), Some(QuotaExceeded::Connections));
        assert!(table.add_half_open(2, &TEST_QUOTA_LIMITS, Tick(0)).is_ok());
        assert_eq!(first.as_mut().map(|first| first.promote_to_accepted(false)), Some(Ok(())));
        assert!(table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(0)).is_ok());
        assert_eq!(table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(0)).err(), Some(QuotaExceeded::Arrivals));
        assert!(table.add_half_open(1, &TEST_QUOTA_LIMITS, Tick(2_000)).is_ok());
        drop((first, second));
        assert_eq!(table.0.lock().get(&1).map(QuotaEntry::is_used), Some(false));
    }

    #[test]
    fn a_takeover_may_exceed_the_connection_limit() {
        let table = Arc::<QuotaTable<u32>>::default();
        let limits = QuotaLimits { connection_rate: 0, ..TEST_QUOTA_LIMITS };
        let old = table.add_connection(1, &limits, false, Tick(0)).ok();
        let _other = table.add_connection(1, &limits, false, Tick(0)).ok();
        assert_eq!(table.add_connection(1, &limits, false, Tick(0)).err(), Some(QuotaExceeded::Connections));
        let again = table.add_connection(1, &limits, true, Tick(0)).ok();
        assert!(again.is_some());
        drop(old);
        assert_eq!(table.add_connection(1, &limits, false, Tick(0)).err(), Some(QuotaExceeded::Connections));
    }

    #[test]
    fn reloaded_limits_apply_to_existing_entries() {
        let table = Arc::<QuotaTable<u32>>::default();
        let free = QuotaLimits { max_connections: usize::MAX, connection_rate: 0, ..TEST_QUOTA_LIMITS };
        let guard = table.add_half_open(1, &free, Tick(0)).unwrap_or_else(|_| panic!("nothing is limited"));
        guard.set_publish_rate(RateLimit { messages: 1, bytes: 0 });
        assert_eq!(guard.publish_rates.lock().take(1, 0, Tick(0)), 0);
        assert!(guard.publish_rates.lock().take(1, 0, Tick(0)) > 0);
        let one = QuotaLimits { max_connections: usize::MAX, connection_rate: 1, ..TEST_QUOTA_LIMITS };
        assert!(table.add_half_open(1, &one, Tick(0)).is_ok());
        assert_eq!(table.add_half_open(1, &one, Tick(0)).err(), Some(QuotaExceeded::Arrivals));
        assert_eq!(guard.publish_rates.lock().take(9, 0, Tick(0)), 0, "the rate limit is removed");
    }

    #[test]
    fn unused_entries_are_removed() {
        let table = Arc::<QuotaTable<usize>>::default();
        let limits = QuotaLimits { connection_rate: 0, ..TEST_QUOTA_LIMITS };
        drop(table.add_half_open(1, &limits, Tick(0)).ok());
        assert!(table.0.lock().is_empty());
        for number in 0..100_000 {
            drop(table.add_half_open(number, &TEST_QUOTA_LIMITS, Tick(number as u64)).ok());
        }
        assert!(table.0.lock().len() < 30_000);
    }

    #[test]
    fn a_client_that_publishes_too_much_waits() {
        let limit = RateLimit { messages: 10, bytes: 0 };
        let mut throttle = PublishThrottle::new(limit, None).expect("the rate is limited");
        for _ in 0..10 {
            throttle.record_message(1);
        }
        assert_eq!(throttle.charge_recorded_messages(Tick(0)), 0);
        throttle.record_message(1);
        assert!(throttle.charge_recorded_messages(Tick(0)) > 0);
        assert_eq!(throttle.charge_recorded_messages(Tick(0)), 0, "a charge without messages is free");
        assert!(PublishThrottle::new(RateLimit::default(), None).is_none());
    }
}
