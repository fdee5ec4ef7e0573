//! Per-thread counters, which readers add up.
//!
//! A counter is written by one thread only (load, add, store: no locked instruction), so counting costs the hot path
//! about a nanosecond. `$SYS` and the logs read the sums.

use crate::core::drop_reason::DropReason;
use crate::observe::trouble::Trouble;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    (
        { $(#[doc = $doc:literal] $name:ident,)* }
        $($variant:ident, $dropped:ident, $label:literal, $trouble:expr, $meaning:literal, $why:literal;)*
    ) => {
        /// One thread's counters. [`Totals`] holds their sums.
        #[derive(Debug, Default)]
        pub(crate) struct Stats {
            $(#[doc = $doc] pub(crate) $name: AtomicU64,)*
            // These counters are private, so that all drops are counted through `dropped_counter`.
            $($dropped: AtomicU64,)*
        }

        impl Stats {
            #[inline]
            fn dropped_counter(&self, reason: DropReason) -> &AtomicU64 {
                match reason { $(DropReason::$variant => &self.$dropped,)* }
            }
        }

        /// The sums of all threads' counters at one time.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Totals {
            $(#[doc = $doc] pub $name: u64,)*
            $(#[doc = concat!("Messages dropped. ", $meaning)] pub $dropped: u64,)*
        }

        impl Totals {
            /// The name and description of each counter, except the counters of dropped messages.
            pub const MEANINGS: &[(&str, &str)] = &[$((stringify!($name), $doc.trim_ascii()),)*];

            /// The name and value of every counter.
            #[must_use]
            pub fn each(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)* $((stringify!($dropped), self.$dropped),)*]
            }

            /// Messages that were dropped, by reason.
            pub fn dropped(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$(($label, self.$dropped),)*].into_iter()
            }

            /// The number of messages dropped for any of the reasons that are classified as `trouble`.
            #[must_use]
            pub fn dropped_with(&self, trouble: Trouble) -> u64 {
                let counts = [$(($trouble, self.$dropped),)*].into_iter();
                counts.filter(|(raised, _)| *raised == Some(trouble)).map(|(_, count)| count).sum()
            }

            fn add(&mut self, stats: &Stats) {
                $(self.$name = self.$name.wrapping_add(stats.$name.load(Ordering::Relaxed));)*
                $(self.$dropped = self.$dropped.wrapping_add(stats.$dropped.load(Ordering::Relaxed));)*
            }
        }
    };
}

// The macro adds one counter for each drop reason.
crate::core::drop_reason::drop_reasons!(counters, {
    /// Bytes read from clients.
    bytes_received,
    /// Bytes written to clients.
    bytes_sent,
    /// Control packets of any kind received.
    packets_received,
    /// Control packets of any kind sent.
    packets_sent,
    /// PUBLISH packets received.
    publish_received,
    /// PUBLISH packets sent.
    publish_sent,
    /// Payload bytes of the PUBLISH packets received.
    publish_bytes_received,
    /// Payload bytes of the PUBLISH packets sent.
    publish_bytes_sent,
    /// Messages without subscribers.
    unmatched,
    /// PUBLISH packets denied by authorization.
    denied_publish,
    /// Topic filters in SUBSCRIBE packets denied by authorization.
    denied_subscribe,
    /// CONNECT packets refused: the credentials are missing or wrong, or cannot be checked.
    refused_credentials,
    /// CONNECT packets refused: the session belongs to another user.
    refused_owner,
    /// CONNECT packets refused: the user has reached the connection limit.
    refused_user,
    /// CONNECT packets refused: the client ID was taken over too often.
    refused_takeover,
    /// CONNECT packets refused: the configuration disallows the connection for another reason.
    refused_connect,
    /// Connections closed on accept: a listener's connection or rate limit, or the half-open limit, was reached.
    refused_connections,
    /// Connections closed on accept: the source address reached its connection or rate limit.
    refused_address,
    /// Messages refused: a limit on retained messages, queues, memory or disk space was reached.
    refused_quota,
    /// Topic filters refused: a subscription limit was reached.
    refused_subscriptions,
    /// Times that reading from a client was paused by a publish rate limit.
    throttled,
    /// Connections accepted at a listener.
    sockets_opened,
    /// CONNECT packets accepted.
    connections,
    /// Connections that ended.
    disconnections,
    /// Persistent sessions that ended because they expired.
    sessions_expired,
    /// Commands to change users, groups or roles that were not carried out.
    user_changes_failed,
});

impl Totals {
    fn counters_with_prefix(&self, prefix: &'static str) -> impl Iterator<Item = (&'static str, u64)> {
        self.each().into_iter().filter_map(move |(name, count)| Some((name.strip_prefix(prefix)?, count)))
    }

    /// Refused connections and requests, by reason.
    pub fn refused(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.counters_with_prefix("refused_")
    }

    /// Requests denied by authorization, by kind.
    pub fn denied(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.counters_with_prefix("denied_")
    }
}

thread_local! {
    static THREAD_STATS: RefCell<Option<Arc<Stats>>> = const { RefCell::new(None) };
}

/// Installs `stats` as this thread's counters. Called once, when a thread starts.
pub(crate) fn set_thread_counters(stats: Arc<Stats>) {
    THREAD_STATS.with(|own| *own.borrow_mut() = Some(stats));
}

/// Adds `amount` to one of this thread's counters. Does nothing on a thread without counters.
#[inline]
pub(crate) fn add(counter: impl Fn(&Stats) -> &AtomicU64, amount: u64) {
    THREAD_STATS.with(|own| {
        if let Some(stats) = &*own.borrow() {
            let counter = counter(stats);
            counter.store(counter.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
        }
    });
}

/// Counts a dropped message.
#[inline]
pub(crate) fn count_dropped(reason: DropReason) {
    add(|stats| stats.dropped_counter(reason), 1);
}

/// The counters of all threads.
#[derive(Debug, Default)]
pub(crate) struct CounterRegistry(parking_lot::Mutex<Vec<Arc<Stats>>>);

impl CounterRegistry {
    /// Creates and registers the counters for a new thread.
    pub(crate) fn register_thread(&self) -> Arc<Stats> {
        let stats = Arc::<Stats>::default();
        self.0.lock().push(Arc::clone(&stats));
        stats
    }

    /// Sums the counters of all threads.
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        self.0.lock().iter().for_each(|stats| totals.add(stats));
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_over_all_threads() {
        let counters = Arc::new(CounterRegistry::default());
        let threads: Vec<_> = (1..=3)
            .map(|amount| {
                let stats = counters.register_thread();
                nightjar_platform::task::thread("counting", move || {
                    set_thread_counters(stats);
                    add(|s| &s.bytes_sent, amount);
                    add(|s| &s.bytes_sent, amount);
                })
                .expect("a thread starts")
            })
            .collect();
        threads.into_iter().for_each(|thread| thread.join().expect("it counts and ends"));
        assert_eq!(counters.totals(), Totals { bytes_sent: 12, ..Totals::default() });
    }

    #[test]
    fn totals_are_grouped_by_reason() {
        let totals = Totals { dropped_slow: 2, dropped_expired: 1, refused_user: 3, ..Totals::default() };
        assert!(totals.dropped().filter(|(_, count)| *count > 0).eq([("slow", 2), ("expired", 1)]));
        assert_eq!([Trouble::Dropped, Trouble::QueueFull].map(|trouble| totals.dropped_with(trouble)), [2, 0]);
        assert!(totals.refused().any(|reason| reason == ("user", 3)));
    }
}
