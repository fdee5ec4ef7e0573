//! Leases: the permission of a node to acknowledge.
//!
//! ```text
//! holder                                   grantor (leads the control group)
//! renews at time s ───────────────────────► has proved its leadership `age` ago: a majority has answered since
//! valid until s + LEASE - age ◄──── age ─── notes that the lease may be valid until now - age + LEASE + MARGIN
//! ```
//! A node without a lease acknowledges no QoS 1 or 2 PUBLISH and no SUBSCRIBE, because it may not know all routes. A lease is
//! short, so that others soon know that a dead node acknowledges nothing any more. A node that has lost its lease for a moment
//! only holds its acknowledgements back.
//!
//! A lease is for those who follow: with each renewal a node says what it has applied, and it gets none while it lacks what was
//! committed a second ago, or while it and a node with more clients miss each other. So nobody waits for it, and its clients
//! are served elsewhere.
//!
//! A lease counts as expired only after `LEASE + MARGIN`, so clock drift within the margin is harmless. A new grantor does
//! not know its predecessor's leases. None of them was granted after a majority last answered the predecessor.
//!
//! Pure: callers pass the time of their own clock. Only durations are compared between nodes.

use crate::commit_history::CommitHistory;
use crate::renewal::{Denial, Renewal};
use crate::separation::Separation;
use nightjar_base::{IncarnationId, NodeId, Tick};
use std::collections::BTreeMap;

/// The duration of a lease, in milliseconds.
pub const LEASE_MS: u64 = 300;
/// The difference between two nodes' clocks over [`LEASE_MS`] that is harmless, in milliseconds.
pub const LEASE_MARGIN_MS: u64 = 50;
/// The interval between renewals, in milliseconds. Three in a row may be lost.
pub const RENEWAL_INTERVAL_MS: u64 = 75;
/// The time after which a lease has ended that a node of protocol version 1 holds, margin included, in milliseconds.
const VERSION_1_LEASE_END_MS: u64 = 1_750;

/// The time after which a lease has certainly ended whose holder speaks this version of the protocol, in milliseconds.
fn end_after_ms(version: u16) -> u64 {
    if version < 2 { VERSION_1_LEASE_END_MS } else { LEASE_MS + LEASE_MARGIN_MS }
}

/// Identifies grants between which the grantor never considered the lease ended: its term, and the time of the first grant.
///
/// Other nodes have waited for the holder throughout. So it need not catch up after a renewal that only arrived late.
pub type Streak = (u64, u64);

/// The lease of this node.
#[derive(Debug, Default)]
pub struct Lease {
    until: Option<Tick>,
    /// The number of times that it was acquired after it had expired.
    generation: u64,
    /// The generation in which this node has applied everything that was committed before.
    caught_up: Option<u64>,
    /// The end of the last lease in which this node was allowed to acknowledge.
    held_until: Option<Tick>,
    is_given_up: bool,
    streak: Option<Streak>,
}

impl Lease {
    /// Records a renewal that was requested at `asked`, when the grantor had last proved its leadership `age`
    /// milliseconds before. Returns the generation if nothing may be acknowledged in it yet. This node then has to
    /// apply all that is committed by now, and call [`caught_up`](Self::caught_up). Older grantors send no `streak`.
    pub fn granted_in(&mut self, streak: Option<Streak>, asked: Tick, age: u64, now: Tick) -> Option<u64> {
        let until = asked.plus_millis(LEASE_MS.saturating_sub(age));
        if until <= now || self.is_given_up {
            return None;
        }
        let continues = std::mem::replace(&mut self.streak, streak).is_some_and(|before| Some(before) == streak);
        if !self.is_running(now) && !continues {
            self.generation += 1;
        }
        self.until = self.until.max(Some(until));
        self.note_held();
        self.to_catch_up(now)
    }

    /// The generation in which nothing may be acknowledged yet, if there is one.
    #[must_use]
    pub fn to_catch_up(&self, now: Tick) -> Option<u64> {
        (self.is_running(now) && self.caught_up != Some(self.generation)).then_some(self.generation)
    }

