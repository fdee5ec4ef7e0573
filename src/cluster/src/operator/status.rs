//! The cluster as one of its nodes sees it, for operators.

use crate::failure_detector::snapshot;
use crate::health::report::REPORTED_SINCE_PROTOCOL;
use crate::health::serving;
use crate::health::stall::{self, Stall};
use crate::health::view::View;
use crate::member::{Member, RunningCluster};
use crate::raft::Members;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_broker::Handle;
use nightjar_broker::inspect::Time;
use nightjar_broker::{ClusterCounts, ClusterHandle as _};
use nightjar_control::{Control, Node, Stage};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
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
    pub in_touch: bool,
    /// The same as `in_touch`.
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

/// A group as this node sees it.
#[derive(Clone, Debug)]
pub(crate) struct GroupView {
    pub(crate) id: ShardId,
    pub(crate) leader: Option<NodeId>,
    pub(crate) members: Members,
    behind: u64,
}

impl GroupView {
    /// All groups, that of control last.
    pub(crate) fn all(running: &RunningCluster) -> Vec<Self> {
        let of = |group: &std::sync::Arc<crate::raft::Group>| {
            let (_, last, applied) = group.progress();
            let behind = last.saturating_sub(applied);
            Self { id: group.id(), leader: group.leader(), members: group.members(), behind }
        };
        running.groups.all().map(of).collect()
    }

    /// Whether `node` has a say in it.
    pub(crate) fn needs(&self, node: NodeId) -> bool {
        self.leader == Some(node) || self.members.voters.contains(&node.0)
    }
}

pub(crate) fn stage(stage: Stage) -> &'static str {
    match stage {
        Stage::Joining => "joining",
        Stage::Active => "active",
        Stage::Draining => "draining",
        Stage::Gone => "gone",
    }
}

/// Whether `node` has nothing left to give up.
pub(crate) fn is_drained(node: &Node, groups: &[GroupView]) -> bool {
    node.stage() == Stage::Draining && !groups.iter().any(|group| group.needs(node.id()))
}

fn node_status(node: &Node, own: NodeId, groups: &[GroupView], replaceable: bool) -> NodeStatus {
    let id = node.id();
    let (control, shards) = groups.split_last().map_or((None, groups), |(control, shards)| (Some(control), shards));
    let in_control = match control {
        Some(control) if control.leader == Some(id) => "leader",
        Some(control) if control.needs(id) => "voter",
        _ => "follower",
    };
    NodeStatus {
        id: id.to_string(),
        name: node.name().to_string(),
        address: node.address().to_string(),
        clients: node.client_address().map(ToString::to_string),
        this: id == own,
        stage: stage(node.stage()),
        up: node.incarnation().is_some(),
        since: Time(node.since()),
        last_seen: None,
        version: node.version(),
        control: in_control,
        leads: shards.iter().filter(|group| group.leader == Some(id)).count(),
        votes: shards.iter().filter(|of| !of.members.is_joint && of.members.voters.contains(&id.0)).count(),
        drained: is_drained(node, groups),
        replaceable,
    }
}

/// What `incarnation`, the present run of node `own`, does in its cluster.
fn state(control: &Control, own: NodeId, incarnation: IncarnationId, has_cluster: bool) -> &'static str {
    match control.node(own) {
        Some(node) if node.stage() == Stage::Gone || node.incarnation() == Some(incarnation) => stage(node.stage()),
        None if !has_cluster => "waiting",
        _ => "starting",
    }
}

const HELD_BACK: &str = "this node is applying backpressure to publishers because its store or another node \
     cannot keep up: check the sync latency (nightjar ctl status --figures)";

/// How a node is impaired whose process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Impairment {
    /// This node does not reach it, and others do.
    Unreached,
    /// It reports that it does not reach a node which this one reaches.
    MissesOthers,
    DiskHangs,
    /// It has no quorum, and this node has one.
    Lags,
    /// The same, and it reports that its submissions or its checkpoints are late.
    IsStalled,
}

