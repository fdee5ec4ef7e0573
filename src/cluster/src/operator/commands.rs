//! The commands of operators. They are committed by the control group, which may have changed in between, so their effect is
//! checked afterwards.
//!
//! ```text
//! drain ─► active becomes draining: votes and leaderships move ─► leave ─► removed
//!              ◄──────────── resume ──────────┘
//! replace ─► a node that is down is removed, and another one has its votes
//! ```

use crate::bootstrap::rejoin;
use crate::control_group;
use crate::failure_detector::snapshot;
use crate::health::timeouts::{ATTEMPT_TIMEOUT, COMMIT_TIMEOUT, OPERATION_TIMEOUT, RETRY_INTERVAL};
use crate::health::view::View;
use crate::member::{Member, RunningCluster};
use crate::operator::replicas;
use crate::operator::status::{GroupView, Status, is_drained, stage};
use crate::reconcile::node_down;
use crate::settings::InitialMembers;
use nightjar_base::{NodeId, Tick, millis};
use nightjar_control::{Control, ControlOp, Node, Stage};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// A command of an operator. Nodes are given by id, name or address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Joins the cluster of the node at `host:port`. For a node that waits for an operator.
    Join(String),
    /// Forms a cluster with this node alone. For a node that waits for an operator.
    Form,
    /// Moves the clients, votes and leaderships of a node to the others.
    Drain(String),
    /// Ends the draining of a node.
    Resume(String),
    /// Removes a node that is drained or down.
    Leave(String),
    /// Removes a node that is down, and gives its votes to another one.
    Replace {
        /// The node that is down.
        old: String,
        /// The node that replaces it. Without one, it is a new node that joins with the same address.
        new: Option<String>,
    },
    /// Sets how many nodes vote on each shard.
    Replicas(u8),
}

/// The reason why a command failed. It has changed nothing, except where a variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The node belongs to no cluster yet.
    #[error("this node is not in a cluster yet: for manual setup, run `nightjar ctl cluster join` or `form`")]
    NotFormed,
    /// The node belongs to a cluster already.
    #[error("this node already belongs to cluster {0}")]
    Belongs(String),
    /// The configuration names the first members.
    #[error("this node finds its cluster through its configuration (cluster.nodes or cluster.dns)")]
    Configured,
    /// The text is not an address.
    #[error("{0:?}: expected a host and a port, such as 10.0.0.1:7883")]
    Address(String),
    /// The cluster has refused this node, which continues to ask.
    #[error("{0}; this node will keep retrying")]
    NotLetIn(String),
    /// No member answers at the address. The node continues to ask.
    #[error("{0} does not respond as a cluster node; this node will keep retrying")]
    Silent(String),
    /// There is no such node.
    #[error("no node has the id, name or address {0:?}")]
    Unknown(String),
    /// The name belongs to several nodes.
    #[error("several nodes have the name {0:?}: specify an ID or address")]
    Ambiguous(String),
    /// The node was removed before.
    #[error("node {0} has left the cluster or was replaced")]
    Gone(NodeId),
    /// The node is at the wrong stage.
    #[error("node {0} is {1}")]
    Stage(NodeId, &'static str),
    /// The node must be up.
    #[error("node {0} is down: start it first")]
    Down(NodeId),
    /// The node must be down.
    #[error("node {0} is up and cannot be replaced: use `drain` and `leave` to remove a running node")]
    Up(NodeId),
    /// No other node can take over.
    #[error("node {0} is the last active node that is up and accepts clients")]
    Last(NodeId),
    /// The node still has votes or leaderships.
    #[error("node {0} is not drained: {1}")]
    NotDrained(NodeId, String),
    /// Too many other nodes are down.
    #[error("without node {0}, group {1} would have no majority: start the other nodes first")]
    Majority(NodeId, u16),
    /// Both nodes are the same.
    #[error("node {0} cannot replace itself")]
    Itself(NodeId),
    /// No shard can have so many voters.
    #[error("expected 1 to 7 voters per shard, found {0}")]
    Replicas(u8),
    /// The cluster did not commit it in time. It may still do so.
    #[error(
        "no majority of the nodes confirmed the change; if they failed during this command, it may still take effect: \
         see `nightjar ctl cluster status`"
    )]
    NoAgreement,
    /// Another change was committed first.
    #[error("the command was not applied because of a concurrent change: see `nightjar ctl cluster status`")]
    Overtaken,
}

