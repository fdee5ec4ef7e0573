//! Tests of the RPC layer, over sockets and over the simulated network.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod bounds;
mod connections;
mod refused;
mod sim_network;

use crate::rpc::api::MAX_PAYLOAD_BYTES;
use crate::rpc::tls::Security;
use crate::rpc::{
    BoxFuture, CallError, ConnectionClass, GrpcNetwork, Network, Peer, RemoteError, Request, RpcClient, RpcHandler,
    RpcSettings,
};
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId};
use nightjar_platform::net;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A timeout that is far longer than any successful operation takes.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The protocol version of the test nodes.
const TEST_PROTOCOL_VERSION: u16 = 6;

/// A request that [`EchoHandler`] echoes.
const ECHO_REQUEST: u8 = 1;
/// A request that is answered with an error.
const REFUSED_REQUEST: u8 = 2;
/// A request whose answer exceeds `MAX_PAYLOAD_BYTES`.
const ANSWER_TOO_LARGE: u8 = 3;
/// A request that is answered only when the test adds a permit to the handler's gate.
const GATED_REQUEST: u8 = 4;
/// A request that is answered, but not recorded as received.
const UNRECORDED_REQUEST: u8 = 5;

fn request(kind: u8, payload: impl Into<Bytes>) -> Request {
    Request { group: 7, kind, payload: payload.into() }
}

#[derive(Debug)]
struct EchoHandler {
    received_requests: Mutex<Vec<(NodeId, ConnectionClass, Request)>>,
    /// The connections that this node has lost.
    lost_connections: Mutex<Vec<(NodeId, ConnectionClass)>>,
    gate: Arc<Semaphore>,
}

impl EchoHandler {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            received_requests: Mutex::default(),
            lost_connections: Mutex::default(),
            gate: Arc::new(Semaphore::new(0)),
        })
    }

    fn count_lost_connections(&self, node: NodeId, class: ConnectionClass) -> usize {
        self.lost_connections.lock().iter().filter(|lost| **lost == (node, class)).count()
    }
}

impl RpcHandler for EchoHandler {
    fn handle(
        &self,
        from: &Peer,
        class: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        if request.kind != UNRECORDED_REQUEST {
            self.received_requests.lock().push((from.node, class, request.clone()));
        }
        let gate = Arc::clone(&self.gate);
        Box::pin(async move {
            match request.kind {
                REFUSED_REQUEST => Err(RemoteError::new(42, "not today")),
                ANSWER_TOO_LARGE => Ok(vec![0; MAX_PAYLOAD_BYTES + 1].into()),
                GATED_REQUEST => {
                    gate.acquire().await.unwrap().forget();
                    Ok(request.payload)
                }
                _ => Ok(request.payload),
            }
        })
    }

    fn probe(&self, kind: u8, payload: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(
            async move { if kind == REFUSED_REQUEST { Err(RemoteError::new(42, "not today")) } else { Ok(payload) } },
        )
    }

    fn connection_lost(&self, peer: &Peer, class: ConnectionClass) {
        self.lost_connections.lock().push((peer.node, class));
    }
}

struct Node {
    id: NodeId,
    address: SocketAddr,
    network: GrpcNetwork,
    handler: Arc<EchoHandler>,
}

fn test_peer(id: u64) -> Peer {
    Peer {
        node: NodeId(id),
        incarnation: IncarnationId(id + 1000),
        name: format!("node-{id}").into(),
        address: format!("node-{id}:1").into(),
        version: TEST_PROTOCOL_VERSION,
    }
}

/// The configuration of a test node.
struct NodeConfig {
    id: u64,
    address: SocketAddr,
    cluster: &'static str,
    security: Security,
    settings: RpcSettings,
    version: u16,
}

impl NodeConfig {
    fn node(id: u64) -> Self {
        let address = ([127, 0, 0, 1], 0).into();
        let settings = RpcSettings::default();
        Self { id, address, cluster: "flock", security: Security::Plain, settings, version: TEST_PROTOCOL_VERSION }
    }

    async fn start(self) -> Node {
        let handler = EchoHandler::new();
        // After a restart, the old process may still hold the address.
        let mut listener = net::bind(self.address, false, 64);
        while listener.is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
            listener = net::bind(self.address, false, 64);
        }
        let listener = listener.unwrap();
        let address = listener.local_addr().unwrap();
        let rpc_handler = Arc::<EchoHandler>::clone(&handler);
        let me = Peer { version: self.version, ..test_peer(self.id) };
        let network = GrpcNetwork::start(listener, me, self.security, self.settings, rpc_handler, Default::default());
        network.set_cluster(self.cluster.into());
        Node { id: NodeId(self.id), address, network, handler }
    }
}

impl Node {
    /// Sets the addresses of the other nodes.
    fn set_peers(&self, others: &[(NodeId, SocketAddr)]) {
        let peers: BTreeMap<_, _> = others.iter().map(|(id, address)| (*id, address.to_string())).collect();
        self.network.set_peers(&peers);
    }

    async fn call_bulk(&self, to: NodeId, kind: u8, payload: impl Into<Bytes>) -> Result<Bytes, CallError> {
        self.network.call(to, ConnectionClass::Bulk, request(kind, payload), TIMEOUT).await
    }

    /// Waits until `to` answers on this connection.
    async fn wait_until_connected(&self, to: NodeId, class: ConnectionClass) {
        let answered = tokio::time::timeout(TIMEOUT, async {
            while self.network.call(to, class, request(UNRECORDED_REQUEST, ""), TIMEOUT).await.is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        assert!(answered.await.is_ok(), "{to} is connected in time");
    }
}

/// Starts two nodes, and waits until the first is connected to the second.
async fn start_connected_pair() -> (Node, Node) {
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig::node(2).start().await);
    a.set_peers(&[(b.id, b.address)]);
    for class in ConnectionClass::ALL {
        a.wait_until_connected(b.id, class).await;
    }
    (a, b)
}

async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(TIMEOUT, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(waited.await.is_ok(), "{what} in time");
}