    /// Records that this node has applied all that was committed when `generation` began.
    pub fn caught_up(&mut self, generation: u64) {
        if self.generation == generation {
            self.caught_up = Some(generation);
            self.note_held();
        }
    }

    fn note_held(&mut self) {
        if self.caught_up == Some(self.generation) {
            self.held_until = self.until;
        }
    }

    /// Ends the lease, because this node has fallen behind and others wait for it.
    pub fn lapse(&mut self) {
        (self.until, self.streak) = (None, None);
    }

    /// Ends the lease for good, because this process ends.
    pub fn give_up(&mut self) {
        (self.until, self.is_given_up) = (None, true);
    }

    /// Whether a lease was granted that has not ended.
    #[must_use]
    pub fn is_running(&self, now: Tick) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Whether this node may acknowledge.
    #[must_use]
    pub fn is_held(&self, now: Tick) -> bool {
        self.is_running(now) && self.caught_up == Some(self.generation)
    }

    /// The end of the last lease in which this node was allowed to acknowledge.
    #[must_use]
    pub fn held_until(&self) -> Option<Tick> {
        self.held_until
    }

    /// Whether this node may acknowledge, or might do so less than `patience_ms` ago.
    #[must_use]
    pub fn was_held(&self, patience_ms: u64, now: Tick) -> bool {
        self.held_until.is_some_and(|until| now < until.plus_millis(patience_ms))
    }
}

/// How long a node counts after it last followed, in milliseconds. Afterwards no other node is excluded in its favour.
const SERVES_FOR_MS: u64 = 6_000;

/// The leases that the leader of the control group has granted.
#[derive(Debug)]
pub struct LeaseGrantor {
    /// No earlier grantor has proved its leadership after this time.
    since: Tick,
    /// The time at which the leadership was proved by which each node has its last lease.
    granted: BTreeMap<NodeId, Tick>,
    /// The last incarnation of each node that [`revoke`](Self::revoke) was called for since its last lease was granted, and the
    /// time of the first call.
    first_seen: BTreeMap<NodeId, (IncarnationId, Tick)>,
    /// The incarnation of each node that gets no more leases.
    revoked: BTreeMap<NodeId, IncarnationId>,
    /// The time of the first grant in the current [`Streak`] of each node.
    streak_starts: BTreeMap<NodeId, Tick>,
    commit_history: CommitHistory,
    /// The number of clients of each node that has asked for a lease while it followed, and when it last did.
    clients: BTreeMap<NodeId, u32>,
    followed_at: BTreeMap<NodeId, Tick>,
    /// The processes that have clients and were refused their last request.
    stranded: BTreeMap<NodeId, IncarnationId>,
}

impl LeaseGrantor {
    /// The grantor of a new leadership. A majority has answered no earlier leader after `since`.
    #[must_use]
    pub fn new(since: Tick) -> Self {
        Self {
            since,
            granted: BTreeMap::new(),
            first_seen: BTreeMap::new(),
            revoked: BTreeMap::new(),
            streak_starts: BTreeMap::new(),
            commit_history: CommitHistory::default(),
            clients: BTreeMap::new(),
            followed_at: BTreeMap::new(),
            stranded: BTreeMap::new(),
        }
    }

    /// Grants a lease to `node` as [`grant`](Self::grant) does, if it follows and is not set aside. `grantor` is the node of this
    /// grantor.
    ///
    /// # Errors
    /// When it gets none.
    pub fn renew(
        &mut self,
        (node, renewal): (NodeId, &Renewal),
        (grantor, separation): (NodeId, &mut Separation),
        proved: Tick,
        now: Tick,
    ) -> Result<(), Denial> {
        self.commit_history.record(&renewal.applied, renewal.commit_ms, now);
        let follows = self.commit_history.is_followed_by(&renewal.applied, now);
        if follows {
            self.clients.insert(node, renewal.clients);
            self.followed_at.insert(node, now);
        }
        self.clients.retain(|node, _| self.followed_at.get(node).is_some_and(|at| now.since(*at) < SERVES_FOR_MS));
        let renewed = if !follows {
            Err(Denial::Behind)
        } else if separation.set_aside(grantor, &self.clients, now).contains(&node) {
            Err(Denial::SetAside)
        } else {
            if self.granted.get(&node).is_none_or(|last| now.since(*last) >= LEASE_MS + LEASE_MARGIN_MS) {
                self.streak_starts.insert(node, now);
            }
            self.grant(node, renewal.incarnation, proved).then_some(()).ok_or(Denial::Fenced)
        };
        if renewed.is_err() && renewal.clients > 0 {
            self.stranded.insert(node, renewal.incarnation);
        } else {
            self.stranded.remove(&node);
        }
        renewed
    }

