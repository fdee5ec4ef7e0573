//! One Raft group on this node.

use super::GroupsConfig;
use super::kept_log::LogRetention;
use super::log_store::LogStore;
use super::members::Members;
use super::network::RaftNetworkClients;
use super::positions::is_position_query;
use super::trust::{LogTrust, Standing};
use super::types::{Proposal, RaftDecodeError, RaftVote, Types, entry_id_of, log_id_of, new_vote};
use crate::raft::codec;
use crate::raft::commit_notices::Proposers;
use crate::raft::snapshot_receiver::SnapshotReceiver;
use crate::raft::snapshot_sender::SnapshotOffers;
use crate::raft::state_machine::GroupStateMachine;
use crate::raft::timing::DiskTiming;
use crate::requests::{RaftRpc, error_code};
use crate::rpc::RemoteError;
use bytes::Bytes;
use futures_util::FutureExt as _;
use nightjar_base::{NodeId, ShardId, millis};
use nightjar_platform::task;
use nightjar_store::{EntryId, GroupLog};
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, InitializeError, LinearizableReadError, RaftError};
use openraft::raft::{AppendEntriesRequest, ReadPolicy, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use openraft::type_config::async_runtime::WatchReceiver as _;
use openraft::{ChangeMembers, Config, EmptyNode, Instant as _, Raft};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A placeholder node ID. It matches no real node, because node IDs are random.
pub(super) const PLACEHOLDER_NODE_ID: u64 = 0;
/// The maximum number of elections that this node starts after a failed leadership transfer.
const MAX_TRANSFER_TRIES: usize = 4;

/// The reason why a group refused a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GroupError {
    /// This node does not lead the group. Nothing was proposed.
    #[error("this node does not lead group {group}")]
    NotLeader {
        /// The ID of the group.
        group: u16,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader changed after it had appended the proposal, which may still be committed.
    #[error("group {group} has lost its leader")]
    Unknown {
        /// The ID of the group.
        group: u16,
    },
    /// No majority of the voters responded.
    #[error("group {group} has no quorum: too few members respond")]
    NoQuorum {
        /// The ID of the group.
        group: u16,
    },
    /// The group rejected the operation, possibly only for now.
    #[error("group {group}: {why}")]
    Refused {
        /// The ID of the group.
        group: u16,
        /// The reason for the rejection.
        why: String,
    },
}

/// A Raft term and its leader. The term distinguishes separate periods in which the same node leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The leader, if there is one.
    pub leader: Option<NodeId>,
}

impl Leadership {
    fn from_metrics(metrics: &openraft::metrics::RaftServerMetrics<Types>) -> Self {
        Self { term: metrics.vote.leader_id.term, leader: metrics.current_leader.map(NodeId) }
    }
}

/// A Raft group on this node.
pub(crate) struct Group {
    id: ShardId,
    pub(super) node: NodeId,
    pub(super) raft: Raft<Types, GroupStateMachine>,
    pub(super) log: GroupLog,
    log_retention: LogRetention,
    proposers: Arc<Proposers>,
    disk_timing: Arc<DiskTiming>,
    trust: Arc<LogTrust>,
    snapshot_receiver: SnapshotReceiver,
    /// The last time that this node started an election because a candidate's log was older than this node's log.
    last_campaign_permit: Mutex<Option<InstantOf<Types>>>,
    is_stop_requested: AtomicBool,
}

