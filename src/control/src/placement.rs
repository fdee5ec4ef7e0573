//! Assigns shards to nodes: the desired placement, and how to balance it with few moves.

use crate::control::Control;
use crate::node::{Node, Stage};
use nightjar_base::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

/// The number of voters in the control group, unless the shards are configured with more.
const CONTROL_GROUP_VOTERS: usize = 5;

/// A Raft group with several voters never shrinks below this number, because losing a sole voter would lose the writes
/// that it acknowledged.
const MIN_VOTERS: usize = 3;

/// The voters of every group. All other nodes are learners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The voters of each shard; the first one is the preferred leader.
    pub shards: Vec<Vec<NodeId>>,
    /// The voters of the control group.
    pub control: Vec<NodeId>,
}

impl Placement {
    /// The voters of a shard's group, or of the control group, whose number follows that of the last shard.
    #[must_use]
    pub fn of(&self, group: ShardId) -> &[NodeId] {
        self.shards.get(usize::from(group.0)).unwrap_or(&self.control)
    }

    /// Replaces `old` with `new` in every group. Returns whether `old` was a voter in any.
    pub(crate) fn replace_voter(&mut self, old: NodeId, new: NodeId) -> bool {
        let mut had_shards = false;
        for voters in self.shards.iter_mut().chain([&mut self.control]) {
            let Some(at) = voters.iter().position(|&id| id == old) else { continue };
            had_shards = true;
            if voters.contains(&new) {
                voters.remove(at);
            } else {
                voters[at] = new;
            }
        }
        had_shards
    }
}

impl Control {
    /// Computes a balanced placement with few changes: the numbers of votes and of preferred leaderships differ by at
    /// most one between active nodes. Nothing is moved while there are so few nodes that each shard has one voter
    /// although it should have more. Draining nodes get no shards. Without an active node the placement is unchanged.
    ///
    /// A node that is down keeps its shards, unless it is in `away`. Its votes then move to other nodes. If there are
    /// none, groups may shrink, because three remaining voters of five tolerate no further failure, but three of three
    /// tolerate one.
    ///
    /// A node in `witnesses` votes. It is a preferred leader or the only voter of a group only if no other node can be.
    #[must_use]
    pub fn plan(&self, away: &BTreeSet<NodeId>, witnesses: &BTreeSet<NodeId>) -> Placement {
        let active = self.nodes.values().filter(|node| node.stage == Stage::Active);
        let (away, present): (Vec<&Node>, Vec<&Node>) = active.partition(|node| away.contains(&node.id));
        let Some(settings) = self.settings.filter(|_| !present.is_empty()) else { return self.placement.clone() };
        let replicas = usize::from(settings.replicas);
        let voters = voter_count(present.len(), away.len(), replicas);
        let ids: Vec<NodeId> = voter_candidates(&present, witnesses, voters).iter().map(|node| node.id).collect();
        let away: Vec<NodeId> = away.iter().map(|node| node.id).collect();
        let planner = PlacementPlanner::new(&ids, witnesses, usize::from(settings.shards), &self.placement.shards);
        // Do not move the single voter of a shard that should have more. The move would be wasted, because more nodes
        // will be added or come back.
        let postpones_balancing = voters == 1 && replicas > 1;
        let mut shards = planner.plan(voters.min(ids.len()), !postpones_balancing, &ids);
        for (number, shard) in shards.iter_mut().enumerate() {
            fill_with_absent_nodes(
                shard,
                self.placement.shards.get(number).map_or(&[], |voters| voters),
                &away,
                voters,
            );
        }
        let voters = voter_count(present.len(), away.len(), replicas.max(CONTROL_GROUP_VOTERS));
        let mut control =
            choose_control_voters(&voter_candidates(&present, witnesses, voters), &self.placement.control, voters);
        fill_with_absent_nodes(&mut control, &self.placement.control, &away, voters);
        Placement { shards, control }
    }
}

/// The nodes that may vote in a Raft group of `voters` nodes. A sole voter is always the leader, so witnesses are then
/// excluded if possible.
fn voter_candidates<'a>(present: &[&'a Node], witnesses: &BTreeSet<NodeId>, voters: usize) -> Vec<&'a Node> {
    let servers: Vec<&Node> = present.iter().copied().filter(|node| !witnesses.contains(&node.id)).collect();
    if voters == 1 && !servers.is_empty() { servers } else { present.to_vec() }
}

/// The largest odd number up to `count`. An even number of voters tolerates no more failures than one voter fewer.
fn round_down_to_odd(count: usize) -> usize {
    if count.is_multiple_of(2) { count.saturating_sub(1) } else { count }
}

/// Returns the number of voters for a group: an odd number up to `limit`. A single absent node keeps its vote, because
/// a group with four of five voters up tolerates one more failure, just like a full group of three. With two nodes
/// absent the group shrinks, because three of five voters would tolerate no failure.
fn voter_count(present: usize, away: usize, limit: usize) -> usize {
    round_down_to_odd((present + away).min(limit)).min((present | 1).max(MIN_VOTERS))
}

