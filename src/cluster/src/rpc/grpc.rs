//! The production [`Network`], which keeps gRPC connections to and from all other nodes.

use crate::rpc::api::{
    BoxFuture, CallError, ConnectionClass, MAX_PAYLOAD_BYTES, Network, Peer, RemoteError, Request, RpcClient,
    RpcHandler, payload_time_allowance,
};
use crate::rpc::connection::PeerConnection;
use crate::rpc::dial::{DialError, dial, grpc_client};
use crate::rpc::listener::RpcListener;
use crate::rpc::pending_calls::to_call_error;
use crate::rpc::proto;
use crate::rpc::proto::probe_answer::Outcome;
use crate::rpc::server::{InboundConnections, RpcServer};
use crate::rpc::source_addresses::SourceAddresses;
use crate::rpc::stream::ClosedByPeer;
use crate::rpc::tls::Security;
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_platform::net::TcpListener;
use nightjar_platform::task::{self, Task};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The maximum size of a gRPC message: one payload plus framing.
pub(crate) const MAX_MESSAGE_BYTES: usize = MAX_PAYLOAD_BYTES + 64 * 1024;

/// The limits of each connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RpcSettings {
    /// The maximum number of concurrent calls, for both caller and callee. Further calls fail with [`CallError::Full`],
    /// and further incoming requests wait.
    pub max_in_flight: usize,
    /// The maximum size of the send queue. Further calls fail with [`CallError::Full`], unless the queue is empty. A
    /// callee stops handling requests while this many bytes of responses are queued.
    pub max_queued_bytes: usize,
    /// The connect timeout, including TLS and the handshake. Heartbeat connections get half of it.
    pub connect_timeout: Duration,
}

impl Default for RpcSettings {
    fn default() -> Self {
        Self { max_in_flight: 4096, max_queued_bytes: 32 * 1024 * 1024, connect_timeout: Duration::from_secs(2) }
    }
}

impl RpcSettings {
    pub(crate) fn connect_timeout_for(&self, class: ConnectionClass) -> Duration {
        if class == ConnectionClass::Heartbeat { self.connect_timeout / 2 } else { self.connect_timeout }
    }
}

/// The state that all connections of a node share.
pub(crate) struct SharedRpcState {
    pub(crate) local_peer: Peer,
    pub(crate) cluster: watch::Sender<Option<Arc<str>>>,
    pub(crate) security: watch::Sender<Security>,
    pub(crate) settings: RpcSettings,
    pub(crate) handler: Arc<dyn RpcHandler>,
    pub(crate) sources: SourceAddresses,
}

impl fmt::Debug for SharedRpcState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("me", &self.local_peer).field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// The [`Network`] that uses gRPC over TCP. Its tasks run on the runtime that it was started in; it may be called from
/// any thread.
#[derive(Debug)]
pub(crate) struct GrpcNetwork {
    shared: Arc<SharedRpcState>,
    peers: Arc<OutboundConnections>,
    inbound: Arc<InboundConnections>,
    listener: Mutex<Option<RpcListener>>,
}

/// The connections to all other nodes.
pub(crate) type OutboundConnections = RwLock<HashMap<NodeId, PeerConnections>>;

/// The connections to one node. Dropping this closes them.
#[derive(Debug)]
pub(crate) struct PeerConnections {
    address: String,
    connections: [Arc<PeerConnection>; ConnectionClass::ALL.len()],
    tasks: [Task<()>; ConnectionClass::ALL.len()],
}

impl PeerConnections {
    /// Retries the connections that are down without waiting for their backoff, because the node has just connected.
    pub(crate) fn peer_connected(&self, class: ConnectionClass, source: Option<IpAddr>) {
        self.connections[class as usize].set_source(source);
        self.connections.iter().for_each(|connection| connection.retry_now());
    }
}

impl Drop for PeerConnections {
    fn drop(&mut self) {
        self.tasks.iter().for_each(Task::abort);
        self.connections.iter().for_each(|connection| connection.close());
    }
}

impl GrpcNetwork {
    /// Starts to listen. Other nodes may probe this one from then on; connections are made after
    /// [`Network::set_cluster`]. `sources` has the addresses from which the other nodes have connected before.
    ///
    /// Must be called within a runtime. The handler often holds a reference to the network, so call [`Network::stop`]
    /// instead of relying on drop.
    pub(crate) fn start(
        socket: TcpListener,
        me: Peer,
        security: Security,
        settings: RpcSettings,
        handler: Arc<dyn RpcHandler>,
        sources: SourceAddresses,
    ) -> Self {
        let cluster = watch::Sender::new(None);
        let security = watch::Sender::new(security);
        let shared = Arc::new(SharedRpcState { local_peer: me, cluster, security, settings, handler, sources });
        let inbound = Arc::new(InboundConnections::default());
        let peers = Arc::new(OutboundConnections::default());
        let server = RpcServer::new(Arc::clone(&shared), Arc::clone(&inbound), Arc::clone(&peers));
        let listener = Mutex::new(Some(RpcListener::open(socket, Arc::clone(&shared), server)));
        Self { shared, peers, inbound, listener }
    }