/// The requests of operators to this node since its start.
#[derive(Debug, Default)]
pub(crate) struct OperatorRequests(Mutex<PendingRequests>);

#[derive(Debug, Default)]
struct PendingRequests {
    bootstrap: Option<BootstrapRequest>,
    waiting_for: Option<String>,
    /// The reason of the last refusal.
    refused: Option<String>,
    /// The nodes that a new node with the same address may replace.
    replaceable: BTreeSet<NodeId>,
    /// When a node with another number of shards last asked to join, its address, and that number.
    other_shards: Option<(Tick, String, u16)>,
}

#[derive(Clone, Debug)]
enum BootstrapRequest {
    Join(String),
    Form,
}

impl OperatorRequests {
    /// For a node without configured members: the addresses to ask, and the number of first members.
    pub(crate) fn first_members(&self) -> (Vec<String>, usize) {
        match &self.0.lock().bootstrap {
            None => (Vec::new(), 0),
            Some(BootstrapRequest::Join(address)) => (vec![address.clone()], 0),
            Some(BootstrapRequest::Form) => (Vec::new(), 1),
        }
    }

    /// The reason why such a node waits.
    pub(crate) fn waiting_reason(&self) -> String {
        match &self.0.lock().bootstrap {
            Some(BootstrapRequest::Join(address)) => format!("waiting for {address} to respond as a cluster node"),
            _ => "waiting to be told which cluster to join (nightjar ctl cluster join, or form)".to_owned(),
        }
    }

    pub(crate) fn record_waiting(&self, what: &str) {
        self.0.lock().waiting_for = Some(what.to_owned());
    }

    pub(crate) fn record_refused(&self, why: &str) {
        self.0.lock().refused = Some(why.to_owned());
    }

    pub(crate) fn record_other_shards(&self, now: Tick, address: String, shards: u16) {
        self.0.lock().other_shards = Some((now, address, shards));
    }

    pub(crate) fn waiting_for(&self) -> Option<String> {
        self.0.lock().waiting_for.clone()
    }

    /// Whether a new node may replace `node`.
    pub(crate) fn is_replaceable(&self, node: NodeId) -> bool {
        self.0.lock().replaceable.contains(&node)
    }

    pub(crate) fn record_replaced(&self, node: NodeId) {
        self.0.lock().replaceable.remove(&node);
    }
}

/// Whether `text` is a host and a port.
fn is_address(text: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':').is_some_and(|(host, of)| !host.is_empty() && !host.contains(char::is_whitespace) && port(of))
}

/// The node with this id, name or address; of the address the host is enough.
fn find<'a>(control: &'a Control, text: &str) -> Result<&'a Node, CommandError> {
    let by_id = control.nodes().find(|node| node.id().to_string() == text);
    if let Some(node) = by_id {
        return if node.stage() == Stage::Gone { Err(CommandError::Gone(node.id())) } else { Ok(node) };
    }
    let is_host = |address: &str| address.rsplit_once(':').is_some_and(|(host, _)| host == text);
    let matches = |node: &&Node| [node.name(), node.address()].iter().any(|known| ***known == *text || is_host(known));
    let mut all = control.members().filter(matches);
    match (all.next(), all.next()) {
        (Some(node), None) => Ok(node),
        (Some(_), Some(_)) => Err(CommandError::Ambiguous(text.to_owned())),
        _ => Err(CommandError::Unknown(text.to_owned())),
    }
}

/// Checks that a node other than `id` accepts clients.
fn check_not_last(control: &Control, view: &View, id: NodeId) -> Result<(), CommandError> {
    let has_other = control.members().any(|other| other.id() != id && view.accepts_clients(other));
    if has_other { Ok(()) } else { Err(CommandError::Last(id)) }
}