/// Fills a group that has too few present voters with absent nodes: first its former voters, then any that are needed
/// to reach [`MIN_VOTERS`].
fn fill_with_absent_nodes(group: &mut Vec<NodeId>, former: &[NodeId], away: &[NodeId], voters: usize) {
    let kept = former.iter().filter(|id| away.contains(id)).take(voters - group.len());
    group.extend(kept);
    let missing = voters.min(MIN_VOTERS).saturating_sub(group.len());
    let others: Vec<NodeId> = away.iter().filter(|id| !group.contains(id)).take(missing).copied().collect();
    group.extend(others);
    group.truncate(round_down_to_odd(group.len()));
}

/// Chooses the control group's voters. Keeps the current voters that are in `present`, then prefers nodes that are up,
/// then nodes with lower IDs.
fn choose_control_voters(present: &[&Node], current: &[NodeId], count: usize) -> Vec<NodeId> {
    let mut voters: Vec<NodeId> =
        current.iter().copied().filter(|&id| present.iter().any(|node| node.id == id)).take(count).collect();
    let mut others: Vec<&&Node> = present.iter().filter(|node| !voters.contains(&node.id)).collect();
    others.sort_by_key(|node| (node.incarnation.is_none(), node.id));
    voters.extend(others.iter().map(|node| node.id).take(count - voters.len()));
    voters
}

/// A placement that is being computed. Nodes are represented by their indices in the sorted list of node IDs.
struct PlacementPlanner {
    /// The voters of each shard, preferred leader first.
    shards: Vec<Vec<usize>>,
    /// The number of shards that each node votes in.
    vote_counts: Vec<usize>,
    /// The number of shards that each node should lead.
    leader_counts: Vec<usize>,
    /// Whether each node is a witness.
    is_witness: Vec<bool>,
}

impl PlacementPlanner {
    /// Starts from the current placement, limited to `ids`: the sorted nodes that may have shards.
    fn new(ids: &[NodeId], witnesses: &BTreeSet<NodeId>, shards: usize, current: &[Vec<NodeId>]) -> Self {
        let mut planner = Self {
            shards: vec![Vec::new(); shards],
            vote_counts: vec![0; ids.len()],
            leader_counts: vec![0; ids.len()],
            is_witness: ids.iter().map(|id| witnesses.contains(id)).collect(),
        };
        for (kept, voters) in planner.shards.iter_mut().zip(current) {
            kept.extend(voters.iter().filter_map(|id| ids.binary_search(id).ok()));
            for &node in &*kept {
                planner.vote_counts[node] += 1;
            }
        }
        planner
    }

    fn plan(mut self, voters: usize, should_balance: bool, ids: &[NodeId]) -> Vec<Vec<NodeId>> {
        self.remove_excess_voters(voters);
        self.add_missing_voters(voters);
        if should_balance {
            self.balance_votes();
            self.spread_leaders();
        }
        self.shards.iter().map(|shard| shard.iter().map(|&node| ids[node]).collect()).collect()
    }

    /// Removes the busiest followers from the shards that have too many voters.
    fn remove_excess_voters(&mut self, voters: usize) {
        for shard in &mut self.shards {
            while shard.len() > voters {
                let followers = shard.iter().enumerate().skip(1);
                let Some((at, &node)) = followers.max_by_key(|&(at, &node)| (self.vote_counts[node], at)) else {
                    break;
                };
                shard.remove(at);
                self.vote_counts[node] -= 1;
            }
        }
    }

    /// Adds the least busy nodes to shards with too few voters, as evenly as possible without moving existing voters.
    fn add_missing_voters(&mut self, voters: usize) {
        let kept: Vec<usize> = self.shards.iter().map(Vec::len).collect();
        for shard in &mut self.shards {
            while shard.len() < voters {
                let others = (0..self.vote_counts.len()).filter(|node| !shard.contains(node));
                let Some(node) = others.min_by_key(|&node| (self.vote_counts[node], node)) else { break };
                shard.push(node);
                self.vote_counts[node] += 1;
            }
        }
        while let Some(path) = find_balancing_path(&self.vote_counts, |node| self.possible_vote_transfers(node, &kept))
        {
            for RoleTransfer { shard, voter_position: at, to_node: to } in path {
                let old = std::mem::replace(&mut self.shards[shard][at], to);
                self.vote_counts[old] -= 1;
                self.vote_counts[to] += 1;
            }
        }
    }

    /// Lists the ways to give another node one of the votes that this plan has added to `node`.
    fn possible_vote_transfers(&self, node: usize, kept: &[usize]) -> Vec<RoleTransfer> {
        let mut steps = Vec::new();
        for (number, (shard, &kept)) in self.shards.iter().zip(kept).enumerate() {
            let Some(at) = shard.iter().skip(kept).position(|&voter| voter == node) else { continue };
            let others = (0..self.vote_counts.len()).filter(|other| !shard.contains(other));
            steps.extend(others.map(|to| RoleTransfer { shard: number, voter_position: kept + at, to_node: to }));
        }
        steps
    }

