//! Creates a new cluster from one surviving node after a majority of the old cluster is permanently lost.
//!
//! The lost nodes may have committed entries that the survivor lacks, so only an operator can start a recovery, while
//! the node is stopped. Recovery appends an entry to every group's log that makes this node the only voter, and keeps
//! all earlier entries, committed or not. The control group also gets operations that remove the other nodes. The new
//! cluster has a new ID, so a removed node that returns is rejected.

use crate::identity::ClusterIdentity;
use crate::raft::{force_single_voter, is_members_entry};
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_control::{Control, ControlEffect, ControlOp, Node, NodeRegistration, Stage};
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_store::{Content, DiscardEffects, LogEntry, RecoveredStore, Replication, Store, StoreError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The size limit of the in-memory log cache, in bytes.
const MAX_CACHED_LOG_BYTES: usize = 64 << 20;
/// The timeout for one journal write.
const JOURNAL_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why recovery of a data directory failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The data directory does not belong to a cluster node.
    #[error("{0} is not the data directory of a cluster node")]
    Alone(String),
    /// The node never received the state of the Raft group with this number.
    #[error("this node never received the state of group {0}: use another node's data directory")]
    NoState(u16),
    /// This node has left the cluster or was replaced.
    #[error("this node has left the cluster or was replaced: use another node's data directory")]
    Gone,
    /// An entry of the control group cannot be decoded.
    #[error("cannot decode the control group's log: {0}")]
    Log(String),
    /// The control state does not allow the removal of the other nodes.
    #[error("cannot remove the other nodes: {0}")]
    Control(String),
    /// The data directory cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The store failed to start.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A description of the single-node cluster that [`recover`] has created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The id of the new cluster.
    pub cluster: String,
    /// The name of the new cluster's only node.
    pub node: String,
    /// The names of the nodes that were removed.
    pub removed: Vec<String>,
}

/// Creates a single-node cluster from a node's data directory.
///
/// # Errors
/// Fails if the directory cannot be recovered. The call can be retried. After a partial recovery, the node may be
/// unable to serve clients until a retry succeeds.
pub fn recover(opened: RecoveredStore, folder: &Path, clock: &Clock) -> Result<Recovered, RecoverError> {
    let not_clustered = || RecoverError::Alone(folder.display().to_string());
    let mut identity = ClusterIdentity::read(folder)?.filter(|_| opened.is_replicated()).ok_or_else(not_clustered)?;
    let store = opened.store().clone();
    let load = || Control::load(store.shard_count(), store.tables()).map_err(io::Error::other);
    let (control, mut plan) = (load()?, load()?);
    let replication = Replication {
        control: Arc::new(Mutex::new(control)),
        submitted: Box::new(|| {}),
        most_held: MAX_CACHED_LOG_BYTES,
        founding: None,
    };
    // Recovery only appends log entries and applies none to the store, so the applier is not used.
    let (store, _applier, _proposals) = opened.start_replica(Box::new(DiscardEffects), replication)?;
    let result = write_recovery_entries(&store, &mut plan, &mut identity, (folder, clock.now()));
    store.stop();
    let removed = result?;
    let name = |id: NodeId| plan.node(id).map_or_else(|| id.to_string(), |node| node.name().to_string());
    let node = name(NodeId(identity.nodes.keys().next().map_or(0, |node| node.0)));
    Ok(Recovered { cluster: identity.name(), node, removed: removed.into_iter().map(name).collect() })
}

fn write_recovery_entries(
    store: &Store,
    plan: &mut Control,
    identity: &mut ClusterIdentity,
    (folder, now): (&Path, Wall),
) -> Result<Vec<NodeId>, RecoverError> {
    let control = ShardId(store.shard_count());
    for group in (0..=control.0).map(ShardId) {
        let state = store.applied_state(group);
        let knows_members = !state.members.is_empty();
        if knows_members && group != control {
            continue;
        }
        let entries = read_group_log(store, group)?;
        if !knows_members && !entries.iter().any(is_members_entry) {
            return Err(RecoverError::NoState(group.0));
        }
        if group == control {
            apply_control_log(plan, entries.into_iter().filter(|entry| entry.point.index > state.point.index))?;
        }
    }
    let own = NodeId(store.node());
    let (ops, removed) = remove_other_nodes(plan, own, now)?;
    let address = plan.node(own).map(|node| node.address().to_string()).unwrap_or_default();
    // Write the new cluster ID before changing the logs, so that a half-recovered node cannot act as a member of the
    // old cluster.
    identity.cluster = ClusterIdentity::new_cluster_id(identity.broker_id());
    identity.nodes = BTreeMap::from([(own, address)]);
    identity.write(folder)?;
    let (result, write_done) = mpsc::sync_channel(2 * (usize::from(control.0) + 1));
    let mut pending_writes = 0;
    for group in (0..=control.0).map(ShardId) {
        let log = store.group_log(group);
        let (vote, mut entry) =
            force_single_voter(own, &log.state()).map_err(|error| RecoverError::Log(error.to_string()))?;
        let mut entries = vec![entry.clone()];
        for op in ops.iter().filter(|_| group == control) {
            entry.point.index += 1;
            let payload = op.encode().map_err(|error| RecoverError::Control(error.to_string()))?;
            entries.push(LogEntry { point: entry.point, content: Content::Batches, payload: Bytes::from(payload) });
        }
        let on_disk = |result: mpsc::SyncSender<()>| -> Box<dyn FnOnce() + Send> {
            Box::new(move || {
                let _ = result.send(());
            })
        };
        log.save_vote(vote, on_disk(result.clone()))?;
        log.append(entries, on_disk(result.clone()))?;
        pending_writes += 2;
    }
    for _ in 0..pending_writes {
        write_done
            .recv_timeout(JOURNAL_WRITE_TIMEOUT)
            .map_err(|_| io::Error::other("the journal cannot be written"))?;
    }
    Ok(removed)
}

