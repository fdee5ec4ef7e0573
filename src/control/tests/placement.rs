//! Placement plans are balanced, move few votes, and are stable once applied.
#![allow(clippy::unwrap_used, missing_docs)]

use nightjar_base::{IncarnationId, NodeId, Wall};
use nightjar_control::{Control, ControlOp, NodeRegistration, Placement, Settings};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const NOW: Wall = Wall(1);

/// A cluster whose placement follows the plan.
struct Cluster {
    control: Control,
    last_log_index: u64,
    next_node_number: u64,
}

impl Cluster {
    fn new(nodes: u64, shards: u16, replicas: u8) -> Self {
        let mut cluster = Self { control: Control::new(7), last_log_index: 0, next_node_number: nodes };
        let settings = Settings { cluster: 1, shards, replicas };
        let members = (0..nodes).map(registration).collect();
        cluster.apply(ControlOp::Form { settings, protocol: 1, members, now: NOW });
        cluster
    }

    fn apply(&mut self, op: ControlOp) {
        self.last_log_index += 1;
        self.control.apply(self.last_log_index, op, &mut Vec::new());
    }

    /// Applies the plan. Returns the previous and the new placement.
    fn apply_plan(&mut self) -> (Placement, Placement) {
        let (before, placement) = (self.control.placement().clone(), self.control.plan(&[].into(), &[].into()));
        self.apply(ControlOp::PlacementSet { placement: placement.clone() });
        assert_eq!(self.control.placement(), &placement);
        (before, placement)
    }

    fn add_node(&mut self) -> NodeId {
        let start = registration(self.next_node_number);
        self.next_node_number += 1;
        let (id, incarnation) = (start.id, start.incarnation);
        self.apply(ControlOp::NodeJoined { start, now: NOW });
        assert_eq!(
            &self.control.plan(&[].into(), &[].into()),
            self.control.placement(),
            "a joining node gets nothing yet"
        );
        self.apply(ControlOp::NodeUp { id, incarnation, now: NOW });
        id
    }

    fn serving_nodes(&self) -> Vec<NodeId> {
        self.control.members().filter(|node| node.is_serving()).map(nightjar_control::Node::id).collect()
    }
}

