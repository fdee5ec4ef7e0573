//! The routes that this node publishes to the control group: the filters of its transient subscribers, and for shared
//! subscriptions roughly how many members they have.

use nightjar_base::IncarnationId;
use nightjar_control::{ControlOp, MEMBER_LEVELS};
use nightjar_mqtt::topic;
use std::collections::{BTreeSet, HashMap};
use std::iter::repeat_n;
use std::sync::Arc;

/// The maximum number of filters in one operation, which keeps it far below the size limit for operations.
const MAX_FILTERS_PER_OP: usize = 4_096;
/// The maximum total size of the filters in one operation.
const MAX_BYTES_PER_OP: usize = 1 << 20;

/// The filters of this node's transient subscribers, with the number of subscribers.
#[derive(Debug, Default)]
pub struct LocalRoutes {
    pub(crate) subscriber_counts: HashMap<Arc<str>, u32>,
    /// The filters whose weight may differ from the weight published to the control group.
    changed_filters: BTreeSet<Arc<str>>,
    /// The [weight](Self::route_weight) of each filter as this incarnation has published it to the control group.
    published_weights: HashMap<Arc<str>, usize>,
    /// The current version of this node's routes. It increases with every change to them.
    version: u64,
}

impl LocalRoutes {
    /// Adds a subscriber of `filter`. Returns whether the published routes must change.
    pub fn added(&mut self, filter: &str) -> bool {
        let before = self.route_weight(filter);
        let known = self.subscriber_counts.get_key_value(filter).map(|(filter, _)| Arc::clone(filter));
        let filter = known.unwrap_or_else(|| filter.into());
        *self.subscriber_counts.entry(Arc::clone(&filter)).or_default() += 1;
        self.record_change(filter, before)
    }

    /// Removes a subscriber of `filter`. Returns whether the published routes must change.
    pub fn removed(&mut self, filter: &str) -> bool {
        let before = self.route_weight(filter);
        let Some((filter, count)) = self.subscriber_counts.remove_entry(filter) else { return false };
        if count > 1 {
            self.subscriber_counts.insert(Arc::clone(&filter), count - 1);
        }
        self.record_change(filter, before)
    }

    /// Marks a filter as changed if its weight differs from `before`. Returns whether it differs.
    fn record_change(&mut self, filter: Arc<str>, before: usize) -> bool {
        let has_changed = self.route_weight(&filter) != before;
        if has_changed {
            self.changed_filters.insert(filter);
            self.version += 1;
        }
        has_changed
    }

    /// The weight with which a filter's route is published: 0 without subscribers, and otherwise 1. For a shared
    /// subscription it grows by one whenever the number of members doubles, up to [`MEMBER_LEVELS`], so that other
    /// nodes can balance messages across nodes.
    fn route_weight(&self, filter: &str) -> usize {
        match self.subscriber_counts.get(filter) {
            None => 0,
            Some(count) if topic::is_shared(filter) => MEMBER_LEVELS.min(count.ilog2() as usize + 1),
            Some(_) => 1,
        }
    }

    fn published_weight(&self, filter: &str) -> usize {
        self.published_weights.get(filter).copied().unwrap_or_default()
    }

    /// Marks all routes as unpublished, because this process continues as a new incarnation.
    pub fn reset_published(&mut self) {
        self.published_weights.clear();
        self.version += 1;
        self.changed_filters = self.subscriber_counts.keys().cloned().collect();
    }

    /// The current version of the routes. All nodes learn its changes once they are committed.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The next operation to commit and, if it is the last one needed, the version that it completes. Call
    /// [`Self::committed`] afterwards.
    #[must_use]
    pub fn next_op(&self, incarnation: IncarnationId) -> Option<(ControlOp, Option<u64>)> {
        let (mut added, mut removed, mut bytes, mut is_complete) = (Vec::new(), Vec::new(), 0, true);
        for filter in &self.changed_filters {
            match self.route_weight(filter) {
                weight if weight == self.published_weight(filter) => continue,
                0 => removed.push(Arc::clone(filter)),
                weight => added.extend(repeat_n(Arc::clone(filter), weight)),
            }
            bytes += filter.len();
            if added.len() + removed.len() >= MAX_FILTERS_PER_OP || bytes >= MAX_BYTES_PER_OP {
                is_complete = false;
                break;
            }
        }
        let has_changes = !added.is_empty() || !removed.is_empty();
        has_changes.then(|| (ControlOp::Routes { incarnation, added, removed }, is_complete.then_some(self.version)))
    }

