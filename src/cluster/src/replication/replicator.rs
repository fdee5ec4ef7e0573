//! Replicates the broker's operations. Sends them to the shard leaders in batches, and completes them when they are
//! committed and applied on this node.
//!
//! ```text
//! broker ─ submit ─► Store ─► ProposalQueue ─► leader: own group, or PROPOSE over RPC ─► Raft
//!    ▲                                                                                    │ committed
//!    └── waiters, in order ◄─ SubmissionQueue ◄─ ProposalQueue ◄─ apply on every node ◄───┘
//! ```
//!
//! Everything but `submit` runs on the thread of the Raft groups.

use crate::health::pause_detector::PauseDetector;
use crate::health::timeouts::{MULTI_STEP_OPERATION_TIMEOUT, PERIODIC_CHECK_INTERVAL, RETRY_INTERVAL, STABLE_AFTER_MS};
use crate::raft::{ApplyHandler, Group, GroupError, Groups};
use crate::replication::large_entries::LargeEntries;
use crate::replication::leader_proposals::LeaderProposals;
use crate::replication::stalled_followers::StalledFollowers;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError, RpcClient};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, ShardId, Tick, millis};
use nightjar_control::{Control, ControlEffect, ControlOp, Node};
use nightjar_platform::clock::Clock;
use nightjar_platform::{entropy, task};
use nightjar_proposals::{Lease, ProposalQueue, Renewal};
use nightjar_store::{Applier, Batch, BatchOutcome, DEFERRAL, EntryId, LogEntry, Store, SubmissionQueue};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The most log entries that a group keeps for an offline node, because each takes about 64 bytes of memory.
const MAX_ENTRIES_FOR_OFFLINE_NODES: u64 = 500_000;
/// The interval at which logs are compacted.
const LOG_COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// Receives the effects of committed control operations, on the thread that runs the groups.
pub trait ControlListener: Send + Sync {
    /// Handles the effects of one operation.
    fn on_control_effects(&self, effects: &mut Vec<ControlEffect>);

    /// Called when this process was fenced after losing its lease, and continues as `incarnation`. All client
    /// connections must close.
    fn on_fenced(&self, incarnation: IncarnationId);

    /// The number of clients that are connected to this node.
    fn client_count(&self) -> u32 {
        0
    }
}

/// The replicator's shared state. The Raft groups call it to apply committed entries.
pub struct ReplicatorState {
    shard_count: u16,
    incarnation: Arc<AtomicU64>,
    clock: Clock,
    proposal_queue: Mutex<ProposalQueue>,
    submissions: Mutex<SubmissionQueue>,
    control: Arc<Mutex<Control>>,
    control_listener: Arc<dyn ControlListener>,
    wake_replicator: Arc<Notify>,
    /// Notified whenever entries were applied.
    entries_applied: watch::Sender<()>,
    pub(crate) pause_detector: PauseDetector,
    pub(crate) lease: Mutex<Lease>,
    /// The decaying maximum of recent commit times in the shards that this node leads, in milliseconds, and the time at
    /// which the last commit finished.
    peak_commit_time: Mutex<(u64, Tick)>,
    pub(crate) large_entries: LargeEntries,
}

impl ReplicatorState {
    /// Creates the replicator's state. The ID in `incarnation` is replaced when the cluster declares this process dead.
    /// `wake` is notified when the broker has submitted operations.
    pub(crate) fn new(
        incarnation: Arc<AtomicU64>,
        shards: u16,
        submissions: SubmissionQueue,
        control: Arc<Mutex<Control>>,
        control_listener: Arc<dyn ControlListener>,
        wake: Arc<Notify>,
        clock: Clock,
    ) -> Arc<Self> {
        let proposal_queue = Mutex::new(ProposalQueue::new(incarnation.load(Ordering::SeqCst), shards));
        let submissions = Mutex::new(submissions);
        let applied = watch::Sender::new(());
        let pause_detector = PauseDetector::new(clock.tick());
        Arc::new(Self {
            shard_count: shards,
            incarnation,
            clock,
            proposal_queue,
            submissions,
            control,
            control_listener,
            wake_replicator: wake,
            entries_applied: applied,
            pause_detector,
            lease: Mutex::default(),
            peak_commit_time: Mutex::default(),
            large_entries: LargeEntries::default(),
        })
    }

