//! The read indexes of groups: whatever any client was told of before is committed up to there.
//!
//! A leader finds out the read index of one group by a round of heartbeats. That is dear for many groups, and takes long if a
//! member is writing to a slow disk. So the members are asked once for all groups, and this node draws the conclusion that each
//! leader would draw:
//!
//! ```text
//! a leader has committed i in term t ─┬─► the read index is i
//! most voters know no later term ─────┘
//! ```

use crate::health::timeouts::READ_TIMEOUT;
use crate::raft::{Group, GroupState, Members};
use crate::replication::barrier::{Barriers, LogIndexes, malformed};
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

/// The version of the protocol since which members answer for their leaders.
pub(super) const MEMBERS_ASKED_SINCE_PROTOCOL: u16 = 3;

/// What each node knows of each group.
type GroupStates = BTreeMap<NodeId, BTreeMap<ShardId, GroupState>>;

impl Barriers {
    /// The read indexes of those of these groups that have a leader.
    pub(super) async fn read_indexes(&self, groups: &BTreeSet<ShardId>) -> LogIndexes {
        let mut indexes = LogIndexes::new();
        if self.replicator_state.control().protocol() >= MEMBERS_ASKED_SINCE_PROTOCOL {
            indexes = self.ask_members(groups).await;
        }
        let others = groups.iter().filter(|group| !indexes.contains_key(group)).filter_map(|id| self.groups.get(*id));
        let others = others.map(|group| async move { Some((group.id(), self.read_index(group).await?)) });
        indexes.extend(join_all(others.collect::<Vec<_>>()).await.into_iter().flatten());
        indexes
    }

    /// The read index of a group, from its leader.
    pub(super) async fn read_index(&self, group: &Group) -> Option<u64> {
        let leader = group.leader()?;
        if leader == self.node {
            // A leader that hands its group over, or reaches no majority, may not answer at all.
            return task::timeout(READ_TIMEOUT, group.read_index()).await.ok()?.ok();
        }
        let request = ClusterRequest::ReadIndex.to_group(group.id(), Bytes::new());
        let answer = self.rpc_client.call(leader, ConnectionClass::Heartbeat, request, READ_TIMEOUT).await.ok()?;
        answer.clone().try_get_u64_le().ok()
    }