    /// Records that an operation of [`Self::next_op`] is committed.
    pub fn committed(&mut self, op: &ControlOp) {
        let ControlOp::Routes { added, removed, .. } = op else { return };
        self.published_weights
            .extend(added.chunk_by(|one, other| one == other).map(|same| (Arc::clone(&same[0]), same.len())));
        for filter in removed {
            self.published_weights.remove(filter);
        }
        let mut changed = std::mem::take(&mut self.changed_filters);
        changed.retain(|filter| self.route_weight(filter) != self.published_weight(filter));
        self.changed_filters = changed;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const INCARNATION: IncarnationId = IncarnationId(7);

    fn expected_routes_op(added: &[&str], removed: &[&str], version: u64) -> Option<(ControlOp, Option<u64>)> {
        let all = |filters: &[&str]| filters.iter().map(|filter| Arc::from(*filter)).collect();
        Some((ControlOp::Routes { incarnation: INCARNATION, added: all(added), removed: all(removed) }, Some(version)))
    }

    #[test]
    fn only_the_first_and_last_subscriber_change_the_routes() {
        let mut local = LocalRoutes::default();
        assert!(local.added("a") && !local.added("a") && local.added("b"));
        let first = local.next_op(INCARNATION);
        assert_eq!(first, expected_routes_op(&["a", "b"], &[], 2));
        // A subscriber leaves before the operation is committed.
        assert!(local.removed("b") && !local.removed("a"));
        local.committed(&first.unwrap().0);
        let second = local.next_op(INCARNATION);
        assert_eq!(second, expected_routes_op(&[], &["b"], 3));
        local.committed(&second.unwrap().0);
        assert!(local.next_op(INCARNATION).is_none());
        assert!(!local.removed("b"));
        local.reset_published();
        assert_eq!(local.next_op(INCARNATION), expected_routes_op(&["a"], &[], 4));
    }

    #[test]
    fn shared_routes_change_when_their_members_double() {
        let (mut local, shared) = (LocalRoutes::default(), "$share/g/a");
        let count = (1..=200).filter(|_| local.added(shared)).count();
        assert_eq!(count, MEMBER_LEVELS);
        let all = local.next_op(INCARNATION).unwrap().0;
        assert_eq!(all, expected_routes_op(&[shared; MEMBER_LEVELS], &[], 0).unwrap().0);
        local.committed(&all);
        assert!(local.next_op(INCARNATION).is_none());
        for _ in 3..=200 {
            local.removed(shared);
        }
        let two = local.next_op(INCARNATION).unwrap().0;
        assert_eq!(two, expected_routes_op(&[shared; 2], &[], 0).unwrap().0);
        local.committed(&two);
        assert!(local.removed(shared) && local.removed(shared));
        assert_eq!(local.next_op(INCARNATION).unwrap().0, expected_routes_op(&[], &[shared], 0).unwrap().0);
    }

    #[test]
    fn a_short_lived_subscription_is_not_published() {
        let mut local = LocalRoutes::default();
        local.added("a");
        local.removed("a");
        assert!(local.next_op(INCARNATION).is_none());
    }

    #[test]
    fn a_version_is_complete_with_its_last_operation() {
        let mut local = LocalRoutes::default();
        (0..MAX_FILTERS_PER_OP + 1).for_each(|number| assert!(local.added(&number.to_string())));
        let (first, version) = local.next_op(INCARNATION).unwrap();
        assert_eq!(version, None);
        local.committed(&first);
        assert_eq!(local.next_op(INCARNATION).unwrap().1, Some(MAX_FILTERS_PER_OP as u64 + 1));
    }
}
