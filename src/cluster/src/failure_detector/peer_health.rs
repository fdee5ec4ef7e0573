//! The state of the other nodes as this one sees it. Pure: callers pass the time.

use crate::cluster_time::{PeerClock, SharedTime};
use crate::failure_detector::slow_leader::{REMEMBERED_MS, Slowness};
use crate::raft::Members;
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, ShardId, Tick, Wall};
use nightjar_broker::Shortage;
use nightjar_proposals::LEASE_MS;
use std::collections::{BTreeMap, BTreeSet};

/// The time for a sync after which a disk counts as one that hangs, in milliseconds.
pub(super) const HANGS_MS: u32 = 5_000;
/// The time for which an answer to a padded heartbeat proves that large packets pass, in milliseconds.
const PADDING_PROVES_MS: u64 = 1_000;
/// The round trip from which on a leader can hardly keep leases alive, in milliseconds: a renewal takes two.
const LONG_TRIP_MS: u64 = LEASE_MS / 3;
/// The time for which all round trips to a node are long until it counts as far away, in milliseconds.
const FAR_AFTER_MS: u64 = 2_000;

/// The report that nodes exchange with every heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthReport {
    /// The nodes that do not answer the reporting one.
    pub(crate) unreachable: BTreeSet<NodeId>,
    /// The groups that it leads.
    pub(crate) led_groups: BTreeSet<ShardId>,
    /// The clock of its machine.
    pub(crate) clock: Wall,
    /// Whether it is being drained, and has no client left.
    pub(crate) is_emptied: bool,
    /// The time of the cluster, if it knows that.
    pub(crate) time: Option<SharedTime>,
    /// Whether it may not acknowledge for now.
    pub(crate) lacks_lease: bool,
    /// How it has been a slow leader of late.
    pub(crate) slowness: Option<Slowness>,
    /// The time that its disk took for the last sync, in milliseconds.
    pub(crate) sync_ms: u32,
    /// The time that others are given for a large entry that it proposes, in milliseconds.
    pub(crate) large_entry_ms: u16,
    /// What keeps it from serving clients.
    pub(crate) condition: Condition,
}

/// What keeps a node from serving clients. Unlike the lease, none of it changes from one moment to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Whether it has had no lease for a while, or is refused one.
    pub(crate) lacks_quorum: bool,
    /// The shards for which its clients wait long.
    pub(crate) late_shards: BTreeSet<ShardId>,
    /// Whether its checkpoints have held publishers back of late.
    pub(crate) checkpoints_lag: bool,
    /// What it refuses for want of memory or disk.
    pub(crate) shortage: Shortage,
}

impl Condition {
    /// Whether the clients of the node wait long for some shard.
    pub(crate) fn is_late(&self) -> bool {
        !self.late_shards.is_empty()
    }

    /// Whether the node acknowledges without delay what it has room for.
    pub(crate) fn is_well(&self) -> bool {
        !self.lacks_quorum && !self.is_late() && !self.checkpoints_lag
    }
}

/// The state of another node.
#[derive(Debug, Default)]
struct PeerState {
    /// The time of the first answer or request, or of the first request that it left unanswered. From then on, both are
    /// expected.
    first_contact: Option<Tick>,
    /// The time of its last answer to this node.
    last_reply: Option<Tick>,
    /// The time of its last request. Each direction may fail alone.
    last_request: Option<Tick>,
    /// The time of its last answer to a padded heartbeat.
    last_padded_reply: Option<Tick>,
    /// Since when all its answers have come late.
    long_trips_since: Option<Tick>,
    /// When it last answered that it is distant.
    last_distant: Option<Tick>,
    /// Whether this node's connection to it is down.
    is_disconnected: bool,
    /// Whether the cluster has marked it as down. It may still have led a group, and it still votes: it counts as soon as it
    /// responds.
    is_marked_down: bool,
    report: HealthReport,
    clock: Option<PeerClock>,
}

impl PeerState {
    fn is_far(&self) -> bool {
        self.long_trips_since.zip(self.last_reply).is_some_and(|(since, last)| last.since(since) >= FAR_AFTER_MS)
    }

    fn missed_ms(&self, now: Tick) -> u64 {
        let contacts = [self.last_reply, self.last_request].into_iter().filter_map(|last| last.or(self.first_contact));
        contacts.map(|last| now.since(last)).max().unwrap_or(0)
    }
}

