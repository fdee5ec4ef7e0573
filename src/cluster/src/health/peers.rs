//! Records the heartbeats of the other nodes.

use crate::health::peer_clock::PeerClock;
use crate::health::report::HealthReport;
use crate::health::timeouts::{LONG_ROUND_TRIP_MS, SUSTAINED_MS};
use crate::health::view::{NodeHealth, View};
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, Tick};
use std::collections::{BTreeMap, BTreeSet};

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
    /// Whether this node's connection to it is down.
    is_disconnected: bool,
    /// Whether the cluster has marked it as down. It may still have led a group, and it still votes: it counts as soon as it
    /// responds.
    is_marked_down: bool,
    report: HealthReport,
    clock: Option<PeerClock>,
}

impl PeerState {
    fn has_high_latency(&self) -> bool {
        self.long_trips_since.zip(self.last_reply).is_some_and(|(since, last)| last.since(since) >= SUSTAINED_MS)
    }

    fn missed_ms(&self, now: Tick) -> u64 {
        let contacts = [self.last_reply, self.last_request].into_iter().filter_map(|last| last.or(self.first_contact));
        contacts.map(|last| now.since(last)).max().unwrap_or(0)
    }
}

/// The health of all other nodes.
#[derive(Debug)]
pub(crate) struct Peers {
    own: NodeId,
    /// The silence after which a node is suspected, in milliseconds.
    timeout_ms: u64,
    peers: BTreeMap<NodeId, PeerState>,
}

