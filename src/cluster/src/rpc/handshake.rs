//! The handshake: both ends of a connection identify themselves, and check the other before anything else.

use crate::rpc::api::{ConnectionClass, Peer};
use crate::rpc::proto;
use nightjar_base::{IncarnationId, NodeId};
use nightjar_shard::NEWEST_PROTOCOL;
use nightjar_telemetry::escape;
use std::sync::Arc;

/// The newest protocol version of this program. It covers the requests between nodes, the replicated operations and the
/// stored formats. A cluster uses [`Control::protocol`](nightjar_control::Control::protocol), which reaches this version
/// when the upgrade is finalized. `docs/dev/upgrades.md` has the rules for changing a format.
pub const PROTOCOL: u16 = NEWEST_PROTOCOL;
/// The version that release 0.4.0 presents until it has loaded its cluster's state. Only its registration then tells it
/// from 0.3.0.
const STARTUP_VERSION_OF_0_4_0: u16 = 5;
/// What to do about a node whose release is too old to share a cluster with this one.
pub(crate) const OLD_PEER_ADVICE: &str =
    "put that release back on this node, or stop all nodes and start them with this release";
/// The maximum length of a node's name or address.
const MAX_NAME_BYTES: usize = 256;

/// The reason why a handshake was rejected. Only an operator can fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("the peer sent no handshake")]
    Missing,
    #[error("the peer runs a release before 0.4.0: {OLD_PEER_ADVICE}")]
    OldRelease,
    #[error("cluster protocol version {0} is incompatible with version {1}: upgrade one release at a time")]
    Protocol(u32, u16),
    #[error("the peer belongs to cluster {0}, but this node belongs to {1:?}")]
    Cluster(String, Arc<str>),
    #[error("the peer expected node {0}, but this is node {1}: the address now belongs to a different node")]
    WrongTarget(NodeId, NodeId),
    #[error("the peer is node {0}, but node {1} was expected: the address now belongs to a different node")]
    OtherNode(NodeId, NodeId),
    #[error("the peer has this node's own id, {0}: the address points to this node, or the data directory was copied")]
    OwnId(NodeId),
    #[error("the peer's name or address is longer than {MAX_NAME_BYTES} bytes")]
    LongName,
    #[error("the peer uses a different connection class")]
    ConnectionClass,
}

/// The identity that this node presents in a handshake.
#[derive(Clone, Debug)]
pub(crate) struct Handshake<'a> {
    pub(crate) local_peer: &'a Peer,
    pub(crate) cluster: &'a Arc<str>,
}

impl Handshake<'_> {
    /// The handshake message for `to`.
    pub(crate) fn build_hello(&self, to: NodeId, class: ConnectionClass) -> proto::Hello {
        proto::Hello {
            newest: self.local_peer.version.into(),
            cluster: self.cluster.as_ref().to_owned(),
            node: self.local_peer.node.0,
            home: self.local_peer.incarnation.0,
            name: self.local_peer.name.as_ref().to_owned(),
            address: self.local_peer.address.as_ref().to_owned(),
            lane: class.into(),
            to: to.0,
        }
    }

    /// Checks the peer's handshake message. On an outbound connection, `expected` has the node and connection class
    /// that were dialled.
    pub(crate) fn check_peer_hello(
        &self,
        hello: Option<proto::Hello>,
        expected: Option<(NodeId, ConnectionClass)>,
    ) -> Result<(Peer, ConnectionClass), HandshakeError> {
        let hello = hello.ok_or(HandshakeError::Missing)?;
        let node = NodeId(hello.node);
        let version = check_peer_version(self.local_peer.version, hello.newest)?;
        if hello.cluster != **self.cluster {
            return Err(HandshakeError::Cluster(escape(&hello.cluster).to_string(), Arc::clone(self.cluster)));
        }
        if node == self.local_peer.node {
            return Err(HandshakeError::OwnId(node));
        }
        if let Some((expected, _)) = expected.filter(|(expected, _)| *expected != node) {
            return Err(HandshakeError::OtherNode(node, expected));
        }
        if hello.to != self.local_peer.node.0 {
            return Err(HandshakeError::WrongTarget(NodeId(hello.to), self.local_peer.node));
        }
        let class = class_from_lane(hello.lane()).ok_or(HandshakeError::ConnectionClass)?;
        if expected.is_some_and(|(_, expected)| expected != class) {
            return Err(HandshakeError::ConnectionClass);
        }
        if hello.name.len() > MAX_NAME_BYTES || hello.address.len() > MAX_NAME_BYTES {
            return Err(HandshakeError::LongName);
        }
        let incarnation = IncarnationId(hello.home);
        let name = hello.name.into();
        let address = hello.address.into();
        Ok((Peer { node, incarnation, name, address, version }, class))
    }
}

/// Returns the peer's `newest` version if the peer may share a cluster with a node of version `own`.
pub(crate) fn check_peer_version(own: u16, newest: u32) -> Result<u16, HandshakeError> {
    match u16::try_from(newest) {
        Ok(..STARTUP_VERSION_OF_0_4_0) => Err(HandshakeError::OldRelease),
        Ok(version) if version.max(STARTUP_VERSION_OF_0_4_0 + 1).abs_diff(own) <= 1 => Ok(version),
        _ => Err(HandshakeError::Protocol(newest, own)),
    }
}

/// The protocol version that a node registers if it supports up to `own` and the cluster uses `protocol`. A cluster
/// raises its protocol one step at a time, and admits no node that claims to be further ahead.
pub(crate) fn version_to_register(own: u16, protocol: u16) -> u16 {
    let is_formed = protocol > 0;
    if is_formed { own.min(protocol + 1) } else { own }
}

impl From<ConnectionClass> for i32 {
    fn from(class: ConnectionClass) -> Self {
        let class = match class {
            ConnectionClass::Heartbeat => proto::Lane::Beat,
            ConnectionClass::Bulk => proto::Lane::Bulk,
            ConnectionClass::Snapshot => proto::Lane::Snapshot,
        };
        class.into()
    }
}

fn class_from_lane(class: proto::Lane) -> Option<ConnectionClass> {
    match class {
        proto::Lane::Beat => Some(ConnectionClass::Heartbeat),
        proto::Lane::Bulk => Some(ConnectionClass::Bulk),
        proto::Lane::Snapshot => Some(ConnectionClass::Snapshot),
        proto::Lane::Unspecified => None,
    }
}

/// The causes of connection failures that were already logged, so that each is logged only once.
#[derive(Debug, Default)]
pub(crate) struct LoggedFailureCauses(std::collections::HashSet<String>);

impl LoggedFailureCauses {
    /// The number of causes at which the set is cleared.
    const MAX_REMEMBERED_CAUSES: usize = 64;

    /// Records `cause`, and returns whether it is new and should be logged.
    pub(crate) fn insert_if_new(&mut self, cause: &str) -> bool {
        if self.0.contains(cause) {
            return false;
        }
        if self.0.len() >= Self::MAX_REMEMBERED_CAUSES {
            self.0.clear();
        }
        self.0.insert(cause.to_owned())
    }
}