/// The health of all other nodes.
#[derive(Debug)]
pub(crate) struct PeerHealth {
    own: NodeId,
    /// The silence after which a node is suspected, in milliseconds.
    timeout_ms: u64,
    peers: BTreeMap<NodeId, PeerState>,
}

impl PeerHealth {
    /// The other nodes as seen by `own`, which suspects them after `timeout_ms` of silence.
    pub(crate) fn new(own: NodeId, timeout_ms: u64) -> Self {
        Self { own, timeout_ms, peers: BTreeMap::new() }
    }

    /// Sets the nodes of the cluster, and which of them are marked as down. Those that have started are not suspected before
    /// their first contact.
    pub(crate) fn set_nodes(&mut self, nodes: &BTreeSet<NodeId>, marked_down: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| nodes.contains(node));
        for node in nodes.iter().filter(|node| **node != self.own) {
            let (peer, is_marked_down) = (self.peers.entry(*node).or_default(), marked_down.contains(node));
            if peer.is_marked_down && !is_marked_down {
                *peer = PeerState::default();
            }
            peer.is_marked_down = is_marked_down;
        }
    }

    /// All other nodes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// Records an answer of `node`.
    pub(crate) fn on_reply(&mut self, node: NodeId, report: HealthReport, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact.get_or_insert(now);
            (peer.last_reply, peer.is_disconnected, peer.clock) =
                (Some(now), false, Some(PeerClock::new(node, &report, now)));
            if report.slowness == Some(Slowness::Distant) {
                peer.last_distant = Some(now);
            }
            peer.report = report;
        }
    }

    /// Records that `node` has now answered what it was `asked`.
    pub(crate) fn on_round_trip(&mut self, node: NodeId, asked: Tick, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.long_trips_since = peer.long_trips_since.or(Some(now)).filter(|_| now.since(asked) >= LONG_TRIP_MS);
        }
    }

    /// Records that `node` has answered a padded heartbeat.
    pub(crate) fn on_padded_reply(&mut self, node: NodeId, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.last_padded_reply = Some(now);
        }
    }

    /// Whether heartbeats to `node` are to be padded, until it answers one.
    pub(crate) fn needs_padding(&self, node: NodeId, now: Tick) -> bool {
        let last = self.peers.get(&node).and_then(|peer| peer.last_padded_reply);
        last.is_none_or(|last| now.since(last) >= PADDING_PROVES_MS)
    }

    /// Records a request of `node`. It does not show whether this node can reach the other.
    ///
    /// On a slow link requests queue up, and answers overtake them. Their reports are out of date then.
    pub(crate) fn on_request(&mut self, node: NodeId, report: HealthReport, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact.get_or_insert(now);
            peer.last_request = Some(now);
            // Without answers, nothing would correct this after the node's clock was set back.
            let answers = peer.last_reply.is_some_and(|last| now.since(last) < self.timeout_ms);
            if !(answers && report.clock < peer.report.clock && Safeguard::IgnoreOldReports.is_on()) {
                (peer.clock, peer.report) = (Some(PeerClock::new(node, &report, now)), report);
            }
        }
    }

    /// Records that `node` has not answered what it was `asked`. It may have fallen silent before this process began.
    pub(crate) fn on_silence(&mut self, node: NodeId, asked: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact.get_or_insert(asked);
        }
    }

    /// Records that the connection to `node` is down.
    pub(crate) fn connection_lost(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_disconnected = true;
        }
    }

    /// The clocks of the nodes that respond, and the number of nodes that have responded. Those that cannot be reached count too
    /// if `gives_up`: the first attempt fails always.
    pub(crate) fn clocks(&self, gives_up: bool, now: Tick) -> (Vec<PeerClock>, usize) {
        let responding = self.peers.values().filter(|peer| !self.is_suspected(peer, now));
        let has_answered = |peer: &&PeerState| peer.clock.is_some() || gives_up && peer.is_disconnected;
        let asked = self.peers.values().filter(has_answered).count();
        (responding.filter_map(|peer| peer.clock).collect(), asked)
    }

    fn is_suspected(&self, peer: &PeerState, now: Tick) -> bool {
        peer.is_disconnected || peer.missed_ms(now) >= self.timeout_ms
    }

    /// The milliseconds for which either direction between this node and `node` has been silent.
    pub(crate) fn missed_ms(&self, node: NodeId, now: Tick) -> u64 {
        self.peers.get(&node).map_or(0, |peer| peer.missed_ms(now))
    }

    /// Those of `nodes` that are not marked as down. Nobody reaches the others for long.
    fn running<'a>(&self, nodes: &'a BTreeSet<NodeId>) -> BTreeSet<&'a NodeId> {
        nodes.iter().filter(|node| !self.peers.get(node).is_some_and(|peer| peer.is_marked_down)).collect()
    }

    /// Whether this node has heard from `node` lately.
    pub(crate) fn is_reached(&self, node: NodeId, now: Tick) -> bool {
        let has_contact = |peer: &PeerState| peer.last_reply.is_some() || peer.last_request.is_some();
        node == self.own || self.peers.get(&node).is_some_and(|peer| has_contact(peer) && !self.is_suspected(peer, now))
    }

    /// Whether the connection to `node` is down.
    pub(crate) fn is_disconnected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_disconnected)
    }

    /// The milliseconds since `node` last sent anything; `None` if it never did.
    pub(crate) fn silence(&self, node: NodeId, now: Tick) -> Option<u64> {
        let peer = self.peers.get(&node)?;
        peer.last_reply.max(peer.last_request).map(|last| now.since(last))
    }

    /// The longest time that the disk of a node that responds took for its last sync, in milliseconds, given that of this node. A
    /// disk that hangs is left out: nobody waits for its vote.
    pub(crate) fn slowest_sync_ms(&self, own: u32, now: Tick) -> u32 {
        let responding = self.peers.values().filter(|peer| !self.is_suspected(peer, now));
        let all = responding.map(|peer| peer.report.sync_ms).chain([own]);
        all.filter(|sync_ms| *sync_ms < HANGS_MS).max().unwrap_or(0)
    }

    /// The other nodes that respond, each with its last report.
    pub(crate) fn reports(&self, now: Tick) -> impl Iterator<Item = (NodeId, &HealthReport)> {
        let responding = self.peers.iter().filter(move |(node, _)| self.is_reached(**node, now));
        responding.map(|(node, peer)| (*node, &peer.report))
    }

    /// Whether so many nodes that follow the cluster wait long for `shard` that its leader, this node, is the likely cause.
    pub(crate) fn is_awaited(&self, shard: ShardId, now: Tick) -> bool {
        let following: Vec<_> = self.reports(now).map(|(_, of)| &of.condition).filter(|of| !of.lacks_quorum).collect();
        are_most(following.iter().filter(|of| of.late_shards.contains(&shard)).count(), following.len())
    }

    /// Whether this node, which waits long for `leader`, shares that with the leader or with most of its followers.
    pub(crate) fn is_late_with_others(&self, leader: NodeId, now: Tick) -> bool {
        let late: Vec<NodeId> =
            self.reports(now).filter(|(_, of)| of.condition.is_late()).map(|(node, _)| node).collect();
        late.contains(&leader) || are_most(late.len() + 1, self.reports(now).count())
    }

    /// Whether this node and those that have a quorum are most of the voters. Others may have much to catch up with.
    pub(crate) fn is_followed(&self, members: &Members, now: Tick) -> bool {
        let follows = |voter| self.reports(now).any(|(node, report)| node == voter && !report.condition.lacks_quorum);
        members.is_majority(|voter| voter == self.own.0 || follows(NodeId(voter)))
    }

    /// The time that the disk of `node` took for its last sync, in milliseconds.
    pub(crate) fn sync_ms(&self, node: NodeId) -> u32 {
        self.peers.get(&node).map_or(0, |peer| peer.report.sync_ms)
    }

    /// Whether `node` may not acknowledge for now, by its last report.
    pub(crate) fn lacks_lease(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.report.lacks_lease)
    }

    /// How `node` has been a slow leader of late, by its last report.
    pub(crate) fn slowness(&self, node: NodeId) -> Option<Slowness> {
        self.peers.get(&node)?.report.slowness
    }

    /// Whether `node` has been a slow leader of late, or distant. Its round trips may be just at the limit.
    pub(crate) fn was_slow(&self, node: NodeId, now: Tick) -> bool {
        let last_distant = self.peers.get(&node).and_then(|peer| peer.last_distant);
        self.slowness(node).is_some() || last_distant.is_some_and(|last| now.since(last) < REMEMBERED_MS)
    }

    /// Whether no other voter has a lease, and most voters, with this node, are less slow than `leader`. Otherwise an election
    /// may only make another slow one the leader, again and again.
    pub(crate) fn leaves_all_without_lease(&self, leader: NodeId, members: &Members, now: Tick) -> bool {
        self.reports(now).all(|(node, report)| report.lacks_lease || !members.voters.contains(&node.0))
            && members.is_majority(|voter| self.slowness(NodeId(voter)) < self.slowness(leader))
    }

    /// Whether the voters that respond and whose disks work are a majority, leaving out `without`. This node counts as one of them.
    pub(crate) fn has_majority(&self, members: &Members, without: Option<NodeId>, now: Tick) -> bool {
        let hangs = |node| self.peers.get(&node).is_some_and(|peer| peer.report.sync_ms >= HANGS_MS);
        let can_vote = |node| Some(node) != without && self.is_reached(node, now) && !hangs(node);
        members.is_majority(|voter| can_vote(NodeId(voter)))
    }

    /// Whether the other voters that this node hears, and whose disks work, are a majority. Its own requests may be too slow to
    /// reach them.
    pub(crate) fn hears_majority(&self, members: &Members, now: Tick) -> bool {
        let is_heard = |node| self.silence(node, now).is_some_and(|silence| silence < self.timeout_ms);
        let can_vote = |node| is_heard(node) && !self.is_disconnected(node) && self.sync_ms(node) < HANGS_MS;
        members.is_majority(|voter| can_vote(NodeId(voter)))
    }

    /// Whether this node reaches most voters, but not without those that are far away.
    pub(crate) fn is_distant(&self, members: &Members, now: Tick) -> bool {
        let is_near = |node| self.is_reached(node, now) && !self.peers.get(&node).is_some_and(PeerState::is_far);
        self.has_majority(members, None, now) && !members.is_majority(|voter| is_near(NodeId(voter)))
    }

    /// Whether `leader` responds and reaches most of the voters. One that has lost them goes on leading, and commits nothing.
    pub(crate) fn can_lead(&self, leader: NodeId, members: &Members, now: Tick) -> bool {
        let misses = |voter| match self.peers.get(&leader) {
            Some(peer) => peer.report.unreachable.contains(&voter),
            None => self.peers.get(&voter).is_some_and(|peer| self.is_suspected(peer, now)),
        };
        self.is_reached(leader, now) && members.is_majority(|voter| !misses(NodeId(voter)))
    }

    /// Whether `node` is being drained and has no client left, by its last report.
    pub(crate) fn is_emptied(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.report.is_emptied)
    }

    /// The nodes that do not answer this one.
    pub(crate) fn suspected(&self, now: Tick) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| self.is_suspected(peer, now)).map(|(node, _)| *node).collect()
    }

    /// All pairs of running nodes of which one does not reach the other, by this node's knowledge and the reports of those that
    /// it reaches.
    pub(crate) fn separated_pairs(&self, now: Tick) -> BTreeSet<(NodeId, NodeId)> {
        let own = self.suspected(now);
        let responding = self.peers.iter().filter(|(node, _)| !own.contains(node));
        let reports = responding.map(|(node, peer)| (*node, &peer.report.unreachable)).chain([(self.own, &own)]);
        let pairs = reports.flat_map(|(node, lost)| self.running(lost).into_iter().map(move |other| (node, *other)));
        pairs.map(|(node, other)| (node.min(other), node.max(other))).collect()
    }

    /// Whether a node that responds reports that it reaches `node`.
    pub(crate) fn is_reached_by_others(&self, node: NodeId, now: Tick) -> bool {
        self.reports(now).any(|(other, report)| other != node && !report.unreachable.contains(&node))
    }

    /// Whether most of `voters` suspect `node`. A leader that only this node cannot reach keeps its groups.
    pub(crate) fn majority_suspects(&self, node: NodeId, voters: &BTreeSet<NodeId>, now: Tick) -> bool {
        let suspects = |voter: &&NodeId| match self.peers.get(voter) {
            Some(peer) => !self.is_suspected(peer, now) && peer.report.unreachable.contains(&node),
            None => **voter == self.own && self.suspected(now).contains(&node),
        };
        voters.iter().filter(suspects).count() * 2 > voters.len()
    }

    /// Whether `node` responds and reports that it reaches no majority of the voters, while this node does. As their leader it
    /// commits nothing, and its heartbeats keep those that hear it from electing another.
    pub(crate) fn lacks_majority(&self, node: NodeId, members: &Members, now: Tick) -> bool {
        self.is_reached(node, now) && !self.can_lead(node, members, now) && self.can_lead(self.own, members, now)
    }

    /// Whether `node` responds and reaches every node that this one reaches, and more.
    pub(crate) fn reaches_more(&self, node: NodeId, now: Tick) -> bool {
        let lost = self.suspected(now);
        let lost = self.running(&lost);
        let peer = self.peers.get(&node).filter(|peer| !self.is_suspected(peer, now) && peer.last_reply.is_some());
        peer.map(|peer| self.running(&peer.report.unreachable))
            .is_some_and(|theirs| theirs.len() < lost.len() && theirs.is_subset(&lost))
    }

    /// Whether `node` does not reach some node that this one reaches.
    pub(crate) fn reaches_less(&self, node: NodeId, now: Tick) -> bool {
        let lost = self.suspected(now);
        self.peers
            .get(&node)
            .is_some_and(|peer| !self.running(&peer.report.unreachable).is_subset(&self.running(&lost)))
    }

    /// Whether `node` responds and reports that it does not lead `group`.
    pub(crate) fn disclaims_leadership(&self, node: NodeId, group: ShardId, now: Tick) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| !self.is_suspected(peer, now) && !peer.report.led_groups.contains(&group))
    }
}

