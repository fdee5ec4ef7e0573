//! The suggested actions in the cluster's status.

use crate::health::view::HealthView;
use crate::operator::status::NodeStatus;
use crate::raft::SnapshotProgress;
use nightjar_base::NodeId;
use nightjar_control::{Control, Stage};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const BACKPRESSURE_ADVICE: &str = "this node is applying backpressure to publishers because its store or another node \
     cannot keep up: check the sync latency (nightjar ctl status --figures)";
pub(super) const FULL_DISKS_ADVICE: &str =
    "publishers wait because this disk or most disks are nearly full: see what uses them (nightjar ctl alerts)";

/// The ways in which a running node can be impaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impairment {
    /// The local node cannot reach the node, but others can.
    Unreachable,
    /// The node cannot reach a third node that the local node reaches.
    PartlyConnected,
    DiskHangs,
    /// The node has no quorum although the local node has one, so its replica probably lags behind.
    Lags,
    /// The node has no quorum although the local node has one, and reports that its submissions or checkpoints are
    /// late.
    IsStalled,
}

/// Returns the actions to suggest to the operator, one sentence each, most urgent first. `impaired` is keyed by node
/// ID.
pub(super) fn suggested_actions(
    nodes: &[NodeStatus],
    impaired: &BTreeMap<String, Impairment>,
    cannot_acknowledge: Option<&str>,
    shards_missing_replicas: usize,
) -> Vec<String> {
    // Suggest a node's name as a command argument only if the name is unique, because commands reject ambiguous names.
    let argument = |node: &NodeStatus| {
        let is_unique = nodes.iter().filter(|other| other.name == node.name).count() == 1;
        if is_unique && !node.name.contains(' ') { node.name.clone() } else { node.id.clone() }
    };
    let mut advice = Vec::new();
    let down: Vec<&NodeStatus> = nodes.iter().filter(|node| !node.up && !impaired.contains_key(&node.id)).collect();
    let are_all_healthy = down.is_empty() && impaired.values().all(|impairment| *impairment == Impairment::Lags);
    let is_copying = cannot_acknowledge.is_none() && shards_missing_replicas > 0 && are_all_healthy;
    if let Some(why) = cannot_acknowledge {
        advice.push(format!("this node cannot acknowledge messages: {why}"));
    }
    for (name, impairment) in nodes.iter().filter_map(|node| Some((&node.name, impaired.get(&node.id)?))) {
        advice.push(match impairment {
            Impairment::Unreachable => {
                format!("{name} is running, but this node cannot reach it: check the network between them")
            }
            Impairment::PartlyConnected => {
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
    // Suggest a replacement only if most nodes are up, because a membership change needs a majority.
    let can_replace = nodes.iter().filter(|node| node.up).count() * 2 > nodes.len();
    for (name, id) in down.into_iter().filter(|node| !node.this).map(|node| (&node.name, argument(node))) {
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

/// Describes the snapshots that this node is receiving, if any.
pub(super) fn describe_transfer(snapshots: impl Iterator<Item = SnapshotProgress>) -> Option<String> {
    let snapshots: Vec<SnapshotProgress> = snapshots.collect();
    let mib = |bytes: fn(&SnapshotProgress) -> u64| snapshots.iter().map(bytes).sum::<u64>().div_ceil(1 << 20);
    let received = mib(|snapshot| snapshot.received_bytes);
    let expected = mib(|snapshot| snapshot.expected_bytes.max(snapshot.received_bytes));
    (!snapshots.is_empty()).then(|| match snapshots.iter().all(|snapshot| snapshot.is_installing) {
        true => format!("this node is installing {received} MiB of data from the other nodes"),
        false if expected == received => {
            format!("this node is copying data from the other nodes ({received} MiB so far)")
        }
        false => format!("this node is copying data from the other nodes ({received} of about {expected} MiB)"),
    })
}

/// A warning if draining has left too few active nodes for three voters.
pub(super) fn single_voter_advice(control: &Control) -> Option<String> {
    let count = |stage: Stage| control.members().filter(|node| node.stage() == stage).count();
    let active = count(Stage::Active);
    let replicas = control.settings()?.replicas;
    (replicas >= 3 && active < 3 && active + count(Stage::Draining) >= 3).then(|| {
        "with fewer than three active nodes, each shard has one voter, so acknowledged messages \
         may be on only one disk: add a node, or cancel the drain (nightjar ctl cluster resume)"
            .to_owned()
    })
}

/// A warning if some running nodes are witnesses, and at most one can serve clients.
pub(super) fn witness_advice(up: &BTreeSet<NodeId>, witnesses: &BTreeSet<NodeId>) -> Option<String> {
    let advice = match (up.difference(witnesses).count(), up.len()) {
        (0, 1..) => "no server is up, and a witness accepts no clients: start a server",
        (1, 2..) => {
            "only one server is up beside the witness, so clients cannot fail over: start or add another server"
        }
        _ => return None,
    };
    Some(advice.to_owned())
}

/// The impaired nodes, by node ID.
pub(super) fn impaired_nodes(view: &HealthView, control: &Control, has_quorum: bool) -> BTreeMap<String, Impairment> {
    let impairment = |id: NodeId| match view.node(id).condition() {
        None => {
            view.reachable_peer_reports().any(|(other, _)| !view.suspects(other, id)).then_some(Impairment::Unreachable)
        }
        Some(_) if view.node(id).has_hung_disk() => Some(Impairment::DiskHangs),
        Some(_) if view.unreachable_from(id).any(|other| !view.suspects(view.own_id, other)) => {
            Some(Impairment::PartlyConnected)
        }
        Some(condition) if !has_quorum || !condition.lacks_quorum => None,
        Some(condition) if condition.has_overdue_batches() || condition.checkpoints_lag => Some(Impairment::IsStalled),
        Some(_) => Some(Impairment::Lags),
    };
    control.members().filter_map(|node| Some((node.id().to_string(), impairment(node.id())?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::status::tests::node_statuses;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_base::Wall;
    use nightjar_control::ControlOp;

    #[test]
    fn a_drain_that_leaves_one_voter_causes_a_warning() {
        for (nodes, expects_advice) in [(2, false), (3, true), (4, false)] {
            let mut control = formed_control(nodes);
            assert_eq!(single_voter_advice(&control), None);
            let voters = control.plan(&[].into(), &[].into()).shards[0].len();
            apply_control_op(&mut control, ControlOp::NodeDraining { id: NodeId(1), now: Wall(0) });
            assert_eq!(voters > 1 && control.plan(&[].into(), &[].into()).shards[0].len() == 1, expects_advice);
            assert_eq!(single_voter_advice(&control).is_some(), expects_advice, "of {nodes}");
        }
    }

    #[test]
    fn replacement_is_advised_only_while_a_majority_is_up() {
        for (count, down, is_advised) in [(3, 1, true), (3, 2, false), (4, 2, false), (5, 2, true), (5, 3, false)] {
            let mut nodes = node_statuses(count);
            for node in &mut nodes[1..=down] {
                node.up = false;
            }
            let lines = suggested_actions(&nodes, &BTreeMap::new(), None, 0);
            assert_eq!(lines.len(), down, "{lines:?}");
            for line in lines {
                assert!(line.contains("is down: start it"), "{line}");
                assert_eq!(line.contains("cluster replace"), is_advised, "{down} of {count} down: {line}");
            }
        }
    }

    #[test]
    fn advice_names_the_node_and_the_command() {
        let mut nodes = node_statuses(3);
        let advice = |nodes: &[NodeStatus], why, missing| suggested_actions(nodes, &BTreeMap::new(), why, missing);
        assert!(advice(&nodes, None, 0).is_empty());
        assert!(advice(&nodes, None, 2)[0].contains("being copied"));
        nodes[1].up = false;
        let lines = advice(&nodes, Some("it reaches no majority"), 2);
        assert!(lines.len() == 2 && lines[0].contains("majority"), "{lines:?}");
        assert!(lines[1].starts_with("n2 is down") && lines[1].contains("replace n2"), "{lines:?}");
        (nodes[1].up, nodes[2].drained) = (true, true);
        assert!(advice(&nodes, None, 0)[0].starts_with("n3 is drained"));
        assert!(advice(&nodes, None, 1)[0].contains("being copied"));
    }
}