    /// Builds a lease request. `applied` has this node's applied index in each group.
    pub(crate) fn build_lease_renewal(&self, applied: Vec<u64>) -> Renewal {
        // The leader lets a follower lag by twice `commit_ms`. Reporting half of the large-entry allowance therefore
        // grants the whole allowance.
        let now = self.clock.tick();
        let commit_ms = self.recent_peak_commit_ms(now).max(self.large_entries.allowance_ms(now) / 2);
        Renewal {
            incarnation: self.incarnation(),
            clients: self.control_listener.client_count(),
            commit_ms: u32::try_from(commit_ms).unwrap_or(u32::MAX),
            applied,
        }
    }

    /// Records the duration of a commit that started at `begin` and has just finished.
    fn record_commit_duration(&self, begin: Tick) {
        let now = self.clock.tick();
        let recent = self.recent_peak_commit_ms(now);
        *self.peak_commit_time.lock() = (now.since(begin).max(recent - recent.div_ceil(4)), now);
    }

    /// Returns the decaying maximum of recent commit times in the shards that this node leads, in milliseconds. Returns
    /// 0 if no commit has finished within `STABLE_AFTER_MS`, so that an old slow commit does not keep extending the lag
    /// that lease renewals tolerate.
    fn recent_peak_commit_ms(&self, now: Tick) -> u64 {
        let (commit_ms, ended) = *self.peak_commit_time.lock();
        if now.since(ended) < STABLE_AFTER_MS { commit_ms } else { 0 }
    }

    /// The shards with pending submissions, each with the wait so far in milliseconds and the bytes in flight.
    pub(crate) fn shards_with_pending_batches(&self) -> Vec<(ShardId, u64, usize)> {
        let (proposals, now) = (self.proposal_queue.lock(), self.clock.tick());
        proposals.waiting().map(|(shard, since)| (shard, now.since(since), proposals.in_flight_bytes(shard))).collect()
    }

    /// Returns a receiver that is notified whenever this node has applied entries.
    #[must_use]
    pub(crate) fn applied_signal(&self) -> watch::Receiver<()> {
        self.entries_applied.subscribe()
    }

    /// Whether this process has just resumed from a pause, so that it may have been fenced without knowing it.
    pub(crate) fn is_resuming_from_pause(&self) -> bool {
        self.pause_detector.is_resuming_from_pause(self.clock.tick())
    }

    fn is_control_group(&self, group: ShardId) -> bool {
        group.0 == self.shard_count
    }

    /// Moves submitted operations from the store to the proposal queue.
    fn take_submissions(&self) {
        let (mut counts, mut ops) = (Vec::new(), VecDeque::new());
        let mut proposals = self.proposal_queue.lock();
        self.submissions.lock().take(&mut counts, &mut ops);
        proposals.submit(&counts, &mut ops, self.clock.tick());
    }

    /// Completes the submissions that are applied on this node.
    fn complete_applied_submissions(&self) {
        let position = self.proposal_queue.lock().completed();
        self.submissions.lock().complete(position);
    }

    /// The ID of this process. It changes when the cluster declares the process dead.
    #[must_use]
    pub(crate) fn incarnation(&self) -> IncarnationId {
        IncarnationId(self.incarnation.load(Ordering::SeqCst))
    }

    /// The state of the control group, as far as this node has applied its log.
    pub(crate) fn control(&self) -> MutexGuard<'_, Control> {
        self.control.lock()
    }

    fn up_nodes(&self) -> BTreeSet<NodeId> {
        self.control().members().filter(|node| node.incarnation().is_some()).map(Node::id).collect()
    }

    /// Gives this process a new ID if its current one is `incarnation`, which the cluster has declared dead.
    pub(crate) fn replace_incarnation(&self, incarnation: IncarnationId) {
        let next = IncarnationId(entropy::u64());
        let is_own =
            self.incarnation.compare_exchange(incarnation.0, next.0, Ordering::SeqCst, Ordering::SeqCst).is_ok();
        if is_own {
            tracing::error!("this node was fenced after losing its lease: closing all client connections");
            self.lease.lock().lapse();
            // Close the client connections before dropping their pending submissions, so that none of those is
            // acknowledged.
            self.control_listener.on_fenced(next);
            self.take_submissions();
            self.proposal_queue.lock().restart_as(next.0, self.clock.now());
            self.submissions.lock().forget_reservations();
            self.pause_detector.record_cluster_contact();
            self.wake_replicator.notify_one();
        }
    }

    /// Records the outcome of a batch, which may reveal that this process was fenced.
    fn on_batch_applied(&self, shard: ShardId, batch: Batch, outcome: BatchOutcome) {
        let now = self.clock.tick();
        let mut proposals = self.proposal_queue.lock();
        proposals.applied(shard, batch, outcome, now);
        if outcome == BatchOutcome::Gone && batch.incarnation == proposals.incarnation(shard) {
            drop(proposals);
            self.replace_incarnation(IncarnationId(batch.incarnation));
        }
    }
}

