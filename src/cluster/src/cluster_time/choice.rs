//! Chooses the cluster time from the clocks of all nodes. These functions are pure.

use crate::health::peer_clock::{CLOCK_TOLERANCE_MS, PeerClock};
use nightjar_base::Wall;

/// The clock readings from which the cluster time is chosen. To make the readings comparable, each is expressed as the
/// start time of this process according to that clock.
#[derive(Debug)]
pub(super) struct ClockReadings<'a> {
    /// The clock of this machine.
    pub(super) system_clock: Wall,
    /// The cluster time, if this process has already served clients with it.
    pub(super) cluster_time: Option<Wall>,
    pub(super) peers: &'a [PeerClock],
    /// The number of nodes in the cluster.
    pub(super) node_count: usize,
    /// The latest timestamp in the control state, which is a lower bound for the current time.
    pub(super) last_recorded_time: Wall,
}

impl ClockReadings<'_> {
    fn system_clocks(&self) -> Vec<Wall> {
        self.peers.iter().map(|peer| peer.system_clock).chain([self.system_clock]).collect()
    }

    /// The median system clock, if a majority of the nodes agree with it.
    pub(super) fn majority_time(&self) -> Option<Wall> {
        let median = lower_median(self.system_clocks())?;
        let agree = self.system_clocks().into_iter().filter(|machine| are_within_tolerance(*machine, median)).count();
        (agree * 2 > self.node_count && !self.is_unset(median)).then_some(median)
    }

    /// Whether `time` comes from a clock that was never set, although the cluster has had a correct time before.
    fn is_unset(&self, time: Wall) -> bool {
        time.is_unset() && !self.last_recorded_time.is_unset()
    }

    /// Returns the time up to which sessions and messages may safely expire if `chosen` becomes the cluster time. If
    /// two system clocks disagree, the result may be the earlier clock's time, because the later clock may itself have
    /// produced the last recorded timestamp.
    pub(super) fn safe_expiry_time(&self, chosen: Wall) -> Wall {
        let is_reported = self.peers.iter().any(|peer| peer.cluster_time.is_some());
        let earlier = lower_median(self.system_clocks())
            .filter(|earlier| !is_reported && !are_within_tolerance(*earlier, chosen));
        earlier.map_or(chosen, |earlier| earlier.min(chosen))
    }

    /// Chooses the cluster time. Returns `None` if no node reports it and `may_decide` is false.
    pub(super) fn choose_cluster_time(&self, may_decide: bool) -> Option<Wall> {
        let shared = self.peers.iter().filter_map(|peer| Some(peer.cluster_time?.now)).chain(self.cluster_time);
        let chosen = match (self.cluster_time, lower_median(shared.collect())) {
            (Some(_), _) if self.majority_time().is_some() => self.majority_time()?,
            (Some(own), Some(shared)) if are_within_tolerance(own, shared) => own,
            (_, Some(shared)) => shared,
            (_, None) if may_decide => match median_nearest_to(self.system_clocks(), self.last_recorded_time)? {
                median if self.is_unset(median) => self.last_recorded_time,
                median => median,
            },
            (_, None) => return None,
        };
        // Prefer the local clock when it is close, so that its small corrections take effect.
        Some(if are_within_tolerance(chosen, self.system_clock) { self.system_clock } else { chosen })
    }
}

pub(super) fn are_within_tolerance(one: Wall, other: Wall) -> bool {
    one.0.abs_diff(other.0) <= CLOCK_TOLERANCE_MS
}

