//! Barriers. A SUBACK is sent only after every node that holds a lease has applied the subscription.
//!
//! ```text
//! SUBACK waits ─► each other node that is up ─► it has applied what is applied here ─┬─► this node applies all that is committed
//!                                          └─► its lease has ended (control leader) ─┘     and no other node has started
//! ```
//!
//! A node that responds routes messages to the new subscription. A node without a lease acknowledges nothing, so it
//! cannot lose an acknowledged message. It also applies all committed entries before it regains a lease, so a barrier
//! need not wait for a node that is down or still catching up.

use crate::health::stall::StallReason;
use crate::health::timeouts::{COMMIT_TIMEOUT, QUICK_REQUEST_TIMEOUT, REQUEST_TIMEOUT, RETRY_INTERVAL};
use crate::raft::{Groups, Leadership};
use crate::replication::replicator::ReplicatorState;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError, RpcClient};
use crate::safeguard::Safeguard;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use nightjar_base::{IncarnationId, NodeId, Position, ShardId, Tick, millis};
use nightjar_broker::SubscriptionScope;
use nightjar_control::Stage;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_proposals::{LeaseGrantor, Separation};
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The initial timeout for another node to apply a subscription, which normally takes milliseconds. The request may be
/// lost with its connection. The timeout doubles on each retry, because a busy node needs longer.
const FIRST_APPLY_TIMEOUT: Duration = Duration::from_millis(150);

/// An index in the log of each group.
pub(super) type LogIndexes = BTreeMap<ShardId, u64>;

/// The Raft groups that a subscription barrier waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BarrierScope {
    /// The groups that contain the new subscriptions. Other nodes must catch up with this node in them.
    subscription_groups: BTreeSet<ShardId>,
    /// The groups that contain matching retained messages. This node must apply all their committed entries.
    retained_message_groups: BTreeSet<ShardId>,
}

impl BarrierScope {
    /// A scope that covers all groups of a cluster with `shards` shards.
    #[must_use]
    pub(crate) fn everything(shards: u16) -> Self {
        let all: BTreeSet<ShardId> = (0..=shards).map(ShardId).collect();
        Self { subscription_groups: all.clone(), retained_message_groups: all }
    }

    /// The scope of one SUBSCRIBE. The routes of transient sessions are in the control group.
    #[must_use]
    pub(crate) fn of(scope: SubscriptionScope, shards: u16) -> Self {
        Self {
            subscription_groups: [scope.session.unwrap_or(ShardId(shards))].into(),
            retained_message_groups: scope.retained,
        }
    }

    fn extend(&mut self, other: &Self) {
        self.subscription_groups.extend(&other.subscription_groups);
        self.retained_message_groups.extend(&other.retained_message_groups);
    }
}

/// Manages this node's lease, and runs barriers. A barrier waits until this node or all nodes have applied certain log
/// entries.
pub struct Barriers {
    pub(super) node: NodeId,
    pub(super) store: Store,
    pub(super) groups: Arc<Groups>,
    pub(super) rpc_client: Arc<dyn RpcClient>,
    pub(super) clock: Clock,
    /// Notified when a new lease begins, so that this node catches up before using it.
    pub(super) lease_begun: Notify,
    /// The record of the leases that this node has granted. Set while it leads the control group.
    pub(super) lease_grantor: Mutex<Option<(Leadership, LeaseGrantor)>>,
    /// The pairs of nodes that cannot reach each other. Every node tracks these pairs, because any node may become the
    /// control group's next leader.
    pub(super) unreachable_pairs: Mutex<Separation>,
    /// For each node with a pending `WaitApplied` request: the requested indexes, and the position of this node's last
    /// submission when those indexes were applied.
    pub(super) pending_apply_waits: Mutex<BTreeMap<NodeId, (LogIndexes, Position)>>,
    /// The control group leadership that a majority last confirmed, and the time at which this node requested that
    /// confirmation.
    pub(super) last_leadership_confirmation: Mutex<(Leadership, Tick)>,
    /// The error with which the control group's leader denied the last lease request.
    pub(super) last_lease_denial: Mutex<Option<RemoteError>>,
    /// The reason why this node [has stopped renewing its lease](crate::health::stall), if any.
    pub(super) stall_reason: Mutex<Option<StallReason>>,
    /// The time of the last contact with each leader of the control group, including this node.
    pub(super) leader_contact_times: Mutex<BTreeMap<NodeId, Tick>>,
    waiters: Mutex<Vec<(BarrierScope, oneshot::Sender<()>)>>,
    wake_barrier_task: Notify,
    pub(super) replicator_state: Arc<ReplicatorState>,
}