impl ApplyHandler for ReplicatorState {
    fn apply(&self, group: ShardId, entry: &LogEntry, applier: &mut Applier) -> io::Result<()> {
        if !self.is_control_group(group) {
            return applier.apply_slice(group, entry, |batch, outcome| self.on_batch_applied(group, batch, outcome));
        }
        let op =
            ControlOp::decode(&entry.payload).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let mut effects = Vec::new();
        let apply = |control: &mut Control| control.apply(entry.point.index, op, &mut effects);
        applier.apply_control(&self.control, entry.point, apply);
        self.control_listener.on_control_effects(&mut effects);
        Ok(())
    }

    fn flush(&self, group: ShardId, applier: &mut Applier) {
        if !self.is_control_group(group) {
            self.complete_applied_submissions();
            // Wake the replicator, because the applied entries may have made room for the shard's next batch.
            self.wake_replicator.notify_one();
        }
        applier.publish_applied(group);
        self.entries_applied.send_replace(());
    }

    fn snapshot_arrived(&self, _: ShardId) {
        // Give up the lease. The node regains it once it has applied all committed entries, including the snapshot.
        if Safeguard::LeaseForFollowers.is_on() {
            self.lease.lock().lapse();
        }
    }

    fn snapshot_installed(&self, group: ShardId, applied: &dyn Fn(u64) -> u64) {
        if self.is_control_group(group) {
            let mut effects = effects_of_snapshot(&self.control.lock());
            return self.control_listener.on_control_effects(&mut effects);
        }
        let incarnation = self.proposal_queue.lock().incarnation(group);
        let sequence = applied(incarnation);
        self.proposal_queue.lock().caught_up(group, sequence, self.clock.tick());
    }
}

/// Returns every effect that replacing the control state with a snapshot may have, starting with those for dead
/// processes.
fn effects_of_snapshot(control: &Control) -> Vec<ControlEffect> {
    let down =
        control.nodes().flat_map(|node| node.past_incarnations().iter().map(|incarnation| (*incarnation, node.id())));
    let down = down.map(|(incarnation, node)| ControlEffect::IncarnationDown { incarnation, node });
    let bridges = control.bridges().map(|(name, bridge)| ControlEffect::BridgesChanged {
        name: Arc::clone(name),
        owner: bridge.owner(),
        release: bridge.release(),
    });
    let others = [
        ControlEffect::SettingsChanged,
        ControlEffect::NodesChanged,
        ControlEffect::PlacementChanged,
        ControlEffect::RoutesChanged,
        ControlEffect::OverlayChanged,
    ];
    down.chain(others).chain(bridges).collect()
}

/// Sends the batches of a [`ProposalQueue`] to the shard leaders, and resends each batch until it is applied on this
/// node.
pub struct Replicator {
    node: NodeId,
    state: Arc<ReplicatorState>,
    store: Store,
    groups: Arc<Groups>,
    rpc_client: Arc<dyn RpcClient>,
    leader_proposals: LeaderProposals,
}

impl Replicator {
    /// Creates the replicator. Call [`Self::run`] to drive it.
    #[must_use]
    pub(crate) fn new(
        node: NodeId,
        state: Arc<ReplicatorState>,
        store: Store,
        groups: Arc<Groups>,
        rpc_client: Arc<dyn RpcClient>,
    ) -> Arc<Self> {
        let leader_proposals = LeaderProposals::new(store.clone());
        Arc::new(Self { node, state, store, groups, rpc_client, leader_proposals })
    }