/// Checks whether `node` can be drained.
fn may_drain(control: &Control, view: &View, node: &Node) -> Result<(), CommandError> {
    if node.stage() == Stage::Joining {
        return Err(CommandError::Stage(node.id(), stage(node.stage())));
    }
    check_not_last(control, view, node.id())
}

/// Checks whether `node` can be removed.
fn may_leave(control: &Control, view: &View, node: &Node, groups: &[GroupView]) -> Result<(), CommandError> {
    let id = node.id();
    check_not_last(control, view, id)?;
    if node.incarnation().is_some() && !is_drained(node, groups) {
        let needing = groups.iter().filter(|group| group.needs(id)).count();
        let why = match node.stage() {
            Stage::Draining => format!("it is still a leader or voter in {needing} of the Raft groups"),
            _ => format!("run `nightjar ctl cluster drain {id}` first"),
        };
        return Err(CommandError::NotDrained(id, why));
    }
    let is_up = |voter: &&u64| {
        **voter != id.0
            && !view.suspects(view.own, NodeId(**voter))
            && control.node(NodeId(**voter)).is_some_and(|of| of.incarnation().is_some())
    };
    for group in groups.iter().filter(|group| group.members.voters.contains(&id.0)) {
        let voters = &group.members.voters;
        if voters.iter().filter(is_up).count() * 2 <= voters.len() {
            return Err(CommandError::Majority(id, group.id.0));
        }
    }
    Ok(())
}

/// Checks whether `old` can be replaced, by `new` if that is given.
fn may_replace(old: &Node, new: Option<&Node>) -> Result<(), CommandError> {
    if old.incarnation().is_some() {
        return Err(CommandError::Up(old.id()));
    }
    match new {
        Some(new) if new.id() == old.id() => Err(CommandError::Itself(old.id())),
        Some(new) if new.incarnation().is_none() => Err(CommandError::Down(new.id())),
        Some(new) if new.stage() == Stage::Draining => Err(CommandError::Stage(new.id(), stage(new.stage()))),
        _ => Ok(()),
    }
}

/// See [`Member::refused_for_shards`].
pub(crate) fn refused_for_shards(member: &Member) -> Option<(String, u16)> {
    /// Far longer than such a node pauses.
    const REMEMBERED_MS: u64 = 15_000;
    let (at, address, shards) = member.operator_requests.0.lock().other_shards.clone()?;
    (member.clock.tick().since(at) < REMEMBERED_MS).then_some((address, shards))
}

/// See [`Member::command`].
pub(crate) async fn execute(member: &Member, command: ClusterCommand) -> Result<Status, CommandError> {
    match command {
        ClusterCommand::Join(address) => join(member, address).await?,
        ClusterCommand::Form => form(member).await?,
        ClusterCommand::Drain(node) => drain(member, &node).await?,
        ClusterCommand::Resume(node) => resume(member, &node).await?,
        ClusterCommand::Leave(node) => leave(member, &node).await?,
        ClusterCommand::Replace { old, new } => replace(member, &old, new.as_deref()).await?,
        ClusterCommand::Replicas(replicas) => replicas::set_replicas(member, replicas).await?,
    }
    Ok(member.status())
}

pub(crate) fn running_cluster(member: &Member) -> Result<&RunningCluster, CommandError> {
    let running = member.running.get().ok_or(CommandError::NotFormed)?;
    if member.control.lock().settings().is_some() { Ok(running) } else { Err(CommandError::NotFormed) }
}

/// Commits an operator's change within a timeout.
pub(crate) async fn commit(member: &Member, op: &ControlOp) -> Result<(), CommandError> {
    let running = running_cluster(member)?;
    // A leader without a majority would keep the change in its log, and apply it whenever the other nodes return.
    let majority_answers = async { while !running.barriers.read_barrier(running.groups.control().id()).await {} };
    let is_committed = async {
        task::timeout(COMMIT_TIMEOUT, majority_answers).await.is_ok() && control_group::commit(member, op).await
    };
    if task::timeout(OPERATION_TIMEOUT, is_committed).await == Ok(true) {
        Ok(())
    } else {
        Err(CommandError::NoAgreement)
    }
}

