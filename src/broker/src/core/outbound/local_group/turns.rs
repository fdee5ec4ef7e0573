//! Divides the waiting messages of a shared subscription's stored queue between the nodes of a cluster.
//!
//! Nodes claim messages from the front of the queue, which keeps them in order. The leader of the queue's shard would
//! win every such race. Each new message therefore gives a *turn* to the node that is next in the publisher's rotation,
//! and a node leaves one message for each turn of another node. A node that cannot use its turns passes.
//!
//! Every node derives the turns from the shard's log. They affect only fairness, so they are not stored.

/// The most turns that one node can save up. A node on a slow link would otherwise set the pace for all.
const MAX_TURNS: u64 = 1_024;
/// The periodic checks after which a node that neither claims nor passes is considered absent.
const MAX_SILENT_CHECKS: u8 = 3;
/// The most nodes that are remembered. Each restart of a node adds one.
const MAX_NODES: usize = 64;

struct NodeTurns {
    incarnation: u64,
    count: u64,
    silent_checks: u8,
}

/// The unused turns of all nodes, including this one.
#[derive(Default)]
pub(crate) struct Turns(Vec<NodeTurns>);

impl Turns {
    fn node_mut(&mut self, incarnation: u64) -> &mut NodeTurns {
        let at = self.0.iter().position(|node| node.incarnation == incarnation).unwrap_or_else(|| {
            if self.0.len() == MAX_NODES {
                self.0.remove(0);
            }
            self.0.push(NodeTurns { incarnation, count: 0, silent_checks: 0 });
            self.0.len() - 1
        });
        &mut self.0[at]
    }

    fn count(&self, is_counted: impl Fn(u64) -> bool) -> u64 {
        self.0.iter().filter(|node| is_counted(node.incarnation)).map(|node| node.count).sum()
    }

    /// Gives a turn to a node. Returns false if the message is left to any node instead.
    pub(crate) fn add(&mut self, incarnation: u64) -> bool {
        let node = self.node_mut(incarnation);
        let is_added = node.silent_checks < MAX_SILENT_CHECKS && node.count < MAX_TURNS;
        node.count += u64::from(is_added);
        is_added
    }

    /// Records that a node has taken up to `count` messages, or has given up that many turns.
    pub(crate) fn spend(&mut self, incarnation: u64, count: u64) {
        let node = self.node_mut(incarnation);
        (node.count, node.silent_checks) = (node.count.saturating_sub(count), 0);
    }

    /// Ends all turns, because no message waits.
    pub(crate) fn clear(&mut self) {
        self.0.iter_mut().for_each(|node| node.count = 0);
    }

    /// Performs a periodic check, which ends the turns of absent nodes.
    pub(crate) fn check(&mut self, own: u64) {
        for node in self.0.iter_mut().filter(|node| node.count > 0 && node.incarnation != own) {
            node.silent_checks += 1;
            node.count = if node.silent_checks < MAX_SILENT_CHECKS { node.count } else { 0 };
        }
    }

    /// How many of the `waiting` messages the node `own` may claim.
    pub(crate) fn claimable(&self, own: u64, waiting: u64) -> u64 {
        self.count(|node| node == own).max(waiting.saturating_sub(self.count(|node| node != own)))
    }

    /// Whether other nodes may be leaving messages for the node `own`.
    pub(crate) fn is_awaited(&self, own: u64) -> bool {
        self.0.len() > 1 && self.count(|node| node == own) > 0
    }

    /// How many of the `waiting` messages are left to any node.
    pub(crate) fn unreserved(&self, waiting: u64) -> u64 {
        waiting.saturating_sub(self.count(|_| true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns_of(nodes: &[u64]) -> Turns {
        let mut turns = Turns::default();
        assert!(nodes.iter().all(|node| turns.add(*node)));
        turns
    }

    #[test]
    fn a_node_claims_its_turns_and_the_messages_of_nobody() {
        let mut turns = turns_of(&[1, 2, 3, 1, 2]);
        assert_eq!([1, 2, 3, 4].map(|node| turns.claimable(node, 5)), [2, 2, 1, 0]);
        assert_eq!(turns.claimable(3, 8), 4);
        turns.spend(1, 2);
        turns.spend(2, u64::MAX);
        assert_eq!([1, 3].map(|node| turns.claimable(node, 3)), [2, 3]);
    }

    #[test]
    fn a_silent_node_gets_no_turns_until_it_claims_again() {
        let mut turns = turns_of(&[1, 2, 3, 3]);
        for _ in 0..MAX_SILENT_CHECKS {
            assert_eq!(turns.claimable(1, 4), 1);
            turns.spend(3, 0);
            turns.check(1);
        }
        assert_eq!(turns.claimable(1, 4), 2);
        turns.clear();
        assert!(!turns.add(2));
        turns.spend(2, 0);
        assert!(turns.add(2));
    }

    #[test]
    fn the_turns_and_the_nodes_are_bounded() {
        let mut turns = Turns::default();
        assert_eq!((0..5_000).filter(|_| turns.add(1)).count() as u64, MAX_TURNS);
        (0..1_000).for_each(|node| turns.spend(node, 0));
        assert_eq!(turns.0.len(), MAX_NODES);
    }
}