/// What an operator can do: one sentence for each thing, the most urgent first. `impaired` is by the ids of nodes.
fn advice(
    nodes: &[NodeStatus],
    impaired: &BTreeMap<String, Impairment>,
    cannot_acknowledge: Option<&str>,
    shards_missing_replicas: usize,
) -> Vec<String> {
    // Commands accept a name only if it is unique.
    let argument = |node: &NodeStatus| {
        let is_unique = nodes.iter().filter(|other| other.name == node.name).count() == 1;
        if is_unique && !node.name.contains(' ') { node.name.clone() } else { node.id.clone() }
    };
    let mut advice = Vec::new();
    let down: Vec<&NodeStatus> = nodes.iter().filter(|node| !node.up && !impaired.contains_key(&node.id)).collect();
    let are_all_well = down.is_empty() && impaired.values().all(|impairment| *impairment == Impairment::Lags);
    let is_copying = cannot_acknowledge.is_none() && shards_missing_replicas > 0 && are_all_well;
    if let Some(why) = cannot_acknowledge {
        advice.push(format!("this node cannot acknowledge messages: {why}"));
    }
    for (name, impairment) in nodes.iter().filter_map(|node| Some((&node.name, impaired.get(&node.id)?))) {
        advice.push(match impairment {
            Impairment::Unreached => {
                format!("{name} is running, but this node cannot reach it: check the network between them")
            }
            Impairment::MissesOthers => {
                format!("{name} has no link to a node that this node can reach: check its network")
            }
            Impairment::DiskHangs => format!("the disk of {name} is unresponsive or full: check that host"),
            Impairment::IsStalled => {
                format!("{name} cannot acknowledge messages because its writes are delayed: check that node's status")
            }
            Impairment::Lags => format!(
                "{name} is behind: it cannot serve clients or become a voter until it catches up; if \
                 this continues, check its disk and network"
            ),
        });
    }
    // A replacement is a membership change, which needs a majority.
    let can_replace = nodes.iter().filter(|node| node.up).count() * 2 > nodes.len();
    for (name, id) in down.into_iter().map(|node| (&node.name, argument(node))) {
        advice.push(if can_replace {
            format!("{name} is down: start it, or replace it if permanently lost (nightjar ctl cluster replace {id})")
        } else {
            format!(
                "{name} is down: start it, or repair the network; if most nodes are permanently lost, \
                 use `nightjar store recover` (see docs/cluster.md)"
            )
        });
    }
    if is_copying {
        advice.push("replicas are being copied: wait before you stop a node".to_owned());
    }
    for (name, id) in nodes.iter().filter(|node| node.drained && node.up).map(|node| (&node.name, argument(node))) {
        advice.push(format!(
            "{name} is drained: remove it (nightjar ctl cluster leave {id}), or cancel the drain \
             (nightjar ctl cluster resume {id})"
        ));
    }
    advice
}

/// What an operator has to know if drained nodes leave too few for three voters.
fn single_voter_advice(control: &Control) -> Option<String> {
    let count = |stage: Stage| control.members().filter(|node| node.stage() == stage).count();
    let (active, replicas) = (count(Stage::Active), control.settings()?.replicas);
    (replicas >= 3 && active < 3 && active + count(Stage::Draining) >= 3).then(|| {
        "with fewer than three active nodes, each shard has one voter, so acknowledged messages \
         may be on only one disk: add a node, or cancel the drain (nightjar ctl cluster resume)"
            .to_owned()
    })
}

/// A warning if the running nodes are witnesses and at most one server.
fn witness_advice(up: &BTreeSet<NodeId>, witnesses: &BTreeSet<NodeId>) -> Option<String> {
    let advice = match (up.difference(witnesses).count(), up.len()) {
        (0, 1..) => "no server is up, and a witness accepts no clients: start a server",
        (1, 2..) => {
            "only one server is up beside the witness, so clients cannot fail over: start or add another server"
        }
        _ => return None,
    };
    Some(advice.to_owned())
}

impl Status {
    /// Why clients are not to be sent to this node, if they are not.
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

    /// The same, or why they are better sent to others.
    #[must_use]
    pub fn unready_or_short(&self) -> Option<String> {
        self.unready().or_else(|| self.lack_of_room.map(str::to_owned))
    }

    /// Nodes that are there.
    #[must_use]
    pub fn nodes_up(&self) -> usize {
        self.nodes.iter().filter(|node| node.up).count()
    }
}