impl Group {
    pub(super) async fn start(
        id: ShardId,
        node: NodeId,
        raft_config: Arc<Config>,
        config: &GroupsConfig,
        up_nodes: &Arc<Mutex<BTreeSet<NodeId>>>,
        disk_timing: &Arc<DiskTiming>,
    ) -> Result<Self, GroupError> {
        let rpc_client = Arc::clone(&config.rpc_client);
        let pace = Arc::clone(disk_timing);
        let is_shard_group = id.0 < config.store.shard_count();
        let proposers = Arc::default();
        let network = RaftNetworkClients {
            rpc_client,
            group: id,
            is_shard_group,
            disk_timing: pace,
            proposers: Arc::clone(&proposers),
            trust: Arc::clone(&config.trust),
        };
        let log = config.store.group_log(id);
        let applier = Arc::clone(&config.applier);
        let apply_handler = Arc::clone(&config.apply_handler);
        let snapshot_offers = Arc::<SnapshotOffers>::default();
        let machine = GroupStateMachine {
            group: id,
            store: config.store.clone(),
            applier,
            apply_handler,
            snapshot_offers: Arc::clone(&snapshot_offers),
            replay_end: log.state().last.index,
        };
        let raft = Raft::new(node.0, raft_config, network, LogStore(log.clone()), machine).await;
        let raft = raft.map_err(|error| GroupError::Refused { group: id.0, why: error.to_string() })?;
        raft.runtime_config().elect(!config.trust.is_in_repair());
        let snapshot_receiver = SnapshotReceiver::new(id, config.store.clone(), raft.clone());
        let log_retention = LogRetention {
            log: log.clone(),
            min_kept_entries: config.control_timing.kept_entries,
            snapshot_offers,
            up_nodes: Arc::clone(up_nodes),
        };
        Ok(Self {
            id,
            node,
            raft,
            log,
            log_retention,
            proposers,
            disk_timing: Arc::clone(disk_timing),
            trust: Arc::clone(&config.trust),
            snapshot_receiver,
            last_campaign_permit: Mutex::default(),
            is_stop_requested: AtomicBool::new(false),
        })
    }

    fn refusal_error(&self, why: impl std::fmt::Display) -> GroupError {
        GroupError::Refused { group: self.id.0, why: why.to_string() }
    }

    fn not_leader_error(&self, leader: Option<u64>) -> GroupError {
        GroupError::NotLeader { group: self.id.0, leader: leader.map(NodeId) }
    }

