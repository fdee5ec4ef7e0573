//! The interface of the RPC layer: client and handler traits, implemented over sockets and over a simulated network.

use crate::rpc::tls::Security;
use bytes::Bytes;
use nightjar_base::{IncarnationId, LARGEST_CLUSTER_PACKET, NodeId};
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// A boxed future that can be sent between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The maximum payload of a request or response, in bytes. It is far above the packet size limit, because an operation
/// may hold several forms of a message and all its recipients. A message stored before the node joined, or before a
/// limit was lowered, may have MQTT's maximum of 256 MiB. An oversized payload would be retried and rejected forever.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 32 * LARGEST_CLUSTER_PACKET as usize;

/// The time added to a call's timeout for a payload of this size. Without it, a large payload on a slow network would
/// time out and be sent again for ever.
pub(crate) fn payload_time_allowance(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 / 1024)
}

/// A node, as it identifies itself in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's id.
    pub node: NodeId,
    /// The incarnation of the node's process.
    pub incarnation: IncarnationId,
    /// The node's configured name.
    pub name: Arc<str>,
    /// The address (`host:port`) at which other nodes reach the node. Empty if it runs a release that does not send
    /// one.
    pub address: Arc<str>,
    /// The newest protocol version that the node supports.
    pub version: u16,
}

/// The purpose of a connection. Each class has its own connection, so heartbeats never wait behind bulk data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ConnectionClass {
    /// Votes, heartbeats and leases: small and urgent.
    Heartbeat,
    /// Log entries, proposals, forwarded messages and all other requests.
    Bulk,
    /// Snapshot transfers, which may saturate the connection.
    Snapshot,
}

impl ConnectionClass {
    /// All connection classes.
    pub(crate) const ALL: [Self; 3] = [Self::Heartbeat, Self::Bulk, Self::Snapshot];
}

impl fmt::Display for ConnectionClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Heartbeat => "beat",
            Self::Bulk => "bulk",
            Self::Snapshot => "snapshot",
        })
    }
}

/// A request from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The target Raft group, or 0 if the request is for the node itself.
    pub group: u16,
    /// The number that identifies the kind of request; see [`ClusterRequest`](crate::requests::ClusterRequest).
    pub kind: u8,
    /// The request body. A received payload shares its buffer with the other requests of the same message, so copy any
    /// part that is kept for long.
    pub payload: Bytes,
}

/// The reason why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The node is not connected, or the connection was lost during the call. The request may have been handled.
    #[error("the node cannot be reached")]
    Unreachable,
    /// No answer came in time. The request may have been handled.
    #[error("the request timed out")]
    TimedOut,
    /// Too many calls are in flight or queued on this connection. The request was not sent.
    #[error("the send queue for the node is full")]
    Full,
    /// The payload of the request or of the answer is larger than [`MAX_PAYLOAD_BYTES`].
    #[error("the message exceeds the cluster protocol's size limit")]
    TooLarge,
    /// The other node refused the request.
    #[error("refused: {0}")]
    Refused(RemoteError),
}

/// The reason why a node refused a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text} ({code})")]
pub(crate) struct RemoteError {
    /// The error code. Codes from [`RemoteError::WIRE`] on belong to the RPC layer, all others to its users.
    pub code: u32,
    /// The reason as text.
    pub text: String,
}

impl RemoteError {
    /// The lowest error code that is reserved for the RPC layer.
    pub(crate) const WIRE: u32 = 1 << 16;
    /// The answer is larger than [`MAX_PAYLOAD_BYTES`]. The caller sees [`CallError::TooLarge`].
    pub(crate) const TOO_LARGE: u32 = Self::WIRE;
    /// The group or kind is out of range, or a probe comes from a node with no protocol version in common.
    pub(crate) const NOT_UNDERSTOOD: u32 = Self::WIRE + 1;
    /// A probe failed because the nodes do not share a cluster secret. The caller creates this error itself; it is
    /// never sent over the network.
    pub(crate) const SECRET_MISMATCH: u32 = Self::WIRE + 2;

    /// An error with this code and text.
    pub(crate) fn new(code: u32, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }
}

/// Calls other nodes.
pub(crate) trait RpcClient: Send + Sync {
    /// Sends a request and waits for its answer. The wait lasts at most `timeout` plus a millisecond for each KiB of
    /// the request. The request is queued when this method returns, before the future is polled. Dropping the future
    /// drops only the answer.
    ///
    /// Fails with [`CallError::Unreachable`] at once if the connection is known to be down, or as soon as it is lost.
    fn call(
        &self,
        to: NodeId,
        class: ConnectionClass,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Sends a request that needs no answer, in order with the calls. The request is dropped if the connection is down
    /// or its queue is full.
    fn notify(&self, to: NodeId, class: ConnectionClass, request: Request) {
        drop(self.call(to, class, request, Duration::ZERO));
    }

    /// Calls the node at `address` over a temporary connection. Either side may not know yet which cluster it belongs
    /// to.
    fn probe(
        &self,
        address: &str,
        kind: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;
}

/// One node's access to the cluster network: calls to other nodes, and the configuration of its connections.
pub(crate) trait Network: RpcClient {
    /// Sets the cluster that this node belongs to. Connections are made from then on.
    fn set_cluster(&self, id: Arc<str>);

    /// Sets the addresses (`host:port`) of all nodes. Connects to new and moved nodes, and disconnects removed ones.
    /// This node may be among them.
    ///
    /// Must be called within the runtime that the network was started in.
    fn set_peers(&self, nodes: &BTreeMap<NodeId, String>);

    /// Sets the TLS configuration for new connections. An existing connection ends only if a secret authenticated its
    /// peer and `security` lacks that secret.
    fn secure(&self, security: Security);

    /// The addresses of the nodes that cannot be reached because of the cluster secret, each with the cause and the fix.
    fn secret_mismatches(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Why the handshake with some other node is rejected, for example because of its release.
    fn handshake_refusal(&self) -> Option<String> {
        None
    }

    /// Whether the host of `node` closed or refused the last connection, which indicates that the process has exited. A
    /// paused or unreachable host does neither.
    fn has_exited(&self, _node: NodeId) -> bool {
        false
    }

    /// Closes all connections in both directions and stops listening. Calls in flight fail.
    fn stop(&self);
}

/// Handles the requests of other nodes.
pub(crate) trait RpcHandler: Send + Sync + 'static {
    /// Handles a request. Requests from one node on one connection class arrive in order. Their futures run
    /// concurrently, and complete even if the connection is lost.
    fn handle(
        &self,
        from: &Peer,
        class: ConnectionClass,
        request: Request,
    ) -> BoxFuture<'static, Result<Bytes, RemoteError>>;

    /// Handles a request from a node that may not belong to the cluster. The caller has proved at most that it has a
    /// certificate from the cluster's CA.
    fn probe(&self, kind: u8, payload: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>>;

    /// Called when this node's connection to `peer` is lost. The requests in flight have failed, although `peer` may
    /// have handled them.
    fn connection_lost(&self, peer: &Peer, class: ConnectionClass);
}