/// Returns the median, or the earlier of two middle values, because late expiry does less harm than early expiry.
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
    use crate::health::report::ReportedClusterTime;
    use nightjar_base::NodeId;

    const HOUR_MS: u64 = 3_600_000;
    const CORRECT_TIME: Wall = Wall(1_000 * HOUR_MS);
    const DAY_AHEAD: Wall = Wall(1_024 * HOUR_MS);
    const DAY_BEHIND: Wall = Wall(976 * HOUR_MS);

    /// Builds peer clocks from pairs of system clock and, if the peer knows it, cluster time.
    fn peer_clocks(clocks: &[(Wall, Option<Wall>)]) -> Vec<PeerClock> {
        let shared = |time: Option<Wall>| time.map(|now| ReportedClusterTime { now, untrusted_jump_ms: 0 });
        let clocks = clocks.iter().zip(2..);
        clocks
            .map(|((machine, time), id)| PeerClock {
                node: NodeId(id),
                system_clock: *machine,
                cluster_time: shared(*time),
            })
            .collect()
    }

    /// The time that a node of a three-node cluster chooses.
    fn chosen_time(
        machine: Wall,
        shared: Option<Wall>,
        others: &[(Wall, Option<Wall>)],
        may_decide: bool,
    ) -> Option<Wall> {
        ClockReadings {
            system_clock: machine,
            cluster_time: shared,
            peers: &peer_clocks(others),
            node_count: 3,
            last_recorded_time: Wall(0),
        }
        .choose_cluster_time(may_decide)
    }

    #[test]
    fn a_starting_process_adopts_cluster_time() {
        for machine in [DAY_AHEAD, DAY_BEHIND, CORRECT_TIME] {
            for other in [DAY_AHEAD, DAY_BEHIND, CORRECT_TIME] {
                // The reported cluster time wins over the system clocks of all nodes.
                assert_eq!(chosen_time(machine, None, &[(other, Some(CORRECT_TIME))], false), Some(CORRECT_TIME));
                assert_eq!(
                    chosen_time(machine, None, &[(other, Some(CORRECT_TIME)), (other, None)], true),
                    Some(CORRECT_TIME)
                );
            }
            assert_eq!(chosen_time(machine, None, &[(CORRECT_TIME, None)], false), None, "another node may know it");
        }
    }

    #[test]
    fn without_cluster_time_the_earlier_of_two_clocks_is_chosen() {
        assert_eq!(chosen_time(DAY_AHEAD, None, &[(CORRECT_TIME, None)], true), Some(CORRECT_TIME));
        assert_eq!(chosen_time(CORRECT_TIME, None, &[(DAY_AHEAD, None)], true), Some(CORRECT_TIME));
        assert_eq!(chosen_time(CORRECT_TIME, None, &[(DAY_BEHIND, None)], true), Some(DAY_BEHIND));
        assert_eq!(
            chosen_time(DAY_BEHIND, None, &[(CORRECT_TIME, None), (CORRECT_TIME, None)], true),
            Some(CORRECT_TIME)
        );
        assert_eq!(chosen_time(DAY_AHEAD, None, &[(DAY_BEHIND, None), (CORRECT_TIME, None)], true), Some(CORRECT_TIME));
        assert_eq!(chosen_time(DAY_AHEAD, None, &[], true), Some(DAY_AHEAD), "there is no other");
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
                chosen_time(CORRECT_TIME, Some(CORRECT_TIME), &[(other, Some(CORRECT_TIME))], true),
                Some(CORRECT_TIME)
            );
            assert_eq!(
                chosen_time(other, Some(CORRECT_TIME), &[(CORRECT_TIME, Some(CORRECT_TIME))], true),
                Some(CORRECT_TIME)
            );
            assert_eq!(
                chosen_time(other, Some(CORRECT_TIME), &[], true),
                Some(CORRECT_TIME),
                "an isolated node keeps its time"
            );
            assert_eq!(
                chosen_time(other, Some(other), &[(CORRECT_TIME, Some(other)), (CORRECT_TIME, Some(other))], true),
                Some(CORRECT_TIME)
            );
            // After a partition, the nodes converge on one time.
            assert_eq!(
                chosen_time(
                    other,
                    Some(other),
                    &[(Wall(HOUR_MS), Some(CORRECT_TIME)), (Wall(2 * HOUR_MS), Some(CORRECT_TIME))],
                    true
                ),
                Some(CORRECT_TIME)
            );
        }
        let (late, own) = (Wall(CORRECT_TIME.0 + CLOCK_TOLERANCE_MS), Some(CORRECT_TIME));
        assert_eq!(
            chosen_time(late, own, &[(CORRECT_TIME, own), (CORRECT_TIME, own)], true),
            Some(late),
            "reports arrive late"
        );
    }
}
