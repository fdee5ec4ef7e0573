//! Limits for each address and user: the number of connections, and the rate of new connections and of messages.
//!
//! Other limits are in [`crate::limits`]. An entry exists only while something is connected, so the tables stay small.

use nightjar_base::Tick;
use nightjar_policy::Bucket;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The connections and rates of one address or user.
struct Entry {
    /// The number of accepted connections.
    connections: usize,
    /// The number of half-open connections.
    half_open: usize,
    limits: QuotaLimits,
    /// Limits the rate of new connections.
    arrivals: Option<Bucket>,
    /// When the last connection arrived.
    last_arrival: Tick,
    rates: Arc<Mutex<Rates>>,
}

/// The addresses or users that have connections, or had one recently.
pub(crate) struct QuotaTable<K: Eq + Hash + Clone>(Mutex<HashMap<K, Entry, foldhash::fast::RandomState>>);

/// How long an address without connections is remembered, to enforce its connection rate.
const IDLE_RETENTION_MS: u64 = 10_000;
/// The table size from which unused entries are swept.
const SWEEP_THRESHOLD: usize = 1024;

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
    pub(crate) connections: usize,
    /// New connections per second, or 0 for unlimited.
    pub(crate) connection_rate: u64,
    pub(crate) rate: RateLimit,
}

impl QuotaLimits {
    /// Whether no limit is set, so that counting is unnecessary.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.connections == usize::MAX && self.connection_rate == 0 && self.rate.is_unlimited()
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
            if entry.half_open >= limits.connections {
                return Err(QuotaExceeded::Connections);
            }
            if entry.arrivals.as_mut().is_some_and(|arrivals| !arrivals.try_take(1, now)) {
                return Err(QuotaExceeded::Arrivals);
            }
            entry.half_open += 1;
            Ok(false)
        })
    }

    /// Counts an accepted connection of `key`. With `replaces`, it takes over another connection and may exceed the
    /// limit.
    pub(crate) fn add_connection(
        self: &Arc<Self>,
        key: K,
        limits: &QuotaLimits,
        replaces: bool,
        now: Tick,
    ) -> Result<QuotaGuard<K>, QuotaExceeded> {
        self.acquire_guard(key, limits, now, |entry| entry.connect(replaces).map(|()| true))
    }

    fn acquire_guard(
        self: &Arc<Self>,
        key: K,
        limits: &QuotaLimits,
        now: Tick,
        increment: impl FnOnce(&mut Entry) -> Result<bool, QuotaExceeded>,
    ) -> Result<QuotaGuard<K>, QuotaExceeded> {
        let mut table = self.0.lock();
        if table.len() >= SWEEP_THRESHOLD && table.len() == table.capacity() {
            table.retain(|_, entry| entry.is_used() || now.since(entry.last_arrival) < IDLE_RETENTION_MS);
        }
        let entry = table.entry(key.clone()).or_insert_with(|| Entry {
            connections: 0,
            half_open: 0,
            limits: *limits,
            arrivals: bucket(limits.connection_rate, 1),
            last_arrival: now,
            rates: Arc::new(Mutex::new(Rates::new(limits.rate))),
        });
        entry.apply_limits(limits);
        let connected = increment(entry)?;
        entry.last_arrival = now;
        let rates = Arc::clone(&entry.rates);
        Ok(QuotaGuard { table: Arc::clone(self), key, connected, rates })
    }

    fn release(&self, key: &K, connected: bool) {
        let mut table = self.0.lock();
        let Some(entry) = table.get_mut(key) else { return };
        *(if connected { &mut entry.connections } else { &mut entry.half_open }) -= 1;
        if !entry.is_used() && entry.arrivals.is_none() {
            table.remove(key);
        }
    }
}

impl Entry {
    fn is_used(&self) -> bool {
        self.connections + self.half_open > 0
    }

