//! The time that all nodes of the cluster share, whatever the clocks of their machines say: sessions, messages and wills expire
//! by it.
//!
//! ```text
//! start ─► a node that has served says what time the cluster has ─► that counts
//!     └──► all have answered, and none knows it ─► the clock in the middle counts; of two, the earlier one,
//!                                                   unless the other is nearer to the last time that the cluster has recorded
//!     └──► no other node answers the only voter ─► its clock counts, but nothing expires by it until most clocks agree
//! later ─► the clocks of most nodes agree ─► theirs counts
//!     └──► they do not ─► the time goes on
//! ```
//!
//! So no clock of a single machine makes anything expire, neither while the node is up nor when it starts.

use crate::health::report::HealthReport;
use crate::health::timeouts::{POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::member::Member;
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, Tick, Wall, millis};
use nightjar_control::Node;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The longest difference between clocks that counts as none, in milliseconds: an answer may take this long.
const TOLERANCE_MS: u64 = 1_000;
/// The time after which nodes that refuse connections are taken for down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The time of the cluster, as a node that has served tells it to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedTime {
    /// The time now.
    pub(crate) now: Wall,
    /// By how many milliseconds it was set forward lately: what this has jumped over has not expired yet.
    pub(crate) untrusted_ms: u64,
}

/// The clocks of another node. Times are those at which this process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    pub(crate) node: NodeId,
    /// The clock of its machine.
    machine: Wall,
    /// The time of the cluster, if the node knows it.
    shared: Option<SharedTime>,
}

impl PeerClock {
    /// The clocks in a report that came at `now`.
    pub(crate) fn new(node: NodeId, report: &HealthReport, now: Tick) -> Self {
        let start_time = |wall: Wall| Wall(wall.0.saturating_sub(now.0));
        let shared = report.time.map(|time| SharedTime { now: start_time(time.now), ..time });
        Self { node, machine: start_time(report.clock), shared }
    }
}

/// What a node knows of the time. All times are those at which this process started.
#[derive(Debug)]
struct Clocks<'a> {
    /// The clock of this machine.
    machine: Wall,
    /// The time of the cluster, if this process has served by it.
    shared: Option<Wall>,
    peers: &'a [PeerClock],
    /// The number of nodes in the cluster.
    nodes: usize,
    /// The latest time that the cluster has recorded. It is later than that now.
    recorded: Wall,
}