/// See [`Member::status`].
pub(crate) fn current(member: &Member) -> Status {
    let groups = member.running.get().map(GroupView::all).unwrap_or_default();
    let cluster = member.identity.lock().as_ref().map(crate::bootstrap::identity::ClusterIdentity::name);
    let (view, forward_waiting_bytes) = (snapshot::view(member), member.forwarding.waiting_bytes());
    let in_touch = !view.node(member.node).report.condition.lacks_quorum;
    let is_held_back = member.broker().is_some_and(|broker| Handle::new(Arc::clone(broker)).holds_publishers_back());
    let control = member.control.lock();
    let shards = groups.split_last().map_or(&[][..], |(_, shards)| shards);
    let state = state(&control, member.node, member.incarnation(), cluster.is_some());
    let waiting_for = match state {
        "waiting" => member.operator_requests.waiting_for(),
        "starting" => {
            control.settings().and_then(|_| control.admits(member.settings.protocol).err()).map(|why| why.to_string())
        }
        _ => None,
    };
    let up: BTreeSet<NodeId> = control.nodes().filter(|node| is_up(&view, node)).map(Node::id).collect();
    let nodes: Vec<NodeStatus> = control
        .members()
        .map(|node| {
            let replaceable = member.operator_requests.is_replaceable(node.id());
            let status = node_status(node, member.node, &groups, replaceable);
            let (up, drained) = (up.contains(&node.id()), status.drained && is_emptied(member, &view, node));
            let last_seen = if up { None } else { Some(Time(last_seen(&view, node, member.clock.now()))) };
            NodeStatus { up, drained, last_seen, ..status }
        })
        .collect();
    let voters = control.placement().shards.first().map_or(1, Vec::len);
    let following = following_nodes(&view, &up);
    let lacks_replica =
        |of: &&GroupView| of.members.voters.iter().filter(|id| following.contains(&NodeId(**id))).count() < voters;
    let shards_missing_replicas: Vec<u16> = shards.iter().filter(lacks_replica).map(|of| of.id.0).collect();
    let cannot_acknowledge = obstacle(member, &view, &control, in_touch);
    let is_witness = member.options().is_witness;
    let lack_of_room = serving::lack_of_room(&view, &control).filter(|_| !is_witness);
    let mut advice = advice(
        &nodes,
        &impaired_nodes(&view, &control, in_touch),
        cannot_acknowledge.as_deref(),
        shards_missing_replicas.len(),
    );
    advice.extend(witness_advice(&up, &view.witnesses()));
    advice.extend(single_voter_advice(&control));
    advice.extend(lack_of_room.map(|why| format!("this node redirects clients to other nodes: {why}")));
    advice.extend(is_held_back.then(|| HELD_BACK.to_owned()));
    Status {
        cluster,
        node: member.node.to_string(),
        name: member.settings.name.to_string(),
        address: member.settings.address.to_string(),
        state,
        waiting_for,
        in_touch,
        has_quorum: in_touch,
        control_leader: groups.last().and_then(|control| control.leader).map(|leader| leader.to_string()),
        replicas: u8::try_from(voters).unwrap_or(u8::MAX),
        shards: member.store.shard_count(),
        protocol: control.protocol(),
        nodes,
        shards_led: shards.iter().filter(|group| group.leader == Some(member.node)).count(),
        shards_without_leader: shards_without_leader(member, &view, shards),
        shards_missing_replicas,
        advice,
        behind_entries: groups.iter().map(|group| group.behind).sum(),
        forward_waiting_bytes,
        cannot_acknowledge,
        lack_of_room: lack_of_room.or(is_witness.then_some("this node is a witness and accepts no clients")),
    }
}

/// Raft names a leader until another one is elected, even if it is dead or has lost its voters.
fn shards_without_leader(member: &Member, view: &View, shards: &[GroupView]) -> Vec<u16> {
    let has_lasted = member.failure_detector.has_leaderless_shard(member.clock.tick());
    let lacks_leader =
        |shard: &&GroupView| shard.leader.is_none_or(|leader| has_lasted && !view.can_lead(leader, &shard.members));
    shards.iter().filter(lacks_leader).map(|shard| shard.id.0).collect()
}

/// The nodes among `up` that have the data: they neither get a snapshot nor lag, and their disks work. If no node has a quorum, the
/// lack of it says nothing about that.
fn following_nodes(view: &View, up: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let with_quorum: BTreeSet<NodeId> =
        up.iter().copied().filter(|id| !view.node(*id).report.condition.lacks_quorum).collect();
    (if with_quorum.is_empty() { up } else { &with_quorum }) - &view.hung_nodes()
}

