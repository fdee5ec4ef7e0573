//! Chooses the cluster time from the clocks of all nodes. These functions are pure.

use crate::health::peer_clock::PeerClock;
use nightjar_base::Wall;

/// Clocks that differ by at most this many milliseconds count as equal, because an answer may take this long.
const TOLERANCE_MS: u64 = 1_000;

/// What a node knows of the time. All times are those at which this process started.
#[derive(Debug)]
pub(super) struct Clocks<'a> {
    /// The clock of this machine.
    pub(super) machine: Wall,
    /// The time of the cluster, if this process has served by it.
    pub(super) shared: Option<Wall>,
    pub(super) peers: &'a [PeerClock],
    /// The number of nodes in the cluster.
    pub(super) nodes: usize,
    /// The latest time that the cluster has recorded. It is later than that now.
    pub(super) recorded: Wall,
}

impl Clocks<'_> {
    fn machines(&self) -> Vec<Wall> {
        self.peers.iter().map(|peer| peer.machine).chain([self.machine]).collect()
    }

    /// The time on which the clocks of most nodes agree.
    pub(super) fn agreed(&self) -> Option<Wall> {
        let middle = earlier_middle(self.machines())?;
        let agree = self.machines().into_iter().filter(|machine| are_close(*machine, middle)).count();
        (agree * 2 > self.nodes).then_some(middle)
    }

    /// The time up to which things may expire if `chosen` counts. The later of two clocks may have made the record itself.
    pub(super) fn earliest(&self, chosen: Wall) -> Wall {
        let is_told = self.peers.iter().any(|peer| peer.shared.is_some());
        let earlier = earlier_middle(self.machines()).filter(|earlier| !is_told && !are_close(*earlier, chosen));
        earlier.map_or(chosen, |earlier| earlier.min(chosen))
    }

    /// Chooses the cluster time. Returns `None` if no node reports it and `may_decide` is false.
    pub(super) fn choose(&self, may_decide: bool) -> Option<Wall> {
        let shared = self.peers.iter().filter_map(|peer| Some(peer.shared?.now)).chain(self.shared);
        let chosen = match (self.shared, earlier_middle(shared.collect())) {
            (Some(_), _) if self.agreed().is_some() => self.agreed()?,
            (Some(own), Some(shared)) if are_close(own, shared) => own,
            (_, Some(shared)) => shared,
            (_, None) if may_decide => nearer_middle(self.machines(), self.recorded)?,
            (_, None) => return None,
        };
        // So small corrections of this machine's clock are followed.
        Some(if are_close(chosen, self.machine) { self.machine } else { chosen })
    }
}

pub(super) fn are_close(one: Wall, other: Wall) -> bool {
    one.0.abs_diff(other.0) <= TOLERANCE_MS
}

/// The time in the middle; of two, the earlier one: an expiry that comes late does less harm.
fn earlier_middle(mut times: Vec<Wall>) -> Option<Wall> {
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}

