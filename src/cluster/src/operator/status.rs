//! The cluster status that operators see, from the perspective of one node.

use crate::health::serving;
use crate::health::stall::{self, StallReason};
use crate::health::view::HealthView;
use crate::local_node::LocalNode;
use crate::operator::advice::{
    BACKPRESSURE_ADVICE, FULL_DISKS_ADVICE, describe_transfer, impaired_nodes, single_voter_advice, suggested_actions,
    witness_advice,
};
use crate::operator::pending::OperatorRequests;
use crate::raft::{Group, Groups, Members, SnapshotProgress};
use crate::repair::CATCHING_UP;
use crate::replication::barrier::Barriers;
use crate::rpc::OLD_PEER_ADVICE;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_broker::inspect::Time;
use nightjar_broker::{Broker, ClusterCounts, Handle};
use nightjar_control::{Control, Node, Stage};
use nightjar_shard::OLDEST_SERVED_PROTOCOL;
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The cluster's status, as seen by one node.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "ClusterStatus"))]
pub struct Status {
    /// The cluster ID; `null` until this node belongs to a cluster.
    pub cluster: Option<String>,
    /// This node's ID.
    pub node: String,
    /// This node's name.
    pub name: String,
    /// This node's address for other nodes.
    pub address: String,
    /// This node's state: `waiting` (for its cluster), `starting`, `joining`, `active`, `draining` or `gone`.
    pub state: &'static str,
    /// What this node is waiting for, if anything.
    pub waiting_for: Option<String>,
    /// Whether this node holds a lease from a majority, and so may acknowledge messages.
    pub has_quorum: bool,
    /// The leader of the control group, if this node knows one.
    pub control_leader: Option<String>,
    /// The target number of voters per shard, limited by `cluster.replicas` and the number of nodes.
    pub replicas: u8,
    /// The number of shards.
    pub shards: u16,
    /// The protocol version that the cluster uses.
    pub protocol: u16,
    /// The nodes, sorted by ID, without removed ones.
    pub nodes: Vec<NodeStatus>,
    /// The number of shards that this node leads.
    pub shards_led: usize,
    /// The shards for which this node knows no leader that reaches a majority of voters.
    pub shards_without_leader: Vec<u16>,
    /// The shards with fewer running voters than the target.
    pub shards_missing_replicas: Vec<u16>,
    /// Suggested actions, one sentence each.
    pub advice: Vec<String>,
    /// The number of log entries, over all groups, that this node has received but not applied.
    pub behind_entries: u64,
    /// The size of the messages queued for other nodes, in bytes.
    pub forward_waiting_bytes: u64,
    /// Why this node cannot acknowledge messages; `null` if it can.
    pub cannot_acknowledge: Option<String>,
    /// Why clients should use other nodes although this one acknowledges messages: it is a witness, or has less room.
    #[serde(skip)]
    pub lack_of_room: Option<&'static str>,
}

/// A cluster node.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// The node ID.
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The address for other nodes.
    pub address: String,
    /// The address for clients, if one is configured.
    pub clients: Option<String>,
    /// Whether this is the node that answered the request.
    pub this: bool,
    /// The membership stage: `joining`, `active` or `draining`.
    pub stage: &'static str,
    /// Whether the node is up and the answering node hears from it.
    pub up: bool,
    /// When `stage` or `up` last changed.
    pub since: Time,
    /// The time of the last contact, if the node is down.
    pub last_seen: Option<Time>,
    /// The newest protocol version that the node supports.
    pub version: u16,
    /// The role in the control group: `leader`, `voter` or `follower`.
    pub control: &'static str,
    /// The number of shards that the node leads.
    pub leads: usize,
    /// The number of shards in which the node votes, excluding shards whose voters are changing.
    pub votes: usize,
    /// Whether the node is draining and has no roles or clients left, so that it can be removed.
    pub drained: bool,
    /// Whether the answering node was told that a new node may replace this one.
    pub replaceable: bool,
}

/// The leader, members and apply lag of a Raft group, as this node sees them.
#[derive(Clone, Debug)]
pub(crate) struct GroupView {
    pub(crate) id: ShardId,
    pub(crate) leader: Option<NodeId>,
    pub(crate) members: Members,
    /// The voters of the last committed membership. `members` may not be committed yet.
    committed_voters: BTreeSet<u64>,
    unapplied_entries: u64,
    incoming_snapshot: Option<SnapshotProgress>,
}