/// Commits `op`. `done` checks in the control state whether it had the wanted effect.
pub(super) async fn commit_until(
    member: &Member,
    op: &ControlOp,
    done: impl Fn(&Control) -> bool,
) -> Result<(), CommandError> {
    commit(member, op).await?;
    if done(&member.control.lock()) { Ok(()) } else { Err(CommandError::Overtaken) }
}

/// Sets how this node is to find its cluster.
fn set_bootstrap_request(member: &Member, first: BootstrapRequest) -> Result<(), CommandError> {
    if let Some(identity) = &*member.identity.lock() {
        return Err(CommandError::Belongs(identity.name()));
    }
    if member.settings.initial_members != InitialMembers::ByOperator {
        return Err(CommandError::Configured);
    }
    let mut requests = member.operator_requests.0.lock();
    (requests.bootstrap, requests.refused) = (Some(first), None);
    Ok(())
}

async fn join(member: &Member, address: String) -> Result<(), CommandError> {
    if !is_address(&address) {
        return Err(CommandError::Address(address));
    }
    set_bootstrap_request(member, BootstrapRequest::Join(address.clone()))?;
    let begin = member.clock.tick();
    while member.clock.tick().since(begin) < millis(OPERATION_TIMEOUT) {
        if member.identity.lock().is_some() {
            return Ok(());
        }
        let refused = member.operator_requests.0.lock().refused.clone();
        if let Some(why) = refused {
            return Err(CommandError::NotLetIn(why));
        }
        task::sleep(RETRY_INTERVAL).await;
    }
    Err(CommandError::Silent(address))
}

async fn form(member: &Member) -> Result<(), CommandError> {
    if let Ok(Some(former)) = rejoin::former_identity(&member.settings.folder) {
        return Err(CommandError::Belongs(former.name()));
    }
    set_bootstrap_request(member, BootstrapRequest::Form)?;
    let begin = member.clock.tick();
    while member.clock.tick().since(begin) < millis(OPERATION_TIMEOUT) {
        if member.control.lock().settings().is_some() {
            return Ok(());
        }
        task::sleep(RETRY_INTERVAL).await;
    }
    Err(CommandError::NoAgreement)
}

async fn drain(member: &Member, node: &str) -> Result<(), CommandError> {
    running_cluster(member)?;
    let view = snapshot::view(member);
    let id = {
        let control = member.control.lock();
        let node = find(&control, node)?;
        may_drain(&control, &view, node)?;
        node.id()
    };
    let op = ControlOp::NodeDraining { id, now: member.clock.now() };
    commit_until(member, &op, |control| control.node(id).is_some_and(|node| node.stage() == Stage::Draining)).await
}

async fn resume(member: &Member, node: &str) -> Result<(), CommandError> {
    running_cluster(member)?;
    let (id, incarnation) = {
        let control = member.control.lock();
        let node = find(&control, node)?;
        if node.stage() == Stage::Joining {
            return Err(CommandError::Stage(node.id(), stage(node.stage())));
        }
        (node.id(), node.incarnation().ok_or(CommandError::Down(node.id()))?)
    };
    let op = ControlOp::NodeResumed { id, incarnation, now: member.clock.now() };
    commit_until(member, &op, |control| control.node(id).is_some_and(|node| node.stage() == Stage::Active)).await
}

async fn leave(member: &Member, node: &str) -> Result<(), CommandError> {
    let running = running_cluster(member)?;
    mark_down_if_silent(member, node).await?;
    let (groups, view) = (GroupView::all(running), snapshot::view(member));
    let id = {
        let control = member.control.lock();
        let node = find(&control, node)?;
        may_leave(&control, &view, node, &groups)?;
        node.id()
    };
    if member.status().nodes.iter().any(|node| node.id == id.to_string() && node.up && !node.drained) {
        return Err(CommandError::NotDrained(id, "it still has clients".to_owned()));
    }
    let op = ControlOp::NodeLeft { id, now: member.clock.now() };
    commit_until(member, &op, |control| control.node(id).is_some_and(|node| node.stage() == Stage::Gone)).await
}

