//! Bugs that are injected on purpose, to prove that the checks detect them. Each either acts at a boundary of the node
//! (its disk, its network or the broker's cluster handle), or disables a [`Safeguard`].

use super::lasting_faults::LastingFault;
use crate::member::Member;
use crate::member::request_handler::RequestHandler;
use crate::requests::ClusterRequest;
use crate::rpc::{
    BoxFuture, CallError, ConnectionClass, Network, Peer, RemoteError, Request, RpcClient, RpcHandler, Security,
    SimEndpoint,
};
use crate::safeguard::{DISABLED_SAFEGUARDS, Safeguard};
use bytes::Bytes;
use nightjar_base::{ClientId, IncarnationId, NodeId, ShardId};
use nightjar_broker::{BoxFuture as Future, ClusterCounts, ClusterHandle, ClusterRoutes, Forwarded, SubscriptionScope};
use nightjar_platform::task::process::Process;
use nightjar_platform::task::{self};
use nightjar_proposals::{Batch, decode_batches, encode_batch};
use nightjar_shard::Op;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A bug that is injected into all nodes of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InjectedFault {
    #[default]
    None,
    /// The disk reports writes as synced that are not, so acknowledgements come too early.
    LyingDisk,
    /// A node restarts under its old ID, and does not notice that it has lost its log.
    LostLog,
    /// The epoch of a detached connection is ignored, so the end of an old connection detaches the new one.
    NoEpoch,
    /// QoS 2 publications carry no origin (the `id` of `Op::EnqueueOnce`), so a repeated publication is not recognised.
    /// Messages can also be lost: without the origin, a resumed session does not know that some shards may lack the
    /// publication.
    NoPublicationDedup,
    /// Wills carry no origin, so a will that the next leader publishes again is not recognized as a duplicate.
    NoWillDedup,
    /// A repeated batch is not recognized.
    NoBatchDedup,
    /// Nodes acknowledge without a lease.
    NoLease,
    /// SUBACK does not wait for the other nodes.
    NoBarrier,
    /// A session is taken over without closing its connection at the other node.
    NoEviction,
    /// Shards apply batches from a process that was already declared dead. Only a scripted scenario triggers this.
    NoFence,
    /// A process uses its system clock instead of the cluster time.
    OwnClock,
    /// The end of a connection detaches its session before everything that the connection submitted is applied. Only a
    /// scripted scenario triggers this, by submitting the detach itself.
    EarlyDetach,
    /// A lagging node keeps acknowledging, and has no routes to a shard's sessions while it installs a snapshot.
    NoRoutesDuringSnapshot,
    /// A detached background task panics.
    Panic,
    /// The given safeguard is disabled.
    Without(Safeguard),
}

impl InjectedFault {
    /// The name that selects this fault in `NIGHTJAR_SIM_FAULT`.
    pub(super) fn name(self) -> String {
        match self {
            Self::Without(safeguard) => format!("{safeguard:?}"),
            _ => format!("{self:?}"),
        }
    }

    /// The long-lasting network or disk fault that a run needs to expose this bug, if any.
    pub(super) fn required_lasting_fault(self) -> Option<LastingFault> {
        Some(match self {
            Self::OwnClock => LastingFault::WrongClock,
            Self::NoRoutesDuringSnapshot | Self::Without(Safeguard::LeaseForFollowers) => LastingFault::SlowLink,
            Self::Without(Safeguard::ReplaceSlowLeader) => LastingFault::SlowUplink,
            Self::Without(Safeguard::ReplaceDistantLeader) => LastingFault::LongDelay,
            Self::Without(Safeguard::SetAside) => LastingFault::MissEachOther,
            Self::Without(Safeguard::FenceForwarded) => LastingFault::LateProcess,
            Self::Without(Safeguard::WaitForForwarded) => LastingFault::StuckForwarding,
            Self::Without(Safeguard::KeepLog) => LastingFault::Comeback,
            Self::Without(Safeguard::FinishJoint) => LastingFault::MovingVotes,
            Self::Without(Safeguard::MoveVotes) => LastingFault::LostMinority,
            Self::Without(Safeguard::FollowDisks) => LastingFault::SlowDisks,
            Self::Without(Safeguard::LimitByMajority | Safeguard::DiscardFullCopy) => LastingFault::FullDisks,
            _ => return None,
        })
    }