impl GroupView {
    /// Takes a snapshot of all groups, with the control group last.
    pub(crate) fn all(groups: &Groups) -> Vec<Self> {
        let snapshot = |group: &Arc<Group>| {
            let (_, last, applied) = group.progress();
            let unapplied_entries = last.saturating_sub(applied);
            let incoming_snapshot = group.incoming_snapshot();
            Self {
                id: group.id(),
                leader: group.leader(),
                members: group.members(),
                committed_voters: group.committed_voters(),
                unapplied_entries,
                incoming_snapshot,
            }
        };
        groups.all().map(snapshot).collect()
    }

    /// Whether `node` is the leader or a voter of this group. It counts as a voter until its removal is committed.
    pub(crate) fn is_leader_or_voter(&self, node: NodeId) -> bool {
        self.leader == Some(node) || self.members.voters.contains(&node.0) || self.committed_voters.contains(&node.0)
    }
}

pub(crate) fn stage_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Joining => "joining",
        Stage::Active => "active",
        Stage::Draining => "draining",
        Stage::Gone => "gone",
    }
}

/// Whether `node` is draining and is neither leader nor voter in any group.
pub(crate) fn is_drained(node: &Node, groups: &[GroupView]) -> bool {
    node.stage() == Stage::Draining && !groups.iter().any(|group| group.is_leader_or_voter(node.id()))
}

fn node_status(node: &Node, own: NodeId, groups: &[GroupView], replaceable: bool) -> NodeStatus {
    let id = node.id();
    let (control, shards) = groups.split_last().map_or((None, groups), |(control, shards)| (Some(control), shards));
    let in_control = match control {
        Some(control) if control.leader == Some(id) => "leader",
        Some(control) if control.is_leader_or_voter(id) => "voter",
        _ => "follower",
    };
    NodeStatus {
        id: id.to_string(),
        name: node.name().to_string(),
        address: node.address().to_string(),
        clients: node.client_address().map(ToString::to_string),
        this: id == own,
        stage: stage_name(node.stage()),
        up: node.incarnation().is_some(),
        since: Time(node.since()),
        last_seen: None,
        version: node.version(),
        control: in_control,
        leads: shards.iter().filter(|group| group.leader == Some(id)).count(),
        votes: shards.iter().filter(|shard| !shard.members.is_joint && shard.members.voters.contains(&id.0)).count(),
        drained: is_drained(node, groups),
        replaceable,
    }
}

/// The value of [`Status::state`] for the process `incarnation` of node `own`.
fn state_name(control: &Control, own: NodeId, incarnation: IncarnationId, has_cluster: bool) -> &'static str {
    match control.node(own) {
        Some(node) if node.stage() == Stage::Gone || node.incarnation() == Some(incarnation) => {
            stage_name(node.stage())
        }
        None if !has_cluster => "waiting",
        _ => "starting",
    }
}

impl Status {
    /// The reason why this node is not ready for clients, if any.
    #[must_use]
    pub fn unready(&self) -> Option<String> {
        match self.state {
            "active" => self.cannot_acknowledge.clone(),
            "draining" => Some("this node is being drained".to_owned()),
            "joining" => Some("this node is loading the cluster state".to_owned()),
            "gone" => Some("this node has left the cluster or was replaced".to_owned()),
            _ => Some(self.waiting_for.clone().unwrap_or_else(|| "waiting for the cluster".to_owned())),
        }
    }

    /// Like [`Self::unready`], but also reports why other nodes are a better choice for clients.
    #[must_use]
    pub fn unready_or_short(&self) -> Option<String> {
        self.unready().or_else(|| self.lack_of_room.map(str::to_owned))
    }

    /// The number of nodes that are up.
    #[must_use]
    pub fn nodes_up(&self) -> usize {
        self.nodes.iter().filter(|node| node.up).count()
    }
}

