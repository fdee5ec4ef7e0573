//! Resolves partial network partitions. Two nodes that cannot reach each other cannot exchange messages, even if both
//! reach a majority, so one of them loses its lease. That is the node with more unreachable peers or, on a tie, the
//! node with fewer clients. Its clients reconnect elsewhere.
//!
//! ```text
//! A ──╳── B      A has 20 clients, B has 5: B gets no lease
//!  └─ W ──┘
//! ```
//! This module reads no clock: callers pass the time.

use nightjar_base::{NodeId, Tick};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long two nodes may be reported as unable to reach each other before one of them loses its lease. The reports
/// themselves start after more than a second of silence.
const PARTITION_GRACE_MS: u64 = 1_000;
/// If no reachability report is recorded for this long, this process was probably paused, so the partition timers
/// restart.
const REPORT_GAP_MS: u64 = 900;

/// Tracks the pairs of nodes that cannot reach each other, and the nodes that lose their lease as a result.
#[derive(Debug, Default)]
pub struct Separation {
    unreachable_since: BTreeMap<(NodeId, NodeId), Tick>,
    last_report_at: Tick,
    excluded_nodes: BTreeSet<NodeId>,
}

impl Separation {
    /// Records all pairs in which one node currently cannot reach the other. Call this several times per second.
    pub fn record(&mut self, pairs: &BTreeSet<(NodeId, NodeId)>, now: Tick) {
        if now.since(self.last_report_at) >= REPORT_GAP_MS {
            self.unreachable_since.clear();
        }
        self.last_report_at = now;
        self.unreachable_since.retain(|pair, _| pairs.contains(pair));
        for pair in pairs {
            self.unreachable_since.entry(*pair).or_insert(now);
        }
    }