fn impaired_nodes(view: &View, control: &Control, has_quorum: bool) -> BTreeMap<String, Impairment> {
    let impairment = |id: NodeId| match view.node(id).condition() {
        None => view.reports().any(|(other, _)| !view.suspects(other, id)).then_some(Impairment::Unreached),
        Some(_) if view.node(id).has_hung_disk() => Some(Impairment::DiskHangs),
        Some(_) if view.missed_by(id).any(|other| !view.suspects(view.own, other)) => Some(Impairment::MissesOthers),
        Some(condition) if !has_quorum || !condition.lacks_quorum => None,
        Some(condition) if condition.is_late() || condition.checkpoints_lag => Some(Impairment::IsStalled),
        Some(_) => Some(Impairment::Lags),
    };
    control.members().filter_map(|node| Some((node.id().to_string(), impairment(node.id())?))).collect()
}

/// Why this node cannot acknowledge.
fn obstacle(member: &Member, view: &View, control: &Control, has_quorum: bool) -> Option<String> {
    const NO_MAJORITY: &str = "no majority of the nodes is reachable, or no leader is elected yet";
    let Some(running) = member.running.get() else { return Some(NO_MAJORITY.to_owned()) };
    if !has_quorum && let Some(denial) = running.barriers.denial() {
        return Some(denial);
    }
    let why = if !has_quorum && running.groups.control().leader().is_none_or(|leader| !view.node(leader).is_reached) {
        NO_MAJORITY
    } else if member.failure_detector.has_leaderless_shard(member.clock.tick()) {
        "the leader of a shard is down and no other node has taken over yet, or most of its voters are down"
    } else if running.groups.shards().any(|shard| stall::is_blocked_by_disks(view, &shard.members())) {
        "too many nodes have unresponsive or full disks"
    } else if has_quorum {
        return None;
    } else {
        let others_have_leases = view.reports().any(|(_, report)| !report.lacks_lease);
        match running.barriers.stall() {
            Some(Stall::Submissions) => "its writes are not reaching the shard's leader or voters",
            Some(Stall::Checkpoints) => "its checkpoints lag behind those of other nodes",
            None if control.protocol() >= REPORTED_SINCE_PROTOCOL && others_have_leases => {
                "its replicas lag behind those of other nodes"
            }
            None => NO_MAJORITY,
        }
    };
    Some(why.to_owned())
}

/// Whether a node runs. The cluster records a silent node as down only later, and only with a majority.
pub(super) fn is_up(view: &View, node: &Node) -> bool {
    node.incarnation().is_some() && view.node(node.id()).is_reached
}

/// When this node, or else the cluster, last heard from another one.
fn last_seen(view: &View, node: &Node, now: Wall) -> Wall {
    view.node(node.id()).silence_ms.map_or(node.since(), |silence| Wall(now.0.saturating_sub(silence)))
}

/// Whether a draining node has no client left. Older versions do not report that.
fn is_emptied(member: &Member, view: &View, node: &Node) -> bool {
    match member.broker().filter(|_| node.id() == member.node) {
        Some(broker) => broker.is_emptied(),
        None => node.version() < 2 || node.incarnation().is_none() || view.node(node.id()).report.is_emptied,
    }
}