    fn convert_write_error(&self, error: RaftError<Types, ClientWriteError<Types>>) -> GroupError {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => self.not_leader_error(forward.leader_id),
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => GroupError::Unknown { group: self.id.0 },
            other => self.refusal_error(other),
        }
    }

    /// The group's ID: its shard number, or the shard count for the control group.
    #[must_use]
    pub(crate) fn id(&self) -> ShardId {
        self.id
    }

    /// Appends `entry` to the log, and returns when it is committed and applied on this node.
    ///
    /// # Errors
    /// When this node does not lead the group, or loses its leadership.
    pub(crate) async fn propose(&self, entry: Bytes) -> Result<EntryId, GroupError> {
        let mut result = self.raft.client_write(Proposal(entry.clone())).await;
        // openraft rejects writes until a majority has acknowledged a new leader, which takes one round trip.
        if let Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) = &result
            && forward.reason == ForwardReason::LeaseExpired
        {
            let mut metrics = self.raft.metrics();
            while self.leads() && self.last_quorum_ack().is_none() && metrics.changed().await.is_ok() {}
            result = self.raft.client_write(Proposal(entry)).await;
        }
        result.map(|written| entry_id_of(Some(written.log_id))).map_err(|error| self.convert_write_error(error))
    }

    /// Builds the notice that tells a proposer that its entry at `point` is committed; see
    /// [`on_commit_notice`](Self::on_commit_notice). The notice is the append request that this leader would send next,
    /// so the proposer can apply the entry earlier.
    ///
    /// The notice is empty unless this node leads in the term of `point`. A member that mistook this node for the
    /// leader of that term would reject the real leader until the next election.
    #[must_use]
    pub(crate) fn commit_notice(&self, point: EntryId) -> Bytes {
        if self.leadership() != (Leadership { term: point.term, leader: Some(self.node) }) {
            return Bytes::new();
        }
        let log_id = log_id_of(point);
        codec::encode_append_request(AppendEntriesRequest {
            vote: new_vote(point.term, self.node.0, true),
            prev_log_id: log_id,
            entries: Vec::new(),
            leader_commit: log_id,
        })
    }

    /// Awaits a `proposal` from the node `from`, and returns a response that tells it the new commit index. That node
    /// gets no separate commit notice.
    pub(crate) async fn answer_proposal(
        &self,
        from: NodeId,
        proposal: impl Future<Output = Result<EntryId, GroupError>>,
    ) -> Result<Bytes, GroupError> {
        let mut pending = self.proposers.begin_proposal(from);
        let point = proposal.await?;
        let notice = self.commit_notice(point);
        pending.notified_commit_index = if notice.is_empty() { 0 } else { point.index };
        Ok(notice)
    }

    /// Handles a commit notice from the leader by applying the committed entries.
    pub(crate) async fn on_commit_notice(&self, notice: Bytes) {
        let Ok(request) = codec::decode_append_request(notice.clone()) else { return };
        // The log entry arrives on another connection, possibly after the notice, so wait for it first.
        let index = entry_id_of(request.prev_log_id).index;
        let mut metrics = self.raft.metrics();
        let has_entry = async { while self.progress().1 < index && metrics.changed().await.is_ok() {} };
        let _ = task::timeout(self.disk_timing.election_time_allowed(), has_entry).await;
        // If this fails, the proposal is sent again, and its answer carries a new notice.
        let _ = self.handle(RaftRpc::Append, notice).await;
    }

    /// Sets the initial members of the group. Every member must pass the same set. Does nothing if the group already
    /// has members.
    ///
    /// # Errors
    /// Fails if this node is not in `members`, or the group cannot start.
    pub(crate) async fn initialize(&self, members: &BTreeSet<NodeId>) -> Result<(), GroupError> {
        let nodes: BTreeMap<u64, EmptyNode> = members.iter().map(|node| (node.0, EmptyNode::new())).collect();
        match self.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(self.refusal_error(error)),
        }
    }

    /// Adds a learner. With `wait`, returns once the learner has replicated the log up to its own membership entry.
    ///
    /// # Errors
    /// Fails in the same cases as [`propose`](Self::propose), and during another membership change.
    pub(crate) async fn add_learner(&self, node: NodeId, wait: bool) -> Result<(), GroupError> {
        // Do not use openraft's own wait, which would return at once because `raft_config` sets an unlimited lag
        // threshold.
        let added = self.raft.add_learner(node.0, EmptyNode::new(), false).await;
        let entry = entry_id_of(Some(added.map_err(|error| self.convert_write_error(error))?.log_id));
        if wait { self.wait_for_member(node, entry).await } else { Ok(()) }
    }

    /// Waits until `node` has replicated the log up to `entry`. This node must be the leader.
    async fn wait_for_member(&self, node: NodeId, entry: EntryId) -> Result<(), GroupError> {
        let mut metrics = self.raft.metrics();
        loop {
            let matched = metrics.borrow_and_update().replication.as_ref().and_then(|all| all.get(&node.0).copied());
            if entry_id_of(matched.ok_or_else(|| self.not_leader_error(None))?).index >= entry.index {
                return Ok(());
            }
            metrics.changed().await.map_err(|_| self.refusal_error("it has stopped"))?;
        }
    }

    /// Changes the voters. Former voters become learners, and the nodes in `removed` leave the group.
    ///
    /// # Errors
    /// Fails in the same cases as [`propose`](Self::propose), and during another membership change.
    pub(crate) async fn change_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        removed: &BTreeSet<NodeId>,
    ) -> Result<(), GroupError> {
        let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
        let changed = self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await;
        changed.map_err(|error| self.convert_write_error(error))?;
        if !removed.is_empty() {
            let nodes = removed.iter().map(|node| node.0).collect();
            let changed = self.raft.change_membership(ChangeMembers::RemoveNodes(nodes), true).await;
            changed.map_err(|error| self.convert_write_error(error))?;
        }
        Ok(())
    }

    /// Completes a membership change that an earlier leader left in joint consensus.
    ///
    /// # Errors
    /// Fails in the same cases as [`propose`](Self::propose), and while the joint configuration is not committed.
    pub(crate) async fn finish_change_of_voters(&self) -> Result<(), GroupError> {
        let changed = self.raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await;
        changed.map(drop).map_err(|error| self.convert_write_error(error))
    }

    /// Transfers the leadership to the node `to`, if a majority confirms that this node leads. The group accepts no
    /// proposals during the transfer. If no member takes over in time, this node starts elections until the group has a
    /// leader.
    ///
    /// # Errors
    /// When the group has stopped.
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), GroupError> {
        let leadership = self.leadership();
        if !self.leads() || leadership.leader == Some(to) {
            return Ok(());
        }
        // Confirm the leadership first: if a new leader was already elected, the steps below would depose it.
        if !matches!(task::timeout(self.disk_timing.election_time_allowed(), self.read_index()).await, Ok(Ok(_))) {
            return Ok(());
        }
        self.raft.trigger().transfer_leader(to.0).await.map_err(|error| self.refusal_error(error))?;
        for _ in 0..MAX_TRANSFER_TRIES {
            if self.await_new_leader_with_timeout(leadership.term).await {
                break;
            }
            // The transfer has failed, so force an election: openraft's leader would accept no proposals and send no
            // heartbeats for a whole election timeout.
            self.campaign_after_term(self.leadership().term + 1).await?;
        }
        Ok(())
    }

    /// Waits for a leader in a term after `term`. Returns false after the transfer timeout, which grows if the disks
    /// slow down during the wait.
    async fn await_new_leader_with_timeout(&self, term: u64) -> bool {
        let begin = Types::now();
        loop {
            let rest = self.disk_timing.leadership_transfer_timeout().saturating_sub(begin.elapsed());
            if rest.is_zero() {
                return false;
            }
            if task::timeout(rest, self.wait_for_leader_after(term)).await.is_ok() {
                return true;
            }
        }
    }

    /// Waits for a leader in a later term than `term`.
    async fn wait_for_leader_after(&self, term: u64) {
        let mut leadership = self.leadership();
        while leadership.term <= term || leadership.leader.is_none() {
            leadership = self.leadership_changed(leadership).await;
        }
    }

    /// Starts an election in the term after `term`, in which the other voters do not wait for their election timeout.
    ///
    /// To reach `term`, this node first casts a dummy vote in it. That vote names no real node, so no candidate can
    /// count it. The election then starts as if leadership had been transferred to this node.
    async fn campaign_after_term(&self, term: u64) -> Result<(), GroupError> {
        let answer = self.vote_for_nobody(term).await?;
        if !answer.vote_granted {
            // The dummy vote was refused, because the group has already reached a later term.
            return Ok(());
        }
        let request = TransferLeaderRequest::new(answer.vote, self.node.0, None);
        self.raft.handle_transfer_leader(request).await.map(drop).map_err(|error| self.refusal_error(error))
    }

    /// Uses up this node's vote in `term`.
    pub(super) async fn vote_for_nobody(&self, term: u64) -> Result<VoteResponse<Types>, GroupError> {
        let max_entry = EntryId { term: u64::MAX, index: u64::MAX };
        let request = VoteRequest::new(RaftVote::new(term, PLACEHOLDER_NODE_ID), log_id_of(max_entry));
        self.force_vote(request).await.map_err(|error| self.refusal_error(error))
    }

    /// Passes a vote request to openraft as if this node's leader had transferred its leadership to the candidate.
    ///
    /// openraft stops protecting a leader only for a request that names that leader's vote. The candidate cannot supply
    /// it, because voters may follow different leaders. Leases do not rely on this protection: a new leader of the
    /// control group waits until the earlier leases have ended.
    async fn force_vote(&self, request: VoteRequest<Types>) -> Result<VoteResponse<Types>, RaftError<Types>> {
        let own_vote = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        self.raft.vote(VoteRequest { leadership_transfer_from: Some(own_vote), ..request }).await
    }

    /// Starts an election at once, unless the group's leadership differs from `leadership` by now. Use this when the
    /// leader is known to be dead.
    ///
    /// # Errors
    /// When the group has stopped.
    pub(crate) async fn campaign(&self, leadership: Leadership) -> Result<(), GroupError> {
        let (vote, now) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, Leadership::from_metrics(&metrics))
        };
        if now != leadership || self.leads() || !self.is_complete() {
            return Ok(());
        }
        let started = match leadership.leader {
            // Pretend that the dead leader has transferred its leadership, so that members vote without waiting for
            // their election timeout.
            Some(_) => {
                let request = TransferLeaderRequest::new(vote, self.node.0, None);
                self.raft.handle_transfer_leader(request).await.map(drop)
            }
            None => self.raft.trigger().elect(true).await,
        };
        started.map_err(|error| self.refusal_error(error))
    }

    /// Starts an election at once if this node is the only voter.
    ///
    /// # Errors
    /// When the group has stopped.
    pub(crate) async fn campaign_if_alone(&self) -> Result<(), GroupError> {
        let node = self.node.0;
        let is_alone =
            self.raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([node]));
        if is_alone.await.map_err(|error| self.refusal_error(error))? && self.is_complete() {
            self.raft.trigger().elect(false).await.map_err(|error| self.refusal_error(error))?;
        }
        Ok(())
    }

    /// Returns the Raft read index, which covers every commit that a client may have observed. Confirms the leadership
    /// with a majority first.
    ///
    /// # Errors
    /// When this node does not lead, or no majority answers.
    pub(crate) async fn read_index(&self) -> Result<u64, GroupError> {
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Ok(entry_id_of(Some(*read.log_id())).index),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(self.not_leader_error(forward.leader_id))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(GroupError::NoQuorum { group: self.id.0 })
            }
            Err(error) => Err(self.refusal_error(error)),
        }
    }

    /// The leader as far as this node knows, which may be stale.
    #[must_use]
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow_watched().current_leader.map(NodeId)
    }

    /// Whether this node is the leader as far as it knows.
    #[must_use]
    pub(crate) fn leads(&self) -> bool {
        self.raft.is_leader()
    }

    /// The time in milliseconds since a majority last acknowledged this leader. `None` if this node does not lead.
    #[must_use]
    pub(crate) fn last_quorum_ack(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let acknowledged = metrics.borrow_watched().last_quorum_acked;
        acknowledged.filter(|_| self.leads()).map(|acknowledged| millis(acknowledged.into_inner().elapsed()))
    }

    /// The term, the last index of the log, and the last index that this node has applied.
    #[must_use]
    pub(crate) fn progress(&self) -> (u64, u64, u64) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        (metrics.current_term, last, entry_id_of(metrics.last_applied).index)
    }

    /// The followers that lack the newest entry, each with its last replicated index. Only the leader has this
    /// information.
    #[must_use]
    pub(crate) fn lagging_followers(&self) -> Vec<(NodeId, u64)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let all = metrics.replication.iter().flatten();
        let matched = all.map(|(node, matched)| (NodeId(*node), entry_id_of(*matched).index));
        matched.filter(|(_, index)| *index < last).collect()
    }

    /// The members of the group.
    #[must_use]
    pub(crate) fn members(&self) -> Members {
        Members::from_stored(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    /// The voters of the last committed membership. The group may need their votes until a later one is committed.
    pub(crate) fn committed_voters(&self) -> BTreeSet<u64> {
        self.raft.server_metrics().borrow_watched().committed_membership_config.membership().voter_ids().collect()
    }

    /// The term and its leader, as far as this node knows.
    #[must_use]
    pub(crate) fn leadership(&self) -> Leadership {
        Leadership::from_metrics(&self.raft.server_metrics().borrow_watched())
    }

    /// Waits until the leadership differs from `known`, and returns it. Never returns if the group stops.
    pub(crate) async fn leadership_changed(&self, known: Leadership) -> Leadership {
        // Watch only the server metrics, because openraft's other metrics change several times for each entry.
        let mut metrics = self.raft.server_metrics();
        loop {
            let leadership = Leadership::from_metrics(&metrics.borrow_and_update());
            if leadership != known {
                return leadership;
            }
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Purges checkpointed log entries, except the newest and any that a member needs to catch up.
    ///
    /// With `up_to`, even the newest entries are purged up to that index. If those entries are not checkpointed yet,
    /// this call requests a checkpoint, and a later call purges them.
    ///
    /// # Errors
    /// When the group has stopped.
    pub(crate) async fn compact(&self, up_to: Option<u64>) -> Result<(), GroupError> {
        let trigger = self.raft.trigger();
        let (checkpointed, members) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (entry_id_of(metrics.snapshot).index, metrics.replication.clone().unwrap_or_default())
        };
        if up_to.is_some_and(|index| self.log.checkpointed() < index) {
            self.log.request_checkpoint();
        }
        if checkpointed < self.log.checkpointed() {
            trigger.snapshot().await.map_err(|error| self.refusal_error(error))?;
        }
        let members = members.into_iter().map(|(node, matched)| (NodeId(node), entry_id_of(matched).index));
        match self.log_retention.last_purgeable_index(checkpointed, up_to, members).checked_sub(1) {
            Some(last) => trigger.purge_log(last).await.map_err(|error| self.refusal_error(error)),
            None => Ok(()),
        }
    }

    /// The progress of the snapshot that this node is receiving, if any.
    pub(crate) fn incoming_snapshot(&self) -> Option<super::SnapshotProgress> {
        self.snapshot_receiver.progress.current()
    }

    /// The fatal error that stopped this group, if any.
    #[must_use]
    pub(crate) fn fatal_error(&self) -> Option<String> {
        let mut metrics = self.raft.metrics();
        // If the group's task panics, it reports no error and only closes the metrics channel. Poll the channel twice,
        // because the first result may be a pending change.
        let is_closed = (0..2).any(|_| matches!(metrics.changed().now_or_never(), Some(Err(_))));
        match &metrics.borrow_watched().running_state {
            Ok(()) if is_closed => Some(format!("Raft group {} panicked", self.id)),
            Ok(()) => None,
            // openraft can also report `Stopped` after the state machine has failed.
            Err(Fatal::Stopped) if self.is_stop_requested.load(Ordering::SeqCst) => None,
            Err(fatal) => Some(format!("Raft group {} failed: {fatal}", self.id)),
        }
    }

    /// Makes the group's task panic.
    #[cfg(test)]
    pub(crate) async fn panic(&self) {
        let _: Result<(), _> = self.raft.with_raft_state(|_| panic!("panic requested by the test")).await;
    }

    /// Stops the group on this node.
    pub(crate) async fn stop(&self) {
        self.is_stop_requested.store(true, Ordering::SeqCst);
        // Ignore the error, which means that the group has already stopped.
        let _ = self.raft.shutdown().await;
    }

    fn is_complete(&self) -> bool {
        self.trust.standing(self.id) == Standing::Complete
    }

    /// Rejects a request that this node could answer wrongly, because it has lost entries or votes.
    fn check_standing(&self, kind: RaftRpc, payload: &Bytes) -> Result<(), RemoteError> {
        let vote_request = || codec::decode_vote_request(payload.clone()).map_err(malformed_error);
        let is_allowed = match (self.trust.standing(self.id), kind) {
            (Standing::Complete, _) => true,
            (_, RaftRpc::PreVote) if is_position_query(&vote_request()?.0) => true,
            (Standing::Unknown, _) | (_, RaftRpc::Transfer) => false,
            (Standing::Behind(last), RaftRpc::Vote | RaftRpc::PreVote) => {
                entry_id_of(vote_request()?.0.last_log_id) >= last
            }
            (Standing::Behind(_), _) => true,
        };
        is_allowed.then_some(()).ok_or_else(|| stopped_error("this node is repairing its data"))
    }

    /// Handles a Raft request from another member.
    pub(super) async fn handle(&self, kind: RaftRpc, payload: Bytes) -> Result<Bytes, RemoteError> {
        self.check_standing(kind, &payload)?;
        match kind {
            RaftRpc::Append => {
                let request = codec::decode_append_request(payload).map_err(malformed_error)?;
                let answer = self.raft.append_entries(request).await.map_err(stopped_error)?;
                Ok(codec::encode_append_response(&answer))
            }
            RaftRpc::Vote => {
                let (request, is_forced) = codec::decode_vote_request(payload).map_err(malformed_error)?;
                let answer =
                    if is_forced { self.handle_forced_vote(request).await } else { self.raft.vote(request).await };
                Ok(codec::encode_vote_response(&answer.map_err(stopped_error)?))
            }
            RaftRpc::PreVote => {
                let (request, _) = codec::decode_vote_request(payload).map_err(malformed_error)?;
                self.release_former_leader(&request).await.map_err(stopped_error)?;
                let answer = self.raft.pre_vote(request).await.map_err(stopped_error)?;
                Ok(codec::encode_vote_response(&answer))
            }
            RaftRpc::Transfer => {
                let request = codec::decode_leadership_transfer(payload).map_err(malformed_error)?;
                let _ = self.raft.handle_transfer_leader(request).await.map_err(stopped_error)?;
                Ok(Bytes::new())
            }
            RaftRpc::SnapshotBegin | RaftRpc::SnapshotChunk | RaftRpc::SnapshotEnd => {
                self.snapshot_receiver.handle(kind, payload).await
            }
        }
    }

    /// Makes openraft abandon the current leader for a candidate of a later term, if the candidate is that leader and
    /// has restarted, or if this node has not heard from the leader since its own start.
    ///
    /// Otherwise openraft would reject the pre-vote for a whole election timeout, to protect a leadership that has
    /// ended. The candidate may be the only possible one, for example if the followers have not yet learned that they
    /// are voters.
    async fn release_former_leader(&self, request: &VoteRequest<Types>) -> Result<(), Fatal<Types>> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let (known, candidate) = (metrics.vote, request.vote.leader_id);
        let is_silent = metrics.last_leader_contact.is_none() && !metrics.state.is_leader();
        let is_former = is_silent || known.leader_id.voted_for == candidate.voted_for;
        if known.committed && is_former && known.leader_id.term < candidate.term {
            let _ =
                self.raft.handle_transfer_leader(TransferLeaderRequest::new(known, PLACEHOLDER_NODE_ID, None)).await?;
        }
        Ok(())
    }

    /// Handles the vote request of a forced election. A candidate with an older log than this node cannot get this
    /// vote. This node then starts the next election itself, unless it is the leader being replaced.
    async fn handle_forced_vote(&self, request: VoteRequest<Types>) -> Result<VoteResponse<Types>, RaftError<Types>> {
        let (term, last) = (request.vote.leader_id.term, request.last_log_id);
        let answer = self.force_vote(request).await?;
        let has_older_log = !answer.vote_granted && last < answer.last_log_id;
        if has_older_log
            && !self.leads()
            && self.is_complete()
            && self.leadership().term < term
            && self.members().voters.contains(&self.node.0)
            && self.try_acquire_campaign_permit()
        {
            // If this election cannot be started, the next candidate in the schedule tries.
            let _ = self.campaign_after_term(term).await;
        }
        Ok(answer)
    }

    /// Returns whether this node may start an election because a candidate had an older log. This is allowed once per
    /// election time.
    ///
    /// With five voters that candidate can still win, so three nodes could depose each other in a loop.
    /// `ElectionSchedule` cannot prevent this: it resets whenever the group has a leader, and each of these elections
    /// has a winner.
    fn try_acquire_campaign_permit(&self) -> bool {
        let mut last = self.last_campaign_permit.lock();
        let is_allowed = last.is_none_or(|last| last.elapsed() >= self.disk_timing.election_time_allowed());
        if is_allowed {
            *last = Some(Types::now());
        }
        is_allowed
    }
}

pub(super) fn malformed_error(error: RaftDecodeError) -> RemoteError {
    RemoteError::new(error_code::RAFT_MALFORMED, error.to_string())
}

pub(super) fn stopped_error(error: impl std::fmt::Display) -> RemoteError {
    RemoteError::new(error_code::RAFT_STOPPED, error.to_string())
}
