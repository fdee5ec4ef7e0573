//! Leases, which permit a node to send acknowledgements.
//!
//! ```text
//! holder                                   grantor (leads the control group)
//! renews at time s ───────────────────────► a majority confirmed its leadership `age` ago
//! valid until s + LEASE - age ◄──── age ─── assumes that the lease is valid until now - age + LEASE + MARGIN
//! ```
//! A node without a lease acknowledges no QoS 1 or 2 PUBLISH and no SUBSCRIBE, because it may not know all routes.
//! Leases are short, so that the other nodes soon know that a dead node has stopped acknowledging. A node that briefly
//! loses its lease only delays its acknowledgements.
//!
//! Each renewal reports the node's applied indexes. The grantor denies the lease if the node lacks entries that were
//! committed a second ago, or if it is partitioned from a node with more clients. The other nodes then stop waiting for
//! it, and its clients reconnect elsewhere.
//!
//! A lease counts as expired only after `LEASE + MARGIN`, so clock drift within the margin is harmless. A new grantor
//! does not know its predecessor's leases, but none of them starts after a majority last confirmed the predecessor.
//!
//! This module reads no clock: callers pass their local time. Only durations are compared between nodes.

use crate::commit_history::CommitHistory;
use crate::renewal::{Denial, Renewal};
use crate::separation::Separation;
use nightjar_base::{IncarnationId, NodeId, Tick};
use std::collections::BTreeMap;

/// The duration of a lease, in milliseconds.
pub const LEASE_MS: u64 = 300;
/// The tolerated drift between two nodes' clocks over [`LEASE_MS`], in milliseconds.
pub(crate) const LEASE_MARGIN_MS: u64 = 50;
/// The interval between lease renewals, in milliseconds. A lease lasts four intervals, so it survives the loss of two
/// renewals in a row.
pub const RENEWAL_INTERVAL_MS: u64 = 75;

/// Identifies an unbroken run of grants, during which the grantor never considered the lease expired. It consists of
/// the grantor's term and the time of the first grant.
///
/// Other nodes wait for the holder throughout a streak, so a renewal that merely arrives late needs no catch-up.
pub(crate) type Streak = (u64, u64);

/// The lease of this node.
#[derive(Debug, Default)]
pub struct Lease {
    expires_at: Option<Tick>,
    /// The number of times that the lease was newly acquired: by the first grant, or by a grant after an expiry that
    /// does not continue the [`Streak`].
    generation: u64,
    /// The latest `generation` of the lease for which this node has caught up, by applying everything that was
    /// committed before that generation began.
    caught_up_generation: Option<u64>,
    /// The expiry time of the most recent lease under which this node was allowed to acknowledge client packets.
    held_until: Option<Tick>,
    is_relinquished: bool,
    grant_streak: Option<Streak>,
}

impl Lease {
    /// Records a grant for the renewal requested at `asked`. `age` is the time in milliseconds since a majority last
    /// confirmed the grantor's leadership. Older grantors send no `streak`.
    ///
    /// Returns the generation if this node must catch up before acknowledging. The caller must then apply everything
    /// committed so far, and call [`caught_up`](Self::caught_up).
    pub fn granted_in(&mut self, streak: Option<Streak>, asked: Tick, age: u64, now: Tick) -> Option<u64> {
        let until = asked.plus_millis(LEASE_MS.saturating_sub(age));
        if until <= now || self.is_relinquished {
            return None;
        }
        let continues = std::mem::replace(&mut self.grant_streak, streak).is_some_and(|before| Some(before) == streak);
        if !self.is_running(now) && !continues {
            self.generation += 1;
        }
        self.expires_at = self.expires_at.max(Some(until));
        self.update_held_until();
        self.to_catch_up(now)
    }

    /// The current generation, if the lease is running but this node has not caught up yet.
    #[must_use]
    pub fn to_catch_up(&self, now: Tick) -> Option<u64> {
        (self.is_running(now) && self.caught_up_generation != Some(self.generation)).then_some(self.generation)
    }

