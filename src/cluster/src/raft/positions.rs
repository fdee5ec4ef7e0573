//! Reads and restores the term and the end of a member's log, for the repair of a node that has lost data.

use super::codec;
use super::group::{Group, GroupError, PLACEHOLDER_NODE_ID};
use super::types::{RaftVote, Types, entry_id_of};
use crate::requests::{ClusterRequest, RaftRpc};
use crate::rpc::{ConnectionClass, RpcClient};
use nightjar_base::NodeId;
use nightjar_store::EntryId;
use openraft::raft::VoteRequest;
use std::time::Duration;
use tokio::sync::oneshot;

/// A member's term, and the last entry of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogPosition {
    pub(crate) term: u64,
    pub(crate) last: EntryId,
    /// Whether the member was elected in this term. It may have lost its majority since.
    pub(crate) was_elected: bool,
}

/// Whether a pre-vote only asks for a [`LogPosition`]. No election has term 0.
pub(super) fn is_position_query(request: &VoteRequest<Types>) -> bool {
    request.vote.leader_id.term == 0
}

impl Group {
    /// Asks `node` for its position. A node in repair answers too.
    pub(crate) async fn position_of(
        &self,
        rpc: &dyn RpcClient,
        node: NodeId,
        timeout: Duration,
    ) -> Option<LogPosition> {
        let query = codec::encode_vote_request(&VoteRequest::new(RaftVote::new(0, PLACEHOLDER_NODE_ID), None));
        let request = ClusterRequest::Raft(RaftRpc::PreVote).request_for_group(self.id(), query);
        let answer = rpc.call(node, ConnectionClass::Heartbeat, request, timeout).await.ok()?;
        let answer = codec::decode_vote_response(answer).ok()?;
        Some(LogPosition {
            term: answer.vote.leader_id.term,
            last: entry_id_of(answer.last_log_id),
            was_elected: answer.vote.committed && answer.vote.leader_id.voted_for == node.0,
        })
    }

    /// The last entry of this node's log, which may not be on disk yet.
    pub(crate) fn last_entry(&self) -> EntryId {
        self.log.state().last
    }

    /// Waits until this node's log is on disk. Returns false if the store has stopped.
    pub(crate) async fn wait_until_log_is_stored(&self) -> bool {
        let (sender, stored) = oneshot::channel();
        self.log.append(Vec::new(), Box::new(move || sender.send(()).unwrap_or_default())).is_ok()
            && stored.await.is_ok()
    }

    /// Replaces a lost vote: afterwards this node rejects the leaders of terms before `term`, and cannot vote in it.
    ///
    /// # Errors
    /// When the group has stopped.
    pub(crate) async fn abstain_up_to(&self, term: u64) -> Result<(), GroupError> {
        if self.voted_term() < term { self.vote_for_nobody(term).await.map(drop) } else { Ok(()) }
    }

    /// Switches openraft's own elections on or off. A sole voter would otherwise elect itself without any request.
    pub(crate) fn allow_elections(&self, is_allowed: bool) {
        self.raft.runtime_config().elect(is_allowed);
    }
}