    /// Sends submitted operations to the shard leaders, until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let watch = |group: &Arc<Group>| task::spawn_owned(Arc::clone(&self).resend_to_new_leaders(Arc::clone(group)));
        let _watches: Vec<task::AbortOnDrop> = self.groups.shards().map(watch).collect();
        let (mut poll, mut compaction) =
            (task::interval(PERIODIC_CHECK_INTERVAL), task::interval(LOG_COMPACTION_INTERVAL));
        let mut stalled_followers = StalledFollowers::default();
        let mut last_sent = self.state.clock.tick();
        loop {
            // Set no timer for batches that were already due at the last send, because they are waiting for a leader.
            let due = self.state.proposal_queue.lock().due_after(last_sent);
            let defers = self.state.submissions.lock().defers();
            tokio::select! {
                () = self.state.wake_replicator.notified() => {}
                () = task::sleep(DEFERRAL), if defers => self.state.submissions.lock().end_deferral(),
                () = task::sleep_until(last_sent, due.unwrap_or(last_sent)), if due.is_some() => {}
                _ = poll.tick() => {
                    stalled_followers.wake_stalled_followers(&self.groups, &self.state.control);
                    self.groups.set_up_nodes(self.state.up_nodes());
                    self.state.proposal_queue.lock().set_slow_sync_ms(self.groups.sync_time_if_slow().map(millis));
                    self.compact_for_space();
                    self.check_groups_alive();
                }
                _ = compaction.tick() => self.compact_logs(),
            }
            self.state.pause_detector.record_thread_running(self.state.clock.tick());
            self.state.take_submissions();
            // A submission without operations completes as soon as the earlier ones have, so check for that here. The
            // clients that it unblocks are flushed below, because no other thread does so.
            self.state.complete_applied_submissions();
            last_sent = self.state.clock.tick();
            nightjar_broker::flush_outboxes();
            self.send_batches(last_sent);
        }
    }

    /// Resends the batches in flight whenever the shard's leader changes.
    async fn resend_to_new_leaders(self: Arc<Self>, group: Arc<Group>) {
        let mut leadership = group.leadership();
        loop {
            leadership = group.leadership_changed(leadership).await;
            self.state.proposal_queue.lock().resend_all(group.id());
            self.state.wake_replicator.notify_one();
        }
    }

    /// Stops the process if a Raft group has failed, because clients would otherwise wait forever. The next process
    /// recovers the group from disk.
    fn check_groups_alive(&self) {
        if let Some(why) = self.groups.all().find_map(|group| group.fatal_error())
            && !self.store.has_failed()
        {
            self.store.fail(&why);
        }
    }

    /// Compacts the logs of the groups that keep the oldest journal segments in use. A group with little traffic would
    /// otherwise keep those segments forever. Followers that need purged entries get a snapshot.
    fn compact_for_space(&self) {
        let targets = match self.are_all_nodes_up() {
            true => self.store.compaction_targets_for_load(),
            false => self.store.compaction_targets_for_outage(),
        };
        let Some(indexes) = targets else { return };
        for (group, index) in self.groups.all().zip(indexes).filter(|(_, index)| *index > 0) {
            start_compaction(group, Some(index));
        }
    }

    /// Drops the log entries that no follower is likely to need. Every node keeps them for an offline node, because any
    /// node may lead when that node returns.
    fn compact_logs(&self) {
        let are_all_up = self.are_all_nodes_up();
        let is_too_long = |group: &Group| {
            let log = self.store.group_log(group.id()).state();
            log.last.index.saturating_sub(log.purged.index) > MAX_ENTRIES_FOR_OFFLINE_NODES
        };
        self.groups
            .all()
            .filter(|group| are_all_up || is_too_long(group))
            .for_each(|group| start_compaction(group, None));
    }

    fn are_all_nodes_up(&self) -> bool {
        self.state.control().down_members().next().is_none()
    }

    fn send_batches(self: &Arc<Self>, now: Tick) {
        let mut proposals = self.state.proposal_queue.lock();
        proposals.resend_overdue(now);
        let ready: Vec<ShardId> = proposals.ready(now).collect();
        for shard in ready {
            let Some(group) = self.groups.get(shard) else { continue };
            let Some(leader) = group.leader() else { continue };
            let round = proposals.round(shard);
            for batch in proposals.next_batches(shard, now) {
                drop(task::spawn(Arc::clone(self).propose(Arc::clone(group), leader, batch, round)));
            }
        }
    }

    /// Sends a batch to `leader`. The outcome is known only when the batch is applied on this node.
    async fn propose(self: Arc<Self>, group: Arc<Group>, leader: NodeId, batch: Bytes, round: u64) {
        let is_accepted = if leader == self.node {
            self.propose_as_leader(&group, batch).await.is_ok()
        } else {
            self.state.large_entries.record_proposed_entry(batch.len(), self.state.clock.tick());
            let request = ClusterRequest::Propose.request_for_group(group.id(), batch);
            // Use a long timeout: the answer is the only notice that the batch is committed, so it is needed even if a
            // slow link delays it.
            match self.rpc_client.call(leader, ConnectionClass::Bulk, request, 3 * MULTI_STEP_OPERATION_TIMEOUT).await {
                Ok(notice) => {
                    group.on_commit_notice(notice).await;
                    true
                }
                // The batch may be committed. If it is not applied in time, it is sent again.
                Err(CallError::TimedOut) => return,
                Err(CallError::Refused(error)) if error.code == error_code::STILL_IN_PROGRESS => return,
                Err(_) => false,
            }
        };
        if !is_accepted {
            task::sleep(RETRY_INTERVAL).await;
            self.state.proposal_queue.lock().refused(group.id(), round);
            self.state.wake_replicator.notify_one();
        }
    }

    /// Proposes an operation of another node to the control group.
    ///
    /// # Errors
    /// Fails if this node does not lead the control group.
    pub(crate) async fn propose_control(&self, entry: Bytes) -> Result<EntryId, GroupError> {
        self.leader_proposals.propose_control(self.groups.control(), entry).await
    }

    /// Proposes a batch to a shard that this node leads.
    async fn propose_as_leader(&self, group: &Arc<Group>, batch: Bytes) -> Result<EntryId, GroupError> {
        let begin = self.state.clock.tick();
        self.state.large_entries.record_proposed_entry(batch.len(), begin);
        self.leader_proposals.propose_batch(group, batch).await.inspect(|_| self.state.record_commit_duration(begin))
    }

    /// Proposes a batch of another node to a shard that this node leads.
    ///
    /// # Errors
    /// When there is no such shard, or this node does not lead it.
    pub(crate) async fn handle_proposal(
        &self,
        from: NodeId,
        shard: ShardId,
        batch: &Bytes,
    ) -> Result<Bytes, RemoteError> {
        let group = self.groups.get(shard).filter(|group| !self.state.is_control_group(group.id()));
        let group = group.ok_or_else(|| RemoteError::new(error_code::PROPOSE_FAILED, "there is no such shard"))?;
        // Copy the batch, so that the log does not keep the whole RPC message buffer alive.
        let proposal = self.propose_as_leader(group, Bytes::copy_from_slice(batch));
        group.answer_proposal(from, proposal).await.map_err(|error| {
            let is_elsewhere = matches!(error, GroupError::NotLeader { .. });
            let code = if is_elsewhere { error_code::PROPOSE_NOT_LEADER } else { error_code::PROPOSE_FAILED };
            RemoteError::new(code, error.to_string())
        })
    }
}