/// All entries in the log of a group.
fn read_group_log(store: &Store, group: ShardId) -> io::Result<Vec<LogEntry>> {
    let log = store.group_log(group);
    let state = log.state();
    if state.first == 0 || state.first > state.last.index {
        return Ok(Vec::new());
    }
    log.read(state.first, state.last.index + 1, usize::MAX)
}

/// Applies all control operations in `entries` to `plan`, even uncommitted ones, because the new cluster will commit
/// them.
fn apply_control_log(plan: &mut Control, entries: impl Iterator<Item = LogEntry>) -> Result<(), RecoverError> {
    for entry in entries.filter(|entry| entry.content == Content::Batches) {
        let op = ControlOp::decode(&entry.payload).map_err(|error| RecoverError::Log(error.to_string()))?;
        plan.apply(entry.point.index, op, &mut Vec::new());
    }
    Ok(())
}

/// Returns the operations that remove all nodes except `own`, and the IDs of those nodes. Also applies the operations
/// to `plan`.
fn remove_other_nodes(
    plan: &mut Control,
    own: NodeId,
    now: Wall,
) -> Result<(Vec<ControlOp>, Vec<NodeId>), RecoverError> {
    if plan.settings().is_none() {
        return Err(RecoverError::NoState(plan.group()));
    }
    let node = plan.node(own).filter(|node| node.stage() != Stage::Gone).ok_or(RecoverError::Gone)?;
    let (incarnation, stage) = (node.incarnation().unwrap_or_else(|| IncarnationId(entropy::u64())), node.stage());
    let (name, address, hint, version) =
        (node.name().clone(), node.address().clone(), node.client_address().cloned(), node.version());
    let mut ops = Vec::new();
    if node.incarnation().is_none() {
        ops.push(ControlOp::NodeStarted {
            start: NodeRegistration { id: own, incarnation, name, address, client_address: hint, version },
            now,
        });
    }
    match stage {
        Stage::Joining => ops.push(ControlOp::NodeUp { id: own, incarnation, now }),
        Stage::Draining => ops.push(ControlOp::NodeResumed { id: own, incarnation, now }),
        Stage::Active | Stage::Gone => {}
    }
    let removed: Vec<NodeId> = plan.members().map(Node::id).filter(|node| *node != own).collect();
    ops.extend(removed.iter().map(|&id| ControlOp::NodeLeft { id, now }));
    ops.iter().try_for_each(|op| apply_or_fail(plan, op))?;
    let placement = ControlOp::PlacementSet { placement: plan.plan(&[].into(), &[].into()) };
    apply_or_fail(plan, &placement)?;
    ops.push(placement);
    Ok((ops, removed))
}

fn apply_or_fail(plan: &mut Control, op: &ControlOp) -> Result<(), RecoverError> {
    let mut effects = Vec::new();
    plan.apply(plan.applied() + 1, op.clone(), &mut effects);
    let refused = effects.iter().find_map(|effect| match effect {
        ControlEffect::Refused(refusal) => Some(RecoverError::Control(refusal.to_string())),
        _ => None,
    });
    refused.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::fixtures::{apply_control_op, formed_control};

    #[test]
    fn recovery_removes_all_other_nodes() {
        for (stage, down) in [(Stage::Active, false), (Stage::Active, true), (Stage::Draining, true)] {
            let mut control = formed_control(3);
            let own = NodeId(2);
            if stage == Stage::Draining {
                apply_control_op(&mut control, ControlOp::NodeDraining { id: own, now: Wall(0) });
            }
            if down {
                apply_control_op(
                    &mut control,
                    ControlOp::NodeDown { id: own, incarnation: IncarnationId(2), now: Wall(0) },
                );
            }
            let (ops, removed) = remove_other_nodes(&mut control, own, Wall(1)).unwrap();
            assert_eq!(removed, [NodeId(1), NodeId(3)]);
            assert!(control.members().all(|node| node.id() == own && node.is_serving()), "{ops:?}");
            let placement = control.placement();
            assert!(placement.shards.iter().chain([&placement.control]).all(|voters| *voters == [own]));
        }
    }

    #[test]
    fn a_removed_node_cannot_recover_a_cluster() {
        let mut control = formed_control(2);
        apply_control_op(&mut control, ControlOp::NodeLeft { id: NodeId(2), now: Wall(0) });
        assert!(matches!(remove_other_nodes(&mut control, NodeId(2), Wall(1)), Err(RecoverError::Gone)));
        assert!(matches!(remove_other_nodes(&mut control, NodeId(7), Wall(1)), Err(RecoverError::Gone)));
        assert!(matches!(remove_other_nodes(&mut Control::new(2), NodeId(1), Wall(1)), Err(RecoverError::NoState(2))));
    }
}