    /// The read indexes of the groups of which the answers of their members prove one.
    async fn ask_members(&self, groups: &BTreeSet<ShardId>) -> LogIndexes {
        // A leader whose vote has moved goes on leading.
        let needed = |group: &Arc<Group>| group.members().voters.into_iter().map(NodeId).chain(group.leader());
        let nodes = groups.iter().filter_map(|id| self.groups.get(*id)).flat_map(needed);
        let others: BTreeSet<NodeId> = nodes.filter(|node| *node != self.node).collect();
        let mut question = BytesMut::with_capacity(2 * groups.len());
        groups.iter().for_each(|group| question.put_u16_le(group.0));
        let question = question.freeze();
        let asked = others.into_iter().map(|node| {
            let request = ClusterRequest::GroupStates.to_node(question.clone());
            let answer = self.rpc_client.call(node, ConnectionClass::Heartbeat, request, READ_TIMEOUT);
            async move { (node, answer.await.ok()) }
        });
        let mut answers: FuturesUnordered<_> = asked.collect();
        let mut states = GroupStates::from([(self.node, self.group_states(groups).await)]);
        loop {
            // The slowest of them are not needed.
            let indexes: LogIndexes =
                groups.iter().filter_map(|id| Some((*id, proven_index(self.groups.get(*id)?, &states)?))).collect();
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

    /// What this node knows of the groups that another one names.
    pub(crate) async fn handle_group_states(&self, mut payload: Bytes) -> Result<Bytes, RemoteError> {
        let mut groups = BTreeSet::new();
        while !payload.is_empty() {
            groups.insert(ShardId(payload.try_get_u16_le().map_err(|_| malformed())?));
        }
        if groups.iter().any(|group| self.groups.get(*group).is_none()) {
            return Err(malformed());
        }
        let mut answer = BytesMut::with_capacity(32 * groups.len());
        for GroupState { term, committed, members } in self.group_states(&groups).await.into_values() {
            [term, committed, members.term, members.index].into_iter().for_each(|number| answer.put_u64_le(number));
        }
        Ok(answer.freeze())
    }
}

/// The states of these groups, in their order.
fn decode(groups: &BTreeSet<ShardId>, mut answer: Bytes) -> Option<BTreeMap<ShardId, GroupState>> {
    let mut states = BTreeMap::new();
    for group in groups {
        let [term, committed, of, index] = [(); 4].map(|()| answer.try_get_u64_le().ok());
        let members = EntryId { term: of?, index: index? };
        states.insert(*group, GroupState { term: term?, committed: committed?, members });
    }
    answer.is_empty().then_some(states)
}

fn proven_index(group: &Group, states: &GroupStates) -> Option<u64> {
    let known = states.iter().filter_map(|(node, states)| Some((*node, *states.get(&group.id())?)));
    read_index_of(&known.collect(), &group.members(), group.members_entry())
}

/// The read index, if the states of members prove one. This node has to know the same `members` as the leader, by the same `entry`.
fn read_index_of(states: &BTreeMap<NodeId, GroupState>, members: &Members, entry: EntryId) -> Option<u64> {
    let leader = states.values().filter(|state| state.committed > 0).max_by_key(|state| state.term)?;
    let knows_no_later = |voter| states.get(&NodeId(voter)).is_some_and(|state| state.term <= leader.term);
    (members.is_majority(knows_no_later) && leader.members == entry).then_some(leader.committed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: EntryId = EntryId { term: 1, index: 2 };

    fn leader(term: u64, committed: u64) -> GroupState {
        GroupState { term, committed, members: MEMBERS }
    }

    fn follower(term: u64) -> GroupState {
        GroupState { term, ..GroupState::default() }
    }

    fn voters(sets: &[[u64; 3]]) -> Members {
        Members { voter_sets: sets.iter().map(|set| (*set).into()).collect(), ..Members::default() }
    }

    fn index(states: &[(u64, GroupState)]) -> Option<u64> {
        let states = states.iter().map(|(node, state)| (NodeId(*node), *state)).collect();
        read_index_of(&states, &voters(&[[1, 2, 3]]), MEMBERS)
    }

    #[test]
    fn a_leader_is_believed_if_most_voters_know_no_later_term() {
        assert_eq!(index(&[(1, leader(4, 70))]), None);
        assert_eq!(index(&[(1, leader(4, 70)), (2, follower(4))]), Some(70));
        assert_eq!(index(&[(1, leader(4, 70)), (3, follower(2))]), Some(70), "one that lags elects nobody either");
        assert_eq!(index(&[(1, leader(4, 70)), (2, follower(5))]), None, "there may be a later leader");
        assert_eq!(index(&[(1, leader(4, 70)), (2, follower(5)), (3, follower(4))]), Some(70), "a candidate has lost");
        assert_eq!(index(&[(1, leader(4, 70)), (2, leader(6, 90)), (3, follower(6))]), Some(90));
        assert_eq!(index(&[(1, leader(4, 70)), (4, follower(4)), (5, follower(4))]), None, "these do not vote");
        assert_eq!(index(&[(4, leader(4, 70)), (1, follower(4)), (2, follower(4))]), Some(70), "a leader need not");
        assert_eq!(index(&[(1, follower(4)), (2, follower(4)), (3, follower(4))]), None);
    }

    #[test]
    fn a_leader_with_other_members_proves_nothing() {
        let states = BTreeMap::from([(NodeId(1), leader(4, 70)), (NodeId(2), follower(4))]);
        assert_eq!(read_index_of(&states, &voters(&[[1, 2, 3]]), EntryId { term: 4, index: 60 }), None);
    }

    #[test]
    fn while_voters_change_most_of_both_sets_are_needed() {
        let mut states = BTreeMap::from([(NodeId(1), leader(4, 70)), (NodeId(2), follower(4))]);
        let joint = voters(&[[1, 2, 3], [1, 3, 4]]);
        assert_eq!(read_index_of(&states, &joint, MEMBERS), None);
        states.insert(NodeId(4), follower(4));
        assert_eq!(read_index_of(&states, &joint, MEMBERS), Some(70));
    }

    #[test]
    fn states_are_encoded_exactly() {
        let groups = BTreeSet::from([ShardId(3), ShardId(9)]);
        let numbers = [4_u64, 70, 1, 2, 5, 0, 0, 0];
        let bytes: Bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        let states = BTreeMap::from([(ShardId(3), leader(4, 70)), (ShardId(9), follower(5))]);
        assert_eq!(decode(&groups, bytes.clone()), Some(states));
        assert_eq!(decode(&groups, bytes.slice(..63)), None);
        assert_eq!(decode(&[ShardId(3)].into(), bytes), None);
    }
}