    /// The time of the first grant in the current [`Streak`] of `node`.
    #[must_use]
    pub fn streak_start(&self, node: NodeId) -> Option<Tick> {
        self.streak_starts.get(&node).copied()
    }

    /// Whether this incarnation was refused a lease and has clients all the same. If that lasts, it is better declared dead:
    /// then nobody keeps messages for it, and its clients find their sessions elsewhere at once.
    #[must_use]
    pub fn is_stranded(&self, node: NodeId, incarnation: IncarnationId) -> bool {
        self.stranded.get(&node) == Some(&incarnation)
    }

    /// Grants a lease to `incarnation` of `node`, unless it was revoked. The leadership was last proved at `proved`, which
    /// must not be before the request by more than the holder is told.
    #[must_use]
    pub fn grant(&mut self, node: NodeId, incarnation: IncarnationId, proved: Tick) -> bool {
        if self.is_revoked(node, incarnation) {
            return false;
        }
        self.first_seen.remove(&node);
        let last = self.granted.entry(node).or_insert(proved);
        *last = proved.max(*last);
        true
    }

    /// Whether the last lease of `node`, which speaks this version of the protocol, has certainly ended, even if an earlier
    /// grantor has granted it.
    #[must_use]
    pub fn has_ended(&self, node: NodeId, version: u16, now: Tick) -> bool {
        let last = self.granted.get(&node).copied().unwrap_or(self.since).max(self.since);
        now.since(last) >= end_after_ms(version)
    }

    /// Revokes the leases of an incarnation that was silent for `silence_ms` milliseconds and whose last lease has
    /// ended. A process that has just started had nothing to renew, so its silence counts from the first call at the
    /// earliest. Returns whether the incarnation is revoked. That is final, because other nodes are told that it is
    /// dead.
    #[must_use]
    pub fn revoke(
        &mut self,
        node: NodeId,
        incarnation: IncarnationId,
        version: u16,
        silence_ms: u64,
        now: Tick,
    ) -> bool {
        let first_seen = self.first_seen.entry(node).or_insert((incarnation, now));
        if first_seen.0 != incarnation {
            *first_seen = (incarnation, now);
        }
        let silent = now.since(self.granted.get(&node).copied().unwrap_or(self.since).max(first_seen.1));
        if silent >= silence_ms && self.has_ended(node, version, now) {
            self.revoked.insert(node, incarnation);
        }
        self.is_revoked(node, incarnation)
    }

    /// Whether this incarnation gets no more leases. It has to be marked as down then, or its node would never serve again.
    #[must_use]
    pub fn is_revoked(&self, node: NodeId, incarnation: IncarnationId) -> bool {
        self.revoked.get(&node) == Some(&incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);
    const VERSION: u16 = 2;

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
            let has_ended = grantor.has_ended(node, 3, now);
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
        // An answer that comes too late grants nothing.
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
        // An older answer does not shorten the lease.
        assert_eq!(lease.granted_in(None, Tick(250), 151, Tick(252)), None);
        assert!(lease.is_held(Tick(200 + LEASE_MS - 1)));
        let late = Tick(200 + LEASE_MS + 5);
        assert_eq!(lease.granted_in(None, late, 0, late), Some(2));
        assert!(!lease.is_held(late));
        lease.caught_up(1);
        assert!(!lease.is_held(late), "what was caught up with before the gap says nothing");
        assert!(lease.was_held(6, late) && !lease.was_held(5, late));
        assert_eq!(lease.to_catch_up(late), Some(2));
        lease.caught_up(2);
        assert!(lease.is_held(late) && lease.was_held(0, late));
        assert_eq!(lease.to_catch_up(late), None);
    }

