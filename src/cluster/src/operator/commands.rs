//! Operator commands. The control state may change before a command is committed, so each command checks its effect
//! afterwards.
//!
//! ```text
//! drain ─► active becomes draining: votes and leaderships move ─► leave ─► removed
//!              ◄──────────── resume ──────────┘
//! replace ─► a node that is down is removed, and another node takes over its votes
//! ```

use crate::control_group::ControlClient;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::{COMMIT_TIMEOUT, MULTI_STEP_OPERATION_TIMEOUT, SINGLE_ATTEMPT_TIMEOUT};
use crate::health::view::HealthView;
use crate::node_down::Fencer;
use crate::operator::error::CommandError;
use crate::operator::pending::OperatorRequests;
use crate::operator::status::{GroupView, has_no_clients_left, is_drained, is_up, stage_name};
use crate::raft::Groups;
use nightjar_base::NodeId;
use nightjar_broker::Broker;
use nightjar_control::{Control, ControlOp, Node, Stage};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The valid numbers of voters per shard, as for `cluster.replicas`.
const VALID_REPLICA_COUNTS: RangeInclusive<u8> = 1..=7;

/// A command of an operator. Nodes are given by id, name or address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Joins the cluster of the node at `host:port`. Valid only on a node without configured members.
    Join(String),
    /// Forms a cluster with this node alone. Valid only on a node without configured members.
    Form,
    /// Moves a node's clients, and its roles as voter and leader, to the other nodes.
    Drain(String),
    /// Ends the draining of a node.
    Resume(String),
    /// Removes a node that is drained or down.
    Leave(String),
    /// Removes a node that is down, and makes another node a voter in its place.
    Replace {
        /// The node that is down.
        old: String,
        /// The replacement node. If `None`, the next new node that joins with the old node's address replaces it.
        new: Option<String>,
    },
    /// Sets how many nodes vote on each shard.
    Replicas(u8),
}

/// Finds a node by ID, name, address, or the host part of its address.
fn find_node<'a>(control: &'a Control, text: &str) -> Result<&'a Node, CommandError> {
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
fn check_not_last_server(control: &Control, view: &HealthView, id: NodeId) -> Result<(), CommandError> {
    let has_other = control.members().any(|other| other.id() != id && view.accepts_clients(other));
    if has_other { Ok(()) } else { Err(CommandError::Last(id)) }
}

/// Checks whether `node` can be drained.
fn check_can_drain(control: &Control, view: &HealthView, node: &Node) -> Result<(), CommandError> {
    if node.stage() == Stage::Joining {
        return Err(CommandError::Stage(node.id(), stage_name(node.stage())));
    }
    check_not_last_server(control, view, node.id())
}