    /// The nodes that must be denied a lease. `clients` holds the client count of each node that has requested a lease
    /// from `grantor`; other nodes are ignored.
    ///
    /// The grantor wins against a single peer, which could hardly renew its lease anyway. If the grantor cannot reach
    /// several peers, the fault is probably its own, so it excludes itself instead of all of them.
    pub(crate) fn set_aside(
        &mut self,
        grantor: NodeId,
        clients: &BTreeMap<NodeId, u32>,
        now: Tick,
    ) -> &BTreeSet<NodeId> {
        let wants_lease = |node: &NodeId| clients.contains_key(node);
        let is_persistent = |since: Tick| now.since(since) >= PARTITION_GRACE_MS;
        let pairs = self
            .unreachable_since
            .iter()
            .filter(|((one, other), since)| is_persistent(**since) && wants_lease(one) && wants_lease(other));
        let mut pairs: Vec<(NodeId, NodeId)> = pairs.map(|(pair, _)| *pair).collect();
        let previously_excluded = std::mem::take(&mut self.excluded_nodes);
        while !pairs.is_empty() {
            let count = |node: NodeId| pairs.iter().filter(|(one, other)| *one == node || *other == node).count();
            let nodes = pairs.iter().flat_map(|(one, other)| [*one, *other]);
            // Prefer a node that is already excluded, so that clients do not have to move back.
            let next = nodes.min_by_key(|node| {
                (Reverse(count(*node)), *node == grantor, !previously_excluded.contains(node), clients.get(node), *node)
            });
            let Some(next) = next else { break };
            pairs.retain(|(one, other)| *one != next && *other != next);
            self.excluded_nodes.insert(next);
        }
        &self.excluded_nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_A: NodeId = NodeId(1);
    const NODE_B: NodeId = NodeId(2);
    const NODE_C: NodeId = NodeId(3);
    const NODE_D: NodeId = NodeId(4);

    struct Cluster {
        separation: Separation,
        now: Tick,
    }

    impl Cluster {
        fn new() -> Self {
            Self { separation: Separation::default(), now: Tick(0) }
        }

        /// Reports these pairs of nodes as unable to reach each other for `for_ms` milliseconds.
        fn partition(&mut self, pairs: &[(NodeId, NodeId)], for_ms: u64) {
            let end = self.now.plus_millis(for_ms);
            while self.now < end {
                self.separation.record(&pairs.iter().copied().collect(), self.now);
                self.now = self.now.plus_millis(400).min(end);
            }
            self.separation.record(&pairs.iter().copied().collect(), self.now);
        }

        fn excluded_nodes(&mut self, grantor: NodeId, clients: &[(NodeId, u32)]) -> Vec<NodeId> {
            let clients = clients.iter().copied().collect();
            self.separation.set_aside(grantor, &clients, self.now).iter().copied().collect()
        }
    }

    #[test]
    fn the_partitioned_node_with_fewer_clients_is_excluded() {
        let mut cluster = Cluster::new();
        cluster.partition(&[(NODE_A, NODE_B)], PARTITION_GRACE_MS - 1);
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 20), (NODE_B, 5), (NODE_C, 0)]), []);
        cluster.partition(&[(NODE_A, NODE_B)], 1);
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 20), (NODE_C, 0)]), [], "B has not asked for a lease");
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 20), (NODE_B, 5), (NODE_C, 0)]), [NODE_B]);
        assert_eq!(
            cluster.excluded_nodes(NODE_C, &[(NODE_A, 1), (NODE_B, 5), (NODE_C, 0)]),
            [NODE_B],
            "the clients do not move back and forth"
        );
        cluster.partition(&[], 100);
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 1), (NODE_B, 5), (NODE_C, 0)]), []);
        cluster.partition(&[(NODE_A, NODE_B)], PARTITION_GRACE_MS);
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 1), (NODE_B, 5), (NODE_C, 0)]), [NODE_A]);
        assert_eq!(
            cluster.excluded_nodes(NODE_A, &[(NODE_A, 1), (NODE_B, 5)]),
            [NODE_B],
            "only the grantor could renew a lease"
        );
    }

    #[test]
    fn the_node_with_most_unreachable_peers_is_excluded_first() {
        let mut cluster = Cluster::new();
        let clients = [(NODE_A, 0), (NODE_B, 1), (NODE_C, 99), (NODE_D, 1)];
        cluster.partition(&[(NODE_A, NODE_C), (NODE_B, NODE_C), (NODE_C, NODE_D)], PARTITION_GRACE_MS);
        assert_eq!(cluster.excluded_nodes(NODE_A, &clients), [NODE_C]);
        let mut cluster = Cluster::new();
        cluster.partition(&[(NODE_A, NODE_B), (NODE_C, NODE_D)], PARTITION_GRACE_MS);
        assert_eq!(cluster.excluded_nodes(NodeId(5), &clients), [NODE_A, NODE_D], "one of each pair");
    }

    #[test]
    fn a_grantor_with_several_unreachable_peers_excludes_itself() {
        let mut cluster = Cluster::new();
        cluster.partition(&[(NODE_A, NODE_B), (NODE_A, NODE_C), (NODE_A, NODE_D)], PARTITION_GRACE_MS);
        assert_eq!(cluster.excluded_nodes(NODE_A, &[(NODE_A, 99), (NODE_B, 1), (NODE_C, 1), (NODE_D, 1)]), [NODE_A]);
        assert_eq!(cluster.excluded_nodes(NODE_A, &[(NODE_A, 1), (NODE_B, 99)]), [NODE_B], "the other two are dead");
    }

    #[test]
    fn a_process_pause_restarts_the_partition_timers() {
        let mut cluster = Cluster::new();
        cluster.partition(&[(NODE_A, NODE_B)], 800);
        cluster.now = cluster.now.plus_millis(9_000);
        cluster.partition(&[(NODE_A, NODE_B)], 500);
        assert_eq!(cluster.excluded_nodes(NODE_C, &[(NODE_A, 20), (NODE_B, 5)]), []);
    }
}
