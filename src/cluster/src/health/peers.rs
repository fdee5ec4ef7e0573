//! Records the heartbeats of the other nodes.

use crate::health::peer_clock::{CLOCK_TOLERANCE_MS, PeerClock};
use crate::health::report::HealthReport;
use crate::health::timeouts::{FAULT_AFTER_MS, LONG_ROUND_TRIP_MS};
use crate::health::view::{HealthView, NodeHealth};
use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, Tick};
use std::collections::{BTreeMap, BTreeSet};

/// The record of the heartbeats exchanged with one other node.
#[derive(Debug, Default)]
struct PeerState {
    /// The time from which heartbeats are expected in both directions. It is set by the first heartbeat that is
    /// exchanged with the peer, or that the peer leaves unanswered.
    first_contact_at: Option<Tick>,
    /// The time of the peer's last response.
    last_reply_at: Option<Tick>,
    /// The time of the peer's last heartbeat request. It is tracked separately from responses, because each direction
    /// of a link can fail alone.
    last_request_at: Option<Tick>,
    /// When the peer last answered a heartbeat that was padded to a full-size packet.
    last_padded_reply: Option<Tick>,
    /// The time since which every round trip to the peer has been too long to keep a lease alive.
    high_latency_since: Option<Tick>,
    /// Whether this node's connection to the peer is down.
    is_disconnected: bool,
    /// Whether the cluster has marked the peer as down. Such a peer is still tracked, because it may be a voter or a
    /// group's last leader. It counts as reachable again as soon as it responds.
    is_marked_down: bool,
    report: HealthReport,
    clock: Option<PeerClock>,
}

impl PeerState {
    /// Records a report of unknown age. A pause of either process makes the report's clocks appear to be behind, so
    /// only [`PeerTracker::on_round_trip`] replaces a known cluster time.
    fn record_report(&mut self, node: NodeId, report: HealthReport, now: Tick) {
        if self.clock.is_none_or(|clock| clock.cluster_time.is_none()) {
            self.clock = Some(PeerClock::new(node, &report, now));
        }
        self.report = report;
    }

    fn has_high_latency(&self) -> bool {
        self.high_latency_since.zip(self.last_reply_at).is_some_and(|(since, last)| last.since(since) >= FAULT_AFTER_MS)
    }

    fn silent_ms(&self, now: Tick) -> u64 {
        let contacts =
            [self.last_reply_at, self.last_request_at].into_iter().filter_map(|last| last.or(self.first_contact_at));
        contacts.map(|last| now.since(last)).max().unwrap_or(0)
    }
}

/// Records the heartbeats and health reports of all other nodes.
#[derive(Debug)]
pub(crate) struct PeerTracker {
    own_id: NodeId,
    /// The milliseconds without a heartbeat after which a node is suspected to be down.
    suspect_after_ms: u64,
    peers: BTreeMap<NodeId, PeerState>,
}

impl PeerTracker {
    /// Creates an empty record for the node `own`, which suspects a peer to be down after `timeout_ms` without a
    /// heartbeat.
    pub(crate) fn new(own: NodeId, timeout_ms: u64) -> Self {
        Self { own_id: own, suspect_after_ms: timeout_ms, peers: BTreeMap::new() }
    }

