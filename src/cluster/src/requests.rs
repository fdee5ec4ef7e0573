//! The requests between the nodes of a cluster, and the error codes of their answers.
//!
//! Nodes of different versions exchange these numbers, so none may change or be used for something else.

use crate::rpc::Request;
use bytes::Bytes;
use nightjar_base::ShardId;

/// A request to another node of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterRequest {
    /// A message between two members of a Raft group.
    Raft(RaftRpc),
    /// Proposes a batch of operations to the leader of a shard.
    Propose,
    /// Asks the control group's leader to renew the caller's lease.
    RenewLease,
    /// Asks the control group's leader whether a node's lease has expired.
    LeaseEnded,
    /// Waits until the called node has applied given entries.
    WaitApplied,
    /// Asks the leader of a group for its read index.
    ReadIndex,
    /// Delivers live messages to clients of the called node.
    Forward,
    /// Closes the connection of a client that connects at the calling node.
    Evict,
    /// Proposes an operation to the leader of the control group.
    ProposeControl,
    /// Exchanges health reports.
    Heartbeat,
    /// Asks the control group's leader to mark an unresponsive process as down.
    MarkDown,
    /// Asks a voter of the control group when it last heard from an earlier leader.
    LeaderContact,
    /// Asks a voter of the control group whether it knows of no later leader than the caller. Since protocol version 3.
    ConfirmLeader,
    /// Requests the called node's term and commit index for the given groups. Since protocol version 3.
    GroupStates,
    /// Makes the called node reload its configuration.
    Reload,
    /// Queries the admin API of the called node.
    Query,
    /// Asks where users are connected to the called node.
    UserConnections,
    /// Announces the filters of the caller's slow subscribers. It needs no answer, so an older node may reject it.
    SlowFilters,
}

/// A message between two members of a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RaftRpc {
    Append = 1,
    Vote = 2,
    PreVote = 3,
    Transfer = 4,
    SnapshotBegin = 5,
    SnapshotChunk = 6,
    SnapshotEnd = 7,
}

impl ClusterRequest {
    const ALL: [Self; 24] = [
        Self::Raft(RaftRpc::Append),
        Self::Raft(RaftRpc::Vote),
        Self::Raft(RaftRpc::PreVote),
        Self::Raft(RaftRpc::Transfer),
        Self::Raft(RaftRpc::SnapshotBegin),
        Self::Raft(RaftRpc::SnapshotChunk),
        Self::Raft(RaftRpc::SnapshotEnd),
        Self::Propose,
        Self::RenewLease,
        Self::LeaseEnded,
        Self::WaitApplied,
        Self::ReadIndex,
        Self::Forward,
        Self::Evict,
        Self::ProposeControl,
        Self::Heartbeat,
        Self::MarkDown,
        Self::LeaderContact,
        Self::GroupStates,
        Self::Reload,
        Self::ConfirmLeader,
        Self::Query,
        Self::UserConnections,
        Self::SlowFilters,
    ];

    /// The number that identifies this kind of request on the wire.
    pub(crate) fn wire_number(self) -> u8 {
        match self {
            Self::Raft(rpc) => rpc as u8,
            Self::Propose => 16,
            Self::RenewLease => 17,
            Self::LeaseEnded => 18,
            Self::WaitApplied => 19,
            Self::ReadIndex => 20,
            Self::Forward => 21,
            Self::Evict => 22,
            Self::ProposeControl => 23,
            Self::Heartbeat => 24,
            Self::MarkDown => 25,
            Self::LeaderContact => 26,
            Self::GroupStates => 27,
            Self::Reload => 28,
            Self::ConfirmLeader => 29,
            Self::Query => 30,
            Self::UserConnections => 31,
            Self::SlowFilters => 32,
        }
    }

    /// The request with this number; `None` if there is none.
    pub(crate) fn from_wire_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|request| request.wire_number() == number)
    }

    /// Builds a request addressed to `group` on the called node.
    pub(crate) fn request_for_group(self, group: ShardId, payload: Bytes) -> Request {
        Request { group: group.0, kind: self.wire_number(), payload }
    }

    /// Builds a request addressed to the called node itself.
    pub(crate) fn request_for_node(self, payload: Bytes) -> Request {
        Request { group: 0, kind: self.wire_number(), payload }
    }
}

/// The error codes of [`RemoteError`](crate::rpc::RemoteError). Codes from
/// [`RemoteError::WIRE`](crate::rpc::RemoteError::WIRE) upwards are reserved for the RPC layer.
pub(crate) mod error_code {
    pub(crate) const RAFT_MALFORMED: u32 = 1;
    pub(crate) const RAFT_STOPPED: u32 = 2;
    /// The snapshot transfer is unknown, so the sender must start over.
    pub(crate) const RAFT_NO_TRANSFER: u32 = 3;
    pub(crate) const PROPOSE_NOT_LEADER: u32 = 64;
    pub(crate) const PROPOSE_FAILED: u32 = 65;
    pub(crate) const LEASE_MALFORMED: u32 = 80;
    pub(crate) const LEASE_NOT_LEADER: u32 = 81;
    pub(crate) const LEASE_FENCED: u32 = 82;
    /// The caller gets no lease, because it lacks entries that were committed a second ago or cannot reach another
    /// node.
    pub(crate) const LEASE_DENIED: u32 = 84;
    pub(crate) const NODE_STARTING: u32 = 96;
    pub(crate) const OTHER_INCARNATION: u32 = 97;
    pub(crate) const REQUEST_MALFORMED: u32 = 98;
    pub(crate) const CONTROL_NOT_LEADER: u32 = 99;
    /// The caller has left the cluster or was replaced.
    pub(crate) const CALLER_REMOVED: u32 = 100;
    /// The request is still in progress, and the caller should retry.
    pub(crate) const STILL_IN_PROGRESS: u32 = 101;
    pub(crate) const JOIN_REFUSED: u32 = 112;
    pub(crate) const JOIN_MALFORMED: u32 = 113;
    pub(crate) const HEARTBEAT_MALFORMED: u32 = 128;
    /// The process was not marked as down, because it still responds or its lease has not expired.
    pub(crate) const PROCESS_NOT_DOWN: u32 = 144;
    /// The new configuration is invalid, so the node keeps its current one.
    pub(crate) const RELOAD_FAILED: u32 = 160;
    /// The admin API could not answer the query.
    pub(crate) const QUERY_FAILED: u32 = 176;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_numbers_are_stable() {
        let numbers = ClusterRequest::ALL.map(ClusterRequest::wire_number);
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32]);
        assert!(
            ClusterRequest::ALL
                .iter()
                .all(|request| ClusterRequest::from_wire_number(request.wire_number()) == Some(*request))
        );
        assert_eq!([0, 8, 15, 33, u8::MAX].map(ClusterRequest::from_wire_number), [None; 5]);
    }
}
