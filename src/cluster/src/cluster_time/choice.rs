//! Chooses the cluster time from the clocks of all nodes. These functions are pure.

use crate::health::peer_clock::PeerClock;
use nightjar_base::Wall;

/// Clocks that differ by at most this many milliseconds count as equal, because a health report may take this long to
/// arrive.
const TOLERANCE_MS: u64 = 1_000;

/// The clock readings from which the cluster time is chosen. To make them comparable, each is expressed as the start
/// time of this process according to that clock.
#[derive(Debug)]
pub(super) struct Clocks<'a> {
    /// The clock of this machine.
    pub(super) machine: Wall,
    /// The cluster time, if this process has already served clients with it.
    pub(super) shared: Option<Wall>,
    pub(super) peers: &'a [PeerClock],
    /// The number of nodes in the cluster.
    pub(super) nodes: usize,
    /// The latest timestamp in the control state, which is a lower bound for the current time.
    pub(super) recorded: Wall,
}

impl Clocks<'_> {
    fn system_clocks(&self) -> Vec<Wall> {
        self.peers.iter().map(|peer| peer.machine).chain([self.machine]).collect()
    }

    /// The median system clock, if a majority of the nodes agree with it.
    pub(super) fn majority_time(&self) -> Option<Wall> {
        let median = lower_median(self.system_clocks())?;
        let agree = self.system_clocks().into_iter().filter(|machine| are_close(*machine, median)).count();
        (agree * 2 > self.nodes).then_some(median)
    }

    /// Returns the time up to which sessions and messages may safely expire if `chosen` becomes the cluster time. If
    /// two clocks disagree, this may be the earlier one, because the later clock may itself have produced the recorded
    /// time.
    pub(super) fn safe_expiry_time(&self, chosen: Wall) -> Wall {
        let is_reported = self.peers.iter().any(|peer| peer.shared.is_some());
        let earlier = lower_median(self.system_clocks()).filter(|earlier| !is_reported && !are_close(*earlier, chosen));
        earlier.map_or(chosen, |earlier| earlier.min(chosen))
    }

    /// Chooses the cluster time. Returns `None` if no node reports it and `may_decide` is false.
    pub(super) fn choose(&self, may_decide: bool) -> Option<Wall> {
        let shared = self.peers.iter().filter_map(|peer| Some(peer.shared?.now)).chain(self.shared);
        let chosen = match (self.shared, lower_median(shared.collect())) {
            (Some(_), _) if self.majority_time().is_some() => self.majority_time()?,
            (Some(own), Some(shared)) if are_close(own, shared) => own,
            (_, Some(shared)) => shared,
            (_, None) if may_decide => median_nearest_to(self.system_clocks(), self.recorded)?,
            (_, None) => return None,
        };
        // Prefer the local clock when it is close, so that its small corrections take effect.
        Some(if are_close(chosen, self.machine) { self.machine } else { chosen })
    }
}

pub(super) fn are_close(one: Wall, other: Wall) -> bool {
    one.0.abs_diff(other.0) <= TOLERANCE_MS
}

/// The median. Of two middle values it returns the earlier, because late expiry does less harm than early expiry.
fn lower_median(mut times: Vec<Wall>) -> Option<Wall> {
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}

