//! All Raft groups of this node.

use super::ApplyHandler;
use super::group::{Group, GroupError};
use super::timing::{DiskTiming, RaftTiming, raft_config};
use super::trust::{LogTrust, Standing};
use crate::requests::RaftRpc;
use crate::rpc::{RemoteError, RpcClient};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::{NodeId, ShardId};
use nightjar_platform::task;
use nightjar_store::{Applier, Store};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The store, network client and timing that all Raft groups of a node share.
pub(crate) struct GroupsConfig {
    /// The replicated store.
    pub store: Store,
    /// Applies entries to the store.
    pub applier: Arc<Mutex<Applier>>,
    /// The handler for committed entries.
    pub apply_handler: Arc<dyn ApplyHandler>,
    /// Calls the other nodes.
    pub rpc_client: Arc<dyn RpcClient>,
    /// The heartbeat interval and election timeout of the control group.
    pub control_timing: RaftTiming,
    /// The heartbeat interval and election timeout of the shard groups.
    pub shard_timing: RaftTiming,
    /// Whether this node has everything that it has acknowledged.
    pub trust: Arc<LogTrust>,
}

/// The groups of this node: one for each shard, then the control group.
pub struct Groups {
    groups: Vec<Arc<Group>>,
    up_nodes: Arc<Mutex<BTreeSet<NodeId>>>,
    disk_timing: Arc<DiskTiming>,
    trust: Arc<LogTrust>,
}

impl Groups {
    /// Starts all groups from their state in the journal.
    ///
    /// # Errors
    /// Fails if a group cannot start.
    pub(crate) async fn start(config: GroupsConfig) -> Result<Self, GroupError> {
        let node = NodeId(config.store.node());
        let [for_shards, for_control] = [config.shard_timing, config.control_timing].map(raft_config);
        let mut groups = Vec::new();
        let up_nodes = Arc::default();
        let disk_timing = Arc::default();
        for id in 0..=config.store.shard_count() {
            let raft_config = if id < config.store.shard_count() { &for_shards } else { &for_control };
            let group =
                Group::start(ShardId(id), node, Arc::clone(raft_config), &config, &up_nodes, &disk_timing).await?;
            groups.push(Arc::new(group));
        }
        Ok(Self { groups, up_nodes, disk_timing, trust: config.trust })
    }

    pub(crate) fn trust(&self) -> &LogTrust {
        &self.trust
    }

    /// Whether this node may have lost a vote, and so cannot confirm that a node leads.
    pub(crate) fn has_unknown_term(&self) -> bool {
        self.groups.iter().any(|group| self.trust.standing(group.id()) == Standing::Unknown)
    }

    /// Sets the nodes that are up. Log entries are retained for those nodes while they catch up.
    pub(crate) fn set_up_nodes(&self, nodes: BTreeSet<NodeId>) {
        *self.up_nodes.lock() = nodes;
    }

    /// Sets the time that the slowest disk takes for a sync.
    pub(crate) fn set_sync_ms(&self, sync_ms: u32) {
        if Safeguard::FollowDisks.is_on() {
            self.disk_timing.set_sync_ms(sync_ms);
        }
    }

    /// The sync time of the cluster's slowest disk. `None` if all disks are fast.
    pub(crate) fn sync_time_if_slow(&self) -> Option<Duration> {
        self.disk_timing.sync_time_if_slow()
    }

    /// The time allowed for the leader and then a follower to write an entry to disk.
    pub(crate) fn replicated_write_timeout(&self) -> Duration {
        self.disk_timing.replicated_write_timeout()
    }

    /// The time allowed for an election in which no node fails.
    pub(crate) fn election_time_allowed(&self) -> Duration {
        self.disk_timing.election_time_allowed()
    }

    /// The time allowed for a leadership transfer.
    pub(crate) fn leadership_transfer_timeout(&self) -> Duration {
        self.disk_timing.leadership_transfer_timeout()
    }

    /// The group with this ID, which may be the control group.
    #[must_use]
    pub(crate) fn get(&self, id: ShardId) -> Option<&Arc<Group>> {
        self.groups.get(usize::from(id.0))
    }

    /// The control group.
    #[must_use]
    pub(crate) fn control(&self) -> &Arc<Group> {
        self.groups.last().expect("there is one group more than there are shards")
    }

    /// The groups of all shards.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.groups.iter().take(self.groups.len() - 1)
    }

    /// All groups; the control group comes last.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.groups.iter()
    }

    /// Handles a Raft request from another member of `group`.
    ///
    /// # Errors
    /// When there is no such group, the request cannot be understood, or the group has stopped.
    pub(crate) async fn handle(&self, group: ShardId, rpc: RaftRpc, payload: Bytes) -> Result<Bytes, RemoteError> {
        match self.get(group) {
            Some(group) => group.handle(rpc, payload).await,
            None => Err(RemoteError::new(RemoteError::NOT_UNDERSTOOD, "there is no such group")),
        }
    }

    /// Stops all groups. A group that waits for a full disk ends only with the store.
    pub(crate) async fn stop(&self) {
        let _ = task::timeout(STOP_TIMEOUT, join_all(self.groups.iter().map(|group| group.stop()))).await;
    }
}