    fn connect(&mut self, replaces: bool) -> Result<(), QuotaExceeded> {
        if !replaces && self.connections >= self.limits.connections {
            return Err(QuotaExceeded::Connections);
        }
        self.connections += 1;
        Ok(())
    }

    /// Updates the entry's limits, which a reload may have changed.
    fn apply_limits(&mut self, limits: &QuotaLimits) {
        if self.limits.connection_rate != limits.connection_rate {
            self.arrivals = bucket(limits.connection_rate, 1);
        }
        if self.limits.rate != limits.rate {
            *self.rates.lock() = Rates::new(limits.rate);
        }
        self.limits = *limits;
    }
}

/// A token bucket with a capacity of `rate / burst_divisor`, or `None` if `rate` is 0 (unlimited).
fn bucket(rate: u64, burst_divisor: u64) -> Option<Bucket> {
    (rate > 0).then(|| Bucket::new(rate, rate / burst_divisor))
}

/// Counts one connection against an address or user until it is dropped.
pub(crate) struct QuotaGuard<K: Eq + Hash + Clone> {
    table: Arc<QuotaTable<K>>,
    key: K,
    connected: bool,
    pub(crate) rates: Arc<Mutex<Rates>>,
}

impl<K: Eq + Hash + Clone> QuotaGuard<K> {
    /// Turns a half-open connection into an accepted one. With `replaces`, it takes over another connection and may
    /// exceed the limit.
    pub(crate) fn connect(&mut self, replaces: bool) -> Result<(), QuotaExceeded> {
        let mut table = self.table.0.lock();
        let Some(entry) = table.get_mut(&self.key) else { return Ok(()) };
        entry.connect(replaces)?;
        entry.half_open -= 1;
        self.connected = true;
        Ok(())
    }

    /// Updates the publish rate limit after a reload.
    pub(crate) fn set_rate(&self, rate: RateLimit) {
        if let Some(entry) = self.table.0.lock().get_mut(&self.key) {
            entry.apply_limits(&QuotaLimits { rate, ..entry.limits });
        }
    }
}

impl<K: Eq + Hash + Clone> Drop for QuotaGuard<K> {
    fn drop(&mut self) {
        self.table.release(&self.key, self.connected);
    }
}

/// Increments a counter until it is dropped.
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
    messages: Option<Bucket>,
    bytes: Option<Bucket>,
}

impl Rates {
    /// Creates buckets that allow a burst of one second's traffic.
    pub fn new(limit: RateLimit) -> Self {
        Self::with_burst(limit, 1)
    }

    /// Creates buckets that allow a burst of one second's traffic divided by `part`.
    pub fn with_burst(limit: RateLimit, part: u64) -> Self {
        Self { messages: bucket(limit.messages, part), bytes: bucket(limit.bytes, part) }
    }

    /// Charges published messages. Returns how many milliseconds to wait until more may be published.
    pub fn take(&mut self, messages: u64, bytes: u64, now: Tick) -> u64 {
        let take = |bucket: &mut Option<Bucket>, amount| bucket.as_mut().map_or(0, |bucket| bucket.take(amount, now));
        take(&mut self.messages, messages).max(take(&mut self.bytes, bytes))
    }
}

/// Applies a connection's own publish rate limit and that of its user.
pub(crate) struct Throttle {
    own: Rates,
    user: Option<Arc<Mutex<Rates>>>,
    messages: u64,
    bytes: u64,
}

impl Throttle {
    /// Returns `None` if neither rate is limited.
    pub(crate) fn new(own: RateLimit, user: Option<(RateLimit, &Arc<Mutex<Rates>>)>) -> Option<Box<Self>> {
        let user = user.filter(|(limit, _)| !limit.is_unlimited()).map(|(_, rates)| Arc::clone(rates));
        (!own.is_unlimited() || user.is_some())
            .then(|| Box::new(Self { own: Rates::new(own), user, messages: 0, bytes: 0 }))
    }

    /// Records a message for the next [`Self::charge`].
    pub(crate) fn record(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes as u64;
    }