/// Returns the median. Of two middle values, it picks the one nearer to `recorded`. That is normally the earlier value,
/// unless that value precedes `recorded` and so comes from a slow clock. Deadlines set by a slow clock would expire
/// early once the clock is corrected.
fn median_nearest_to(mut times: Vec<Wall>, recorded: Wall) -> Option<Wall> {
    times.sort_unstable();
    let median = times.get(times.len().checked_sub(1)? / 2..=times.len() / 2)?;
    median.iter().copied().min_by_key(|time| time.0.abs_diff(recorded.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::SharedTime;
    use nightjar_base::NodeId;

    const HOUR_MS: u64 = 3_600_000;
    const CORRECT_TIME: Wall = Wall(1_000 * HOUR_MS);
    const DAY_AHEAD: Wall = Wall(1_024 * HOUR_MS);
    const DAY_BEHIND: Wall = Wall(976 * HOUR_MS);

    /// Builds peer clocks from pairs of system clock and, if the peer knows it, cluster time.
    fn peers(clocks: &[(Wall, Option<Wall>)]) -> Vec<PeerClock> {
        let shared = |time: Option<Wall>| time.map(|now| SharedTime { now, untrusted_ms: 0 });
        let clocks = clocks.iter().zip(2..);
        clocks
            .map(|((machine, time), id)| PeerClock { node: NodeId(id), machine: *machine, shared: shared(*time) })
            .collect()
    }

    /// The time that a node of a three-node cluster chooses.
    fn choose(machine: Wall, shared: Option<Wall>, others: &[(Wall, Option<Wall>)], may_decide: bool) -> Option<Wall> {
        Clocks { machine, shared, peers: &peers(others), nodes: 3, recorded: Wall(0) }.choose(may_decide)
    }

    #[test]
    fn a_starting_process_adopts_cluster_time() {
        for machine in [DAY_AHEAD, DAY_BEHIND, CORRECT_TIME] {
            for other in [DAY_AHEAD, DAY_BEHIND, CORRECT_TIME] {
                // The reported cluster time wins over the system clocks of all nodes.
                assert_eq!(choose(machine, None, &[(other, Some(CORRECT_TIME))], false), Some(CORRECT_TIME));
                assert_eq!(
                    choose(machine, None, &[(other, Some(CORRECT_TIME)), (other, None)], true),
                    Some(CORRECT_TIME)
                );
            }
            assert_eq!(choose(machine, None, &[(CORRECT_TIME, None)], false), None, "another node may know it");
        }
    }

    #[test]
    fn without_cluster_time_the_earlier_of_two_clocks_is_chosen() {
        assert_eq!(choose(DAY_AHEAD, None, &[(CORRECT_TIME, None)], true), Some(CORRECT_TIME));
        assert_eq!(choose(CORRECT_TIME, None, &[(DAY_AHEAD, None)], true), Some(CORRECT_TIME));
        assert_eq!(choose(CORRECT_TIME, None, &[(DAY_BEHIND, None)], true), Some(DAY_BEHIND));
        assert_eq!(choose(DAY_BEHIND, None, &[(CORRECT_TIME, None), (CORRECT_TIME, None)], true), Some(CORRECT_TIME));
        assert_eq!(choose(DAY_AHEAD, None, &[(DAY_BEHIND, None), (CORRECT_TIME, None)], true), Some(CORRECT_TIME));
        assert_eq!(choose(DAY_AHEAD, None, &[], true), Some(DAY_AHEAD), "there is no other");
    }

    #[test]
    fn a_clock_far_behind_the_recorded_time_is_ignored() {
        let hours_ago = |hours: u64| Wall(CORRECT_TIME.0 - hours * HOUR_MS);
        assert_eq!(median_nearest_to(vec![DAY_BEHIND, CORRECT_TIME], hours_ago(11)), Some(CORRECT_TIME));
        assert_eq!(
            median_nearest_to(vec![DAY_BEHIND, CORRECT_TIME], hours_ago(25)),
            Some(DAY_BEHIND),
            "the earlier clock is plausible"
        );
        assert_eq!(median_nearest_to(vec![Wall(0), CORRECT_TIME], hours_ago(400)), Some(CORRECT_TIME));
        assert_eq!(median_nearest_to(vec![DAY_AHEAD, CORRECT_TIME], CORRECT_TIME), Some(CORRECT_TIME));
        assert_eq!(
            median_nearest_to(vec![DAY_AHEAD, hours_ago(1)], CORRECT_TIME),
            Some(hours_ago(1)),
            "the other is further off"
        );
        assert_eq!(
            median_nearest_to(vec![DAY_AHEAD, CORRECT_TIME, DAY_BEHIND], DAY_AHEAD),
            Some(CORRECT_TIME),
            "of three the one in the middle"
        );
    }

    #[test]
    fn only_a_majority_of_clocks_changes_cluster_time() {
        for other in [DAY_AHEAD, DAY_BEHIND] {
            assert_eq!(
                choose(CORRECT_TIME, Some(CORRECT_TIME), &[(other, Some(CORRECT_TIME))], true),
                Some(CORRECT_TIME)
            );
            assert_eq!(
                choose(other, Some(CORRECT_TIME), &[(CORRECT_TIME, Some(CORRECT_TIME))], true),
                Some(CORRECT_TIME)
            );
            assert_eq!(
                choose(other, Some(CORRECT_TIME), &[], true),
                Some(CORRECT_TIME),
                "an isolated node keeps its time"
            );
            assert_eq!(
                choose(other, Some(other), &[(CORRECT_TIME, Some(other)), (CORRECT_TIME, Some(other))], true),
                Some(CORRECT_TIME)
            );
            // After a partition, the nodes converge on one time.
            assert_eq!(
                choose(
                    other,
                    Some(other),
                    &[(Wall(HOUR_MS), Some(CORRECT_TIME)), (Wall(2 * HOUR_MS), Some(CORRECT_TIME))],
                    true
                ),
                Some(CORRECT_TIME)
            );
        }
        let (late, own) = (Wall(CORRECT_TIME.0 + TOLERANCE_MS), Some(CORRECT_TIME));
        assert_eq!(
            choose(late, own, &[(CORRECT_TIME, own), (CORRECT_TIME, own)], true),
            Some(late),
            "reports arrive late"
        );
    }
}