    /// Records that this node has applied all that was committed when `generation` began.
    pub fn caught_up(&mut self, generation: u64) {
        if self.generation == generation {
            self.caught_up_generation = Some(generation);
            self.update_held_until();
        }
    }

    fn update_held_until(&mut self) {
        if self.caught_up_generation == Some(self.generation) {
            self.held_until = self.expires_at;
        }
    }

    /// Ends the lease, because this node has fallen behind and is delaying other nodes.
    pub fn lapse(&mut self) {
        (self.expires_at, self.grant_streak) = (None, None);
    }

    /// Ends the lease permanently, because this process is shutting down.
    pub fn give_up(&mut self) {
        (self.expires_at, self.is_relinquished) = (None, true);
    }

    /// Whether a granted lease has not expired yet.
    #[must_use]
    pub fn is_running(&self, now: Tick) -> bool {
        self.expires_at.is_some_and(|until| now < until)
    }

    /// Whether this node holds a valid lease and has caught up, so that it may acknowledge client packets.
    #[must_use]
    pub fn is_held(&self, now: Tick) -> bool {
        self.is_running(now) && self.caught_up_generation == Some(self.generation)
    }

    /// The expiry time of the most recent lease under which this node was allowed to acknowledge client packets.
    #[must_use]
    pub fn held_until(&self) -> Option<Tick> {
        self.held_until
    }

    /// Whether this node may acknowledge client packets now, or was allowed to within the last `tolerance_ms`.
    #[must_use]
    pub fn was_held(&self, tolerance_ms: u64, now: Tick) -> bool {
        self.held_until.is_some_and(|until| now < until.plus_millis(tolerance_ms))
    }
}

/// How long a node counts as serving clients after it last renewed its lease while caught up. After that time, a
/// partition is no longer resolved in its favour.
const SERVING_TIMEOUT_MS: u64 = 6_000;

/// The leases that the leader of the control group has granted.
#[derive(Debug)]
pub struct LeaseGrantor {
    /// The latest time at which a majority can have confirmed the leadership of an earlier grantor.
    predecessor_confirmed_at: Tick,
    /// For each node, the time of the leadership confirmation on which the node's latest lease is based.
    lease_starts: BTreeMap<NodeId, Tick>,
    /// For each node that is suspected to be dead: the latest incarnation passed to [`revoke`](Self::revoke) since the
    /// node's last grant, and the time of the first such call.
    suspected_dead_since: BTreeMap<NodeId, (IncarnationId, Tick)>,
    /// For each node, the incarnation whose leases were revoked and that gets no new ones.
    revoked_incarnations: BTreeMap<NodeId, IncarnationId>,
    /// The time of the first grant in the current [`Streak`] of each node.
    streak_starts: BTreeMap<NodeId, Tick>,
    commit_history: CommitHistory,
    /// The client count that each node reported in its latest renewal while caught up.
    client_counts: BTreeMap<NodeId, u32>,
    /// When each node last renewed its lease while it was caught up.
    caught_up_at: BTreeMap<NodeId, Tick>,
    /// For each node, the incarnation that still has clients although its last lease renewal was denied.
    denied_with_clients: BTreeMap<NodeId, IncarnationId>,
}

impl LeaseGrantor {
    /// Creates the grantor for a new term. No earlier leader was confirmed by a majority after `since`.
    #[must_use]
    pub fn new(since: Tick) -> Self {
        Self {
            predecessor_confirmed_at: since,
            lease_starts: BTreeMap::new(),
            suspected_dead_since: BTreeMap::new(),
            revoked_incarnations: BTreeMap::new(),
            streak_starts: BTreeMap::new(),
            commit_history: CommitHistory::default(),
            client_counts: BTreeMap::new(),
            caught_up_at: BTreeMap::new(),
            denied_with_clients: BTreeMap::new(),
        }
    }