    /// Disables the safeguards that this fault removes, for the nodes on this thread.
    pub(super) fn disable_safeguards(self) {
        DISABLED_SAFEGUARDS.set(match self {
            Self::Without(Safeguard::FenceForwarded) => vec![Safeguard::FenceForwarded, Safeguard::AnnounceFences],
            Self::Without(safeguard) => vec![safeguard],
            Self::LostLog => vec![Safeguard::DetectLostEntries],
            Self::NoRoutesDuringSnapshot => {
                vec![Safeguard::LeaseForFollowers, Safeguard::KeepLog, Safeguard::GiveUpWhenStalled]
            }
            _ => Vec::new(),
        });
    }

    /// Whether `violation` is the one that this fault should cause. A fault that disables several safeguards also
    /// causes unrelated violations.
    pub(super) fn explains_violation(self, violation: &str) -> bool {
        self != Self::NoRoutesDuringSnapshot || violation.contains("never gets")
    }
}

/// The faults that random runs detect within a few seeds.
pub(super) const QUICKLY_DETECTED_FAULTS: [InjectedFault; 17] = [
    InjectedFault::Without(Safeguard::LimitByMajority),
    InjectedFault::Without(Safeguard::DiscardFullCopy),
    InjectedFault::LyingDisk,
    InjectedFault::LostLog,
    InjectedFault::NoPublicationDedup,
    InjectedFault::OwnClock,
    InjectedFault::NoRoutesDuringSnapshot,
    InjectedFault::Without(Safeguard::LeaseForFollowers),
    InjectedFault::Without(Safeguard::SetAside),
    InjectedFault::Without(Safeguard::FenceForwarded),
    InjectedFault::Without(Safeguard::WaitForForwarded),
    InjectedFault::Without(Safeguard::KeepLog),
    InjectedFault::Without(Safeguard::FinishJoint),
    InjectedFault::Without(Safeguard::MoveVotes),
    InjectedFault::Without(Safeguard::FollowDisks),
    InjectedFault::Without(Safeguard::ReplaceSlowLeader),
    InjectedFault::Without(Safeguard::ReplaceDistantLeader),
];
/// The faults that random runs rarely detect, because two events must coincide. The scripted scenarios force them.
pub(super) const RARELY_DETECTED_FAULTS: [InjectedFault; 6] = [
    InjectedFault::NoWillDedup,
    InjectedFault::NoBatchDedup,
    InjectedFault::NoEpoch,
    InjectedFault::NoLease,
    InjectedFault::NoBarrier,
    InjectedFault::NoEviction,
];

/// The lowest publication number that the broker uses for wills.
const FIRST_WILL_PUBLICATION: u64 = 1 << 63;
/// An incarnation that matches no process.
const NO_INCARNATION: u64 = 0;

/// Wraps the broker's cluster handle, and applies the injected fault to its calls.
pub(super) struct FaultyClusterHandle {
    pub(super) member: Weak<Member>,
    pub(super) fault: InjectedFault,
}

impl FaultyClusterHandle {
    fn with_member<T>(&self, default: T, ask: impl FnOnce(&Member) -> T) -> T {
        self.member.upgrade().map_or(default, |member| ask(&member))
    }
}

impl ClusterHandle for FaultyClusterHandle {
    fn incarnation(&self) -> IncarnationId {
        self.with_member(IncarnationId(NO_INCARNATION), ClusterHandle::incarnation)
    }

    fn cluster(&self) -> u64 {
        self.with_member(0, ClusterHandle::cluster)
    }

    fn protocol(&self) -> u16 {
        self.with_member(0, ClusterHandle::protocol)
    }

    fn may_acknowledge(&self) -> bool {
        self.fault == InjectedFault::NoLease || self.with_member(false, ClusterHandle::may_acknowledge)
    }

    fn has_lost_quorum(&self) -> bool {
        self.fault != InjectedFault::NoLease && self.with_member(true, ClusterHandle::has_lost_quorum)
    }

    fn others_have_more_room(&self) -> bool {
        self.with_member(false, ClusterHandle::others_have_more_room)
    }

    fn is_resuming(&self) -> bool {
        self.with_member(false, ClusterHandle::is_resuming)
    }