    /// Moves single votes from the busiest to the least busy node until their vote counts differ by at most one. Each
    /// move brings both nodes nearer to their final load, so there are no unnecessary moves.
    fn balance_votes(&mut self) {
        let nodes = 0..self.vote_counts.len();
        loop {
            let Some(busiest) = nodes.clone().max_by_key(|&node| (self.vote_counts[node], Reverse(node))) else {
                return;
            };
            let Some(least_busy) = nodes.clone().min_by_key(|&node| (self.vote_counts[node], node)) else { return };
            if self.vote_counts[busiest] <= self.vote_counts[least_busy] + 1 {
                return;
            }
            let movable = self.shards.iter_mut().filter(|shard| !shard.contains(&least_busy));
            let position_of = |shard: &mut Vec<usize>| shard.iter().position(|&node| node == busiest);
            let candidates = movable.filter_map(|shard| position_of(shard).map(|at| (at == 0, at, shard)));
            // The busiest node votes in more shards, so at least one of them lacks the least busy node. Prefer a shard
            // that the busiest node does not lead.
            let Some((_, at, shard)) = candidates.min_by_key(|(leads, ..)| *leads) else { return };
            shard[at] = least_busy;
            self.vote_counts[busiest] -= 1;
            self.vote_counts[least_busy] += 1;
        }
    }

    /// Changes the shards' preferred leaders until the numbers of shards that the nodes lead differ by at most one.
    ///
    /// With balanced votes this is always possible: if the voters of each shard had equal shares of its leadership,
    /// every node would have its number of votes divided by the voters of a shard, and such shares can be rounded to
    /// whole leaderships.
    fn spread_leaders(&mut self) {
        for shard in self.shards.iter_mut().filter(|shard| !shard.is_empty()) {
            let first_server = shard.iter().position(|&node| !self.is_witness[node]);
            shard.swap(0, first_server.unwrap_or(0));
            self.leader_counts[shard[0]] += 1;
        }
        while let Some(path) = find_balancing_path(&self.leader_counts, |node| self.possible_leadership_transfers(node))
        {
            for RoleTransfer { shard, voter_position: at, to_node: to } in path {
                let voters = &mut self.shards[shard];
                self.leader_counts[voters[0]] -= 1;
                self.leader_counts[to] += 1;
                voters.swap(0, at);
            }
        }
    }

    /// Lists the ways to pass the leadership of one of `node`'s shards to another voter that is not a witness.
    fn possible_leadership_transfers(&self, node: usize) -> Vec<RoleTransfer> {
        let led = self.shards.iter().enumerate().filter(|(_, shard)| shard.first() == Some(&node));
        let others = |(number, shard)| {
            let shard: &Vec<usize> = shard;
            shard.iter().enumerate().skip(1).map(move |(at, &to)| RoleTransfer {
                shard: number,
                voter_position: at,
                to_node: to,
            })
        };
        led.flat_map(others).filter(|step| !self.is_witness[step.to_node]).collect()
    }
}

/// The transfer of a vote or a leadership, at `voter_position` among the voters of `shard`, to `to_node`.
#[derive(Clone, Copy)]
struct RoleTransfer {
    shard: usize,
    voter_position: usize,
    to_node: usize,
}

/// Finds a chain of transfers from a node to another whose load is lower by at least two. Each transfer starts at the
/// node where the previous one ended. If there is no such chain, `loads` cannot be made more even.
fn find_balancing_path(loads: &[usize], steps: impl Fn(usize) -> Vec<RoleTransfer>) -> Option<Vec<RoleTransfer>> {
    let mut sources: Vec<usize> = (0..loads.len()).filter(|&node| loads[node] >= 2).collect();
    sources.sort_by_key(|&node| (Reverse(loads[node]), node));
    sources.into_iter().find_map(|source| find_balancing_path_from(source, loads, &steps))
}

fn find_balancing_path_from(
    source: usize,
    loads: &[usize],
    steps: &impl Fn(usize) -> Vec<RoleTransfer>,
) -> Option<Vec<RoleTransfer>> {
    // For each visited node, the previous node and the transfer that led from it.
    let mut reached_by: Vec<Option<(usize, RoleTransfer)>> = vec![None; loads.len()];
    let mut queue = VecDeque::from([source]);
    while let Some(node) = queue.pop_front() {
        if loads[node] + 2 <= loads[source] {
            let mut path = Vec::new();
            let mut node = node;
            while let Some((before, step)) = reached_by[node] {
                path.push(step);
                node = before;
            }
            return Some(path);
        }
        for step in steps(node) {
            if step.to_node != source && reached_by[step.to_node].is_none() {
                reached_by[step.to_node] = Some((node, step));
                queue.push_back(step.to_node);
            }
        }
    }
    None
}