    /// Charges the recorded messages. Returns how many milliseconds to pause the client.
    pub(crate) fn charge(&mut self, now: Tick) -> u64 {
        let (messages, bytes) = (std::mem::take(&mut self.messages), std::mem::take(&mut self.bytes));
        if messages == 0 {
            return 0;
        }
        let user = self.user.as_ref().map_or(0, |rates| rates.lock().take(messages, bytes, now));
        self.own.take(messages, bytes, now).max(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: QuotaLimits =
        QuotaLimits { connections: 2, connection_rate: 3, rate: RateLimit { messages: 0, bytes: 0 } };

    #[test]
    fn connections_are_counted_until_their_guards_drop() {
        let table = Arc::<QuotaTable<u32>>::default();
        let mut first = table.add_half_open(1, &LIMITS, Tick(0)).ok();
        let second = table.add_half_open(1, &LIMITS, Tick(0)).ok();
        assert_eq!(table.add_half_open(1, &LIMITS, Tick(0)).err(), Some(QuotaExceeded::Connections));
        assert!(table.add_half_open(2, &LIMITS, Tick(0)).is_ok());
        assert_eq!(first.as_mut().map(|first| first.connect(false)), Some(Ok(())));
        assert!(table.add_half_open(1, &LIMITS, Tick(0)).is_ok());
        assert_eq!(table.add_half_open(1, &LIMITS, Tick(0)).err(), Some(QuotaExceeded::Arrivals));
        assert!(table.add_half_open(1, &LIMITS, Tick(2_000)).is_ok());
        drop((first, second));
        assert_eq!(table.0.lock().get(&1).map(Entry::is_used), Some(false));
    }

    #[test]
    fn a_takeover_may_exceed_the_connection_limit() {
        let table = Arc::<QuotaTable<u32>>::default();
        let limits = QuotaLimits { connection_rate: 0, ..LIMITS };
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
        let free = QuotaLimits { connections: usize::MAX, connection_rate: 0, ..LIMITS };
        let guard = table.add_half_open(1, &free, Tick(0)).unwrap_or_else(|_| panic!("nothing is limited"));
        guard.set_rate(RateLimit { messages: 1, bytes: 0 });
        assert_eq!(guard.rates.lock().take(1, 0, Tick(0)), 0);
        assert!(guard.rates.lock().take(1, 0, Tick(0)) > 0);
        let one = QuotaLimits { connections: usize::MAX, connection_rate: 1, ..LIMITS };
        assert!(table.add_half_open(1, &one, Tick(0)).is_ok());
        assert_eq!(table.add_half_open(1, &one, Tick(0)).err(), Some(QuotaExceeded::Arrivals));
        assert_eq!(guard.rates.lock().take(9, 0, Tick(0)), 0, "the rate limit is removed");
    }

    #[test]
    fn unused_entries_are_removed() {
        let table = Arc::<QuotaTable<usize>>::default();
        let limits = QuotaLimits { connection_rate: 0, ..LIMITS };
        drop(table.add_half_open(1, &limits, Tick(0)).ok());
        assert!(table.0.lock().is_empty());
        for number in 0..100_000 {
            drop(table.add_half_open(number, &LIMITS, Tick(number as u64)).ok());
        }
        assert!(table.0.lock().len() < 30_000);
    }

    #[test]
    fn a_client_that_publishes_too_much_waits() {
        let limit = RateLimit { messages: 10, bytes: 0 };
        let mut throttle = Throttle::new(limit, None).expect("the rate is limited");
        for _ in 0..10 {
            throttle.record(1);
        }
        assert_eq!(throttle.charge(Tick(0)), 0);
        throttle.record(1);
        assert!(throttle.charge(Tick(0)) > 0);
        assert_eq!(throttle.charge(Tick(0)), 0, "a charge without messages is free");
        assert!(Throttle::new(RateLimit::default(), None).is_none());
    }
}
