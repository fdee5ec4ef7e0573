//! Nodes that miss each other. Two that do not reach each other cannot exchange messages, though both reach a majority. So one
//! of them does without a lease: the one that misses more nodes, else the one with fewer clients, which connect elsewhere.
//!
//! ```text
//! A ──╳── B      A has 20 clients, B has 5: B gets no lease
//!  └─ W ──┘
//! ```
//! Pure: callers pass the time.

use nightjar_base::{NodeId, Tick};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The time for which two nodes may report that they miss each other, in milliseconds. They begin to when they have heard nothing
/// for more than a second.
const MISSED_AFTER_MS: u64 = 1_000;
/// The time without a report after which it is not known how long they have missed each other, in milliseconds. This process
/// did not run then.
const REPORT_GAP_MS: u64 = 900;

/// The pairs of nodes that miss each other, and who of them does without a lease.
#[derive(Debug, Default)]
pub struct Separation {
    since: BTreeMap<(NodeId, NodeId), Tick>,
    last_report: Tick,
    set_aside: BTreeSet<NodeId>,
}

impl Separation {
    /// Records all pairs of nodes of which one does not reach the other at present. Call it several times a second.
    pub fn record(&mut self, pairs: &BTreeSet<(NodeId, NodeId)>, now: Tick) {
        if now.since(self.last_report) >= REPORT_GAP_MS {
            self.since.clear();
        }
        self.last_report = now;
        self.since.retain(|pair, _| pairs.contains(pair));
        for pair in pairs {
            self.since.entry(*pair).or_insert(now);
        }
    }

    /// The nodes that do without a lease. `clients` has the number of clients of each node that has asked `grantor` for one:
    /// nobody else has to be kept from it. The grantor keeps its lease against one node, which can hardly renew its own. If it
    /// misses more, the fault is likely its own, and it must not take all others down.
    pub fn set_aside(&mut self, grantor: NodeId, clients: &BTreeMap<NodeId, u32>, now: Tick) -> &BTreeSet<NodeId> {
        let asks = |node: &NodeId| clients.contains_key(node);
        let is_long = |since: Tick| now.since(since) >= MISSED_AFTER_MS;
        let pairs = self.since.iter().filter(|((one, other), since)| is_long(**since) && asks(one) && asks(other));
        let mut pairs: Vec<(NodeId, NodeId)> = pairs.map(|(pair, _)| *pair).collect();
        let before = std::mem::take(&mut self.set_aside);
        while !pairs.is_empty() {
            let count = |node: NodeId| pairs.iter().filter(|(one, other)| *one == node || *other == node).count();
            let nodes = pairs.iter().flat_map(|(one, other)| [*one, *other]);
            // Whoever was set aside stays so, or its clients would have to move back.
            let next = nodes.min_by_key(|node| {
                (Reverse(count(*node)), *node == grantor, !before.contains(node), clients.get(node), *node)
            });
            let Some(next) = next else { break };
            pairs.retain(|(one, other)| *one != next && *other != next);
            self.set_aside.insert(next);
        }
        &self.set_aside
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);

    struct Cluster {
        separation: Separation,
        now: Tick,
    }

    impl Cluster {
        fn new() -> Self {
            Self { separation: Separation::default(), now: Tick(0) }
        }

        /// Has these pairs miss each other for a time.
        fn miss(&mut self, pairs: &[(NodeId, NodeId)], for_ms: u64) {
            let end = self.now.plus_millis(for_ms);
            while self.now < end {
                self.separation.record(&pairs.iter().copied().collect(), self.now);
                self.now = self.now.plus_millis(400).min(end);
            }
            self.separation.record(&pairs.iter().copied().collect(), self.now);
        }

        fn set_aside(&mut self, grantor: NodeId, clients: &[(NodeId, u32)]) -> Vec<NodeId> {
            let clients = clients.iter().copied().collect();
            self.separation.set_aside(grantor, &clients, self.now).iter().copied().collect()
        }
    }

    #[test]
    fn of_two_that_miss_each_other_the_one_with_fewer_clients_is_set_aside() {
        let mut cluster = Cluster::new();
        cluster.miss(&[(A, B)], MISSED_AFTER_MS - 1);
        assert_eq!(cluster.set_aside(C, &[(A, 20), (B, 5), (C, 0)]), []);
        cluster.miss(&[(A, B)], 1);
        assert_eq!(cluster.set_aside(C, &[(A, 20), (C, 0)]), [], "B has not asked for a lease");
        assert_eq!(cluster.set_aside(C, &[(A, 20), (B, 5), (C, 0)]), [B]);
        assert_eq!(cluster.set_aside(C, &[(A, 1), (B, 5), (C, 0)]), [B], "the clients do not move back and forth");
        cluster.miss(&[], 100);
        assert_eq!(cluster.set_aside(C, &[(A, 1), (B, 5), (C, 0)]), []);
        cluster.miss(&[(A, B)], MISSED_AFTER_MS);
        assert_eq!(cluster.set_aside(C, &[(A, 1), (B, 5), (C, 0)]), [A]);
        assert_eq!(cluster.set_aside(A, &[(A, 1), (B, 5)]), [B], "nobody but the grantor could renew a lease");
    }

    #[test]
    fn whoever_misses_most_is_set_aside_first() {
        let mut cluster = Cluster::new();
        let clients = [(A, 0), (B, 1), (C, 99), (D, 1)];
        cluster.miss(&[(A, C), (B, C), (C, D)], MISSED_AFTER_MS);
        assert_eq!(cluster.set_aside(A, &clients), [C]);
        let mut cluster = Cluster::new();
        cluster.miss(&[(A, B), (C, D)], MISSED_AFTER_MS);
        assert_eq!(cluster.set_aside(NodeId(5), &clients), [A, D], "one of each pair");
    }

    #[test]
    fn a_grantor_that_misses_several_nodes_sets_itself_aside() {
        let mut cluster = Cluster::new();
        cluster.miss(&[(A, B), (A, C), (A, D)], MISSED_AFTER_MS);
        assert_eq!(cluster.set_aside(A, &[(A, 99), (B, 1), (C, 1), (D, 1)]), [A]);
        assert_eq!(cluster.set_aside(A, &[(A, 1), (B, 99)]), [B], "the other two are dead");
    }

    #[test]
    fn a_pause_of_this_process_counts_for_nothing() {
        let mut cluster = Cluster::new();
        cluster.miss(&[(A, B)], 800);
        cluster.now = cluster.now.plus_millis(9_000);
        cluster.miss(&[(A, B)], 500);
        assert_eq!(cluster.set_aside(C, &[(A, 20), (B, 5)]), []);
    }
}