    /// Sets the cluster's nodes and the subset that is marked as down. A node that has just started is not suspected
    /// before its first contact.
    pub(crate) fn set_nodes(&mut self, nodes: &BTreeSet<NodeId>, marked_down: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| nodes.contains(node));
        for node in nodes.iter().filter(|node| **node != self.own_id) {
            let peer = self.peers.entry(*node).or_default();
            let is_marked_down = marked_down.contains(node);
            if peer.is_marked_down && !is_marked_down {
                // Keep the witness flag: it rarely changes, and resetting it would change the placement of shards until
                // the next heartbeat.
                let report = HealthReport { is_witness: peer.report.is_witness, ..HealthReport::default() };
                *peer = PeerState { report, ..PeerState::default() };
            }
            peer.is_marked_down = is_marked_down;
        }
    }

    /// The IDs of all nodes except this one.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// Records that `node` has answered a heartbeat with this health report.
    pub(crate) fn on_heartbeat_reply(&mut self, node: NodeId, report: HealthReport, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact_at.get_or_insert(now);
            (peer.last_reply_at, peer.is_disconnected) = (Some(now), false);
            peer.record_report(node, report, now);
        }
    }

    /// Records that the heartbeat which `node` has just answered was sent at `sent_at`.
    pub(crate) fn on_round_trip(&mut self, node: NodeId, sent_at: Tick, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.high_latency_since =
                peer.high_latency_since.or(Some(now)).filter(|_| now.since(sent_at) >= LONG_ROUND_TRIP_MS);
            if now.since(sent_at) < CLOCK_TOLERANCE_MS {
                peer.clock = Some(PeerClock::new(node, &peer.report, now));
            }
        }
    }

    /// Records that `node` has answered a heartbeat that was padded to a full-size packet.
    pub(crate) fn on_padded_reply(&mut self, node: NodeId, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.last_padded_reply = Some(now);
        }
    }

    /// Whether the next heartbeat to `node` must be padded to a full-size packet. This stays true until the node
    /// answers a padded heartbeat.
    pub(crate) fn needs_padding(&self, node: NodeId, now: Tick) -> bool {
        let last = self.peers.get(&node).and_then(|peer| peer.last_padded_reply);
        last.is_none_or(|last| now.since(last) >= FAULT_AFTER_MS / 2)
    }

    /// Records a heartbeat request from `node`. This does not prove that this node's own requests reach `node`.
    ///
    /// On a slow link, responses overtake queued requests, whose reports are then stale.
    pub(crate) fn on_heartbeat_request(&mut self, node: NodeId, report: HealthReport, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact_at.get_or_insert(now);
            peer.last_request_at = Some(now);
            // Ignore stale reports only while responses arrive: otherwise a peer whose clock was set back would be
            // ignored forever.
            let answers = peer.last_reply_at.is_some_and(|last| now.since(last) < self.suspect_after_ms);
            if !(answers && report.system_clock < peer.report.system_clock && Safeguard::IgnoreOldReports.is_on()) {
                peer.record_report(node, report, now);
            }
        }
    }

    /// Records that a heartbeat sent to `node` at `sent_at` timed out. This starts the count of the node's silence if
    /// it has not been heard from since this process started.
    pub(crate) fn on_heartbeat_timeout(&mut self, node: NodeId, sent_at: Tick) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.first_contact_at.get_or_insert(sent_at);
        }
    }

    /// Records that the connection to `node` is down.
    pub(crate) fn connection_lost(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_disconnected = true;
        }
    }

    /// Returns the clock readings of the responding nodes, and the number of nodes that have responded. With
    /// `count_unreachable`, that number includes disconnected nodes. Callers pass `true` only after a delay, because
    /// the first connection attempt always fails.
    pub(crate) fn clocks_and_answer_count(&self, count_unreachable: bool, now: Tick) -> (Vec<PeerClock>, usize) {
        let responding = self.peers.values().filter(|peer| !self.is_suspected(peer, now));
        let has_answered = |peer: &&PeerState| peer.clock.is_some() || count_unreachable && peer.is_disconnected;
        let answered = self.peers.values().filter(has_answered).count();
        (responding.filter_map(|peer| peer.clock).collect(), answered)
    }

    fn is_suspected(&self, peer: &PeerState, now: Tick) -> bool {
        peer.is_disconnected || peer.silent_ms(now) >= self.suspect_after_ms
    }

    /// The milliseconds for which either direction between this node and `node` has been silent.
    pub(crate) fn silent_ms(&self, node: NodeId, now: Tick) -> u64 {
        self.peers.get(&node).map_or(0, |peer| peer.silent_ms(now))
    }

    /// The nodes that do not answer this node's heartbeats.
    pub(crate) fn suspected_nodes(&self, now: Tick) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| self.is_suspected(peer, now)).map(|(node, _)| *node).collect()
    }

    /// Takes a snapshot of the health of all nodes. `own` is this node's health report; the snapshot adds the suspected
    /// nodes to it.
    pub(crate) fn view(&self, own: HealthReport, now: Tick) -> HealthView {
        let health = |peer: &PeerState| {
            let silence_ms = peer.last_reply_at.max(peer.last_request_at).map(|last| now.since(last));
            NodeHealth {
                is_reachable: silence_ms.is_some() && !self.is_suspected(peer, now),
                is_disconnected: peer.is_disconnected,
                is_marked_down: peer.is_marked_down,
                has_high_latency: peer.has_high_latency(),
                silence_ms,
                report: peer.report.clone(),
            }
        };
        let report = HealthReport { suspected_nodes: self.suspected_nodes(now), ..own };
        let own = (self.own_id, NodeHealth { is_reachable: true, report, ..NodeHealth::default() });
        HealthView::new(self.own_id, self.peers.iter().map(|(node, peer)| (*node, health(peer))).chain([own]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::{ReportedClusterTime, ServingCondition};
    use crate::health::slow_leader::has_late_proposers as is_shard_awaited;
    use crate::health::timeouts::HUNG_AFTER_MS;
    use crate::raft::Members;
    use nightjar_base::{ShardId, Wall};

    const SUSPECT_AFTER_MS: u64 = 600;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn all_nodes() -> BTreeSet<NodeId> {
        [A, B, C].into()
    }

    fn peers_of_node_a() -> PeerTracker {
        let mut peers = PeerTracker::new(A, SUSPECT_AFTER_MS);
        peers.set_nodes(&all_nodes(), &[].into());
        peers
    }

    #[test]
    fn a_leader_is_awaited_by_most_of_the_nodes_that_have_a_quorum() {
        let has_late_proposers = |others: [(bool, bool); 4]| {
            let mut peers = PeerTracker::new(A, SUSPECT_AFTER_MS);
            peers.set_nodes(&(1..=5).map(NodeId).collect(), &[].into());
            for (node, (is_late, lacks_quorum)) in (2..).zip(others) {
                let late_shards = is_late.then_some(ShardId(0)).into_iter().collect();
                let condition = ServingCondition { lacks_quorum, late_shards, ..ServingCondition::default() };
                peers.on_heartbeat_reply(NodeId(node), HealthReport { condition, ..HealthReport::default() }, Tick(0));
            }
            is_shard_awaited(&view(&peers, Tick(0)), ShardId(0))
        };
        let healthy = (false, false);
        let late = (true, false);
        let stalled = (true, true);
        assert!(has_late_proposers([late, late, late, healthy]) && has_late_proposers([stalled, stalled, late, late]));
        assert!(
            !has_late_proposers([late, late, healthy, healthy])
                && !has_late_proposers([stalled, stalled, late, healthy])
        );
    }

    fn view(peers: &PeerTracker, now: Tick) -> HealthView {
        peers.view(HealthReport::default(), now)
    }

    fn report_suspecting(nodes: &[NodeId]) -> HealthReport {
        HealthReport { suspected_nodes: nodes.iter().copied().collect(), ..HealthReport::default() }
    }

    fn exchange_heartbeat(peers: &mut PeerTracker, node: NodeId, report: &HealthReport, now: Tick) {
        peers.on_heartbeat_reply(node, report.clone(), now);
        peers.on_heartbeat_request(node, report.clone(), now);
    }

    #[test]
    fn a_node_is_reached_from_its_first_contact_until_it_is_silent() {
        let mut health = PeerTracker::new(A, SUSPECT_AFTER_MS);
        let other = NodeId(2);
        health.set_nodes(&BTreeSet::from([A, other]), &[].into());
        assert!(view(&health, Tick(0)).node(A).is_reachable && !view(&health, Tick(0)).node(other).is_reachable);
        health.on_heartbeat_reply(other, HealthReport::default(), Tick(10));
        assert!(
            view(&health, Tick(10)).node(other).is_reachable
                && !view(&health, Tick(10 + SUSPECT_AFTER_MS)).node(other).is_reachable
        );
    }

    #[test]
    fn a_stale_request_does_not_replace_a_newer_report() {
        let (mut peers, with_clock) =
            (peers_of_node_a(), |clock, report| HealthReport { system_clock: Wall(clock), ..report });
        peers.on_heartbeat_reply(B, with_clock(900, report_suspecting(&[C])), Tick(0));
        peers.on_heartbeat_request(B, with_clock(100, report_suspecting(&[])), Tick(1));
        assert!(view(&peers, Tick(1)).suspects(B, C));
        peers.on_heartbeat_request(B, with_clock(200, report_suspecting(&[])), Tick(SUSPECT_AFTER_MS));
        assert!(!view(&peers, Tick(SUSPECT_AFTER_MS)).suspects(B, C), "its clock may have been set back");
    }

    #[test]
    fn a_node_is_suspected_when_either_direction_is_silent() {
        let mut peers = peers_of_node_a();
        assert_eq!(peers.suspected_nodes(Tick(9 * SUSPECT_AFTER_MS)), [].into(), "nothing was heard of them yet");
        exchange_heartbeat(&mut peers, B, &HealthReport::default(), Tick(0));
        peers.on_heartbeat_request(C, HealthReport::default(), Tick(0));
        assert_eq!(peers.suspected_nodes(Tick(SUSPECT_AFTER_MS - 1)), [].into());
        assert_eq!(peers.suspected_nodes(Tick(SUSPECT_AFTER_MS)), [B, C].into());
        exchange_heartbeat(&mut peers, B, &HealthReport::default(), Tick(500));
        peers.on_heartbeat_reply(C, HealthReport::default(), Tick(500));
        assert_eq!(peers.suspected_nodes(Tick(SUSPECT_AFTER_MS)), [C].into(), "it answers, but nothing comes from it");
        peers.on_heartbeat_request(C, HealthReport::default(), Tick(700));
        assert_eq!(peers.suspected_nodes(Tick(700)), [].into());
        assert!(!view(&peers, Tick(700)).node(C).is_disconnected);
        peers.connection_lost(C);
        assert!(view(&peers, Tick(700)).node(C).is_disconnected);
        assert_eq!(peers.suspected_nodes(Tick(700)), [C].into(), "at once");
        peers.on_heartbeat_request(C, HealthReport::default(), Tick(701));
        assert_eq!(peers.suspected_nodes(Tick(701)), [C].into(), "it asks, but cannot be reached");
        peers.on_heartbeat_reply(C, HealthReport::default(), Tick(702));
        assert_eq!(peers.suspected_nodes(Tick(702)), [].into());
    }

    #[test]
    fn a_leader_is_replaced_when_most_voters_suspect_it() {
        let mut peers = peers_of_node_a();
        let now = Tick(100);
        peers.connection_lost(C);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])), "this node alone");
        exchange_heartbeat(&mut peers, B, &report_suspecting(&[C]), now);
        assert!(view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        assert!(!view(&peers, now).majority_suspects(B, &Members::of_voters([1, 2, 3])));
        // Reports of suspected nodes and of nodes that do not vote are ignored.
        assert!(!view(&peers, Tick(100 + SUSPECT_AFTER_MS)).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        let mut peers = PeerTracker::new(A, SUSPECT_AFTER_MS);
        peers.set_nodes(&[A, B, C, NodeId(4)].into(), &[].into());
        peers.connection_lost(C);
        exchange_heartbeat(&mut peers, NodeId(4), &report_suspecting(&[C]), now);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
        // A voter does not suspect itself, whatever it reports.
        exchange_heartbeat(&mut peers, C, &report_suspecting(&[C]), now);
        peers.connection_lost(C);
        assert!(!view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])));
    }

    #[test]
    fn two_nodes_are_separated_if_either_suspects_the_other() {
        let (mut peers, now) = (peers_of_node_a(), Tick(0));
        exchange_heartbeat(&mut peers, B, &HealthReport::default(), now);
        exchange_heartbeat(&mut peers, C, &report_suspecting(&[B]), now);
        assert_eq!(view(&peers, now).unreachable_node_pairs(), [(B, C)].into());
        peers.connection_lost(C);
        assert_eq!(
            view(&peers, now).unreachable_node_pairs(),
            [(A, C)].into(),
            "nothing is known of what C reaches now"
        );
        peers.set_nodes(&all_nodes(), &[C].into());
        assert_eq!(view(&peers, now).unreachable_node_pairs(), [].into(), "it is down");
    }

    #[test]
    fn clocks_of_nodes_that_respond_are_known() {
        let (mut peers, now) = (peers_of_node_a(), Tick(1_000));
        let report = HealthReport { system_clock: Wall(7_000), ..HealthReport::default() };
        let clock = |node| PeerClock::new(node, &report, now);
        assert_eq!(peers.clocks_and_answer_count(true, now), (vec![], 0));
        exchange_heartbeat(&mut peers, B, &report, now);
        assert_eq!(peers.clocks_and_answer_count(true, now), (vec![clock(B)], 1));
        peers.connection_lost(C);
        assert_eq!(peers.clocks_and_answer_count(false, now), (vec![clock(B)], 1));
        assert_eq!(peers.clocks_and_answer_count(true, now), (vec![clock(B)], 2));
        exchange_heartbeat(&mut peers, C, &report, now);
        peers.connection_lost(B);
        assert_eq!(peers.clocks_and_answer_count(false, now), (vec![clock(C)], 2));
    }

    #[test]
    fn a_report_that_waited_during_a_pause_does_not_set_the_clock_back() {
        let report_at = |time: u64| HealthReport {
            system_clock: Wall(time),
            cluster_time: Some(ReportedClusterTime { now: Wall(time), untrusted_jump_ms: 0 }),
            ..HealthReport::default()
        };
        let mut peers = peers_of_node_a();
        let mut start_time_after = |time: u64, sent_at: u64, now: u64| {
            exchange_heartbeat(&mut peers, B, &report_at(time), Tick(now));
            peers.on_round_trip(B, Tick(sent_at), Tick(now));
            peers.clocks_and_answer_count(false, Tick(now)).0[0].cluster_time.map(|time| time.now)
        };
        assert_eq!(start_time_after(50_000, 0, 0), Some(Wall(50_000)));
        assert_eq!(start_time_after(50_100, 100, 3_400), Some(Wall(50_000)));
        assert_eq!(start_time_after(23_500, 3_490, 3_500), Some(Wall(20_000)), "a prompt reply shows a real change");
    }

    #[test]
    fn a_node_that_responds_but_sends_no_requests_is_suspected() {
        let mut peers = peers_of_node_a();
        for now in [0, SUSPECT_AFTER_MS / 2, SUSPECT_AFTER_MS - 1] {
            peers.on_heartbeat_reply(C, HealthReport::default(), Tick(now));
            assert_eq!(peers.suspected_nodes(Tick(now)), [].into());
        }
        assert_eq!(peers.suspected_nodes(Tick(SUSPECT_AFTER_MS)), [C].into());
    }

    #[test]
    fn slowest_sync_ignores_unreachable_nodes_and_hung_disks() {
        let (mut peers, now) = (peers_of_node_a(), Tick(0));
        exchange_heartbeat(&mut peers, B, &HealthReport { sync_ms: 3, ..HealthReport::default() }, now);
        exchange_heartbeat(&mut peers, C, &HealthReport { sync_ms: 900, ..HealthReport::default() }, now);
        assert_eq!(
            [5, 950, HUNG_AFTER_MS as u32]
                .map(|sync_ms| peers.view(HealthReport { sync_ms, ..HealthReport::default() }, now).slowest_sync_ms()),
            [900, 950, 900]
        );
        peers.connection_lost(C);
        assert_eq!(view(&peers, now).slowest_sync_ms(), 3);
    }

    #[test]
    fn membership_changes_keep_the_state_of_remaining_peers() {
        let mut peers = peers_of_node_a();
        peers.connection_lost(B);
        peers.set_nodes(&[A, B].into(), &[].into());
        assert!(peers.nodes().eq([B]));
        peers.set_nodes(&all_nodes(), &[].into());
        assert_eq!(
            peers.suspected_nodes(Tick(SUSPECT_AFTER_MS)),
            [B].into(),
            "known peers keep their state, and new ones are not suspected yet"
        );
    }

    #[test]
    fn a_node_that_is_marked_down_still_votes_and_leads_until_others_do() {
        let (mut peers, now) = (peers_of_node_a(), Tick(0));
        exchange_heartbeat(&mut peers, B, &report_suspecting(&[C]), now);
        peers.connection_lost(C);
        peers.set_nodes(&all_nodes(), &[C].into());
        assert!(
            view(&peers, now).majority_suspects(C, &Members::of_voters([1, 2, 3])),
            "the groups that it led need a leader"
        );
        assert_eq!(view(&peers, now).unreachable_from(B).count(), 0);
        // C responds again, and B dies before the cluster knows that.
        exchange_heartbeat(&mut peers, C, &report_suspecting(&[B]), now);
        peers.connection_lost(B);
        assert!(view(&peers, now).majority_suspects(B, &Members::of_voters([1, 2, 3])));
        peers.connection_lost(C);
        peers.set_nodes(&all_nodes(), &[].into());
        assert_eq!(peers.suspected_nodes(now), [B].into(), "C has started and has time");
    }
}
