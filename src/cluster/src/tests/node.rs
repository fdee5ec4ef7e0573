//! A node without a broker: its store, groups, replicator and barriers, on a simulated network.

use super::IgnoreEffects;
use crate::raft::{Groups, GroupsConfig, RaftTiming};
use crate::replication::barrier::Barriers;
use crate::replication::replicator::{Replicator, ReplicatorState};
use crate::requests::ClusterRequest;
use crate::rpc::{BoxFuture, ConnectionClass, PROTOCOL, Peer, RemoteError, Request, RpcClient, RpcHandler, SimNetwork};
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, ShardId};
use nightjar_control::Control;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{RecoveredStore, Replication, Store};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The size limit of a node's in-memory log cache.
const MAX_CACHED_LOG_BYTES: usize = 1 << 20;

type RequestTargets = (Arc<Groups>, Arc<Replicator>, Arc<Barriers>);

/// Passes RPC requests to a test node, once that node has started.
#[derive(Default)]
struct TestHandler(Mutex<Option<RequestTargets>>);

impl RpcHandler for TestHandler {
    fn handle(
        &self,
        from: &Peer,
        _: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        let (config, from) = (self.0.lock().clone(), from.node);
        let Some((groups, replicator, barriers)) = config else {
            return Box::pin(async { Err(RemoteError::new(9, "not yet")) });
        };
        let Request { group, kind, payload } = request;
        let group = ShardId(group);
        let request = ClusterRequest::from_wire_number(kind).unwrap();
        Box::pin(async move {
            match request {
                ClusterRequest::Raft(rpc) => {
                    barriers.record_leader_contact(from);
                    groups.handle(group, rpc, payload).await
                }
                ClusterRequest::LeaderContact => barriers.handle_leader_contact(from, payload),
                ClusterRequest::ConfirmLeader => barriers.handle_confirm_leader(from, payload),
                ClusterRequest::Propose => replicator.handle_proposal(from, group, &payload).await,
                ClusterRequest::WaitApplied => barriers.handle_wait_applied(from, payload).await,
                ClusterRequest::ReadIndex => barriers.handle_read_index(group).await,
                ClusterRequest::GroupStates => barriers.handle_group_states(payload).await,
                ClusterRequest::RenewLease | ClusterRequest::LeaseEnded => {
                    barriers.handle_lease_request(from, request, &payload).await
                }
                _ => panic!("{request:?} needs a broker"),
            }
        })
    }

    fn probe(&self, _: u8, _: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(async { Err(RemoteError::new(9, "no")) })
    }

    fn connection_lost(&self, _: &Peer, _: ConnectionClass) {}
}

/// A running node.
pub(super) struct TestNode {
    pub(super) id: NodeId,
    pub(super) store: Store,
    pub(super) groups: Arc<Groups>,
    pub(super) barriers: Arc<Barriers>,
    pub(super) replicator: Arc<Replicator>,
    tasks: [task::Task<()>; 2],
}

impl TestNode {
    /// Starts a node with this store and incarnation.
    pub(super) async fn start(opened: RecoveredStore, incarnation: IncarnationId, network: &Arc<SimNetwork>) -> Self {
        let id = NodeId(opened.store().node());
        let shards = opened.store().shard_count();
        let clock = Clock::machine();
        let handler = Arc::new(TestHandler::default());
        let timing = RaftTiming {
            heartbeat: Duration::from_millis(30),
            election_timeout: Duration::from_millis(150),
            kept_entries: 20,
        };
        let control = Arc::new(Mutex::new(Control::load(shards, opened.store().tables()).unwrap()));
        let wake = Arc::new(Notify::new());
        let waker = Arc::clone(&wake);
        let replication = Replication {
            control: Arc::clone(&control) as _,
            submitted: Box::new(move || waker.notify_one()),
            most_held: MAX_CACHED_LOG_BYTES,
            founding: None,
        };
        let (store, applier, proposals) = opened.start_replica(Box::new(IgnoreEffects), replication).unwrap();
        let peer = Peer { node: id, incarnation, name: "node".into(), address: "".into(), version: PROTOCOL };
        let rpc_client: Arc<dyn RpcClient> = Arc::new(network.join(peer, Arc::clone(&handler) as _));
        let shared_incarnation = Arc::new(incarnation.0.into());
        let replicator_state = ReplicatorState::new(
            shared_incarnation,
            shards,
            proposals,
            control,
            Arc::new(IgnoreEffects),
            wake,
            clock.clone(),
        );
        let config = GroupsConfig {
            trust: Arc::default(),
            store: store.clone(),
            applier: Arc::new(Mutex::new(applier)),
            apply_handler: Arc::clone(&replicator_state) as _,
            rpc_client: Arc::clone(&rpc_client),
            control_timing: timing,
            shard_timing: timing,
        };
        let groups = Arc::new(Groups::start(config).await.unwrap());
        let replicator = Replicator::new(
            id,
            Arc::clone(&replicator_state),
            store.clone(),
            Arc::clone(&groups),
            Arc::clone(&rpc_client),
        );
        let barriers = Barriers::new(id, store.clone(), Arc::clone(&groups), rpc_client, clock, replicator_state);
        *handler.0.lock() = Some((Arc::clone(&groups), Arc::clone(&replicator), Arc::clone(&barriers)));
        let tasks = [task::spawn(Arc::clone(&replicator).run()), task::spawn(Arc::clone(&barriers).run())];
        Self { id, store, groups, barriers, replicator, tasks }
    }

    /// Stops the node as if its process was killed, but with everything on disk that the disk has accepted.
    pub(super) async fn stop(&self, network: &SimNetwork) {
        network.leave(self.id);
        self.tasks.iter().for_each(task::Task::abort);
        self.groups.stop().await;
        self.store.clone().stop();
    }
}
