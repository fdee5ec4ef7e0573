//! The order in which voters campaign when a group has lost its leader. This module does no I/O.
//!
//! All voters compute the same order. Each candidate gets a time slot, so only one campaigns at a time.

use crate::raft::Leadership;
use nightjar_base::{NodeId, ShardId, Tick};
use std::collections::BTreeMap;

/// The time allowed for an election doubles after each failed one, at most this many times.
const MAX_SLOT_DOUBLINGS: u32 = 3;

/// The election state of a Raft group that needs a new leader.
#[derive(Debug)]
struct LeaderlessGroup {
    leadership: Leadership,
    /// The number of consecutive elections that have produced no leader.
    failed_elections: u32,
    leaderless_since: Tick,
    /// The number of the time slot in which this node last started an election.
    last_campaign_slot: Option<u64>,
}

/// Tracks the Raft groups that need a new leader, and decides when it is this node's turn to campaign in each.
#[derive(Debug, Default)]
pub(crate) struct ElectionSchedule(BTreeMap<ShardId, LeaderlessGroup>);

impl ElectionSchedule {
    /// Removes `group` from the schedule, because it has a leader again.
    pub(crate) fn record_leader_found(&mut self, group: ShardId) {
        self.0.remove(&group);
    }

    /// Returns whether the node `own` should start an election now in `group`, whose leader does not respond. If so,
    /// the current time slot is marked as used.
    ///
    /// The `candidates` take turns in slots of `election_ms`, the duration of an election, and campaign once per slot.
    /// The first slot begins `grace_ms` after the first call with this `leadership`. If `leadership` has no leader, an
    /// election may be running, so the first slot begins after `election_ms` instead. That delay grows with each failed
    /// election.
    pub(crate) fn try_claim_turn(
        &mut self,
        group: ShardId,
        leadership: Leadership,
        (grace_ms, election_ms): (u64, u64),
        candidates: &[NodeId],
        own: NodeId,
        now: Tick,
    ) -> bool {
        let new = |failed| LeaderlessGroup {
            leadership,
            failed_elections: failed,
            leaderless_since: now,
            last_campaign_slot: None,
        };
        let election = self.0.entry(group).or_insert_with(|| new(0));
        if election.leadership != leadership {
            *election = new(election.failed_elections + u32::from(election.leadership.leader.is_none()));
        }
        let grace = if leadership.leader.is_none() {
            election_ms << election.failed_elections.min(MAX_SLOT_DOUBLINGS)
        } else {
            grace_ms
        };
        let Some(waited) = now.since(election.leaderless_since).checked_sub(grace) else { return false };
        let slot = waited / election_ms;
        let count = u64::try_from(candidates.len()).unwrap_or(u64::MAX);
        let Some(position) = slot.checked_rem(count).and_then(|position| usize::try_from(position).ok()) else {
            return false;
        };
        let is_due = candidates.get(position) == Some(&own) && election.last_campaign_slot != Some(slot);
        if is_due {
            election.last_campaign_slot = Some(slot);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_DURATION_MS: u64 = 400;
    const GROUP: ShardId = ShardId(5);
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn leadership_in_term(term: u64) -> Leadership {
        Leadership { term, leader: Some(A) }
    }

    #[test]
    fn voters_campaign_one_after_another() {
        let (mut b_schedule, mut c_schedule) = (ElectionSchedule::default(), ElectionSchedule::default());
        let order = [B, C];
        for round in 0..3 {
            let begin = round * 2 * ELECTION_DURATION_MS;
            for now in (begin..begin + 2 * ELECTION_DURATION_MS).step_by(50) {
                let b = b_schedule.try_claim_turn(
                    GROUP,
                    leadership_in_term(1),
                    (0, ELECTION_DURATION_MS),
                    &order,
                    B,
                    Tick(now),
                );
                let c = c_schedule.try_claim_turn(
                    GROUP,
                    leadership_in_term(1),
                    (0, ELECTION_DURATION_MS),
                    &order,
                    C,
                    Tick(now),
                );
                assert_eq!(b, now == begin, "{now}");
                assert_eq!(c, now == begin + ELECTION_DURATION_MS, "{now}");
            }
        }
        assert!(
            !b_schedule.try_claim_turn(GROUP, leadership_in_term(1), (0, ELECTION_DURATION_MS), &[], B, Tick(9_000)),
            "there are no candidates"
        );
        // The schedule restarts at the first slot when the leadership changes, or after the group had a leader.
        assert!(b_schedule.try_claim_turn(
            GROUP,
            leadership_in_term(2),
            (0, ELECTION_DURATION_MS),
            &order,
            B,
            Tick(9_000)
        ));
        assert!(!b_schedule.try_claim_turn(
            GROUP,
            leadership_in_term(2),
            (0, ELECTION_DURATION_MS),
            &order,
            B,
            Tick(9_010)
        ));
        b_schedule.record_leader_found(GROUP);
        assert!(b_schedule.try_claim_turn(
            GROUP,
            leadership_in_term(2),
            (0, ELECTION_DURATION_MS),
            &order,
            B,
            Tick(9_020)
        ));
    }

    #[test]
    fn an_uncertain_leader_has_a_grace_period() {
        let mut schedule = ElectionSchedule::default();
        assert!(!schedule.try_claim_turn(
            GROUP,
            leadership_in_term(1),
            (600, ELECTION_DURATION_MS),
            &[B],
            B,
            Tick(1_000)
        ));
        assert!(!schedule.try_claim_turn(
            GROUP,
            leadership_in_term(1),
            (600, ELECTION_DURATION_MS),
            &[B],
            B,
            Tick(1_599)
        ));
        assert!(schedule.try_claim_turn(
            GROUP,
            leadership_in_term(1),
            (600, ELECTION_DURATION_MS),
            &[B],
            B,
            Tick(1_600)
        ));
        assert!(
            !schedule.try_claim_turn(GROUP, leadership_in_term(2), (600, ELECTION_DURATION_MS), &[B], B, Tick(1_700)),
            "another leadership has only begun"
        );
    }

    #[test]
    fn running_elections_get_more_time_after_each_failure() {
        let mut schedule = ElectionSchedule::default();
        let election = |term| Leadership { term, leader: None };
        assert!(schedule.try_claim_turn(GROUP, leadership_in_term(1), (0, ELECTION_DURATION_MS), &[B], B, Tick(0)));
        let mut begin = 10;
        for (term, slot_ms) in [
            (2, ELECTION_DURATION_MS),
            (3, 2 * ELECTION_DURATION_MS),
            (4, 4 * ELECTION_DURATION_MS),
            (5, 8 * ELECTION_DURATION_MS),
            (6, 8 * ELECTION_DURATION_MS),
        ] {
            assert!(!schedule.try_claim_turn(GROUP, election(term), (0, ELECTION_DURATION_MS), &[B], B, Tick(begin)));
            assert!(!schedule.try_claim_turn(
                GROUP,
                election(term),
                (0, ELECTION_DURATION_MS),
                &[B],
                B,
                Tick(begin + slot_ms - 1)
            ));
            assert!(schedule.try_claim_turn(
                GROUP,
                election(term),
                (0, ELECTION_DURATION_MS),
                &[B],
                B,
                Tick(begin + slot_ms)
            ));
            begin += slot_ms + 10;
        }
        schedule.record_leader_found(GROUP);
        assert!(!schedule.try_claim_turn(GROUP, election(7), (0, ELECTION_DURATION_MS), &[B], B, Tick(begin)));
        assert!(schedule.try_claim_turn(
            GROUP,
            election(7),
            (0, ELECTION_DURATION_MS),
            &[B],
            B,
            Tick(begin + ELECTION_DURATION_MS)
        ));
    }
}