    fn watches_slow_subscribers(&self) -> bool {
        true
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.with_member(false, |member| member.leads(shard))
    }

    fn route_added(&self, filter: &str) {
        self.with_member((), |member| member.route_added(filter));
    }

    fn route_removed(&self, filter: &str) {
        self.with_member((), |member| member.route_removed(filter));
    }

    fn subscription_barrier(&self) -> Future<()> {
        let ready = || -> Future<()> { Box::pin(std::future::ready(())) };
        if self.fault == InjectedFault::NoBarrier {
            ready()
        } else {
            self.with_member(ready(), ClusterHandle::subscription_barrier)
        }
    }

    fn subscription_barrier_for(&self, scope: SubscriptionScope) -> Future<()> {
        let ready = || -> Future<()> { Box::pin(std::future::ready(())) };
        if self.fault == InjectedFault::NoBarrier {
            ready()
        } else {
            self.with_member(ready(), |member| member.subscription_barrier_for(scope))
        }
    }

    fn read_barrier(&self, shard: ShardId) -> Future<bool> {
        self.with_member(Box::pin(std::future::ready(false)), |member| member.read_barrier(shard))
    }

    fn cluster_routes(&self, topic: &str) -> ClusterRoutes {
        self.with_member(ClusterRoutes::default(), |member| member.cluster_routes(topic))
    }

    fn suspected_processes(&self) -> Vec<IncarnationId> {
        self.with_member(Vec::new(), ClusterHandle::suspected_processes)
    }

    fn forward(&self, to: IncarnationId, message: Forwarded) {
        self.with_member((), |member| member.forward(to, message));
    }

    fn forwarded(&self) -> Option<Future<()>> {
        self.with_member(None, ClusterHandle::forwarded)
    }

    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        self.with_member(None, |member| member.node_name(incarnation))
    }

    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        self.with_member(None, ClusterHandle::member_names)
    }

    fn counts(&self) -> ClusterCounts {
        self.with_member(ClusterCounts::default(), ClusterHandle::counts)
    }

    fn is_behind(&self) -> bool {
        self.with_member(false, ClusterHandle::is_behind)
    }

    fn evict(&self, incarnation: IncarnationId, client_id: ClientId, epoch: u64) -> Future<bool> {
        let refused: Future<bool> = Box::pin(std::future::ready(false));
        if self.fault != InjectedFault::NoEviction {
            return self.with_member(refused, |member| member.evict(incarnation, client_id, epoch));
        }
        self.with_member(refused, |member| {
            let (store, now) = (member.node.store.clone(), member.node.clock.now());
            let shard = store.shard_of(&client_id);
            let session = store.lock(shard).session_id_by_client(&client_id);
            Box::pin(async move {
                let Some(session) = session else { return true };
                let over = Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: 0, now };
                #[expect(clippy::disallowed_methods, reason = "it acknowledges nothing")]
                store.wait(store.submit(&mut vec![(shard, over)], None)).await;
                true
            })
        })
    }
}

/// Decides whether a request is lost, given its sender, receiver and connection class.
type RequestLossPredicate = dyn Fn(NodeId, NodeId, ConnectionClass, &Request) -> bool + Send;

/// The requests that the network drops, so that a scenario can force an order of events.
#[derive(Default)]
pub(super) struct LostRequests(Mutex<Option<Box<RequestLossPredicate>>>);

impl LostRequests {
    /// Drops all requests for which `is_lost` returns true.
    pub(super) fn set(&self, is_lost: impl Fn(NodeId, NodeId, ConnectionClass, &Request) -> bool + Send + 'static) {
        *self.0.lock() = Some(Box::new(is_lost));
    }

    /// Stops dropping requests.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

/// A node's simulated network endpoint, which drops the selected requests and sends nothing once the process is killed.
pub(super) struct FaultyNetwork {
    pub(super) endpoint: SimEndpoint,
    pub(super) node: NodeId,
    pub(super) lost_requests: Arc<LostRequests>,
    pub(super) is_stopped: AtomicBool,
}

impl RpcClient for FaultyNetwork {
    fn call(
        &self,
        to: NodeId,
        class: ConnectionClass,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Box::pin(std::future::ready(Err(CallError::Unreachable)));
        }
        let is_lost = self.lost_requests.0.lock().as_ref().is_some_and(|lost| lost(self.node, to, class, &request));
        if is_lost {
            return Box::pin(async move {
                task::sleep(timeout).await;
                Err(CallError::TimedOut)
            });
        }
        self.endpoint.call(to, class, request, timeout)
    }