    fn connect_to(&self, node: NodeId, address: &str) -> PeerConnections {
        let connections = ConnectionClass::ALL
            .map(|class| PeerConnection::new(node, class, address.to_owned(), Arc::clone(&self.shared)));
        let tasks = connections.each_ref().map(|connection| task::spawn(Arc::clone(connection).run()));
        PeerConnections { address: address.to_owned(), connections, tasks }
    }

    fn find_connection(&self, to: NodeId, class: ConnectionClass) -> Result<Arc<PeerConnection>, CallError> {
        let peers = self.peers.read();
        let peer = peers.get(&to).ok_or(CallError::Unreachable)?;
        Ok(Arc::clone(&peer.connections[class as usize]))
    }
}

impl Network for GrpcNetwork {
    fn set_cluster(&self, id: Arc<str>) {
        self.shared.cluster.send_replace(Some(id));
    }

    fn set_peers(&self, nodes: &BTreeMap<NodeId, String>) {
        let mut peers = self.peers.write();
        let stays = |node: &NodeId, peer: &mut PeerConnections| nodes.get(node) == Some(&peer.address);
        let gone: Vec<_> = peers.extract_if(|node, peer| !stays(node, peer)).collect();
        for (node, address) in nodes.iter().filter(|(node, _)| **node != self.shared.local_peer.node) {
            peers.entry(*node).or_insert_with(|| self.connect_to(*node, address));
        }
        drop(peers);
        drop(gone);
    }

    fn secure(&self, security: Security) {
        self.shared.security.send_replace(security);
    }

    fn secret_mismatches(&self) -> BTreeMap<String, String> {
        let mismatch = |peer: &PeerConnections| {
            let mismatch = peer.connections.iter().find_map(|connection| *connection.secret_mismatch.lock())?;
            Some((peer.address.clone(), mismatch.to_string()))
        };
        self.peers.read().values().filter_map(mismatch).collect()
    }

    fn handshake_refusal(&self) -> Option<String> {
        self.peers.read().values().find_map(|peer| {
            let why = peer.connections.iter().find_map(|connection| connection.handshake_refusal.lock().clone())?;
            Some(format!("cannot connect to {}: {why}", peer.address))
        })
    }

    fn has_exited(&self, node: NodeId) -> bool {
        self.find_connection(node, ConnectionClass::Heartbeat)
            .is_ok_and(|connection| connection.closed_by_peer.lock().get())
    }

    fn stop(&self) {
        let peers = std::mem::take(&mut *self.peers.write());
        let listener = self.listener.lock().take();
        drop((peers, listener));
        self.inbound.close_all();
    }
}

impl Drop for GrpcNetwork {
    fn drop(&mut self) {
        self.stop();
    }
}

impl RpcClient for GrpcNetwork {
    fn call(
        &self,
        to: NodeId,
        class: ConnectionClass,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let timeout = timeout + payload_time_allowance(request.payload.len());
        match self.find_connection(to, class).and_then(|connection| connection.call(request)) {
            Ok(call) => {
                Box::pin(
                    async move { task::timeout(timeout, call.outcome()).await.unwrap_or(Err(CallError::TimedOut)) },
                )
            }
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    fn notify(&self, to: NodeId, class: ConnectionClass, request: Request) {
        let _ = self.find_connection(to, class).and_then(|connection| connection.notify(request));
    }

    fn probe(
        &self,
        address: &str,
        kind: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let security = self.shared.security.subscribe();
        let address = address.to_owned();
        let request =
            proto::ProbeQuestion { newest: self.shared.local_peer.version.into(), kind: kind.into(), payload };
        Box::pin(async move {
            let answer = task::timeout(timeout, probe_address(&address, security, request));
            answer.await.unwrap_or(Err(CallError::TimedOut))
        })
    }
}

async fn probe_address(
    address: &str,
    security: watch::Receiver<Security>,
    request: proto::ProbeQuestion,
) -> Result<Bytes, CallError> {
    if request.payload.len() > MAX_PAYLOAD_BYTES {
        return Err(CallError::TooLarge);
    }
    let unreachable = |error: &dyn fmt::Display| {
        tracing::debug!(address, %error, "no response to a discovery probe");
        CallError::Unreachable
    };
    let channel = dial(address, None, ConnectionClass::Bulk, Duration::ZERO, security, ClosedByPeer::default())
        .await
        .map_err(|error| match error {
        DialError::Secret(why) => CallError::Refused(RemoteError::new(RemoteError::SECRET_MISMATCH, why.to_string())),
        error => unreachable(&error),
    })?;
    let answer = grpc_client(channel).probe(request).await;
    let answer = answer.map_err(|status| unreachable(&DialError::from(status)))?;
    match answer.into_inner().outcome {
        Some(Outcome::Payload(payload)) => Ok(payload),
        Some(Outcome::Refusal(refusal)) => Err(to_call_error(refusal)),
        None => Err(CallError::Refused(RemoteError::new(RemoteError::NOT_UNDERSTOOD, "the response has no result"))),
    }
}
