//! An index of sessions by user, so that a change to one user need not scan all sessions.

use crate::core::outbound::subscriber::Subscriber;
use nightjar_dynsec::UserRange;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// The sessions of each user, connected or not. The index is maintained once dynamic security has been enabled.
#[derive(Default)]
pub(crate) struct SessionOwnerIndex(Mutex<IndexedSessions>);

#[derive(Default)]
struct IndexedSessions {
    /// The sessions, keyed by user name and subscriber ID. The key includes the ID because all devices may share one
    /// user.
    by_user: BTreeMap<(Arc<str>, u64), Weak<Subscriber>>,
    /// The index size at which the entries of ended sessions are next removed.
    next_sweep_size: usize,
}

impl SessionOwnerIndex {
    pub(crate) fn insert(&self, user: &Arc<str>, subscriber: &Arc<Subscriber>) {
        let IndexedSessions { by_user, next_sweep_size: sweep_at } = &mut *self.0.lock();
        by_user.insert((Arc::clone(user), subscriber.id), Arc::downgrade(subscriber));
        if by_user.len() > *sweep_at {
            by_user.retain(|_, subscriber| subscriber.strong_count() > 0);
            *sweep_at = 2 * by_user.len() + 64;
        }
    }

    /// Up to `limit` sessions of these users.
    pub(crate) fn sessions_of(&self, users: &BTreeSet<Arc<str>>, limit: usize) -> Vec<Arc<Subscriber>> {
        users
            .iter()
            .flat_map(|user| self.sessions_in_user_range(Arc::clone(user)..=Arc::clone(user), limit))
            .take(limit)
            .collect()
    }

    /// Up to `limit` sessions of the users in this range. A session's owner may have changed since it was indexed.
    pub(crate) fn sessions_in_user_range(&self, users: UserRange, limit: usize) -> Vec<Arc<Subscriber>> {
        let (first, last) = users.into_inner();
        // `BTreeMap::range` panics on an inverted range.
        if first > last {
            return Vec::new();
        }
        let sessions = self.0.lock();
        sessions
            .by_user
            .range((first, 0)..=(last, u64::MAX))
            .filter_map(|(_, subscriber)| subscriber.upgrade())
            .take(limit)
            .collect()
    }
}