fn start_compaction(group: &Arc<Group>, up_to: Option<u64>) {
    let group = Arc::clone(group);
    drop(task::spawn(async move {
        // A group that has stopped needs no compaction.
        let _ = group.compact(up_to).await;
    }));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_base::Wall;
    use nightjar_control::{NodeRegistration, Settings};

    #[test]
    fn control_snapshot_reports_fenced_processes_and_all_changes() {
        let start = |id: u64| {
            let (id, incarnation, name) = (NodeId(id), IncarnationId(10 + id), Arc::<str>::from(format!("n{id}")));
            NodeRegistration { id, incarnation, address: Arc::clone(&name), name, client_address: None, version: 1 }
        };
        let (id, incarnation, now) = (NodeId(2), IncarnationId(12), Wall(1));
        let settings = Settings { cluster: 1, shards: 1, replicas: 1 };
        let (mut control, mut effects) = (Control::new(1), Vec::new());
        let form = ControlOp::Form { settings, protocol: 1, members: vec![start(1), start(2)], now };
        let wanted = ControlOp::BridgeWanted { name: "b".into(), incarnation: IncarnationId(11) };
        for (index, op) in (1..).zip([form, wanted, ControlOp::NodeDown { id, incarnation, now }]) {
            control.apply(index, op, &mut effects);
        }
        let effects = effects_of_snapshot(&control);
        assert_eq!(effects[0], ControlEffect::IncarnationDown { incarnation, node: id });
        assert!(effects.contains(&ControlEffect::RoutesChanged) && effects.contains(&ControlEffect::NodesChanged));
        assert!(effects.iter().any(|effect| matches!(effect, ControlEffect::BridgesChanged { .. })));
    }
}
