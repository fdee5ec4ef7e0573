//! The probes that nodes exchange before they share a cluster.

use crate::requests::error_code;
use crate::rpc::RemoteError;
use bytes::Bytes;
use nightjar_base::{NodeId, encoding};
use nightjar_control::NodeRegistration;
use serde::{Deserialize, Serialize};

/// The kind of a request that asks for a node's state and the initial members that it has found.
pub(super) const PROBE_REQUEST_KIND: u8 = 1;
/// The kind of a request that asks a cluster member to admit the caller.
pub(super) const JOIN_REQUEST_KIND: u8 = 2;

/// The size limit for probe and join messages.
const MAX_MESSAGE_BYTES: u64 = 64 << 10;

/// The state that nodes exchange in probes, from which each decides whether to join or form a cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProbeReply {
    pub(super) node: u64,
    pub(super) has_state: bool,
    pub(super) cluster: Option<u128>,
    /// The IDs of the initial members. Empty until the replying node has found all of them.
    pub(super) visible_members: Vec<u64>,
}

/// The request of a node to join a cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) registration: NodeRegistration,
    pub(super) shards: u16,
    /// The ID that the joining node had before its data was damaged, if it is rejoining.
    pub(super) former: Option<NodeId>,
}

/// The response to a successful join: the cluster ID and the members' addresses.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinResponse {
    pub(super) cluster: u128,
    pub(super) nodes: Vec<(u64, String)>,
}

pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = Vec::new();
    encoding::append_within(MAX_MESSAGE_BYTES, value, &mut bytes)
        .expect("a few names of bounded length are below the limit");
    bytes.into()
}

pub(super) fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, RemoteError> {
    encoding::decode_within(MAX_MESSAGE_BYTES, bytes)
        .map_err(|error| RemoteError::new(error_code::JOIN_MALFORMED, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<(ProbeReply, JoinRequest, JoinResponse)>();
    }
}