/// The inputs of a [`Status`].
pub(crate) struct StatusInputs<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) requests: &'a OperatorRequests,
    /// The local broker. `None` until [`Member::run`](crate::Member::run) is called.
    pub(crate) broker: Option<&'a Arc<Broker>>,
    /// This node's barriers and lease. `None` until the Raft groups have started.
    pub(crate) barriers: Option<&'a Barriers>,
    /// The state of each Raft group. Empty until the groups have started.
    pub(crate) groups: Vec<GroupView>,
    /// The cluster ID, if this node belongs to a cluster.
    pub(crate) cluster_id: Option<String>,
    pub(crate) view: HealthView,
    /// Whether some shard has had no working leader for a while.
    pub(crate) has_leaderless_shard: bool,
    pub(crate) forward_waiting_bytes: u64,
    /// See [`Network::handshake_refusal`](crate::rpc::Network::handshake_refusal).
    pub(crate) handshake_refusal: Option<String>,
    /// What a repair of this node's data is waiting for.
    pub(crate) repair: Option<String>,
}

pub(crate) fn build_status(inputs: &StatusInputs<'_>) -> Status {
    let StatusInputs { local, requests, broker, groups, cluster_id: cluster, view, .. } = inputs;
    let has_quorum = local.is_migrated() && !view.node(local.id).report.condition.lacks_quorum;
    let has_backpressure =
        broker.is_some_and(|broker| Handle::new(Arc::clone(broker)).operator().holds_publishers_back());
    let control = local.control.lock();
    let shards = groups.split_last().map_or(&[][..], |(_, shards)| shards);
    let state = state_name(&control, local.id, local.incarnation(), cluster.is_some());
    let transfer = describe_transfer(shards.iter().filter_map(|shard| shard.incoming_snapshot));
    // A snapshot that does not fit is sent again and again, so its progress would hide the reason.
    let transfer =
        inputs.repair.clone().filter(|why| why != CATCHING_UP).or(transfer).or_else(|| inputs.repair.clone());
    let waiting_for = match state {
        "waiting" => requests.waiting_status(),
        "starting" if transfer.is_none() => inputs.handshake_refusal.clone(),
        _ => None,
    };
    let waiting_for = waiting_for.or_else(|| transfer.clone()).or_else(|| describe_migration_blocker(&control, view));
    let up: BTreeSet<NodeId> = control.nodes().filter(|node| is_up(view, node)).map(Node::id).collect();
    let nodes: Vec<NodeStatus> = control
        .members()
        .map(|node| {
            let replaceable = requests.is_replaceable(node.id());
            let status = node_status(node, local.id, groups, replaceable);
            let up = up.contains(&node.id());
            let drained = status.drained && has_no_clients_left(broker.map(Arc::as_ref), view, node);
            let last_seen = if up { None } else { Some(Time(last_seen(view, node, local.clock.now()))) };
            NodeStatus { up, drained, last_seen, ..status }
        })
        .collect();
    let voters = control.placement().shards.first().map_or(1, Vec::len);
    let up_to_date = up_to_date_nodes(view, &up);
    let lacks_replica = |shard: &&GroupView| {
        shard.members.voters.iter().filter(|id| up_to_date.contains(&NodeId(**id))).count() < voters
    };
    let shards_missing_replicas: Vec<u16> = shards.iter().filter(lacks_replica).map(|shard| shard.id.0).collect();
    // A node that lacks its data also lacks a lease, and may know no leader. The transfer is the cause of both.
    let cannot_acknowledge = cannot_acknowledge_reason(inputs, &control, has_quorum).map(|why| transfer.unwrap_or(why));
    let is_witness = view.node(local.id).report.is_witness;
    let lack_of_room = serving::lack_of_room(view, &control).filter(|_| !is_witness);
    let mut advice = suggested_actions(
        &nodes,
        &impaired_nodes(view, &control, has_quorum),
        cannot_acknowledge.as_deref(),
        shards_missing_replicas.len(),
    );
    advice.extend(witness_advice(&up, &view.witnesses()));
    advice.extend(single_voter_advice(&control));
    advice.extend(lack_of_room.map(|why| format!("this node redirects clients to other nodes: {why}")));
    let backpressure_advice = if local.store.lacks_space() { FULL_DISKS_ADVICE } else { BACKPRESSURE_ADVICE };
    advice.extend(has_backpressure.then(|| backpressure_advice.to_owned()));
    Status {
        cluster: cluster.clone(),
        node: local.id.to_string(),
        name: local.settings.name.to_string(),
        address: local.settings.address.to_string(),
        state,
        waiting_for,
        has_quorum,
        control_leader: groups.last().and_then(|control| control.leader).map(|leader| leader.to_string()),
        replicas: u8::try_from(voters).unwrap_or(u8::MAX),
        shards: local.store.shard_count(),
        protocol: control.protocol(),
        nodes,
        shards_led: shards.iter().filter(|group| group.leader == Some(local.id)).count(),
        shards_without_leader: shards_without_leader(view, shards, inputs.has_leaderless_shard),
        shards_missing_replicas,
        advice,
        behind_entries: groups.iter().map(|group| group.unapplied_entries).sum(),
        forward_waiting_bytes: inputs.forward_waiting_bytes,
        cannot_acknowledge,
        lack_of_room: lack_of_room.or(is_witness.then_some("this node is a witness and accepts no clients")),
    }
}