impl Peers {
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
                // The role rarely changes, and the placement would change back and forth until the next heartbeat.
                let report = HealthReport { is_witness: peer.report.is_witness, ..HealthReport::default() };
                *peer = PeerState { report, ..PeerState::default() };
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
            peer.report = report;
        }
    }

    /// Records that `node` has now answered what it was `asked`.
    pub(crate) fn on_round_trip(&mut self, node: NodeId, asked: Tick, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.long_trips_since =
                peer.long_trips_since.or(Some(now)).filter(|_| now.since(asked) >= LONG_ROUND_TRIP_MS);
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
        last.is_none_or(|last| now.since(last) >= SUSTAINED_MS / 2)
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

    /// The nodes that do not answer this one.
    pub(crate) fn suspected(&self, now: Tick) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| self.is_suspected(peer, now)).map(|(node, _)| *node).collect()
    }

    /// A snapshot of all nodes. `own` is the report of this node, without the nodes that it suspects.
    pub(crate) fn view(&self, own: HealthReport, now: Tick) -> View {
        let health = |peer: &PeerState| {
            let silence_ms = peer.last_reply.max(peer.last_request).map(|last| now.since(last));
            NodeHealth {
                is_reached: silence_ms.is_some() && !self.is_suspected(peer, now),
                is_disconnected: peer.is_disconnected,
                is_marked_down: peer.is_marked_down,
                has_high_latency: peer.has_high_latency(),
                silence_ms,
                report: peer.report.clone(),
            }
        };
        let report = HealthReport { unreachable: self.suspected(now), ..own };
        let own = (self.own, NodeHealth { is_reached: true, report, ..NodeHealth::default() });
        View::new(self.own, self.peers.iter().map(|(node, peer)| (*node, health(peer))).chain([own]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::Condition;
    use crate::health::slow_leader::is_awaited as is_shard_awaited;
    use crate::health::timeouts::HUNG_MS;
    use crate::raft::Members;
    use nightjar_base::{ShardId, Wall};

    const TIMEOUT: u64 = 600;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn three() -> BTreeSet<NodeId> {
        [A, B, C].into()
    }

    fn two_peers() -> Peers {
        let mut peers = Peers::new(A, TIMEOUT);
        peers.set_nodes(&three(), &[].into());
        peers
    }

    #[test]
    fn a_leader_is_awaited_by_most_of_the_nodes_that_have_a_quorum() {
        let is_awaited = |others: [(bool, bool); 4]| {
            let mut peers = Peers::new(A, TIMEOUT);
            peers.set_nodes(&(1..=5).map(NodeId).collect(), &[].into());
            for (node, (is_late, lacks_quorum)) in (2..).zip(others) {
                let late_shards = is_late.then_some(ShardId(0)).into_iter().collect();
                let condition = Condition { lacks_quorum, late_shards, ..Condition::default() };
                peers.on_reply(NodeId(node), HealthReport { condition, ..HealthReport::default() }, Tick(0));
            }
            is_shard_awaited(&view(&peers, Tick(0)), ShardId(0))
        };
        let (well, late, stalled) = ((false, false), (true, false), (true, true));
        assert!(is_awaited([late, late, late, well]) && is_awaited([stalled, stalled, late, late]));
        assert!(!is_awaited([late, late, well, well]) && !is_awaited([stalled, stalled, late, well]));
    }

    fn view(peers: &Peers, now: Tick) -> View {
        peers.view(HealthReport::default(), now)
    }

    fn lost(nodes: &[NodeId]) -> HealthReport {
        HealthReport { unreachable: nodes.iter().copied().collect(), ..HealthReport::default() }
    }

    fn hear(peers: &mut Peers, node: NodeId, report: &HealthReport, now: Tick) {
        peers.on_reply(node, report.clone(), now);
        peers.on_request(node, report.clone(), now);
    }

    #[test]
    fn a_node_is_reached_from_its_first_contact_until_it_is_silent() {
        let mut health = Peers::new(A, TIMEOUT);
        let other = NodeId(2);
        health.set_nodes(&BTreeSet::from([A, other]), &[].into());
        assert!(view(&health, Tick(0)).node(A).is_reached && !view(&health, Tick(0)).node(other).is_reached);
        health.on_reply(other, HealthReport::default(), Tick(10));
        assert!(
            view(&health, Tick(10)).node(other).is_reached && !view(&health, Tick(10 + TIMEOUT)).node(other).is_reached
        );
    }

    #[test]
    fn a_request_that_an_answer_has_overtaken_changes_nothing() {
        let (mut peers, at) = (two_peers(), |clock, report| HealthReport { clock: Wall(clock), ..report });
        peers.on_reply(B, at(900, lost(&[C])), Tick(0));
        peers.on_request(B, at(100, lost(&[])), Tick(1));
        assert!(view(&peers, Tick(1)).suspects(B, C));
        peers.on_request(B, at(200, lost(&[])), Tick(TIMEOUT));
        assert!(!view(&peers, Tick(TIMEOUT)).suspects(B, C), "its clock may have been set back");
    }

    #[test]
    fn a_node_is_suspected_when_either_direction_is_silent() {
        let mut peers = two_peers();
        assert_eq!(peers.suspected(Tick(9 * TIMEOUT)), [].into(), "nothing was heard of them yet");
        hear(&mut peers, B, &HealthReport::default(), Tick(0));
        peers.on_request(C, HealthReport::default(), Tick(0));
        assert_eq!(peers.suspected(Tick(TIMEOUT - 1)), [].into());
        assert_eq!(peers.suspected(Tick(TIMEOUT)), [B, C].into());
        hear(&mut peers, B, &HealthReport::default(), Tick(500));
        peers.on_reply(C, HealthReport::default(), Tick(500));
        assert_eq!(peers.suspected(Tick(TIMEOUT)), [C].into(), "it answers, but nothing comes from it");
        peers.on_request(C, HealthReport::default(), Tick(700));
        assert_eq!(peers.suspected(Tick(700)), [].into());
        assert!(!view(&peers, Tick(700)).node(C).is_disconnected);
        peers.connection_lost(C);
        assert!(view(&peers, Tick(700)).node(C).is_disconnected);
        assert_eq!(peers.suspected(Tick(700)), [C].into(), "at once");
        peers.on_request(C, HealthReport::default(), Tick(701));
        assert_eq!(peers.suspected(Tick(701)), [C].into(), "it asks, but cannot be reached");
        peers.on_reply(C, HealthReport::default(), Tick(702));
        assert_eq!(peers.suspected(Tick(702)), [].into());
    }

    #[test]
    fn a_leader_is_replaced_when_most_voters_suspect_it() {
        let mut peers = two_peers();
        let now = Tick(100);
        peers.connection_lost(C);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])), "this node alone");
        hear(&mut peers, B, &lost(&[C]), now);
        assert!(view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        assert!(!view(&peers, now).majority_suspects(B, &Members::of_voters([1, 2, 3])));
        // Reports of suspected nodes and of nodes that do not vote are ignored.
        assert!(!view(&peers, Tick(100 + TIMEOUT)).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        let mut peers = Peers::new(A, TIMEOUT);
        peers.set_nodes(&[A, B, C, NodeId(4)].into(), &[].into());
        peers.connection_lost(C);
        hear(&mut peers, NodeId(4), &lost(&[C]), now);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        // A voter does not suspect itself, whatever it reports.
        hear(&mut peers, C, &lost(&[C]), now);
        peers.connection_lost(C);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
    }

    #[test]
    fn two_nodes_are_separated_if_either_says_so() {
        let (mut peers, now) = (two_peers(), Tick(0));
        hear(&mut peers, B, &HealthReport::default(), now);
        hear(&mut peers, C, &lost(&[B]), now);
        assert_eq!(view(&peers, now).separated_pairs(), [(B, C)].into());
        peers.connection_lost(C);
        assert_eq!(view(&peers, now).separated_pairs(), [(A, C)].into(), "nothing is known of what C reaches now");
        peers.set_nodes(&three(), &[C].into());
        assert_eq!(view(&peers, now).separated_pairs(), [].into(), "it is down");
    }

    #[test]
    fn clocks_of_nodes_that_respond_are_known() {
        let (mut peers, now) = (two_peers(), Tick(1_000));
        let report = HealthReport { clock: Wall(7_000), ..HealthReport::default() };
        let clock = |node| PeerClock::new(node, &report, now);
        assert_eq!(peers.clocks(true, now), (vec![], 0));
        hear(&mut peers, B, &report, now);
        assert_eq!(peers.clocks(true, now), (vec![clock(B)], 1));
        peers.connection_lost(C);
        assert_eq!(peers.clocks(false, now), (vec![clock(B)], 1));
        assert_eq!(peers.clocks(true, now), (vec![clock(B)], 2));
        hear(&mut peers, C, &report, now);
        peers.connection_lost(B);
        assert_eq!(peers.clocks(false, now), (vec![clock(C)], 2));
    }

    #[test]
    fn a_node_that_answers_and_never_asks_is_suspected() {
        let mut peers = two_peers();
        for now in [0, TIMEOUT / 2, TIMEOUT - 1] {
            peers.on_reply(C, HealthReport::default(), Tick(now));
            assert_eq!(peers.suspected(Tick(now)), [].into());
        }
        assert_eq!(peers.suspected(Tick(TIMEOUT)), [C].into());
    }

    #[test]
    fn the_slowest_disk_of_those_that_respond_counts() {
        let (mut peers, now) = (two_peers(), Tick(0));
        hear(&mut peers, B, &HealthReport { sync_ms: 3, ..HealthReport::default() }, now);
        hear(&mut peers, C, &HealthReport { sync_ms: 900, ..HealthReport::default() }, now);
        assert_eq!(
            [5, 950, HUNG_MS as u32]
                .map(|sync_ms| peers.view(HealthReport { sync_ms, ..HealthReport::default() }, now).slowest_sync_ms()),
            [900, 950, 900]
        );
        peers.connection_lost(C);
        assert_eq!(view(&peers, now).slowest_sync_ms(), 3);
    }

    #[test]
    fn nodes_come_and_go() {
        let mut peers = two_peers();
        peers.connection_lost(B);
        peers.set_nodes(&[A, B].into(), &[].into());
        assert!(peers.nodes().eq([B]));
        peers.set_nodes(&three(), &[].into());
        assert_eq!(peers.suspected(Tick(TIMEOUT)), [B].into(), "what is known stays, and who is new has time");
    }

    #[test]
    fn a_node_that_is_marked_down_still_votes_and_leads_until_others_do() {
        let (mut peers, now) = (two_peers(), Tick(0));
        hear(&mut peers, B, &lost(&[C]), now);
        peers.connection_lost(C);
        peers.set_nodes(&three(), &[C].into());
        assert!(
            view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])),
            "the groups that it led need a leader"
        );
        assert_eq!(view(&peers, now).missed_by(B).count(), 0);
        // C responds again, and B dies before the cluster knows that.
        hear(&mut peers, C, &lost(&[B]), now);
        peers.connection_lost(B);
        assert!(view(&peers, now).majority_suspects(B, &Members::of_voters([1, 2, 3])));
        peers.connection_lost(C);
        peers.set_nodes(&three(), &[].into());
        assert_eq!(peers.suspected(now), [B].into(), "C has started and has time");
    }
}