/// Checks whether `node` can be removed.
fn check_can_leave(
    control: &Control,
    view: &HealthView,
    node: &Node,
    groups: &[GroupView],
) -> Result<(), CommandError> {
    let id = node.id();
    check_not_last_server(control, view, id)?;
    if node.incarnation().is_some() && !is_drained(node, groups) {
        let needing = groups.iter().filter(|group| group.is_leader_or_voter(id)).count();
        let why = match node.stage() {
            Stage::Draining => format!("it is still a leader or voter in {needing} of the Raft groups"),
            _ => format!("run `nightjar ctl cluster drain {id}` first"),
        };
        return Err(CommandError::NotDrained(id, why));
    }
    let is_up = |voter: &&u64| {
        **voter != id.0
            && !view.suspects(view.own_id, NodeId(**voter))
            && control.node(NodeId(**voter)).is_some_and(|voter_node| voter_node.incarnation().is_some())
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
fn check_can_replace(old: &Node, new: Option<&Node>) -> Result<(), CommandError> {
    if old.incarnation().is_some() {
        return Err(CommandError::Up(old.id()));
    }
    match new {
        Some(new) if new.id() == old.id() => Err(CommandError::Itself(old.id())),
        Some(new) if new.incarnation().is_none() => Err(CommandError::Down(new.id())),
        Some(new) if new.stage() == Stage::Draining => Err(CommandError::Stage(new.id(), stage_name(new.stage()))),
        _ => Ok(()),
    }
}

/// The components needed by the commands that drain, resume, remove or replace a node.
pub(crate) struct NodeCommands<'a> {
    pub(crate) clock: &'a Clock,
    pub(crate) broker: &'a Broker,
    pub(crate) groups: &'a Groups,
    pub(crate) control: &'a ControlClient,
    pub(crate) health: &'a HealthMonitor,
    pub(crate) fencer: &'a Arc<Fencer>,
    pub(crate) requests: &'a OperatorRequests,
}

impl NodeCommands<'_> {
    pub(crate) async fn drain(&self, node: &str) -> Result<(), CommandError> {
        check_cluster_formed(self.control)?;
        let view = self.health.health_snapshot();
        let id = {
            let control = self.control.state();
            let node = find_node(&control, node)?;
            check_can_drain(&control, &view, node)?;
            node.id()
        };
        let op = ControlOp::NodeDraining { id, now: self.clock.now() };
        commit_and_verify(self.control, &op, |control| {
            control.node(id).is_some_and(|node| node.stage() == Stage::Draining)
        })
        .await
    }

    pub(crate) async fn resume(&self, node: &str) -> Result<(), CommandError> {
        check_cluster_formed(self.control)?;
        let (id, incarnation) = {
            let control = self.control.state();
            let node = find_node(&control, node)?;
            if node.stage() == Stage::Joining {
                return Err(CommandError::Stage(node.id(), stage_name(node.stage())));
            }
            (node.id(), node.incarnation().ok_or(CommandError::Down(node.id()))?)
        };
        let op = ControlOp::NodeResumed { id, incarnation, now: self.clock.now() };
        commit_and_verify(self.control, &op, |control| {
            control.node(id).is_some_and(|node| node.stage() == Stage::Active)
        })
        .await
    }

    pub(crate) async fn leave(&self, node: &str) -> Result<(), CommandError> {
        check_cluster_formed(self.control)?;
        self.mark_down_if_silent(node).await?;
        let groups = GroupView::all(self.groups);
        let view = self.health.health_snapshot();
        let id = {
            let control = self.control.state();
            let node = find_node(&control, node)?;
            check_can_leave(&control, &view, node, &groups)?;
            let is_drained = is_drained(node, &groups) && has_no_clients_left(Some(self.broker), &view, node);
            if is_up(&view, node) && !is_drained {
                return Err(CommandError::NotDrained(node.id(), "it still has clients".to_owned()));
            }
            node.id()
        };
        let op = ControlOp::NodeLeft { id, now: self.clock.now() };
        commit_and_verify(self.control, &op, |control| control.node(id).is_some_and(|node| node.stage() == Stage::Gone))
            .await
    }

    pub(crate) async fn replace(&self, old: &str, new: Option<&str>) -> Result<(), CommandError> {
        check_cluster_formed(self.control)?;
        self.mark_down_if_silent(old).await?;
        let (old, new) = {
            let control = self.control.state();
            let old = find_node(&control, old)?;
            let new = new.map(|new| find_node(&control, new)).transpose()?;
            check_can_replace(old, new)?;
            (old.id(), new.map(Node::id))
        };
        match new {
            Some(new) => replace_node(self.control, self.requests, self.clock, old, new).await,
            None => {
                self.requests.allow_replacement(old);
                Ok(())
            }
        }
    }

    /// Asks the leader to mark an unresponsive `node` as down without waiting for the grace period, because the status
    /// already shows it as down.
    async fn mark_down_if_silent(&self, node: &str) -> Result<(), CommandError> {
        let (id, incarnation) = find_node(&self.control.state(), node).map(|node| (node.id(), node.incarnation()))?;
        if let Some(incarnation) = incarnation.filter(|_| !self.health.health_snapshot().node(id).is_reachable) {
            // If other nodes still reach the node, this wait times out, and the caller then finds that the node is up.
            let _ = task::timeout(SINGLE_ATTEMPT_TIMEOUT, self.fencer.wait_until_down(incarnation)).await;
        }
        Ok(())
    }
}