/// The shards without a working leader. Raft reports the old leader until a new one is elected, even if it is dead or
/// has lost its majority.
fn shards_without_leader(view: &HealthView, shards: &[GroupView], is_sustained: bool) -> Vec<u16> {
    let lacks_leader =
        |shard: &&GroupView| shard.leader.is_none_or(|leader| is_sustained && !view.can_lead(leader, &shard.members));
    shards
        .iter()
        .filter(|shard| shard.incoming_snapshot.is_none())
        .filter(lacks_leader)
        .map(|shard| shard.id.0)
        .collect()
}

/// The nodes in `up` that have current data: they hold a lease and their disks work. If no node has a quorum, only the
/// disks are considered.
fn up_to_date_nodes(view: &HealthView, up: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let with_quorum: BTreeSet<NodeId> =
        up.iter().copied().filter(|id| !view.node(*id).report.condition.lacks_quorum).collect();
    (if with_quorum.is_empty() { up } else { &with_quorum }) - &view.nodes_with_hung_disks()
}

/// What the operator must do if a running node keeps the cluster from migrating its data.
fn describe_migration_blocker(control: &Control, view: &HealthView) -> Option<String> {
    let is_running = |node: &&Node| node.id() != view.own_id && view.node(node.id()).is_reachable;
    let is_old = control.protocol() < OLDEST_SERVED_PROTOCOL;
    let node = control.members_without_next_protocol().find(is_running).filter(|_| is_old)?;
    Some(format!("node {} runs a release before 0.4.0: {OLD_PEER_ADVICE}", node.name()))
}

/// The reason why this node cannot acknowledge messages, if any.
fn cannot_acknowledge_reason(inputs: &StatusInputs<'_>, control: &Control, has_quorum: bool) -> Option<String> {
    const NO_MAJORITY_REASON: &str = "no majority of the nodes is reachable, or no leader is elected yet";
    let view = &inputs.view;
    if let Some(why) = describe_migration_blocker(control, view) {
        return Some(why);
    }
    let Some((barriers, (control_group, shards))) = inputs.barriers.zip(inputs.groups.split_last()) else {
        return Some(NO_MAJORITY_REASON.to_owned());
    };
    if !has_quorum && let Some(denial) = barriers.lease_denial_reason() {
        return Some(denial);
    }
    let why = if !has_quorum && control_group.leader.is_none_or(|leader| !view.node(leader).is_reachable) {
        NO_MAJORITY_REASON
    } else if inputs.has_leaderless_shard {
        "the leader of a shard is down and no other node has taken over yet, or most of its voters are down"
    } else if shards.iter().any(|shard| stall::is_blocked_by_disks(view, &shard.members)) {
        "too many nodes have unresponsive or full disks"
    } else if has_quorum {
        return None;
    } else {
        let others_have_leases = view.reachable_peer_reports().any(|(_, report)| !report.lacks_lease);
        match barriers.stall_reason() {
            Some(StallReason::Submissions) => "its writes are not reaching the shard's leader or voters",
            Some(StallReason::Checkpoints) => "its checkpoints lag behind those of other nodes",
            Some(StallReason::Repair) => "it is repairing its data",
            None if others_have_leases => "its replicas lag behind those of other nodes",
            None => NO_MAJORITY_REASON,
        }
    };
    Some(why.to_owned())
}