/// Statistics for `$SYS`.
pub(crate) fn counts(member: &Member) -> ClusterCounts {
    let leads = member.running.get().map_or(0, |running| running.groups.shards().filter(|shard| shard.leads()).count());
    let (view, control) = (snapshot::view(member), member.control.lock());
    let up = control.members().filter(|node| is_up(&view, node)).count();
    ClusterCounts { nodes: control.members().count(), up, leads }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use nightjar_control::{ControlOp, NodeRegistration, Settings};

    /// Nodes 1 to `count`, all active, each `n1` at `n1:1` and so on.
    pub(crate) fn formed(count: u64) -> Control {
        let start = |id: u64| NodeRegistration {
            id: NodeId(id),
            incarnation: IncarnationId(id),
            name: format!("n{id}").into(),
            address: format!("n{id}:1").into(),
            client_address: None,
            version: crate::PROTOCOL,
        };
        let mut control = Control::new(2);
        let settings = Settings { cluster: 1, shards: 2, replicas: 3 };
        let members = (1..=count).map(start).collect();
        apply(&mut control, ControlOp::Form { settings, protocol: crate::PROTOCOL, members, now: Wall(0) });
        control
    }

    /// The status of these nodes, all up.
    pub(crate) fn node_statuses(count: u64) -> Vec<NodeStatus> {
        formed(count).members().map(|node| node_status(node, NodeId(1), &[], false)).collect()
    }

    pub(crate) fn apply(control: &mut Control, op: ControlOp) {
        let index = control.applied() + 1;
        control.apply(index, op, &mut Vec::new());
    }

    /// A group with these voters, led by the first.
    pub(crate) fn group(id: u16, voters: &[u64]) -> GroupView {
        let members = Members { voters: voters.iter().copied().collect(), ..Members::default() };
        GroupView { id: ShardId(id), leader: voters.first().copied().map(NodeId), members, behind: 0 }
    }

    #[test]
    fn a_node_is_drained_when_no_group_needs_it() {
        let mut control = formed(3);
        let groups = [group(0, &[1, 2, 3]), group(1, &[2]), group(2, &[1])];
        let drained = |control: &Control, id: u64, groups: &[GroupView]| {
            is_drained(control.node(NodeId(id)).expect("it is there"), groups)
        };
        assert!(!drained(&control, 3, &[]), "it is not even draining");
        apply(&mut control, ControlOp::NodeDraining { id: NodeId(3), now: Wall(0) });
        assert!(!drained(&control, 3, &groups));
        assert!(drained(&control, 3, &groups[1..]));
        let shown = node_status(control.node(NodeId(2)).expect("it is there"), NodeId(1), &groups, false);
        assert_eq!((shown.leads, shown.votes, shown.control, shown.up), (1, 2, "follower", true));
        let shown = node_status(control.node(NodeId(1)).expect("it is there"), NodeId(1), &groups, false);
        assert_eq!((shown.leads, shown.votes, shown.control, shown.this), (1, 1, "leader", true));
        let state = |id, incarnation, has_cluster| state(&control, NodeId(id), IncarnationId(incarnation), has_cluster);
        assert_eq!((state(3, 3, true), state(3, 4, true)), ("draining", "starting"));
        assert_eq!((state(9, 9, true), state(9, 9, false)), ("starting", "waiting"));
    }

    #[test]
    fn a_drain_that_leaves_one_voter_is_told() {
        for (nodes, is_told) in [(2, false), (3, true), (4, false)] {
            let mut control = formed(nodes);
            assert_eq!(single_voter_advice(&control), None);
            let voters = control.plan_with_witnesses(&[].into(), &[].into()).shards[0].len();
            apply(&mut control, ControlOp::NodeDraining { id: NodeId(1), now: Wall(0) });
            assert_eq!(voters > 1 && control.plan_with_witnesses(&[].into(), &[].into()).shards[0].len() == 1, is_told);
            assert_eq!(single_voter_advice(&control).is_some(), is_told, "of {nodes}");
        }
    }

    #[test]
    fn replacement_is_advised_only_while_a_majority_is_up() {
        for (count, down, is_advised) in [(3, 1, true), (3, 2, false), (4, 2, false), (5, 2, true), (5, 3, false)] {
            let mut nodes = node_statuses(count);
            for node in &mut nodes[1..=down] {
                node.up = false;
            }
            let given = advice(&nodes, &BTreeMap::new(), None, 0);
            assert_eq!(given.len(), down, "{given:?}");
            for line in given {
                assert!(line.contains("is down: start it"), "{line}");
                assert_eq!(line.contains("cluster replace"), is_advised, "{down} of {count} down: {line}");
            }
        }
    }

    #[test]
    fn advice_names_the_node_and_the_command() {
        let mut nodes = node_statuses(3);
        let advice = |nodes: &[NodeStatus], why, missing| advice(nodes, &BTreeMap::new(), why, missing);
        assert!(advice(&nodes, None, 0).is_empty());
        assert!(advice(&nodes, None, 2)[0].contains("being copied"));
        nodes[1].up = false;
        let given = advice(&nodes, Some("it reaches no majority"), 2);
        assert!(given.len() == 2 && given[0].contains("majority"), "{given:?}");
        assert!(given[1].starts_with("n2 is down") && given[1].contains("replace n2"), "{given:?}");
        (nodes[1].up, nodes[2].drained) = (true, true);
        assert!(advice(&nodes, None, 0)[0].starts_with("n3 is drained"));
        assert!(advice(&nodes, None, 1)[0].contains("being copied"));
    }
}
