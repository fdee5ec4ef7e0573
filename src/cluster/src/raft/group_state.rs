//! A member's term and commit index, from which other nodes derive the read index without a heartbeat round per group.

use super::group::Group;
use super::types::{decode_vote, entry_id_of, new_vote};
use nightjar_store::EntryId;
use openraft::type_config::async_runtime::WatchReceiver as _;

/// One member's view of its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupState {
    /// The latest term in which the member has voted or followed a leader. It rejects leaders of earlier terms.
    pub term: u64,
    /// The commit index, if the member leads in this term and has committed an entry in it. Otherwise 0.
    pub committed: u64,
    /// The ID of the current membership entry. Set only if `committed` is.
    pub members: EntryId,
}

impl Group {
    /// This node's view of the group.
    pub(crate) async fn state(&self) -> GroupState {
        if self.leads() {
            let node = self.node.0;
            let state = self.raft.with_raft_state(move |state| {
                let committed = entry_id_of(state.cluster_committed().copied());
                let term = committed.term;
                let members = entry_id_of(*state.membership_state.effective().log_id());
                let leads = *state.vote_ref() == new_vote(term, node, true);
                leads.then_some(GroupState { term, committed: committed.index, members })
            });
            if let Ok(Some(leading)) = state.await {
                return leading;
            }
        }
        GroupState { term: self.voted_term(), ..GroupState::default() }
    }

    /// The newest term in which this node has voted or followed, as [`GroupState::term`].
    #[must_use]
    pub(crate) fn voted_term(&self) -> u64 {
        // Read the vote from the log, where it is written before any response. openraft's metrics may be stale.
        let vote = self.log.state().vote.and_then(|vote| decode_vote(&vote).ok());
        vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// The ID of the latest membership entry that this node knows.
    #[must_use]
    pub(crate) fn members_entry(&self) -> EntryId {
        entry_id_of(*self.raft.server_metrics().borrow_watched().membership_config.log_id())
    }
}