impl Barriers {
    /// Creates the barriers. Call [`Self::run`] to drive them.
    #[must_use]
    pub(crate) fn new(
        node: NodeId,
        store: Store,
        groups: Arc<Groups>,
        rpc_client: Arc<dyn RpcClient>,
        clock: Clock,
        replicator_state: Arc<ReplicatorState>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            store,
            groups,
            rpc_client,
            clock,
            lease_begun: Notify::new(),
            lease_grantor: Mutex::new(None),
            unreachable_pairs: Mutex::default(),
            pending_apply_waits: Mutex::default(),
            last_lease_denial: Mutex::default(),
            stall_reason: Mutex::default(),
            last_leadership_confirmation: Mutex::new((Leadership { term: 0, leader: None }, Tick(0))),
            leader_contact_times: Mutex::default(),
            waiters: Mutex::default(),
            wake_barrier_task: Notify::new(),
            replicator_state,
        })
    }

    /// Starts a subscription barrier for the groups in `scope`. It first waits until every node with a lease has applied
    /// the entries that this node has applied so far, and then until this node has applied all committed entries.
    pub(crate) fn subscription_barrier_for(&self, scope: BarrierScope) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiters.lock().push((scope, sender));
        self.wake_barrier_task.notify_one();
        receiver
    }

    /// Waits until this node has applied the read index of `group`. False if no leader has answered in time.
    pub(crate) async fn read_barrier(&self, group: ShardId) -> bool {
        let (groups, begin) = ([group].into(), self.clock.tick());
        while self.clock.tick().since(begin) < millis(REQUEST_TIMEOUT) {
            if self.read_barrier_of(&groups).await {
                return true;
            }
            task::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    /// Renews this node's lease, grants leases and runs barriers, until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.renew_lease(),
            self.catch_up_on_each_new_lease(),
            self.grant_leases(),
            self.run_subscription_barriers()
        );
    }

    /// Waits until this node has applied the read index of every group. False if one of them has no leader.
    pub(crate) async fn read_barrier_all(&self) -> bool {
        self.read_barrier_of(&BarrierScope::everything(self.store.shard_count()).retained_message_groups).await
    }

    /// Like [`Self::read_barrier_all`], but only for `groups`.
    async fn read_barrier_of(&self, groups: &BTreeSet<ShardId>) -> bool {
        let indexes = self.read_indexes(groups).await;
        if indexes.len() < groups.len() {
            return false;
        }
        let remind_leaders = async {
            loop {
                task::sleep(QUICK_REQUEST_TIMEOUT).await;
                self.request_commit_indexes(&indexes).await;
            }
        };
        tokio::select! {
            biased;
            () = self.wait_applied(&indexes) => true,
            never = remind_leaders, if Safeguard::RequestCommitIndex.is_on() => never,
        }
    }

    /// Asks the leaders for their commit index, in each group where this node has the entry in `indexes` but has not
    /// applied it.
    ///
    /// The commit index is not stored, so a restart loses it. The leader does not notice that loss, and in an idle
    /// shard its next heartbeat is many seconds away. A request for the read index makes the leader send a heartbeat
    /// now.
    async fn request_commit_indexes(&self, indexes: &LogIndexes) {
        let waiting = indexes.iter().filter_map(|(id, index)| {
            let group = self.groups.get(*id)?;
            let (_, last, applied) = group.progress();
            (applied < *index && *index <= last).then_some(group)
        });
        join_all(waiting.map(|group| self.read_index(group)).collect::<Vec<_>>()).await;
    }

    pub(super) async fn wait_applied(&self, indexes: &LogIndexes) {
        let mut applied = self.replicator_state.applied_signal();
        let is_applied = || indexes.iter().all(|(group, index)| self.store.visible_index(*group) >= *index);
        while !is_applied() {
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn run_subscription_barriers(self: &Arc<Self>) {
        loop {
            self.wake_barrier_task.notified().await;
            let waiters = std::mem::take(&mut *self.waiters.lock());
            if waiters.is_empty() {
                continue;
            }
            let mut scope = BarrierScope::default();
            waiters.iter().for_each(|(waiter_scope, _)| scope.extend(waiter_scope));
            let applied_index = |group: &ShardId| (*group, self.store.applied_state(*group).point.index);
            let indexes: LogIndexes = scope.subscription_groups.iter().map(applied_index).collect();
            // Also catch up with the control group, which records the nodes that have started in the meantime.
            scope.retained_message_groups.insert(self.groups.control().id());
            let (mut asked, mut applied) = (BTreeSet::new(), LogIndexes::new());
            loop {
                let nodes: Vec<_> = self.possible_lease_holders().difference(&asked).copied().collect();
                if nodes.is_empty() && !asked.is_empty() {
                    break;
                }
                let wait =
                    |(node, _): &(NodeId, _)| task::spawn(Arc::clone(self).wait_for_node(*node, encode(&indexes)));
                for waits in nodes.iter().map(wait).collect::<Vec<_>>() {
                    // The task has panicked, which is logged. The waiting clients get no SUBACK.
                    if waits.await.is_err() {
                        return;
                    }
                }
                asked.extend(nodes);
                asked.insert((self.node, None));
                // Catching up reveals any node that has started in the meantime. A node that starts later applies the
                // subscription before it gets a lease.
                applied = self.read_indexes(&scope.retained_message_groups).await;
                while !applied.contains_key(&self.groups.control().id()) {
                    task::sleep(RETRY_INTERVAL).await;
                    applied = self.read_indexes(&scope.retained_message_groups).await;
                }
                self.wait_applied(&applied).await;
            }
            let is_applied = |(scope, _): &(BarrierScope, _)| {
                scope.retained_message_groups.iter().all(|group| applied.contains_key(group))
            };
            let (done, waiting): (Vec<_>, Vec<_>) = waiters.into_iter().partition(is_applied);
            for (_, waiter) in done {
                // Sending fails if the waiting client has disconnected, which is harmless.
                let _ = waiter.send(());
            }
            if !waiting.is_empty() {
                // A shard has no leader. Only the waiters that need that shard are retried.
                self.waiters.lock().extend(waiting);
                self.wake_barrier_task.notify_one();
                task::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// The other nodes that may hold a lease, with their incarnations: all nodes that are not down. A node releases its
    /// lease before it announces a shutdown, and is marked as down only after its lease has expired.
    fn possible_lease_holders(&self) -> BTreeSet<(NodeId, Option<IncarnationId>)> {
        let members = self.groups.control().members();
        let others = members.voters.iter().chain(&members.learners).copied().map(NodeId).filter(|id| *id != self.node);
        let control = self.replicator_state.control();
        let holder = |node| match control.node(node) {
            // A removed node stays in the group until its last lease has expired.
            Some(member) if member.stage() == Stage::Gone => Some((node, None)),
            Some(member) => member.incarnation().map(|incarnation| (node, Some(incarnation))),
            None => Some((node, None)),
        };
        others.filter_map(holder).collect()
    }

    /// Waits until `node` has applied the log up to the encoded `indexes`, or has lost its lease.
    async fn wait_for_node(self: Arc<Self>, node: NodeId, indexes: Bytes) {
        let applied = async {
            let request = ClusterRequest::WaitApplied.request_for_node(indexes.clone());
            let mut timeout = FIRST_APPLY_TIMEOUT;
            while self.rpc_client.call(node, ConnectionClass::Bulk, request.clone(), timeout).await.is_err() {
                task::sleep(RETRY_INTERVAL).await;
                timeout = (timeout * 2).min(COMMIT_TIMEOUT);
            }
        };
        let has_no_lease = async {
            let payload = Bytes::copy_from_slice(&node.0.to_le_bytes());
            loop {
                task::sleep(RETRY_INTERVAL).await;
                if !self.possible_lease_holders().iter().any(|(holder, _)| *holder == node) {
                    return;
                }
                let answer =
                    self.call_control_leader(ClusterRequest::LeaseEnded, payload.clone(), QUICK_REQUEST_TIMEOUT).await;
                if answer.is_ok_and(|answer| answer[..] == [1]) {
                    return;
                }
            }
        };
        tokio::select! {
            () = applied => {}
            () = has_no_lease => {}
        }
    }

    /// Responds once this node has applied the entries that the request names.
    pub(crate) async fn handle_wait_applied(&self, from: NodeId, payload: Bytes) -> Result<Bytes, RemoteError> {
        let indexes = decode(payload).ok_or_else(malformed_error)?;
        if indexes.keys().any(|group| self.groups.get(*group).is_none()) {
            return Err(malformed_error());
        }
        self.wait_applied(&indexes).await;
        // Also wait until the messages that were routed before those entries were applied are stored. If that takes too
        // long, the request is retried, and the retry must not wait for newer messages.
        let routed_before = {
            let mut waiting = self.pending_apply_waits.lock();
            let known =
                waiting.get(&from).filter(|(requested, _)| *requested == indexes).map(|(_, position)| *position);
            let position = known.unwrap_or_else(|| self.store.submitted());
            waiting.insert(from, (indexes, position));
            position
        };
        #[expect(clippy::disallowed_methods, reason = "dropped messages are not acknowledged")]
        self.store.wait(routed_before).await;
        // Forget the saved submission position. A later request may name the same entries, but must also wait for newer
        // messages.
        self.pending_apply_waits.lock().remove(&from);
        Ok(Bytes::new())
    }

    /// Answers a request for the read index of a group that this node leads.
    pub(crate) async fn handle_read_index(&self, group: ShardId) -> Result<Bytes, RemoteError> {
        let group = self.groups.get(group).ok_or_else(malformed_error)?;
        let index = group.read_index().await.map_err(not_leader_error)?;
        Ok(Bytes::copy_from_slice(&index.to_le_bytes()))
    }
}

pub(super) fn malformed_error() -> RemoteError {
    RemoteError::new(error_code::LEASE_MALFORMED, "malformed request")
}

pub(super) fn not_leader_error(why: impl ToString) -> RemoteError {
    RemoteError::new(error_code::LEASE_NOT_LEADER, why.to_string())
}

const ENCODED_INDEX_BYTES: usize = 10;

fn encode(indexes: &LogIndexes) -> Bytes {
    let mut out = BytesMut::with_capacity(indexes.len() * ENCODED_INDEX_BYTES);
    for (group, index) in indexes {
        out.put_u16_le(group.0);
        out.put_u64_le(*index);
    }
    out.freeze()
}

fn decode(mut bytes: Bytes) -> Option<LogIndexes> {
    let mut indexes = LogIndexes::new();
    while bytes.len() >= ENCODED_INDEX_BYTES {
        indexes.insert(ShardId(bytes.get_u16_le()), bytes.get_u64_le());
    }
    bytes.is_empty().then_some(indexes)
}