/// Replaces the node `old` with `new`, which votes only after it has caught up; see [`reconcile`](crate::reconcile).
pub(crate) async fn replace_node(
    control: &ControlClient,
    requests: &OperatorRequests,
    clock: &Clock,
    old: NodeId,
    new: NodeId,
) -> Result<(), CommandError> {
    let op = ControlOp::NodeReplaced { old, new, now: clock.now() };
    commit_and_verify(control, &op, |state| state.node(old).is_some_and(|node| node.stage() == Stage::Gone)).await?;
    requests.record_replaced(old);
    Ok(())
}

/// Sets the number of voters per shard. The [reconcile loop](crate::reconcile) then changes each group.
pub(crate) async fn set_replicas(control: &ControlClient, replicas: u8) -> Result<(), CommandError> {
    check_cluster_formed(control)?;
    if !VALID_REPLICA_COUNTS.contains(&replicas) {
        return Err(CommandError::Replicas(replicas));
    }
    let is_set = |state: &Control| state.settings().is_some_and(|settings| settings.replicas == replicas);
    commit_and_verify(control, &ControlOp::ReplicasSet { replicas }, is_set).await
}

/// Raises the cluster's protocol version to `to`. The control group refuses unless all members have registered it.
pub(crate) async fn raise_protocol(control: &ControlClient, to: u16) -> Result<(), CommandError> {
    commit_and_verify(control, &ControlOp::ProtocolRaised { to }, |state| state.protocol() >= to).await
}

/// Replaces the run-time bridge settings with `text` if their version number is still `after`. Returns whether the
/// settings then equal `text`.
pub(crate) async fn set_bridge_overrides(
    control: &ControlClient,
    after: u64,
    text: Arc<str>,
) -> Result<bool, CommandError> {
    commit_with_timeout(control, &ControlOp::OverlaySet { after, text: Arc::clone(&text) }).await?;
    let current = control.state().overlay().clone();
    if current.number > after + 1 { Err(CommandError::Overtaken) } else { Ok(current.text == text) }
}

fn check_cluster_formed(control: &ControlClient) -> Result<(), CommandError> {
    if control.state().settings().is_some() { Ok(()) } else { Err(CommandError::NotFormed) }
}

/// Commits an operator's change within a timeout.
async fn commit_with_timeout(control: &ControlClient, op: &ControlOp) -> Result<(), CommandError> {
    check_cluster_formed(control)?;
    // Check for a majority first. A leader without one would keep the change in its log, and apply it whenever the
    // other nodes return.
    let majority_answers = async { while !control.read_barrier().await {} };
    let is_committed =
        async { task::timeout(COMMIT_TIMEOUT, majority_answers).await.is_ok() && control.commit(op).await };
    if task::timeout(MULTI_STEP_OPERATION_TIMEOUT, is_committed).await == Ok(true) {
        Ok(())
    } else {
        Err(CommandError::NoAgreement)
    }
}

