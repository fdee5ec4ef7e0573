//! Read indexes. A group's read index covers every commit that any client may have observed.
//!
//! A leader determines the read index with a round of heartbeats. That is expensive for many groups, and slow while a
//! member writes to a slow disk. Instead, this node queries each member once for all groups, and applies the leader's
//! rule itself:
//!
//! ```text
//! a leader has committed i in term t ─┬─► the read index is i
//! most voters know no later term ─────┘
//! ```

use crate::health::timeouts::QUICK_REQUEST_TIMEOUT;
use crate::raft::{Group, GroupState, Members};
use crate::replication::barrier::{Barriers, LogIndexes, malformed_error};
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, RemoteError};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::{NodeId, ShardId};
use nightjar_platform::task;
use nightjar_store::EntryId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The term and commit index that each node has reported for each group.
type GroupStates = BTreeMap<NodeId, BTreeMap<ShardId, GroupState>>;

impl Barriers {
    /// The read indexes of `groups`, omitting any group without a leader.
    pub(super) async fn read_indexes(&self, groups: &BTreeSet<ShardId>) -> LogIndexes {
        let mut indexes = self.read_indexes_from_members(groups).await;
        let others = groups.iter().filter(|group| !indexes.contains_key(group)).filter_map(|id| self.groups.get(*id));
        let others = others.map(|group| async move { Some((group.id(), self.read_index(group).await?)) });
        indexes.extend(join_all(others.collect::<Vec<_>>()).await.into_iter().flatten());
        indexes
    }

    /// The read index of a group, from its leader.
    pub(super) async fn read_index(&self, group: &Group) -> Option<u64> {
        let leader = group.leader()?;
        if leader == self.node {
            // A leader that is transferring leadership or has no majority may never respond.
            return task::timeout(QUICK_REQUEST_TIMEOUT, group.read_index()).await.ok()?.ok();
        }
        let request = ClusterRequest::ReadIndex.request_for_group(group.id(), Bytes::new());
        let answer =
            self.rpc_client.call(leader, ConnectionClass::Heartbeat, request, QUICK_REQUEST_TIMEOUT).await.ok()?;
        answer.clone().try_get_u64_le().ok()
    }

    /// Queries the members of `groups`, and returns each read index that their responses prove.
    async fn read_indexes_from_members(&self, groups: &BTreeSet<ShardId>) -> LogIndexes {
        // Also query the leader, because it keeps leading after it is removed from the voters.
        let needed = |group: &Arc<Group>| group.members().voters.into_iter().map(NodeId).chain(group.leader());
        let nodes = groups.iter().filter_map(|id| self.groups.get(*id)).flat_map(needed);
        let others: BTreeSet<NodeId> = nodes.filter(|node| *node != self.node).collect();
        let mut request_body = BytesMut::with_capacity(2 * groups.len());
        groups.iter().for_each(|group| request_body.put_u16_le(group.0));
        let request_body = request_body.freeze();
        let calls = others.into_iter().map(|node| {
            let request = ClusterRequest::GroupStates.request_for_node(request_body.clone());
            let answer = self.rpc_client.call(node, ConnectionClass::Heartbeat, request, QUICK_REQUEST_TIMEOUT);
            async move { (node, answer.await.ok()) }
        });
        let mut answers: FuturesUnordered<_> = calls.collect();
        let mut states = GroupStates::from([(self.node, self.group_states(groups).await)]);
        loop {
            // Return as soon as all indexes are proven, without waiting for the slowest nodes.
            let indexes: LogIndexes = groups
                .iter()
                .filter_map(|id| Some((*id, proven_read_index(self.groups.get(*id)?, &states)?)))
                .collect();
            if indexes.len() == groups.len() {
                return indexes;
            }
            match answers.next().await {
                Some((node, answer)) => {
                    states.extend(answer.and_then(|answer| Some((node, decode(groups, answer)?))));
                }
                None => return indexes,
            }
        }
    }

    async fn group_states(&self, groups: &BTreeSet<ShardId>) -> BTreeMap<ShardId, GroupState> {
        let groups = groups.iter().filter_map(|id| self.groups.get(*id));
        join_all(groups.map(|group| async move { (group.id(), group.state().await) })).await.into_iter().collect()
    }

    /// Returns this node's view of the requested groups.
    pub(crate) async fn handle_group_states(&self, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let mut groups = BTreeSet::new();
        while !payload.is_empty() {
            groups.insert(ShardId(payload.try_get_u16_le().map_err(|_| malformed_error())?));
        }
        if groups.iter().any(|group| self.groups.get(*group).is_none()) {
            return Err(malformed_error());
        }
        let mut answer = BytesMut::with_capacity(32 * groups.len());
        for GroupState { term, committed, members } in self.group_states(&groups).await.into_values() {
            [term, committed, members.term, members.index].into_iter().for_each(|number| answer.put_u64_le(number));
        }
        Ok(answer.freeze())
    }
}