    #[test]
    fn a_lease_that_was_given_up_is_over() {
        let mut lease = Lease::default();
        lease.granted_in(None, Tick(0), 0, Tick(1));
        lease.caught_up(1);
        lease.give_up();
        assert!(!lease.is_held(Tick(2)));
        assert_eq!(lease.granted_in(None, Tick(2), 0, Tick(3)), None, "a renewal that was under way");
        assert!(!lease.is_held(Tick(3)));
    }

    #[test]
    fn older_programs_hold_longer_leases() {
        let lease_grantor = LeaseGrantor::new(Tick(0));
        let end = |version| (0..).find(|now| lease_grantor.has_ended(NODE, version, Tick(*now)));
        assert_eq!(
            [1, 2, 3].map(end),
            [Some(1_750), Some(LEASE_MS + LEASE_MARGIN_MS), Some(LEASE_MS + LEASE_MARGIN_MS)]
        );
    }

    #[test]
    fn a_new_grantor_waits_for_the_leases_of_the_old_one() {
        let begin = Tick(10_000);
        let mut lease_grantor = LeaseGrantor::new(begin);
        assert!(!lease_grantor.has_ended(NODE, VERSION, begin.plus_millis(LEASE_MS + LEASE_MARGIN_MS - 1)));
        assert!(lease_grantor.has_ended(NODE, VERSION, begin.plus_millis(LEASE_MS + LEASE_MARGIN_MS)));
        let granted = begin.plus_millis(500);
        assert!(lease_grantor.grant(NODE, IncarnationId(1), granted));
        assert!(!lease_grantor.has_ended(NODE, VERSION, granted.plus_millis(LEASE_MS + LEASE_MARGIN_MS - 1)));
        assert!(lease_grantor.has_ended(NODE, VERSION, granted.plus_millis(LEASE_MS + LEASE_MARGIN_MS)));
    }

    #[test]
    fn a_revoked_incarnation_gets_no_lease() {
        const SILENCE_MS: u64 = 2_000;
        let (old, new) = (IncarnationId(1), IncarnationId(2));
        let mut lease_grantor = LeaseGrantor::new(Tick(0));
        assert!(lease_grantor.grant(NODE, old, Tick(500)));
        assert!(!lease_grantor.revoke(NODE, old, VERSION, SILENCE_MS, Tick(500)));
        assert!(!lease_grantor.revoke(NODE, old, VERSION, SILENCE_MS, Tick(500 + SILENCE_MS - 1)));
        assert!(
            !lease_grantor.revoke(NODE, old, VERSION, 3, Tick(500 + LEASE_MS)),
            "it may have its lease, however patient one is"
        );
        assert!(lease_grantor.revoke(NODE, old, VERSION, SILENCE_MS, Tick(500 + SILENCE_MS)));
        // The node is back while the others learn that it is down.
        assert!(lease_grantor.is_revoked(NODE, old) && !lease_grantor.grant(NODE, old, Tick(600 + SILENCE_MS)));
        assert!(lease_grantor.revoke(NODE, old, VERSION, SILENCE_MS, Tick(700 + SILENCE_MS)));
        // The next incarnation starts afresh.
        assert!(lease_grantor.grant(NODE, new, Tick(9_000)));
        assert!(!lease_grantor.revoke(NODE, new, VERSION, SILENCE_MS, Tick(9_000)));
        assert!(!lease_grantor.revoke(NODE, new, VERSION, SILENCE_MS, Tick(9_000 + SILENCE_MS - 1)));
        assert!(lease_grantor.revoke(NODE, new, VERSION, SILENCE_MS, Tick(9_000 + SILENCE_MS)));
    }

