//! openraft's types as they are used here, and their encoding on disk.
//!
//! openraft numbers entries from 0 and uses `None` for an empty log. The journal numbers them from 1 and uses 0. The
//! encodings are our own and versioned, so that changes to openraft's structs affect neither disk nor wire.

use bytes::Bytes;
use nightjar_base::encoding;
use nightjar_store::{Content, EntryId, InitialGroupState, LogEntry, LogState};
use openraft::entry::RaftEntry as _;
use openraft::impls::leader_id_std::LeaderId;
use openraft::impls::{Entry, Vote};
use openraft::vote::RaftLeaderId as _;
use openraft::{EmptyNode, EntryPayload, LogId, Membership, StoredMembership};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

/// The payload of an entry, which only the state machine decodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proposal(pub(super) Bytes);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// openraft's type configuration, which all groups share.
    pub(super) Types:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = EmptyNode,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = crate::raft::runtime::RaftRuntime,
);

pub(super) type RaftEntry = openraft::type_config::alias::EntryOf<Types>;
pub(super) type RaftLogId = openraft::type_config::alias::LogIdOf<Types>;
pub(super) type RaftVote = openraft::type_config::alias::VoteOf<Types>;
pub(super) type RaftMembers = Membership<u64, EmptyNode>;
pub(super) type StoredMembers = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(super) type RaftSnapshot =
    openraft::type_config::alias::SnapshotOf<Types, crate::raft::state_machine::SnapshotData>;
pub(super) type RaftSnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
type CommittedLeaderId = <LeaderId<u64, u64> as openraft::vote::RaftLeaderId>::Committed;

/// The error for stored or received Raft data that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed Raft {0}")]
pub(super) struct RaftDecodeError(pub(super) &'static str);

/// Converts a decoding error to an I/O error, for openraft's storage traits.
pub(super) fn invalid_data_error(error: RaftDecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Converts an openraft log ID to a position in the journal.
pub(super) fn entry_id_of(id: Option<RaftLogId>) -> EntryId {
    id.map_or_else(EntryId::default, |id| EntryId { term: id.leader_id.term, index: id.index + 1 })
}

/// Converts a position in the journal to an openraft log ID.
pub(super) fn log_id_of(point: EntryId) -> Option<RaftLogId> {
    point.index.checked_sub(1).map(|index| LogId { leader_id: CommittedLeaderId::new(point.term), index })
}

/// Converts an openraft entry to the form that the journal stores.
pub(super) fn to_journal_entry(entry: RaftEntry) -> LogEntry {
    let point = entry_id_of(Some(entry.log_id()));
    let (content, payload) = match entry.payload {
        EntryPayload::Blank => (Content::Blank, Bytes::new()),
        EntryPayload::Normal(Proposal(bytes)) => (Content::Batches, bytes),
        EntryPayload::Membership(members) => (Content::Members, encode_members(&members)),
    };
    LogEntry { point, content, payload }
}

/// Converts a journal entry to the form that openraft uses.
pub(super) fn from_journal_entry(entry: LogEntry) -> Result<RaftEntry, RaftDecodeError> {
    let id = log_id_of(entry.point).ok_or(RaftDecodeError("log position"))?;
    let payload = match entry.content {
        Content::Blank => EntryPayload::Blank,
        Content::Batches => EntryPayload::Normal(Proposal(entry.payload)),
        Content::Members => EntryPayload::Membership(decode_members(&entry.payload)?),
    };
    Ok(Entry::new(id, payload))
}

/// The version of the encodings below.
const FORMAT_VERSION: u8 = 1;
/// The size limit for an encoded membership, far above what any group needs.
const MAX_MEMBERS_BYTES: u64 = 1 << 20;

fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = vec![FORMAT_VERSION];
    encoding::append_within(MAX_MEMBERS_BYTES, value, &mut bytes).expect("no group approaches the size limit");
    bytes.into()
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], what: &'static str) -> Result<T, RaftDecodeError> {
    match bytes.split_first() {
        Some((&FORMAT_VERSION, rest)) => {
            encoding::decode_within(MAX_MEMBERS_BYTES, rest).map_err(|_| RaftDecodeError(what))
        }
        _ => Err(RaftDecodeError(what)),
    }
}

#[derive(Serialize, Deserialize)]
struct MembersV1 {
    /// One set of voters, or the old and the new set during a membership change.
    voters: Vec<BTreeSet<u64>>,
    /// All members, learners included.
    nodes: BTreeSet<u64>,
}

pub(super) fn encode_members(members: &RaftMembers) -> Bytes {
    let nodes = members.nodes().map(|(node, _)| *node).collect();
    encode(&MembersV1 { voters: members.get_joint_config().clone(), nodes })
}

pub(super) fn decode_members(bytes: &[u8]) -> Result<RaftMembers, RaftDecodeError> {
    let MembersV1 { voters, nodes } = decode(bytes, "membership")?;
    let nodes: BTreeMap<u64, EmptyNode> = nodes.into_iter().map(|node| (node, EmptyNode::new())).collect();
    Membership::new(voters, nodes).map_err(|_| RaftDecodeError("membership"))
}

#[derive(Serialize, Deserialize)]
struct StoredMembersV1 {
    term: u64,
    index: u64,
    members: Vec<u8>,
}