/// The time in the middle; of two, the one that is nearer to `recorded`. That is the earlier one unless it lies before `recorded`,
/// and so is wrong. Deadlines that are set by such a clock pass too early once the time is put right.
fn nearer_middle(mut times: Vec<Wall>, recorded: Wall) -> Option<Wall> {
    times.sort_unstable();
    let middle = times.get(times.len().checked_sub(1)? / 2..=times.len() / 2)?;
    middle.iter().copied().min_by_key(|time| time.0.abs_diff(recorded.0))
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

    /// Clocks of other nodes; the time of the cluster where a node knows it.
    fn peers(clocks: &[(Wall, Option<Wall>)]) -> Vec<PeerClock> {
        let shared = |time: Option<Wall>| time.map(|now| SharedTime { now, untrusted_ms: 0 });
        let clocks = clocks.iter().zip(2..);
        clocks
            .map(|((machine, time), id)| PeerClock { node: NodeId(id), machine: *machine, shared: shared(*time) })
            .collect()
    }

    /// The time that a process of three chooses.
    fn choose(machine: Wall, shared: Option<Wall>, others: &[(Wall, Option<Wall>)], may_decide: bool) -> Option<Wall> {
        Clocks { machine, shared, peers: &peers(others), nodes: 3, recorded: Wall(0) }.choose(may_decide)
    }

    #[test]
    fn a_process_that_starts_takes_the_time_of_the_cluster() {
        for machine in [AHEAD, BEHIND, RIGHT] {
            for other in [AHEAD, BEHIND, RIGHT] {
                // Whatever other clocks say, of the node that has the time too, and of one that starts as well.
                assert_eq!(choose(machine, None, &[(other, Some(RIGHT))], false), Some(RIGHT));
                assert_eq!(choose(machine, None, &[(other, Some(RIGHT)), (other, None)], true), Some(RIGHT));
            }
            assert_eq!(choose(machine, None, &[(RIGHT, None)], false), None, "another node may know it");
        }
    }

    #[test]
    fn without_a_time_of_the_cluster_the_earlier_of_two_clocks_counts() {
        assert_eq!(choose(AHEAD, None, &[(RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(RIGHT, None, &[(AHEAD, None)], true), Some(RIGHT));
        assert_eq!(choose(RIGHT, None, &[(BEHIND, None)], true), Some(BEHIND));
        assert_eq!(choose(BEHIND, None, &[(RIGHT, None), (RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(AHEAD, None, &[(BEHIND, None), (RIGHT, None)], true), Some(RIGHT));
        assert_eq!(choose(AHEAD, None, &[], true), Some(AHEAD), "there is no other");
    }

    #[test]
    fn a_clock_far_behind_what_the_cluster_has_recorded_does_not_count() {
        let hours_ago = |hours: u64| Wall(RIGHT.0 - hours * HOUR);
        assert_eq!(nearer_middle(vec![BEHIND, RIGHT], hours_ago(11)), Some(RIGHT));
        assert_eq!(nearer_middle(vec![BEHIND, RIGHT], hours_ago(25)), Some(BEHIND), "it may be that time");
        assert_eq!(nearer_middle(vec![Wall(0), RIGHT], hours_ago(400)), Some(RIGHT));
        assert_eq!(nearer_middle(vec![AHEAD, RIGHT], RIGHT), Some(RIGHT));
        assert_eq!(nearer_middle(vec![AHEAD, hours_ago(1)], RIGHT), Some(hours_ago(1)), "the other is further off");
        assert_eq!(nearer_middle(vec![AHEAD, RIGHT, BEHIND], AHEAD), Some(RIGHT), "of three the one in the middle");
    }

    #[test]
    fn only_most_clocks_together_change_the_time() {
        for other in [AHEAD, BEHIND] {
            assert_eq!(choose(RIGHT, Some(RIGHT), &[(other, Some(RIGHT))], true), Some(RIGHT));
            assert_eq!(choose(other, Some(RIGHT), &[(RIGHT, Some(RIGHT))], true), Some(RIGHT));
            assert_eq!(choose(other, Some(RIGHT), &[], true), Some(RIGHT), "one that is left alone goes on");
            assert_eq!(choose(other, Some(other), &[(RIGHT, Some(other)), (RIGHT, Some(other))], true), Some(RIGHT));
            // Nodes that were apart have one time again.
            assert_eq!(
                choose(other, Some(other), &[(Wall(HOUR), Some(RIGHT)), (Wall(2 * HOUR), Some(RIGHT))], true),
                Some(RIGHT)
            );
        }
        let (late, own) = (Wall(RIGHT.0 + TOLERANCE_MS), Some(RIGHT));
        assert_eq!(choose(late, own, &[(RIGHT, own), (RIGHT, own)], true), Some(late), "what is on its way takes time");
    }
}