    /// Grants a lease to `node` like [`grant`](Self::grant), if the node is caught up and is not excluded by a
    /// partition. `grantor` is the local node.
    ///
    /// # Errors
    /// The reason why the lease is denied.
    pub fn renew(
        &mut self,
        (node, renewal): (NodeId, &Renewal),
        (grantor, separation): (NodeId, &mut Separation),
        proved: Tick,
        now: Tick,
    ) -> Result<(), Denial> {
        self.commit_history.record_node_report(&renewal.applied, renewal.commit_ms, now);
        let is_caught_up = self.commit_history.is_caught_up(&renewal.applied, now);
        if is_caught_up {
            self.client_counts.insert(node, renewal.clients);
            self.caught_up_at.insert(node, now);
        }
        self.client_counts
            .retain(|node, _| self.caught_up_at.get(node).is_some_and(|at| now.since(*at) < SERVING_TIMEOUT_MS));
        let renewed = if !is_caught_up {
            Err(Denial::Behind)
        } else if separation.set_aside(grantor, &self.client_counts, now).contains(&node) {
            Err(Denial::SetAside)
        } else {
            if self.lease_starts.get(&node).is_none_or(|last| now.since(*last) >= LEASE_MS + LEASE_MARGIN_MS) {
                self.streak_starts.insert(node, now);
            }
            self.grant(node, renewal.incarnation, proved).then_some(()).ok_or(Denial::Fenced)
        };
        if renewed.is_err() && renewal.clients > 0 {
            self.denied_with_clients.insert(node, renewal.incarnation);
        } else {
            self.denied_with_clients.remove(&node);
        }
        renewed
    }

    /// The time of the first grant in the current [`Streak`] of `node`.
    #[must_use]
    pub fn streak_start(&self, node: NodeId) -> Option<Tick> {
        self.streak_starts.get(&node).copied()
    }

    /// Whether this incarnation was denied a lease although it has clients. If that persists, it should be declared
    /// dead, so that no node buffers messages for it and its clients can resume their sessions elsewhere at once.
    #[must_use]
    pub fn is_stranded(&self, node: NodeId, incarnation: IncarnationId) -> bool {
        self.denied_with_clients.get(&node) == Some(&incarnation)
    }

    /// Grants a lease to `incarnation` of `node`, unless it was revoked. `proved` is when the leadership was last
    /// confirmed. It must not precede the request by more than the `age` reported to the holder.
    #[must_use]
    pub(crate) fn grant(&mut self, node: NodeId, incarnation: IncarnationId, proved: Tick) -> bool {
        if self.is_revoked(node, incarnation) {
            return false;
        }
        self.suspected_dead_since.remove(&node);
        let last = self.lease_starts.entry(node).or_insert(proved);
        *last = proved.max(*last);
        true
    }

    /// Whether the last lease of `node` has certainly expired, including any lease from an earlier grantor.
    #[must_use]
    pub fn has_ended(&self, node: NodeId, now: Tick) -> bool {
        let last = self
            .lease_starts
            .get(&node)
            .copied()
            .unwrap_or(self.predecessor_confirmed_at)
            .max(self.predecessor_confirmed_at);
        now.since(last) >= LEASE_MS + LEASE_MARGIN_MS
    }

    /// Revokes the leases of an incarnation that was silent for `silence_ms` milliseconds and whose last lease has
    /// ended. A process that has just started had nothing to renew, so its silence counts from the first call at the
    /// earliest. Returns whether the incarnation is revoked. That is final, because other nodes are told that it is
    /// dead.
    #[must_use]
    pub fn revoke(&mut self, node: NodeId, incarnation: IncarnationId, silence_ms: u64, now: Tick) -> bool {
        let first_suspected = self.suspected_dead_since.entry(node).or_insert((incarnation, now));
        if first_suspected.0 != incarnation {
            *first_suspected = (incarnation, now);
        }
        let silent = now.since(
            self.lease_starts.get(&node).copied().unwrap_or(self.predecessor_confirmed_at).max(first_suspected.1),
        );
        if silent >= silence_ms && self.has_ended(node, now) {
            self.revoked_incarnations.insert(node, incarnation);
        }
        self.is_revoked(node, incarnation)
    }