/// Encodes a membership and the log position of its entry, for storage with the applied state.
pub(super) fn encode_stored_members(members: &StoredMembers) -> Bytes {
    let EntryId { term, index } = entry_id_of(*members.log_id());
    encode(&StoredMembersV1 { term, index, members: encode_members(members.membership()).to_vec() })
}

pub(super) fn decode_stored_members(bytes: &[u8]) -> Result<StoredMembers, RaftDecodeError> {
    if bytes.is_empty() {
        return Ok(StoredMembership::default());
    }
    let StoredMembersV1 { term, index, members } = decode(bytes, "membership")?;
    Ok(StoredMembership::new(log_id_of(EntryId { term, index }), decode_members(&members)?))
}

#[derive(Serialize, Deserialize)]
struct VoteV1 {
    term: u64,
    node: u64,
    committed: bool,
}

pub(super) fn encode_vote(vote: &RaftVote) -> Bytes {
    let LeaderId { term, voted_for } = vote.leader_id;
    encode(&VoteV1 { term, node: voted_for, committed: vote.committed })
}

pub(super) fn decode_vote(bytes: &[u8]) -> Result<RaftVote, RaftDecodeError> {
    let VoteV1 { term, node, committed } = decode(bytes, "vote")?;
    Ok(new_vote(term, node, committed))
}

pub(super) fn new_vote(term: u64, node: u64, committed: bool) -> RaftVote {
    Vote { leader_id: LeaderId::new(term, node), committed }
}

/// The initial state of a group whose only voter is `node`, in its first term. This state matches the journal of a
/// standalone node.
pub(super) fn initial_group_state(node: u64) -> InitialGroupState {
    let nodes = BTreeMap::from([(node, EmptyNode::new())]);
    let members = Membership::new(vec![BTreeSet::from([node])], nodes).expect("the only voter is a member");
    let first = log_id_of(EntryId { term: 1, index: 1 });
    let stored = StoredMembership::new(first, members);
    InitialGroupState { vote: encode_vote(&new_vote(1, node, true)), members: encode_stored_members(&stored) }
}

/// Returns the vote and the entry that make `node` the only voter. Both have a term higher than any in `log`, and the
/// entry follows the log's last entry.
pub(super) fn force_single_voter(node: u64, log: &LogState) -> Result<(Bytes, LogEntry), RaftDecodeError> {
    let voted = log.vote.as_ref().map(|vote| decode_vote(vote)).transpose()?;
    let term = voted.map_or(0, |vote| vote.leader_id.term).max(log.last.term) + 1;
    let nodes = BTreeMap::from([(node, EmptyNode::new())]);
    let members = Membership::new(vec![BTreeSet::from([node])], nodes).expect("the only voter is a member");
    let point = EntryId { term, index: log.last.index + 1 };
    let entry = LogEntry { point, content: Content::Members, payload: encode_members(&members) };
    Ok((encode_vote(&new_vote(term, node, true)), entry))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use openraft::entry::RaftPayload as _;

    #[test]
    fn votes_and_members_are_decoded() {
        for (term, node, committed) in [(0, 0, false), (7, u64::MAX, true)] {
            let vote = new_vote(term, node, committed);
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
        assert_eq!(decode_vote(b""), Err(RaftDecodeError("vote")));
        assert_eq!(decode_vote(&[2; 18]), Err(RaftDecodeError("vote")));

        let nodes: BTreeMap<u64, EmptyNode> = (1..=4).map(|node| (node, EmptyNode::new())).collect();
        let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
        let members = Membership::new(voters, nodes).unwrap();
        assert_eq!(decode_members(&encode_members(&members)).unwrap(), members);
        let stored = StoredMembership::new(log_id_of(EntryId { term: 3, index: 9 }), members);
        assert_eq!(decode_stored_members(&encode_stored_members(&stored)).unwrap(), stored);
        assert_eq!(decode_stored_members(b"").unwrap(), StoredMembership::default());
    }

    #[test]
    fn a_forced_single_voter_has_the_highest_term_and_index() {
        let last = EntryId { term: 3, index: 9 };
        let log = LogState { last, vote: Some(encode_vote(&new_vote(7, 2, false))), ..LogState::default() };
        let (voted, entry) = force_single_voter(1, &log).unwrap();
        assert_eq!(decode_vote(&voted), Ok(new_vote(8, 1, true)));
        assert_eq!(entry.point, EntryId { term: 8, index: 10 });
        let members = decode_members(&entry.payload).unwrap();
        assert_eq!(members.voter_ids().collect::<Vec<_>>(), [1]);
        assert_eq!(force_single_voter(1, &LogState { last, ..LogState::default() }).unwrap().1.point.term, 4);
    }

    #[test]
    fn journal_indexes_begin_at_one() {
        assert_eq!((entry_id_of(None), log_id_of(EntryId::default())), (EntryId::default(), None));
        let first = LogId { leader_id: CommittedLeaderId::new(0), index: 0 };
        assert_eq!(entry_id_of(Some(first)), EntryId { term: 0, index: 1 });
        assert_eq!(log_id_of(EntryId { term: 0, index: 1 }), Some(first));
        let entry = RaftEntry::new(first, EntryPayload::normal(Proposal(Bytes::from_static(b"x"))));
        assert_eq!(from_journal_entry(to_journal_entry(entry.clone())).unwrap(), entry);
    }

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<(MembersV1, StoredMembersV1, VoteV1)>();
    }
}