/// Decodes one state for each of `groups`, in order.
fn decode(groups: &BTreeSet<ShardId>, mut answer: Bytes) -> Option<BTreeMap<ShardId, GroupState>> {
    let mut states = BTreeMap::new();
    for group in groups {
        let [term, committed, members_term, index] = [(); 4].map(|()| answer.try_get_u64_le().ok());
        let members = EntryId { term: members_term?, index: index? };
        states.insert(*group, GroupState { term: term?, committed: committed?, members });
    }
    answer.is_empty().then_some(states)
}

fn proven_read_index(group: &Group, states: &GroupStates) -> Option<u64> {
    let known = states.iter().filter_map(|(node, states)| Some((*node, *states.get(&group.id())?)));
    read_index_of(&known.collect(), &group.members(), group.members_entry())
}

/// Returns the leader's commit index if a majority in `states` knows no later term. `members` is the membership in the
/// log entry `entry`, which must also be the leader's current membership entry.
fn read_index_of(states: &BTreeMap<NodeId, GroupState>, members: &Members, entry: EntryId) -> Option<u64> {
    let leader = states.values().filter(|state| state.committed > 0).max_by_key(|state| state.term)?;
    let knows_no_later = |voter| states.get(&NodeId(voter)).is_some_and(|state| state.term <= leader.term);
    (members.is_majority(knows_no_later) && leader.members == entry).then_some(leader.committed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERSHIP_ENTRY: EntryId = EntryId { term: 1, index: 2 };

    fn leader_state(term: u64, committed: u64) -> GroupState {
        GroupState { term, committed, members: MEMBERSHIP_ENTRY }
    }

    fn follower_state(term: u64) -> GroupState {
        GroupState { term, ..GroupState::default() }
    }

    fn members_with_voter_sets(sets: &[[u64; 3]]) -> Members {
        Members { voter_sets: sets.iter().map(|set| (*set).into()).collect(), ..Members::default() }
    }

    fn read_index_from(states: &[(u64, GroupState)]) -> Option<u64> {
        let states = states.iter().map(|(node, state)| (NodeId(*node), *state)).collect();
        read_index_of(&states, &members_with_voter_sets(&[[1, 2, 3]]), MEMBERSHIP_ENTRY)
    }

    #[test]
    fn a_commit_index_is_proven_if_a_majority_knows_no_later_term() {
        assert_eq!(read_index_from(&[(1, leader_state(4, 70))]), None);
        assert_eq!(read_index_from(&[(1, leader_state(4, 70)), (2, follower_state(4))]), Some(70));
        assert_eq!(
            read_index_from(&[(1, leader_state(4, 70)), (3, follower_state(2))]),
            Some(70),
            "a lagging voter has elected no later leader"
        );
        assert_eq!(
            read_index_from(&[(1, leader_state(4, 70)), (2, follower_state(5))]),
            None,
            "there may be a later leader"
        );
        assert_eq!(
            read_index_from(&[(1, leader_state(4, 70)), (2, follower_state(5)), (3, follower_state(4))]),
            Some(70),
            "a candidate has lost"
        );
        assert_eq!(
            read_index_from(&[(1, leader_state(4, 70)), (2, leader_state(6, 90)), (3, follower_state(6))]),
            Some(90)
        );
        assert_eq!(
            read_index_from(&[(1, leader_state(4, 70)), (4, follower_state(4)), (5, follower_state(4))]),
            None,
            "these do not vote"
        );
        assert_eq!(
            read_index_from(&[(4, leader_state(4, 70)), (1, follower_state(4)), (2, follower_state(4))]),
            Some(70),
            "the leader need not be a voter"
        );
        assert_eq!(read_index_from(&[(1, follower_state(4)), (2, follower_state(4)), (3, follower_state(4))]), None);
    }

    #[test]
    fn a_leader_with_other_members_proves_nothing() {
        let states = BTreeMap::from([(NodeId(1), leader_state(4, 70)), (NodeId(2), follower_state(4))]);
        assert_eq!(
            read_index_of(&states, &members_with_voter_sets(&[[1, 2, 3]]), EntryId { term: 4, index: 60 }),
            None
        );
    }

    #[test]
    fn joint_consensus_needs_a_majority_of_both_sets() {
        let mut states = BTreeMap::from([(NodeId(1), leader_state(4, 70)), (NodeId(2), follower_state(4))]);
        let joint = members_with_voter_sets(&[[1, 2, 3], [1, 3, 4]]);
        assert_eq!(read_index_of(&states, &joint, MEMBERSHIP_ENTRY), None);
        states.insert(NodeId(4), follower_state(4));
        assert_eq!(read_index_of(&states, &joint, MEMBERSHIP_ENTRY), Some(70));
    }

    #[test]
    fn states_are_encoded_exactly() {
        let groups = BTreeSet::from([ShardId(3), ShardId(9)]);
        let numbers = [4_u64, 70, 1, 2, 5, 0, 0, 0];
        let bytes: Bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        let states = BTreeMap::from([(ShardId(3), leader_state(4, 70)), (ShardId(9), follower_state(5))]);
        assert_eq!(decode(&groups, bytes.clone()), Some(states));
        assert_eq!(decode(&groups, bytes.slice(..63)), None);
        assert_eq!(decode(&[ShardId(3)].into(), bytes), None);
    }
}