    /// Whether this incarnation gets no more leases. It must then be marked as down, or its node would never serve
    /// again.
    #[must_use]
    pub fn is_revoked(&self, node: NodeId, incarnation: IncarnationId) -> bool {
        self.revoked_incarnations.get(&node) == Some(&incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    #[test]
    fn a_late_renewal_needs_no_catch_up_within_a_streak() {
        let mut lease = Lease::default();
        assert_eq!(lease.granted_in(Some((1, 0)), Tick(0), 0, Tick(200)), Some(1));
        lease.caught_up(1);
        assert!(!lease.is_held(Tick(300)));
        assert_eq!(lease.granted_in(Some((1, 0)), Tick(150), 0, Tick(350)), None);
        assert!(lease.is_held(Tick(350)));
        assert_eq!(lease.granted_in(Some((2, 0)), Tick(400), 0, Tick(500)), Some(2), "another grantor");
        lease.caught_up(2);
        lease.lapse();
        assert_eq!(lease.granted_in(Some((2, 0)), Tick(500), 0, Tick(510)), Some(3), "the holder has ended it");
    }

    #[test]
    fn a_streak_ends_as_soon_as_the_lease_may_be_reported_as_ended() {
        let (node, mut grantor) = (NodeId(1), LeaseGrantor::new(Tick(0)));
        let renewal = Renewal { incarnation: IncarnationId(1), clients: 0, commit_ms: 0, applied: Vec::new() };
        let seen = [10, 359, 709].map(Tick).map(|now| {
            let has_ended = grantor.has_ended(node, now);
            assert_eq!(grantor.renew((node, &renewal), (node, &mut Separation::default()), now, now), Ok(()));
            (has_ended, grantor.streak_start(node))
        });
        assert_eq!(seen, [(false, Some(Tick(10))), (false, Some(Tick(10))), (true, Some(Tick(709)))]);
    }

    #[test]
    fn a_lease_begins_when_it_was_requested() {
        let mut lease = Lease::default();
        assert!(!lease.is_held(Tick(0)));
        assert_eq!(lease.granted_in(None, Tick(100), 0, Tick(200)), Some(1));
        assert!(!lease.is_held(Tick(200)), "not before it has caught up");
        lease.caught_up(1);
        assert!(lease.is_held(Tick(200)) && lease.is_held(Tick(100 + LEASE_MS - 1)));
        assert!(!lease.is_held(Tick(100 + LEASE_MS)));
        // A reply that arrives too late grants nothing.
        assert_eq!(lease.granted_in(None, Tick(200), 0, Tick(200 + LEASE_MS)), None);
        assert_eq!(lease.granted_in(None, Tick(250), 100, Tick(200 + LEASE_MS)), None);
        assert_eq!(lease.granted_in(None, Tick(200 + LEASE_MS), LEASE_MS + 1, Tick(200 + LEASE_MS)), None);
        assert!(!lease.is_held(Tick(200 + LEASE_MS)));
    }

    #[test]
    fn a_gap_between_renewals_begins_a_new_generation() {
        let mut lease = Lease::default();
        assert_eq!(lease.granted_in(None, Tick(0), 0, Tick(1)), Some(1));
        assert_eq!(lease.granted_in(None, Tick(1), 0, Tick(2)), Some(1), "as long as it has not caught up");
        lease.caught_up(1);
        assert_eq!(lease.granted_in(None, Tick(200), 0, Tick(201)), None);
        // An older reply does not shorten the lease.
        assert_eq!(lease.granted_in(None, Tick(250), 151, Tick(252)), None);
        assert!(lease.is_held(Tick(200 + LEASE_MS - 1)));
        let late = Tick(200 + LEASE_MS + 5);
        assert_eq!(lease.granted_in(None, late, 0, late), Some(2));
        assert!(!lease.is_held(late));
        lease.caught_up(1);
        assert!(!lease.is_held(late), "a catch-up from before the gap does not count");
        assert!(lease.was_held(6, late) && !lease.was_held(5, late));
        assert_eq!(lease.to_catch_up(late), Some(2));
        lease.caught_up(2);
        assert!(lease.is_held(late) && lease.was_held(0, late));
        assert_eq!(lease.to_catch_up(late), None);
    }

    #[test]
    fn a_relinquished_lease_cannot_be_renewed() {
        let mut lease = Lease::default();
        lease.granted_in(None, Tick(0), 0, Tick(1));
        lease.caught_up(1);
        lease.give_up();
        assert!(!lease.is_held(Tick(2)));
        assert_eq!(lease.granted_in(None, Tick(2), 0, Tick(3)), None, "a renewal that was under way");
        assert!(!lease.is_held(Tick(3)));
    }

    #[test]
    fn a_new_grantor_waits_for_the_leases_of_the_old_one() {
        let begin = Tick(10_000);
        let mut lease_grantor = LeaseGrantor::new(begin);
        assert!(!lease_grantor.has_ended(NODE, begin.plus_millis(LEASE_MS + LEASE_MARGIN_MS - 1)));
        assert!(lease_grantor.has_ended(NODE, begin.plus_millis(LEASE_MS + LEASE_MARGIN_MS)));
        let granted = begin.plus_millis(500);
        assert!(lease_grantor.grant(NODE, IncarnationId(1), granted));
        assert!(!lease_grantor.has_ended(NODE, granted.plus_millis(LEASE_MS + LEASE_MARGIN_MS - 1)));
        assert!(lease_grantor.has_ended(NODE, granted.plus_millis(LEASE_MS + LEASE_MARGIN_MS)));
    }

    #[test]
    fn a_revoked_incarnation_gets_no_lease() {
        const SILENCE_BEFORE_REVOCATION_MS: u64 = 2_000;
        let (old, new) = (IncarnationId(1), IncarnationId(2));
        let mut lease_grantor = LeaseGrantor::new(Tick(0));
        assert!(lease_grantor.grant(NODE, old, Tick(500)));
        assert!(!lease_grantor.revoke(NODE, old, SILENCE_BEFORE_REVOCATION_MS, Tick(500)));
        assert!(!lease_grantor.revoke(
            NODE,
            old,
            SILENCE_BEFORE_REVOCATION_MS,
            Tick(500 + SILENCE_BEFORE_REVOCATION_MS - 1)
        ));
        assert!(
            !lease_grantor.revoke(NODE, old, 3, Tick(500 + LEASE_MS)),
            "the lease may be valid even after the silence limit"
        );
        assert!(lease_grantor.revoke(
            NODE,
            old,
            SILENCE_BEFORE_REVOCATION_MS,
            Tick(500 + SILENCE_BEFORE_REVOCATION_MS)
        ));
        // The node returns while the other nodes are being told that it is down, and still gets no lease.
        assert!(
            lease_grantor.is_revoked(NODE, old)
                && !lease_grantor.grant(NODE, old, Tick(600 + SILENCE_BEFORE_REVOCATION_MS))
        );
        assert!(lease_grantor.revoke(
            NODE,
            old,
            SILENCE_BEFORE_REVOCATION_MS,
            Tick(700 + SILENCE_BEFORE_REVOCATION_MS)
        ));
        // The revocation does not affect the node's next incarnation.
        assert!(lease_grantor.grant(NODE, new, Tick(9_000)));
        assert!(!lease_grantor.revoke(NODE, new, SILENCE_BEFORE_REVOCATION_MS, Tick(9_000)));
        assert!(!lease_grantor.revoke(
            NODE,
            new,
            SILENCE_BEFORE_REVOCATION_MS,
            Tick(9_000 + SILENCE_BEFORE_REVOCATION_MS - 1)
        ));
        assert!(lease_grantor.revoke(
            NODE,
            new,
            SILENCE_BEFORE_REVOCATION_MS,
            Tick(9_000 + SILENCE_BEFORE_REVOCATION_MS)
        ));
    }

    #[test]
    fn an_exclusion_ends_when_the_preferred_node_stops_renewing() {
        const OTHER_NODE: NodeId = NodeId(8);
        let (mut lease_grantor, mut separation) = (LeaseGrantor::new(Tick(0)), Separation::default());
        let mut renew = |node, clients, now| {
            separation.record(&[(NODE, OTHER_NODE)].into(), Tick(now));
            let renewal = Renewal { incarnation: IncarnationId(1), clients, commit_ms: 0, applied: vec![5] };
            lease_grantor.renew((node, &renewal), (NodeId(9), &mut separation), Tick(now), Tick(now))
        };
        assert!((0..=2_000).step_by(100).all(|now| renew(OTHER_NODE, 9, now).is_ok()));
        assert!(
            (2_000..2_000 + SERVING_TIMEOUT_MS).step_by(100).all(|now| renew(NODE, 1, now) == Err(Denial::SetAside))
        );
        assert_eq!(renew(NODE, 1, 2_000 + SERVING_TIMEOUT_MS), Ok(()));
        assert_eq!(renew(OTHER_NODE, 0, 2_100 + SERVING_TIMEOUT_MS), Err(Denial::SetAside));
    }

    #[test]
    fn only_a_caught_up_and_reachable_node_gets_a_lease() {
        const OTHER_NODE: NodeId = NodeId(8);
        let (mut lease_grantor, mut separation) = (LeaseGrantor::new(Tick(0)), Separation::default());
        let mut renew = |node, applied, pairs: &[(NodeId, NodeId)], now| {
            separation.record(&pairs.iter().copied().collect(), Tick(now));
            let renewal = Renewal { incarnation: IncarnationId(1), clients: 1, commit_ms: 0, applied: vec![applied] };
            let renewed = lease_grantor.renew((node, &renewal), (NodeId(9), &mut separation), Tick(now), Tick(now));
            (renewed, lease_grantor.has_ended(node, Tick(now)))
        };
        for now in (0..1_000).step_by(100) {
            assert_eq!([renew(NODE, 5, &[], now), renew(OTHER_NODE, 4, &[], now)], [(Ok(()), false); 2]);
        }
        assert_eq!(renew(OTHER_NODE, 4, &[], 1_000), (Err(Denial::Behind), false), "its last lease has not ended");
        assert_eq!(renew(OTHER_NODE, 4, &[], 1_300), (Err(Denial::Behind), true), "its last lease has ended");
        assert_eq!(renew(OTHER_NODE, 5, &[], 1_400), (Ok(()), false));
        let partitioned = [(NODE, OTHER_NODE)];
        for now in (1_500..2_500).step_by(100) {
            assert_eq!(
                [renew(NODE, 5, &partitioned, now), renew(OTHER_NODE, 5, &partitioned, now)],
                [(Ok(()), false); 2]
            );
        }
        assert_eq!(renew(NODE, 5, &partitioned, 2_500), (Err(Denial::SetAside), false));
        assert_eq!(renew(OTHER_NODE, 5, &partitioned, 2_500), (Ok(()), false));
        let is_stranded = |node, incarnation| lease_grantor.is_stranded(node, IncarnationId(incarnation));
        assert!(is_stranded(NODE, 1) && !is_stranded(OTHER_NODE, 1));
        assert!(!is_stranded(NODE, 2), "the next process requests no lease while it catches up");
    }

    /// For any network delays, no grantor considers a lease expired while its holder considers it valid.
    #[test]
    fn no_grantor_ends_a_lease_that_is_still_valid() {
        for asked in (0..600).step_by(19) {
            for request_delay in (0..400).step_by(41) {
                for (reply_delay, age) in (0..400).step_by(43).zip((0..100).step_by(9).cycle()) {
                    let (asked, granted) = (Tick(1_000 + asked), Tick(1_000 + asked + request_delay));
                    let answered = Tick(granted.0 + reply_delay);
                    let (mut lease, mut lease_grantor) = (Lease::default(), LeaseGrantor::new(Tick(0)));
                    assert!(lease_grantor.grant(NODE, IncarnationId(1), Tick(granted.0 - age)));
                    if let Some(generation) = lease.granted_in(None, asked, age, answered) {
                        lease.caught_up(generation);
                    }
                    // At the earliest, the next grantor is elected when a majority last confirmed the current one.
                    let next = LeaseGrantor::new(Tick(granted.0 - age));
                    for now in (900..2_700).step_by(11).map(Tick) {
                        assert!(!(lease.is_held(now) && lease_grantor.has_ended(NODE, now)));
                        assert!(!(lease.is_held(now) && next.has_ended(NODE, now)));
                    }
                }
            }
        }
    }
}
