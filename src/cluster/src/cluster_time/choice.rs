//! Chooses the cluster time from the clocks of all nodes. These functions are pure.

use crate::health::peer_clock::PeerClock;
use nightjar_base::Wall;

/// Clocks that differ by at most this many milliseconds count as equal, because a report may be this late.
const TOLERANCE_MS: u64 = 1_000;

/// The clock readings that this node has. Each is the time at which this process started, according to that clock.
#[derive(Debug)]
pub(super) struct Clocks<'a> {
    /// The clock of this machine.
    pub(super) machine: Wall,
    /// The cluster time, if this process has already served clients with it.
    pub(super) shared: Option<Wall>,
    pub(super) peers: &'a [PeerClock],
    /// The number of nodes in the cluster.
    pub(super) nodes: usize,
    /// The latest time recorded in the control state, which is a lower bound for the current time.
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

    /// The time up to which expiry is safe if `chosen` becomes the cluster time. This may be the earlier of two clocks,
    /// because the later clock may itself have produced the recorded time.
    pub(super) fn earliest(&self, chosen: Wall) -> Wall {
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

/// The median. Of two middle values it returns the one nearer to `recorded`. That is the earlier value, unless it
/// precedes `recorded` and is therefore wrong. Deadlines set by a slow clock would expire early once it is corrected.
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

    const HOUR: u64 = 3_600_000;
    const RIGHT: Wall = Wall(1_000 * HOUR);
    const AHEAD: Wall = Wall(1_024 * HOUR);
    const BEHIND: Wall = Wall(976 * HOUR);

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
        for machine in [AHEAD, BEHIND, RIGHT] {
            for other in [AHEAD, BEHIND, RIGHT] {
                // The reported cluster time wins over the system clocks of all nodes.
                assert_eq!(choose(machine, None, &[(other, Some(RIGHT))], false), Some(RIGHT));
                assert_eq!(choose(machine, None, &[(other, Some(RIGHT)), (other, None)], true), Some(RIGHT));
            }
            assert_eq!(choose(machine, None, &[(RIGHT, None)], false), None, "another node may know it");
        }
    }

    #[test]
    fn without_cluster_time_the_earlier_of_two_clocks_is_chosen() {
        assert_eq!(choose(AHEAD, None, &[(RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(RIGHT, None, &[(AHEAD, None)], true), Some(RIGHT));
        assert_eq!(choose(RIGHT, None, &[(BEHIND, None)], true), Some(BEHIND));
        assert_eq!(choose(BEHIND, None, &[(RIGHT, None), (RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(AHEAD, None, &[(BEHIND, None), (RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(AHEAD, None, &[], true), Some(AHEAD), "there is no other");
    }

    #[test]
    fn a_clock_far_behind_the_recorded_time_is_ignored() {
        let hours_ago = |hours: u64| Wall(RIGHT.0 - hours * HOUR);
        assert_eq!(median_nearest_to(vec![BEHIND, RIGHT], hours_ago(11)), Some(RIGHT));
        assert_eq!(
            median_nearest_to(vec![BEHIND, RIGHT], hours_ago(25)),
            Some(BEHIND),
            "the earlier clock is plausible"
        );
        assert_eq!(median_nearest_to(vec![Wall(0), RIGHT], hours_ago(400)), Some(RIGHT));
        assert_eq!(median_nearest_to(vec![AHEAD, RIGHT], RIGHT), Some(RIGHT));
        assert_eq!(median_nearest_to(vec![AHEAD, hours_ago(1)], RIGHT), Some(hours_ago(1)), "the other is further off");
        assert_eq!(median_nearest_to(vec![AHEAD, RIGHT, BEHIND], AHEAD), Some(RIGHT), "of three the one in the middle");
    }

    #[test]
    fn only_a_majority_of_clocks_changes_cluster_time() {
        for other in [AHEAD, BEHIND] {
            assert_eq!(choose(RIGHT, Some(RIGHT), &[(other, Some(RIGHT))], true), Some(RIGHT));
            assert_eq!(choose(other, Some(RIGHT), &[(RIGHT, Some(RIGHT))], true), Some(RIGHT));
            assert_eq!(choose(other, Some(RIGHT), &[], true), Some(RIGHT), "an isolated node keeps its time");
            assert_eq!(choose(other, Some(other), &[(RIGHT, Some(other)), (RIGHT, Some(other))], true), Some(RIGHT));
            // After a partition, the nodes converge on one time.
            assert_eq!(
                choose(other, Some(other), &[(Wall(HOUR), Some(RIGHT)), (Wall(2 * HOUR), Some(RIGHT))], true),
                Some(RIGHT)
            );
        }
        let (late, own) = (Wall(RIGHT.0 + TOLERANCE_MS), Some(RIGHT));
        assert_eq!(choose(late, own, &[(RIGHT, own), (RIGHT, own)], true), Some(late), "reports arrive late");
    }
}