/// Commits `op`, and fails unless `done` then finds its intended effect in the control state.
async fn commit_and_verify(
    control: &ControlClient,
    op: &ControlOp,
    done: impl Fn(&Control) -> bool,
) -> Result<(), CommandError> {
    commit_with_timeout(control, op).await?;
    if done(&control.state()) { Ok(()) } else { Err(CommandError::Overtaken) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::status::tests::group_with_voters;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_base::{IncarnationId, Wall};

    fn mark_down(control: &mut Control, id: u64) {
        apply_control_op(control, ControlOp::NodeDown { id: NodeId(id), incarnation: IncarnationId(id), now: Wall(0) });
    }

    fn node_by_name<'a>(control: &'a Control, name: &str) -> &'a Node {
        find_node(control, name).expect("the node exists")
    }

    fn check_can_leave(control: &Control, node: &Node, groups: &[GroupView]) -> Result<(), CommandError> {
        super::check_can_leave(control, &HealthView::new(NodeId(1), [].into()), node, groups)
    }

    fn check_can_drain(control: &Control, node: &Node) -> Result<(), CommandError> {
        super::check_can_drain(control, &HealthView::new(NodeId(1), [].into()), node)
    }

    #[test]
    fn a_witness_cannot_take_over_from_the_last_server() {
        let (control, mut view) = (formed_control(2), HealthView::new(NodeId(1), [].into()));
        view.node_mut(NodeId(2)).report.is_witness = true;
        assert_eq!(
            super::check_can_drain(&control, &view, node_by_name(&control, "n1")),
            Err(CommandError::Last(NodeId(1)))
        );
        assert_eq!(super::check_can_drain(&control, &view, node_by_name(&control, "n2")), Ok(()));
    }

    #[test]
    fn nodes_are_found_by_id_name_or_address() {
        let mut control = formed_control(3);
        for text in ["n2", "n2:1", &NodeId(2).to_string()] {
            assert_eq!(node_by_name(&control, text).id(), NodeId(2));
        }
        assert_eq!(find_node(&control, "n9"), Err(CommandError::Unknown("n9".to_owned())));
        apply_control_op(&mut control, ControlOp::NodeLeft { id: NodeId(2), now: Wall(0) });
        assert_eq!(find_node(&control, "n2"), Err(CommandError::Unknown("n2".to_owned())));
        assert_eq!(find_node(&control, &NodeId(2).to_string()), Err(CommandError::Gone(NodeId(2))));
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
        apply_control_op(&mut control, ControlOp::Form { settings, protocol: 1, members, now: Wall(0) });
        assert_eq!(node_by_name(&control, "node2").id(), NodeId(2));
        assert_eq!(find_node(&control, "node"), Err(CommandError::Unknown("node".to_owned())));
    }

    #[test]
    fn the_last_serving_node_cannot_be_drained() {
        let mut control = formed_control(2);
        assert_eq!(check_can_drain(&control, node_by_name(&control, "n1")), Ok(()));
        mark_down(&mut control, 2);
        assert_eq!(check_can_drain(&control, node_by_name(&control, "n1")), Err(CommandError::Last(NodeId(1))));
        assert_eq!(check_can_leave(&control, node_by_name(&control, "n1"), &[]), Err(CommandError::Last(NodeId(1))));
    }

    #[test]
    fn a_node_can_leave_if_a_majority_stays() {
        let mut control = formed_control(3);
        let groups = [group_with_voters(0, &[1, 2, 3]), group_with_voters(1, &[1]), group_with_voters(2, &[1])];
        let refused = check_can_leave(&control, node_by_name(&control, "n3"), &groups);
        assert!(matches!(refused, Err(CommandError::NotDrained(..))), "{refused:?}");
        apply_control_op(&mut control, ControlOp::NodeDraining { id: NodeId(3), now: Wall(0) });
        let refused = check_can_leave(&control, node_by_name(&control, "n3"), &groups);
        assert!(refused.is_err_and(|refused| refused.to_string().ends_with("voter in 1 of the Raft groups")));
        assert_eq!(check_can_leave(&control, node_by_name(&control, "n3"), &groups[1..]), Ok(()));
        mark_down(&mut control, 3);
        assert_eq!(check_can_leave(&control, node_by_name(&control, "n3"), &groups), Ok(()));
        mark_down(&mut control, 2);
        let lost = [group_with_voters(0, &[1, 2, 3])];
        let mut four = formed_control(4);
        [2, 3].into_iter().for_each(|id| mark_down(&mut four, id));
        assert_eq!(check_can_leave(&four, node_by_name(&four, "n3"), &lost), Err(CommandError::Majority(NodeId(3), 0)));
    }

    #[test]
    fn only_a_node_that_is_down_is_replaced_by_one_that_is_up() {
        let mut control = formed_control(3);
        let replace = |control: &Control, old: &str, new: Option<&str>| {
            check_can_replace(node_by_name(control, old), new.map(|new| node_by_name(control, new)))
        };
        assert_eq!(replace(&control, "n1", None), Err(CommandError::Up(NodeId(1))));
        mark_down(&mut control, 1);
        assert_eq!(replace(&control, "n1", None), Ok(()));
        assert_eq!(replace(&control, "n1", Some("n1")), Err(CommandError::Itself(NodeId(1))));
        assert_eq!(replace(&control, "n1", Some("n2")), Ok(()));
        mark_down(&mut control, 2);
        assert_eq!(replace(&control, "n1", Some("n2")), Err(CommandError::Down(NodeId(2))));
    }
}