/// Whether `node` is running and responds. The control state alone is not enough: it marks an unresponsive node as down
/// only later, and only with a majority.
pub(super) fn is_up(view: &HealthView, node: &Node) -> bool {
    node.incarnation().is_some() && view.node(node.id()).is_reachable
}

/// The time of the last contact with `node`, or else the time of its last recorded change.
fn last_seen(view: &HealthView, node: &Node, now: Wall) -> Wall {
    view.node(node.id()).silence_ms.map_or(node.since(), |silence| Wall(now.0.saturating_sub(silence)))
}

/// Whether a draining node has no clients left.
pub(super) fn has_no_clients_left(broker: Option<&Broker>, view: &HealthView, node: &Node) -> bool {
    match broker.filter(|_| node.id() == view.own_id) {
        Some(broker) => broker.is_emptied(),
        None => node.incarnation().is_none() || view.node(node.id()).report.has_no_clients_left,
    }
}

/// Computes the cluster statistics that are published under `$SYS`.
pub(crate) fn cluster_counts(view: &HealthView, control: &Control, groups: Option<&Groups>) -> ClusterCounts {
    let leads = groups.map_or(0, |groups| groups.shards().filter(|shard| shard.leads()).count());
    let up = control.members().filter(|node| is_up(view, node)).count();
    ClusterCounts { nodes: control.members().count(), up, leads }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_control::ControlOp;

    /// Creates the statuses of `count` nodes that are all up.
    pub(crate) fn node_statuses(count: u64) -> Vec<NodeStatus> {
        formed_control(count).members().map(|node| node_status(node, NodeId(1), &[], false)).collect()
    }

    /// A group with these voters, led by the first.
    pub(crate) fn group_with_voters(id: u16, voters: &[u64]) -> GroupView {
        let members = Members { voters: voters.iter().copied().collect(), ..Members::default() };
        GroupView {
            id: ShardId(id),
            leader: voters.first().copied().map(NodeId),
            committed_voters: members.voters.clone(),
            members,
            unapplied_entries: 0,
            incoming_snapshot: None,
        }
    }

    #[test]
    fn a_node_is_not_drained_until_the_change_of_voters_is_committed() {
        let mut control = formed_control(4);
        apply_control_op(&mut control, ControlOp::NodeDraining { id: NodeId(4), now: Wall(0) });
        let (node, committed) = (control.node(NodeId(4)).expect("a member"), group_with_voters(0, &[1, 2, 3]));
        let changing = GroupView { committed_voters: [1, 2, 3, 4].into(), ..committed.clone() };
        assert_eq!([changing, committed].map(|group| is_drained(node, &[group])), [false, true]);
    }

    #[test]
    fn a_node_is_drained_when_no_group_needs_it() {
        let mut control = formed_control(3);
        let groups = [group_with_voters(0, &[1, 2, 3]), group_with_voters(1, &[2]), group_with_voters(2, &[1])];
        let drained = |control: &Control, id: u64, groups: &[GroupView]| {
            is_drained(control.node(NodeId(id)).expect("the node exists"), groups)
        };
        assert!(!drained(&control, 3, &[]), "it is not even draining");
        apply_control_op(&mut control, ControlOp::NodeDraining { id: NodeId(3), now: Wall(0) });
        assert!(!drained(&control, 3, &groups));
        assert!(drained(&control, 3, &groups[1..]));
        let shown = node_status(control.node(NodeId(2)).expect("the node exists"), NodeId(1), &groups, false);
        assert_eq!((shown.leads, shown.votes, shown.control, shown.up), (1, 2, "follower", true));
        let shown = node_status(control.node(NodeId(1)).expect("the node exists"), NodeId(1), &groups, false);
        assert_eq!((shown.leads, shown.votes, shown.control, shown.this), (1, 1, "leader", true));
        let state =
            |id, incarnation, has_cluster| state_name(&control, NodeId(id), IncarnationId(incarnation), has_cluster);
        assert_eq!((state(3, 3, true), state(3, 4, true)), ("draining", "starting"));
        assert_eq!((state(9, 9, true), state(9, 9, false)), ("starting", "waiting"));
    }
}