/// Whether so many `late` nodes are most of the `followers` of a leader. Fewer, or one alone, may have slow uplinks.
fn are_most(late: usize, followers: usize) -> bool {
    late > 1 && late * 2 > followers
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: u64 = 600;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn three() -> BTreeSet<NodeId> {
        [A, B, C].into()
    }

    fn watch() -> PeerHealth {
        let mut watch = PeerHealth::new(A, PATIENCE);
        watch.set_nodes(&three(), &[].into());
        watch
    }

    #[test]
    fn a_leader_is_awaited_by_most_of_the_nodes_that_have_a_quorum() {
        let is_awaited = |others: [(bool, bool); 4]| {
            let mut watch = PeerHealth::new(A, PATIENCE);
            watch.set_nodes(&(1..=5).map(NodeId).collect(), &[].into());
            for (node, (is_late, lacks_quorum)) in (2..).zip(others) {
                let late_shards = is_late.then_some(ShardId(0)).into_iter().collect();
                let condition = Condition { lacks_quorum, late_shards, ..Condition::default() };
                watch.on_reply(NodeId(node), HealthReport { condition, ..HealthReport::default() }, Tick(0));
            }
            watch.is_awaited(ShardId(0), Tick(0))
        };
        let (well, late, stalled) = ((false, false), (true, false), (true, true));
        assert!(is_awaited([late, late, late, well]) && is_awaited([stalled, stalled, late, late]));
        assert!(!is_awaited([late, late, well, well]) && !is_awaited([stalled, stalled, late, well]));
    }

    fn lost(nodes: &[NodeId]) -> HealthReport {
        HealthReport { unreachable: nodes.iter().copied().collect(), ..HealthReport::default() }
    }

    fn hear(watch: &mut PeerHealth, node: NodeId, report: &HealthReport, now: Tick) {
        watch.on_reply(node, report.clone(), now);
        watch.on_request(node, report.clone(), now);
    }

    #[test]
    fn a_node_is_reached_from_its_first_contact_until_it_is_silent() {
        let mut health = PeerHealth::new(A, PATIENCE);
        let other = NodeId(2);
        health.set_nodes(&BTreeSet::from([A, other]), &[].into());
        assert!(health.is_reached(A, Tick(0)) && !health.is_reached(other, Tick(0)));
        health.on_reply(other, HealthReport::default(), Tick(10));
        assert!(health.is_reached(other, Tick(10)) && !health.is_reached(other, Tick(10 + PATIENCE)));
    }

    #[test]
    fn a_request_that_an_answer_has_overtaken_changes_nothing() {
        let (mut watch, at) = (watch(), |clock, report| HealthReport { clock: Wall(clock), ..report });
        watch.on_reply(B, at(900, lost(&[C])), Tick(0));
        watch.on_request(B, at(100, lost(&[])), Tick(1));
        assert!(watch.reaches_less(B, Tick(1)));
        watch.on_request(B, at(200, lost(&[])), Tick(PATIENCE));
        assert!(!watch.reaches_less(B, Tick(PATIENCE)), "its clock may have been set back");
    }

    #[test]
    fn a_node_is_suspected_when_either_direction_is_silent() {
        let mut watch = watch();
        assert_eq!(watch.suspected(Tick(9 * PATIENCE)), [].into(), "nothing was heard of them yet");
        hear(&mut watch, B, &HealthReport::default(), Tick(0));
        watch.on_request(C, HealthReport::default(), Tick(0));
        assert_eq!(watch.suspected(Tick(PATIENCE - 1)), [].into());
        assert_eq!(watch.suspected(Tick(PATIENCE)), [B, C].into());
        hear(&mut watch, B, &HealthReport::default(), Tick(500));
        watch.on_reply(C, HealthReport::default(), Tick(500));
        assert_eq!(watch.suspected(Tick(PATIENCE)), [C].into(), "it answers, but nothing comes from it");
        watch.on_request(C, HealthReport::default(), Tick(700));
        assert_eq!(watch.suspected(Tick(700)), [].into());
        assert!(!watch.is_disconnected(C));
        watch.connection_lost(C);
        assert!(watch.is_disconnected(C));
        assert_eq!(watch.suspected(Tick(700)), [C].into(), "at once");
        watch.on_request(C, HealthReport::default(), Tick(701));
        assert_eq!(watch.suspected(Tick(701)), [C].into(), "it asks, but cannot be reached");
        watch.on_reply(C, HealthReport::default(), Tick(702));
        assert_eq!(watch.suspected(Tick(702)), [].into());
    }

    #[test]
    fn a_leader_is_replaced_when_most_voters_suspect_it() {
        let mut watch = watch();
        let now = Tick(100);
        watch.connection_lost(C);
        assert!(!watch.majority_suspects(C, &three(), now), "this node alone");
        hear(&mut watch, B, &lost(&[C]), now);
        assert!(watch.majority_suspects(C, &three(), now));
        assert!(!watch.majority_suspects(B, &three(), now));
        // Reports of suspected nodes and of nodes that do not vote are ignored.
        assert!(!watch.majority_suspects(C, &three(), Tick(100 + PATIENCE)));
        let mut watch = PeerHealth::new(A, PATIENCE);
        watch.set_nodes(&[A, B, C, NodeId(4)].into(), &[].into());
        watch.connection_lost(C);
        hear(&mut watch, NodeId(4), &lost(&[C]), now);
        assert!(!watch.majority_suspects(C, &three(), now));
        // A voter does not suspect itself, whatever it reports.
        hear(&mut watch, C, &lost(&[C]), now);
        watch.connection_lost(C);
        assert!(!watch.majority_suspects(C, &three(), now));
    }

    #[test]
    fn reachability_is_compared_by_the_nodes_that_are_suspected() {
        let mut watch = watch();
        let now = Tick(0);
        hear(&mut watch, B, &HealthReport::default(), now);
        assert!(!watch.reaches_more(B, now) && !watch.reaches_less(B, now));
        watch.connection_lost(C);
        assert!(watch.reaches_more(B, now), "B reaches C, and we do not");
        hear(&mut watch, B, &lost(&[C]), now);
        assert!(!watch.reaches_more(B, now), "neither does");
        hear(&mut watch, B, &lost(&[A]), now);
        assert!(!watch.reaches_more(B, now) && watch.reaches_less(B, now), "each misses another");
        assert!(!watch.reaches_more(C, now), "nothing is known of one that is lost");
    }

    #[test]
    fn two_nodes_are_separated_if_either_says_so() {
        let (mut watch, now) = (watch(), Tick(0));
        hear(&mut watch, B, &HealthReport::default(), now);
        hear(&mut watch, C, &lost(&[B]), now);
        assert_eq!(watch.separated_pairs(now), [(B, C)].into());
        watch.connection_lost(C);
        assert_eq!(watch.separated_pairs(now), [(A, C)].into(), "nothing is known of what C reaches now");
        watch.set_nodes(&three(), &[C].into());
        assert_eq!(watch.separated_pairs(now), [].into(), "it is down");
    }

    #[test]
    fn a_responding_node_can_disclaim_leadership() {
        let mut watch = watch();
        let leads = HealthReport { led_groups: [ShardId(3)].into(), ..HealthReport::default() };
        hear(&mut watch, B, &leads, Tick(10));
        assert!(
            !watch.disclaims_leadership(B, ShardId(3), Tick(10)) && watch.disclaims_leadership(B, ShardId(4), Tick(10))
        );
        assert!(!watch.disclaims_leadership(B, ShardId(4), Tick(10 + PATIENCE)), "nothing is known of it then");
        assert!(!watch.disclaims_leadership(A, ShardId(4), Tick(10)));
    }

    #[test]
    fn clocks_of_nodes_that_respond_are_known() {
        let (mut watch, now) = (watch(), Tick(1_000));
        let report = HealthReport { clock: Wall(7_000), ..HealthReport::default() };
        let clock = |node| PeerClock::new(node, &report, now);
        assert_eq!(watch.clocks(true, now), (vec![], 0));
        hear(&mut watch, B, &report, now);
        assert_eq!(watch.clocks(true, now), (vec![clock(B)], 1));
        watch.connection_lost(C);
        assert_eq!(watch.clocks(false, now), (vec![clock(B)], 1));
        assert_eq!(watch.clocks(true, now), (vec![clock(B)], 2));
        hear(&mut watch, C, &report, now);
        watch.connection_lost(B);
        assert_eq!(watch.clocks(false, now), (vec![clock(C)], 2));
    }

    #[test]
    fn a_node_that_answers_and_never_asks_is_suspected() {
        let mut watch = watch();
        for now in [0, PATIENCE / 2, PATIENCE - 1] {
            watch.on_reply(C, HealthReport::default(), Tick(now));
            assert_eq!(watch.suspected(Tick(now)), [].into());
        }
        assert_eq!(watch.suspected(Tick(PATIENCE)), [C].into());
    }

    #[test]
    fn the_slowest_disk_of_those_that_respond_counts() {
        let (mut watch, now) = (watch(), Tick(0));
        hear(&mut watch, B, &HealthReport { sync_ms: 3, ..HealthReport::default() }, now);
        hear(&mut watch, C, &HealthReport { sync_ms: 900, ..HealthReport::default() }, now);
        assert_eq!([5, 950, HANGS_MS].map(|own| watch.slowest_sync_ms(own, now)), [900, 950, 900]);
        watch.connection_lost(C);
        assert_eq!(watch.slowest_sync_ms(0, now), 3);
    }

    #[test]
    fn nodes_come_and_go() {
        let mut watch = watch();
        watch.connection_lost(B);
        watch.set_nodes(&[A, B].into(), &[].into());
        assert!(watch.nodes().eq([B]));
        watch.set_nodes(&three(), &[].into());
        assert_eq!(watch.suspected(Tick(PATIENCE)), [B].into(), "what is known stays, and who is new has time");
    }

    #[test]
    fn a_node_that_is_marked_down_still_votes_and_leads_until_others_do() {
        let (mut watch, now) = (watch(), Tick(0));
        hear(&mut watch, B, &lost(&[C]), now);
        watch.connection_lost(C);
        watch.set_nodes(&three(), &[C].into());
        assert!(watch.majority_suspects(C, &three(), now), "the groups that it led need a leader");
        assert!(!watch.reaches_less(B, now) && !watch.reaches_more(B, now));
        hear(&mut watch, B, &HealthReport::default(), now);
        assert!(!watch.reaches_more(B, now), "B has started after C was lost");
        // C responds again, and B dies before the cluster knows that.
        hear(&mut watch, C, &lost(&[B]), now);
        watch.connection_lost(B);
        assert!(watch.majority_suspects(B, &three(), now));
        watch.connection_lost(C);
        watch.set_nodes(&three(), &[].into());
        assert_eq!(watch.suspected(now), [B].into(), "C has started and has time");
    }
}