    #[test]
    fn nobody_stays_set_aside_for_a_node_that_asks_no_more() {
        const OTHER: NodeId = NodeId(8);
        let (mut lease_grantor, mut separation) = (LeaseGrantor::new(Tick(0)), Separation::default());
        let mut renew = |node, clients, now| {
            separation.record(&[(NODE, OTHER)].into(), Tick(now));
            let renewal = Renewal { incarnation: IncarnationId(1), clients, commit_ms: 0, applied: vec![5] };
            lease_grantor.renew((node, &renewal), (NodeId(9), &mut separation), Tick(now), Tick(now))
        };
        assert!((0..=2_000).step_by(100).all(|now| renew(OTHER, 9, now).is_ok()));
        assert!((2_000..2_000 + SERVES_FOR_MS).step_by(100).all(|now| renew(NODE, 1, now) == Err(Denial::SetAside)));
        assert_eq!(renew(NODE, 1, 2_000 + SERVES_FOR_MS), Ok(()));
        assert_eq!(renew(OTHER, 0, 2_100 + SERVES_FOR_MS), Err(Denial::SetAside));
    }

    #[test]
    fn only_a_node_that_follows_and_is_reached_gets_a_lease() {
        const OTHER: NodeId = NodeId(8);
        let (mut lease_grantor, mut separation) = (LeaseGrantor::new(Tick(0)), Separation::default());
        let mut renew = |node, applied, pairs: &[(NodeId, NodeId)], now| {
            separation.record(&pairs.iter().copied().collect(), Tick(now));
            let renewal = Renewal { incarnation: IncarnationId(1), clients: 1, commit_ms: 0, applied: vec![applied] };
            let renewed = lease_grantor.renew((node, &renewal), (NodeId(9), &mut separation), Tick(now), Tick(now));
            (renewed, lease_grantor.has_ended(node, VERSION, Tick(now)))
        };
        for now in (0..1_000).step_by(100) {
            assert_eq!([renew(NODE, 5, &[], now), renew(OTHER, 4, &[], now)], [(Ok(()), false); 2]);
        }
        assert_eq!(renew(OTHER, 4, &[], 1_000), (Err(Denial::Behind), false), "its last lease has not ended");
        assert_eq!(renew(OTHER, 4, &[], 1_300), (Err(Denial::Behind), true), "nobody waits for it any more");
        assert_eq!(renew(OTHER, 5, &[], 1_400), (Ok(()), false));
        let apart = [(NODE, OTHER)];
        for now in (1_500..2_500).step_by(100) {
            assert_eq!([renew(NODE, 5, &apart, now), renew(OTHER, 5, &apart, now)], [(Ok(()), false); 2]);
        }
        assert_eq!(renew(NODE, 5, &apart, 2_500), (Err(Denial::SetAside), false));
        assert_eq!(renew(OTHER, 5, &apart, 2_500), (Ok(()), false));
        let is_stranded = |node, incarnation| lease_grantor.is_stranded(node, IncarnationId(incarnation));
        assert!(is_stranded(NODE, 1) && !is_stranded(OTHER, 1));
        assert!(!is_stranded(NODE, 2), "the next process asks for none while it catches up");
    }

    /// For all delays: no grantor says that a lease has ended while its holder considers it valid.
    #[test]
    fn no_grantor_ends_a_lease_that_is_still_valid() {
        for asked in (0..600).step_by(19) {
            for way_there in (0..400).step_by(41) {
                for (way_back, age) in (0..400).step_by(43).zip((0..100).step_by(9).cycle()) {
                    let (asked, granted) = (Tick(1_000 + asked), Tick(1_000 + asked + way_there));
                    let answered = Tick(granted.0 + way_back);
                    let (mut lease, mut lease_grantor) = (Lease::default(), LeaseGrantor::new(Tick(0)));
                    assert!(lease_grantor.grant(NODE, IncarnationId(1), Tick(granted.0 - age)));
                    if let Some(generation) = lease.granted_in(None, asked, age, answered) {
                        lease.caught_up(generation);
                    }
                    // The next grantor is elected after this one last had a majority, at the earliest.
                    let next = LeaseGrantor::new(Tick(granted.0 - age));
                    for now in (900..2_700).step_by(11).map(Tick) {
                        assert!(!(lease.is_held(now) && lease_grantor.has_ended(NODE, VERSION, now)));
                        assert!(!(lease.is_held(now) && next.has_ended(NODE, VERSION, now)));
                    }
                }
            }
        }
    }
}