/// The registration of node `number`. IDs are scrambled, so that they do not follow the order of creation.
fn registration(number: u64) -> NodeRegistration {
    let id = NodeId(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let text = format!("node{number}");
    NodeRegistration {
        id,
        incarnation: IncarnationId(number),
        name: text.as_str().into(),
        address: text.into(),
        client_address: None,
        version: 1,
    }
}

fn count_per_node(nodes: &[NodeId], of: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, usize> {
    let mut counts: BTreeMap<NodeId, usize> = nodes.iter().map(|&id| (id, 0)).collect();
    of.for_each(|id| *counts.get_mut(&id).expect("only active nodes have votes") += 1);
    counts
}

fn max_minus_min(counts: &BTreeMap<NodeId, usize>) -> usize {
    counts.values().max().unwrap() - counts.values().min().unwrap()
}

fn shard_voter_pairs(placement: &Placement) -> BTreeSet<(usize, NodeId)> {
    let shards = placement.shards.iter().enumerate();
    shards.flat_map(|(shard, voters)| voters.iter().map(move |&id| (shard, id))).collect()
}

fn expected_voter_count(nodes: usize, limit: usize) -> usize {
    let count = nodes.min(limit);
    if count.is_multiple_of(2) { count - 1 } else { count }
}

fn assert_balanced(cluster: &Cluster, placement: &Placement) {
    let (nodes, settings) = (cluster.serving_nodes(), cluster.control.settings().unwrap());
    let count = expected_voter_count(nodes.len(), settings.replicas.into());
    assert_eq!(placement.shards.len(), usize::from(settings.shards));
    for shard in &placement.shards {
        assert_eq!(shard.len(), count);
        assert_eq!(shard.iter().collect::<BTreeSet<_>>().len(), count);
    }
    if count > 1 || settings.replicas == 1 {
        assert!(max_minus_min(&count_per_node(&nodes, placement.shards.iter().flatten().copied())) <= 1);
        assert!(max_minus_min(&count_per_node(&nodes, placement.shards.iter().map(|shard| shard[0]))) <= 1);
    }
    let control = expected_voter_count(nodes.len(), usize::from(settings.replicas).max(5));
    assert_eq!(placement.control.iter().collect::<BTreeSet<_>>().len(), control);
    assert!(placement.control.iter().all(|id| nodes.contains(id)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn plans_are_balanced_and_stable(
        nodes in 1_u64..9,
        shards in 1_u16..70,
        replicas in 1_u8..8,
        steps in prop::collection::vec((0..4_u8, any::<prop::sample::Index>()), 0..12),
    ) {
        let mut cluster = Cluster::new(nodes, shards, replicas);
        let (_, first) = cluster.apply_plan();
        assert_balanced(&cluster, &first);
        for (what, which) in steps {
            let active = cluster.serving_nodes();
            let id = active[which.index(active.len())];
            match what {
                0 | 1 => drop(cluster.add_node()),
                2 => cluster.apply(ControlOp::NodeLeft { id, now: NOW }),
                _ if active.len() > 1 => cluster.apply(ControlOp::NodeDraining { id, now: NOW }),
                _ => cluster.apply(ControlOp::ReplicasSet { replicas: 1 + which.index(7) as u8 }),
            }
            let (_, placement) = cluster.apply_plan();
            assert_balanced(&cluster, &placement);
            prop_assert_eq!(cluster.control.plan(&[].into(), &[].into()), placement);
        }
    }

    /// As nodes disappear and return one at a time, each group tolerates as many failures as the present nodes allow.
    #[test]
    fn groups_tolerate_as_many_failures_as_the_present_nodes_allow(
        nodes in 3_u64..10,
        shards in 1_u16..20,
        replicas in 2_u8..8,
        steps in prop::collection::vec(0..10_u64, 1..12),
    ) {
        let mut cluster = Cluster::new(nodes, shards, replicas);
        cluster.apply_plan();
        let mut away = BTreeSet::new();
        for number in steps {
            let id = registration(number % nodes).id;
            if !away.remove(&id) && away.len() as u64 + 2 < nodes {
                away.insert(id);
            }
            let placement = cluster.control.plan(&away, &[].into());
            let (present, replicas) = (nodes as usize - away.len(), usize::from(replicas));
            let shards = placement.shards.iter().map(|group| (group, replicas));
            for (group, limit) in shards.chain([(&placement.control, replicas.max(5))]) {
                let present_voters = group.iter().filter(|id| !away.contains(id)).count();
                prop_assert_eq!(group.iter().collect::<BTreeSet<_>>().len(), group.len());
                prop_assert!(group.len() % 2 == 1 && (group.len() > 1 || limit < 3), "{:?}", group);
                prop_assert_eq!(
                    present_voters - group.len() / 2 - 1,
                    expected_voter_count(present, limit) / 2,
                    "{:?} of {}", group, present
                );
                prop_assert!(!away.contains(&group[0]), "an absent node is the preferred leader");
            }
            cluster.apply(ControlOp::PlacementSet { placement: placement.clone() });
            prop_assert_eq!(cluster.control.plan(&away, &[].into()), placement, "the plan is stable");
        }
        // With all nodes present again, the plan is balanced.
        assert_balanced(&cluster, &cluster.control.plan(&[].into(), &[].into()));
    }

    #[test]
    fn only_the_share_of_a_joining_node_moves(nodes in 3_u64..12, shards in 1_u16..70) {
        let mut cluster = Cluster::new(nodes, shards, 3);
        cluster.apply_plan();
        let id = cluster.add_node();
        let (before, after) = cluster.apply_plan();
        let added: Vec<_> = shard_voter_pairs(&after).difference(&shard_voter_pairs(&before)).copied().collect();
        prop_assert!(added.iter().all(|&(_, node)| node == id));
        prop_assert_eq!(added.len(), usize::from(shards) * 3 / (nodes as usize + 1));
    }

    #[test]
    fn no_balanced_placement_needs_fewer_moves(
        nodes in 4_u64..7,
        start in prop::collection::vec(prop::sample::subsequence((0..6).collect::<Vec<usize>>(), 3), 1..5),
        leaves in 0..3_usize,
    ) {
        let mut cluster = Cluster::new(nodes, start.len() as u16, 3);
        let active = cluster.serving_nodes();
        let shard = |voters: &Vec<usize>| {
            let voters: BTreeSet<NodeId> = voters.iter().map(|&node| active[node % active.len()]).collect();
            voters.into_iter().collect::<Vec<_>>()
        };
        let before = Placement { shards: start.iter().map(shard).collect(), control: active[..3].to_vec() };
        cluster.apply(ControlOp::PlacementSet { placement: before.clone() });
        if leaves > 0 && active.len() > 4 {
            cluster.apply(ControlOp::NodeLeft { id: active[leaves], now: NOW });
        }
        let after = cluster.control.plan(&[].into(), &[].into());
        assert_balanced(&cluster, &after);
        let added = shard_voter_pairs(&after).difference(&shard_voter_pairs(&before)).count();
        prop_assert_eq!(added, min_added_votes(&cluster.serving_nodes(), &before.shards));
    }
}

/// Finds by exhaustive search the fewest votes that must be added to reach a balanced placement with three voters per
/// shard.
fn min_added_votes(nodes: &[NodeId], before: &[Vec<NodeId>]) -> usize {
    fn search_placements(
        nodes: &[NodeId],
        before: &[Vec<NodeId>],
        loads: &mut Vec<usize>,
        added: usize,
        best: &mut usize,
    ) {
        let Some((shard, rest)) = before.split_first() else {
            if loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1 {
                *best = added.min(*best);
            }
            return;
        };
        for bits in (0..1_u32 << nodes.len()).filter(|bits| bits.count_ones() == 3) {
            let chosen: Vec<usize> = (0..nodes.len()).filter(|at| bits >> at & 1 == 1).collect();
            let new = chosen.iter().filter(|&&at| !shard.contains(&nodes[at])).count();
            if added + new < *best {
                chosen.iter().for_each(|&at| loads[at] += 1);
                search_placements(nodes, rest, loads, added + new, best);
                chosen.iter().for_each(|&at| loads[at] -= 1);
            }
        }
    }
    let mut best = usize::MAX;
    search_placements(nodes, before, &mut vec![0; nodes.len()], 0, &mut best);
    best
}

#[test]
fn a_node_that_is_down_keeps_its_shards() {
    let mut cluster = Cluster::new(4, 16, 3);
    let (_, placement) = cluster.apply_plan();
    let (id, incarnation) = (registration(2).id, registration(2).incarnation);
    cluster.apply(ControlOp::NodeDown { id, incarnation, now: NOW });
    assert_eq!(cluster.control.plan(&[].into(), &[].into()), placement);
}

#[test]
fn a_node_takes_over_the_shards_of_the_one_that_it_replaces() {
    let mut cluster = Cluster::new(3, 16, 3);
    let (_, placement) = cluster.apply_plan();
    let (old, new) = (registration(0).id, registration(3));
    let id = new.id;
    cluster.apply(ControlOp::NodeJoined { start: new, now: NOW });
    cluster.apply(ControlOp::NodeReplaced { old, new: id, now: NOW });
    let renamed = |ids: &Vec<NodeId>| ids.iter().map(|&node| if node == old { id } else { node }).collect();
    let wanted =
        Placement { shards: placement.shards.iter().map(renamed).collect(), control: renamed(&placement.control) };
    assert_eq!(cluster.control.placement(), &wanted);
    assert_eq!(cluster.control.plan(&[].into(), &[].into()), wanted);
}

#[test]
fn two_nodes_have_one_voter_and_no_nodes_have_none() {
    let mut cluster = Cluster::new(2, 4, 3);
    let (_, placement) = cluster.apply_plan();
    assert!(placement.shards.iter().all(|shard| shard.len() == 1));
    assert_eq!(placement.control.len(), 1);
    // The shards stay on the first node until the cluster has three nodes.
    let mut grown = Cluster::new(1, 4, 3);
    let (_, before) = grown.apply_plan();
    grown.add_node();
    let (_, with_two) = grown.apply_plan();
    assert_eq!(with_two, before);
    grown.add_node();
    let (_, with_three) = grown.apply_plan();
    assert!(with_three.shards.iter().all(|shard| shard.len() == 3));
    for id in cluster.serving_nodes() {
        cluster.apply(ControlOp::NodeDraining { id, now: NOW });
    }
    assert_eq!(cluster.control.plan(&[].into(), &[].into()), placement);
    assert_eq!(Control::new(0).plan(&[].into(), &[].into()), Placement::default());
}

#[test]
fn a_witness_votes_but_is_no_preferred_leader() {
    for (nodes, shards, replicas) in [(2, 1, 5), (2, 4, 5), (3, 1, 5), (3, 16, 5), (3, 4, 1), (4, 7, 3), (5, 16, 5)] {
        for witness in (0..nodes).map(|number| registration(number).id) {
            let mut cluster = Cluster::new(nodes, shards, replicas);
            // A node is not known to be a witness until it has sent a heartbeat.
            let (_, before) = cluster.apply_plan();
            let plan = |cluster: &Cluster| cluster.control.plan(&BTreeSet::new(), &[witness].into());
            let placement = plan(&cluster);
            let case = format!("{nodes} nodes, {replicas} replicas: {placement:?}");
            for (voters, before) in placement.shards.iter().zip(&before.shards) {
                assert!(voters[0] != witness && voters.len() == before.len(), "{case}");
            }
            assert_ne!(placement.control, [witness], "{case}");
            assert_eq!(placement.control.len(), before.control.len(), "{case}");
            cluster.apply(ControlOp::PlacementSet { placement: placement.clone() });
            assert_eq!(plan(&cluster), placement, "the plan is stable with {case}");
        }
    }
}