    fn probe(
        &self,
        address: &str,
        kind: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Box::pin(std::future::ready(Err(CallError::Unreachable)));
        }
        self.endpoint.probe(address, kind, payload, timeout)
    }
}

impl Network for FaultyNetwork {
    fn set_cluster(&self, id: Arc<str>) {
        self.endpoint.set_cluster(id);
    }

    fn set_peers(&self, nodes: &BTreeMap<NodeId, String>) {
        self.endpoint.set_peers(nodes);
    }

    fn secure(&self, security: Security) {
        self.endpoint.secure(security);
    }

    fn has_exited(&self, node: NodeId) -> bool {
        self.endpoint.has_exited(node)
    }

    fn stop(&self) {
        if !self.is_stopped.swap(true, Ordering::SeqCst) {
            self.endpoint.stop();
        }
    }
}

/// Wraps a node's request handler, and applies the injected fault to the batches that other nodes propose.
pub(super) struct FaultyRequestHandler {
    pub(super) handler: RequestHandler,
    pub(super) process: Arc<Process>,
    pub(super) store: Store,
    pub(super) fault: InjectedFault,
    /// The batches that were proposed to this node, as (shard, incarnation, sequence).
    pub(super) proposed_batches: Mutex<HashSet<(u16, u64, u64)>>,
}

impl FaultyRequestHandler {
    fn tamper_with_proposal(&self, request: Request) -> Request {
        let shard = ShardId(request.group);
        let mut payload = Vec::new();
        for (batch, ops) in decode_batches(&request.payload).unwrap() {
            let ops: Vec<Op> = ops.into_iter().map(|op| self.tamper_op(shard, op)).collect();
            encode_batch(self.tamper_batch_id(shard, batch), &ops, &mut payload);
        }
        Request { payload: payload.into(), ..request }
    }

    /// Gives a repeated batch, or a batch from a dead process, a different ID, so that the shard applies it instead of
    /// ignoring it.
    fn tamper_batch_id(&self, shard: ShardId, batch: Batch) -> Batch {
        let Batch { incarnation, sequence } = batch;
        let is_hidden = match self.fault {
            InjectedFault::NoBatchDedup => !self.proposed_batches.lock().insert((shard.0, incarnation, sequence)),
            InjectedFault::NoFence => self.store.lock(shard).is_fenced(incarnation),
            _ => false,
        };
        if is_hidden { Batch { incarnation: incarnation.wrapping_add(1 + sequence), sequence: 1 } } else { batch }
    }

    fn tamper_op(&self, shard: ShardId, op: Op) -> Op {
        match (self.fault, op) {
            (
                InjectedFault::NoPublicationDedup | InjectedFault::NoWillDedup,
                Op::EnqueueOnce { id, message, targets, now, .. },
            ) if (self.fault == InjectedFault::NoWillDedup) == (id.number >= FIRST_WILL_PUBLICATION) => {
                Op::Enqueue { message, targets, now }
            }
            (InjectedFault::NoEpoch, Op::Detach { session, epoch, expiry, discard_will, first_unsent, now }) => {
                let current = self.store.lock(shard).session(session).map(nightjar_shard::Session::epoch);
                Op::Detach { session, epoch: current.unwrap_or(epoch), expiry, discard_will, first_unsent, now }
            }
            (_, op) => op,
        }
    }
}

impl RpcHandler for FaultyRequestHandler {
    fn handle(
        &self,
        from: &Peer,
        class: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        let is_proposal = request.kind == ClusterRequest::Propose.wire_number();
        let request =
            if is_proposal && self.fault != InjectedFault::None { self.tamper_with_proposal(request) } else { request };
        Box::pin(self.process.pausable(self.handler.handle(from, class, request)))
    }

    fn probe(&self, kind: u8, payload: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        self.handler.probe(kind, payload)
    }

    fn connection_lost(&self, peer: &Peer, class: ConnectionClass) {
        self.handler.connection_lost(peer, class);
    }
}