impl Clocks<'_> {
    fn machines(&self) -> Vec<Wall> {
        self.peers.iter().map(|peer| peer.machine).chain([self.machine]).collect()
    }

    /// The time on which the clocks of most nodes agree.
    fn agreed(&self) -> Option<Wall> {
        let middle = earlier_middle(self.machines())?;
        let agree = self.machines().into_iter().filter(|machine| are_close(*machine, middle)).count();
        (agree * 2 > self.nodes).then_some(middle)
    }

    /// The time up to which things may expire if `chosen` counts. The later of two clocks may have made the record itself.
    fn earliest(&self, chosen: Wall) -> Wall {
        let is_told = self.peers.iter().any(|peer| peer.shared.is_some());
        let earlier = earlier_middle(self.machines()).filter(|earlier| !is_told && !are_close(*earlier, chosen));
        earlier.map_or(chosen, |earlier| earlier.min(chosen))
    }

    /// The time of the cluster. `None` if only other nodes could tell it, and `others_know` that they do not.
    fn choose(&self, may_decide: bool) -> Option<Wall> {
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

fn are_close(one: Wall, other: Wall) -> bool {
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

/// What this process knows of the cluster's time.
#[derive(Debug, Default)]
pub(crate) struct ClusterTime {
    /// When the other nodes were asked first.
    asked_since: OnceLock<Tick>,
    is_known: AtomicBool,
    /// Whether this process has served by the cluster's time, so that it can tell it to others.
    has_served: AtomicBool,
    /// The time of its start, if it began to serve by a clock that may be ahead, and most clocks have not agreed since.
    unconfirmed: Mutex<Option<Wall>>,
    /// Whether the clock of this machine differs from the cluster's time.
    differs: AtomicBool,
    /// The latest time at which a node has started, ended or changed its stage.
    recorded: AtomicU64,
}

impl ClusterTime {
    /// Whether this process has the time of the cluster.
    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    /// Records that this process serves by the cluster's time.
    pub(crate) fn record_served(&self) {
        self.has_served.store(true, Ordering::Relaxed);
    }
}

/// The time of the cluster for other nodes, if this process can tell it.
pub(crate) fn shared_time(member: &Member) -> Option<SharedTime> {
    let untrusted_ms = member.broker()?.untrusted_time();
    let has_served = member.time.has_served.load(Ordering::Relaxed);
    has_served.then(|| SharedTime { now: member.clock.now(), untrusted_ms })
}

/// Returns the latest time in the control state. It is kept, since the next start or end of a node overwrites it there.
pub(crate) fn note_recorded_time(member: &Member) -> Wall {
    let latest = member.control.lock().nodes().map(Node::since).max();
    let latest = latest.filter(|_| Safeguard::RecordedTime.is_on()).unwrap_or_default();
    Wall(member.time.recorded.fetch_max(latest.0, Ordering::Relaxed)).max(latest)
}

/// Sets the clock of this process to the time of the cluster, as far as that is known.
pub(crate) fn synchronize(member: &Member) {
    let now = member.clock.tick();
    let asked_since = *member.time.asked_since.get_or_init(|| now);
    let waited = now.since(asked_since);
    let (peers, asked) = member.failure_detector.peers.lock().clocks(waited >= millis(CONNECT_TIMEOUT), now);
    let (machine, has_served) = (member.clock.machine_start_time(), member.time.has_served.load(Ordering::Relaxed));
    let in_use = || Wall(member.clock.now().0.saturating_sub(now.0));
    let nodes = member.control.lock().members().count();
    let recorded = Wall(note_recorded_time(member).0.saturating_sub(now.0));
    let clocks = Clocks { machine, shared: has_served.then(in_use), peers: &peers, nodes, recorded };
    // A node that can commit has heard from most voters.
    let is_majority = member.running.get().is_none_or(|running| {
        let voters = running.groups.control().members().voters;
        let known: BTreeSet<u64> = peers.iter().map(|peer| peer.node.0).chain([member.node.0]).collect();
        voters.is_empty() || voters.intersection(&known).count() * 2 > voters.len()
    });
    let all_answered = asked + 1 >= nodes || waited >= millis(REQUEST_TIMEOUT);
    let Some(start_time) = clocks.choose(is_majority && all_answered) else { return };
    member.clock.set_start_time(start_time);
    if let Some(broker) = member.broker() {
        if !has_served {
            // The control state is empty until the log is applied, and the only voter has its lease at once.
            let noted = member.identity.lock().as_ref().map_or(0, |identity| identity.nodes.len());
            let is_alone = peers.is_empty() && nodes.max(noted) > 1 && Safeguard::DistrustLoneClock.is_on();
            let earliest = if is_alone { Wall(0) } else { clocks.earliest(start_time) };
            *member.time.unconfirmed.lock() = (earliest < start_time).then_some(start_time);
            let untrusted = peers.iter().filter_map(|peer| peer.shared).map(|time| time.untrusted_ms).max();
            broker.adopt_time(untrusted.unwrap_or(start_time.0 - earliest.0));
        } else if let Some(before) = clocks.agreed().and_then(|_| member.time.unconfirmed.lock().take()) {
            // Deadlines that were set by a clock that was behind get the usual hour.
            broker.adopt_time(if are_close(start_time, before) { 0 } else { start_time.0.saturating_sub(before.0) });
        }
    }
    member.time.is_known.store(true, Ordering::Relaxed);
    log_difference(member, machine, start_time);
}

fn log_difference(member: &Member, machine: Wall, start_time: Wall) {
    let differs = machine != start_time;
    if member.time.differs.swap(differs, Ordering::Relaxed) != differs {
        let seconds = machine.0.abs_diff(start_time.0) / 1000;
        match differs {
            true => {
                tracing::warn!(seconds, "the system clock differs from cluster time: using cluster time")
            }
            false => tracing::info!("the system clock matches cluster time"),
        }
    }
}

/// Forgets the time that this process has chosen before it served, and waits a while for the next choice.
pub(crate) async fn choose_time_again(member: &Member) {
    member.time.is_known.store(false, Ordering::Relaxed);
    synchronize(member);
    knows_time_soon(member).await;
}

/// Waits until this process has the time of the cluster. False if that takes long, as without a majority.
pub(crate) async fn knows_time_soon(member: &Member) -> bool {
    let known = async {
        while !member.time.is_known() {
            synchronize(member);
            task::sleep(POLL_INTERVAL).await;
        }
    };
    member.time.is_known() || task::timeout(REQUEST_TIMEOUT * 2, known).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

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