async fn replace(member: &Member, old: &str, new: Option<&str>) -> Result<(), CommandError> {
    running_cluster(member)?;
    mark_down_if_silent(member, old).await?;
    let (old, new) = {
        let control = member.control.lock();
        let old = find(&control, old)?;
        let new = new.map(|new| find(&control, new)).transpose()?;
        may_replace(old, new)?;
        (old.id(), new.map(Node::id))
    };
    match new {
        Some(new) => take_slots(member, old, new).await,
        None => {
            member.operator_requests.0.lock().replaceable.insert(old);
            Ok(())
        }
    }
}

/// Has `node` marked as down without the grace period, if it is silent. The status already shows it as down.
async fn mark_down_if_silent(member: &Member, node: &str) -> Result<(), CommandError> {
    let (id, incarnation) = find(&member.control.lock(), node).map(|node| (node.id(), node.incarnation()))?;
    if let Some(incarnation) = incarnation.filter(|_| !snapshot::view(member).node(id).is_reached) {
        // If other nodes still reach it, the caller finds it up.
        let _ = task::timeout(ATTEMPT_TIMEOUT, node_down::wait_until_down(member, incarnation)).await;
    }
    Ok(())
}

/// Replaces `old` by `new`, which votes only after it has caught up; see [`reconcile`](crate::reconcile).
pub(crate) async fn take_slots(member: &Member, old: NodeId, new: NodeId) -> Result<(), CommandError> {
    let op = ControlOp::NodeReplaced { old, new, now: member.clock.now() };
    commit_until(member, &op, |control| control.node(old).is_some_and(|node| node.stage() == Stage::Gone)).await?;
    member.operator_requests.record_replaced(old);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::status::tests::{apply, formed, group};
    use nightjar_base::{IncarnationId, Wall};

    fn down(control: &mut Control, id: u64) {
        apply(control, ControlOp::NodeDown { id: NodeId(id), incarnation: IncarnationId(id), now: Wall(0) });
    }

    fn node<'a>(control: &'a Control, name: &str) -> &'a Node {
        find(control, name).expect("it is there")
    }

    fn may_leave(control: &Control, node: &Node, groups: &[GroupView]) -> Result<(), CommandError> {
        super::may_leave(control, &View::new(NodeId(1), [].into()), node, groups)
    }

    fn may_drain(control: &Control, node: &Node) -> Result<(), CommandError> {
        super::may_drain(control, &View::new(NodeId(1), [].into()), node)
    }

    #[test]
    fn a_witness_cannot_take_over_from_the_last_server() {
        let (control, mut view) = (formed(2), View::new(NodeId(1), [].into()));
        view.node_mut(NodeId(2)).report.is_witness = true;
        assert_eq!(super::may_drain(&control, &view, node(&control, "n1")), Err(CommandError::Last(NodeId(1))));
        assert_eq!(super::may_drain(&control, &view, node(&control, "n2")), Ok(()));
    }

    #[test]
    fn nodes_are_found_by_id_name_or_address() {
        let mut control = formed(3);
        for text in ["n2", "n2:1", &NodeId(2).to_string()] {
            assert_eq!(node(&control, text).id(), NodeId(2));
        }
        assert_eq!(find(&control, "n9"), Err(CommandError::Unknown("n9".to_owned())));
        apply(&mut control, ControlOp::NodeLeft { id: NodeId(2), now: Wall(0) });
        assert_eq!(find(&control, "n2"), Err(CommandError::Unknown("n2".to_owned())));
        assert_eq!(find(&control, &NodeId(2).to_string()), Err(CommandError::Gone(NodeId(2))));
    }

    #[test]
    fn the_host_of_an_address_is_enough() {
        let mut control = Control::new(1);
        let start = |id: u64| nightjar_control::NodeRegistration {
            id: NodeId(id),
            incarnation: IncarnationId(id),
            name: format!("node{id}:7883").into(),
            address: format!("node{id}:7883").into(),
            client_address: None,
            version: 1,
        };
        let settings = nightjar_control::Settings { cluster: 1, shards: 1, replicas: 3 };
        let members = vec![start(1), start(2), start(12)];
        apply(&mut control, ControlOp::Form { settings, protocol: 1, members, now: Wall(0) });
        assert_eq!(node(&control, "node2").id(), NodeId(2));
        assert_eq!(find(&control, "node"), Err(CommandError::Unknown("node".to_owned())));
    }

    #[test]
    fn the_last_serving_node_cannot_be_drained() {
        let mut control = formed(2);
        assert_eq!(may_drain(&control, node(&control, "n1")), Ok(()));
        down(&mut control, 2);
        assert_eq!(may_drain(&control, node(&control, "n1")), Err(CommandError::Last(NodeId(1))));
        assert_eq!(may_leave(&control, node(&control, "n1"), &[]), Err(CommandError::Last(NodeId(1))));
    }

    #[test]
    fn a_node_can_leave_if_a_majority_stays() {
        let mut control = formed(3);
        let groups = [group(0, &[1, 2, 3]), group(1, &[1]), group(2, &[1])];
        let refused = may_leave(&control, node(&control, "n3"), &groups);
        assert!(matches!(refused, Err(CommandError::NotDrained(..))), "{refused:?}");
        apply(&mut control, ControlOp::NodeDraining { id: NodeId(3), now: Wall(0) });
        let refused = may_leave(&control, node(&control, "n3"), &groups);
        assert!(refused.is_err_and(|refused| refused.to_string().ends_with("voter in 1 of the Raft groups")));
        assert_eq!(may_leave(&control, node(&control, "n3"), &groups[1..]), Ok(()));
        down(&mut control, 3);
        assert_eq!(may_leave(&control, node(&control, "n3"), &groups), Ok(()));
        down(&mut control, 2);
        let lost = [group(0, &[1, 2, 3])];
        let mut four = formed(4);
        [2, 3].into_iter().for_each(|id| down(&mut four, id));
        assert_eq!(may_leave(&four, node(&four, "n3"), &lost), Err(CommandError::Majority(NodeId(3), 0)));
    }

    #[test]
    fn only_a_node_that_is_down_is_replaced_by_one_that_is_up() {
        let mut control = formed(3);
        let replace = |control: &Control, old: &str, new: Option<&str>| {
            may_replace(node(control, old), new.map(|new| node(control, new)))
        };
        assert_eq!(replace(&control, "n1", None), Err(CommandError::Up(NodeId(1))));
        down(&mut control, 1);
        assert_eq!(replace(&control, "n1", None), Ok(()));
        assert_eq!(replace(&control, "n1", Some("n1")), Err(CommandError::Itself(NodeId(1))));
        assert_eq!(replace(&control, "n1", Some("n2")), Ok(()));
        down(&mut control, 2);
        assert_eq!(replace(&control, "n1", Some("n2")), Err(CommandError::Down(NodeId(2))));
    }

    #[test]
    fn a_waiting_node_asks_the_given_address() {
        let requests = OperatorRequests::default();
        assert_eq!(requests.first_members(), (vec![], 0));
        requests.0.lock().bootstrap = Some(BootstrapRequest::Join("a:1".to_owned()));
        assert_eq!(requests.first_members(), (vec!["a:1".to_owned()], 0));
        assert!(requests.waiting_reason().contains("a:1"));
        requests.0.lock().bootstrap = Some(BootstrapRequest::Form);
        assert_eq!(requests.first_members(), (vec![], 1));
        for (text, good) in [("a:1", true), ("[::1]:7883", true), ("a", false), (":1", false), ("a:0", false)] {
            assert_eq!(is_address(text), good, "{text}");
        }
    }
}
