//! The encoding of Raft messages.
//!
//! ```text
//! append    version u8 | vote | prev point | commit point | entries u32 | entry*
//! entry     term u64 | index u64 | content u8 | length u32 | payload
//! vote      term u64 | node u64 | committed u8          point   term u64 | index u64
//! ```
//! Numbers are little-endian. A point is a term and an index, counted as in the journal.

use crate::raft::types::{
    RaftDecodeError, RaftEntry, RaftLogId, RaftSnapshotMeta, RaftVote, Types, decode_stored_members,
    encode_stored_members, entry_id_of, from_journal_entry, log_id_of, new_vote, to_journal_entry,
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_store::{Content, EntryId, LogEntry};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::storage::SnapshotMeta;

const FORMAT_VERSION: u8 = 1;
/// The size of an encoded entry without its payload.
const ENTRY_HEADER_BYTES: usize = 21;

/// Decodes the fields of a message in order.
struct MessageReader {
    unread_bytes: Bytes,
    message_kind: &'static str,
}

impl MessageReader {
    fn new(bytes: Bytes, message_kind: &'static str) -> Result<Self, RaftDecodeError> {
        let mut reader = Self { unread_bytes: bytes, message_kind };
        if reader.read_u8()? == FORMAT_VERSION { Ok(reader) } else { Err(RaftDecodeError(message_kind)) }
    }

    fn read_u8(&mut self) -> Result<u8, RaftDecodeError> {
        self.unread_bytes.try_get_u8().map_err(|_| RaftDecodeError(self.message_kind))
    }

    fn read_u32(&mut self) -> Result<u32, RaftDecodeError> {
        self.unread_bytes.try_get_u32_le().map_err(|_| RaftDecodeError(self.message_kind))
    }

    fn read_u64(&mut self) -> Result<u64, RaftDecodeError> {
        self.unread_bytes.try_get_u64_le().map_err(|_| RaftDecodeError(self.message_kind))
    }

    fn read_bool(&mut self) -> Result<bool, RaftDecodeError> {
        match self.read_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(RaftDecodeError(self.message_kind)),
        }
    }

    fn read_bytes(&mut self) -> Result<Bytes, RaftDecodeError> {
        let length = self.read_u32()? as usize;
        if length > self.unread_bytes.len() {
            return Err(RaftDecodeError(self.message_kind));
        }
        Ok(self.unread_bytes.split_to(length))
    }

    fn read_entry_id(&mut self) -> Result<EntryId, RaftDecodeError> {
        Ok(EntryId { term: self.read_u64()?, index: self.read_u64()? })
    }

    fn read_log_id(&mut self) -> Result<Option<RaftLogId>, RaftDecodeError> {
        self.read_entry_id().map(log_id_of)
    }

    fn read_vote(&mut self) -> Result<RaftVote, RaftDecodeError> {
        Ok(new_vote(self.read_u64()?, self.read_u64()?, self.read_bool()?))
    }

    fn read_entry(&mut self) -> Result<RaftEntry, RaftDecodeError> {
        let point = self.read_entry_id()?;
        let content = match self.read_u8()? {
            0 => Content::Blank,
            1 => Content::Members,
            2 => Content::Batches,
            _ => return Err(RaftDecodeError(self.message_kind)),
        };
        // Copy the payload, so that the log does not keep the much larger message buffer alive.
        let payload = Bytes::copy_from_slice(&self.read_bytes()?);
        from_journal_entry(LogEntry { point, content, payload })
    }

    fn expect_end(self) -> Result<(), RaftDecodeError> {
        if self.unread_bytes.is_empty() { Ok(()) } else { Err(RaftDecodeError(self.message_kind)) }
    }
}

fn new_message(capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(capacity);
    out.put_u8(FORMAT_VERSION);
    out
}

fn put_entry_id(out: &mut BytesMut, point: EntryId) {
    out.put_u64_le(point.term);
    out.put_u64_le(point.index);
}

fn put_log_id(out: &mut BytesMut, id: Option<RaftLogId>) {
    put_entry_id(out, entry_id_of(id));
}

fn put_vote(out: &mut BytesMut, vote: &RaftVote) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.voted_for);
    out.put_u8(vote.committed.into());
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("payloads are far below 4 GiB"));
    out.put_slice(bytes);
}

pub(super) fn encode_append_request(request: AppendEntriesRequest<Types>) -> Bytes {
    let entries: Vec<LogEntry> = request.entries.into_iter().map(to_journal_entry).collect();
    let size = entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.payload.len()).sum::<usize>();
    let mut out = new_message(64 + size);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id);
    put_log_id(&mut out, request.leader_commit);
    out.put_u32_le(u32::try_from(entries.len()).expect("openraft sends a few hundred entries at a time"));
    for entry in entries {
        put_entry_id(&mut out, entry.point);
        out.put_u8(match entry.content {
            Content::Blank => 0,
            Content::Members => 1,
            Content::Batches => 2,
        });
        put_bytes(&mut out, &entry.payload);
    }
    out.freeze()
}

pub(super) fn decode_append_request(bytes: Bytes) -> Result<AppendEntriesRequest<Types>, RaftDecodeError> {
    let max_entries = bytes.len() / ENTRY_HEADER_BYTES;
    let mut reader = MessageReader::new(bytes, "append request")?;
    let (vote, prev_log_id, leader_commit) = (reader.read_vote()?, reader.read_log_id()?, reader.read_log_id()?);
    let count = reader.read_u32()? as usize;
    let mut entries = Vec::with_capacity(count.min(max_entries));
    for _ in 0..count {
        entries.push(reader.read_entry()?);
    }
    reader.expect_end()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Encodes a follower's response. The format omits the log IDs that the request implies, and openraft's conflict hint.
pub(super) fn encode_append_response(response: &AppendResult<Types>) -> Bytes {
    let mut out = new_message(32);
    match response {
        Ok(_) => out.put_u8(0),
        Err(AppendError::Conflict { .. }) => out.put_u8(2),
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(3);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

/// Decodes the response to a request whose entries follow `prev` and end with `last`.
pub(super) fn decode_append_response(
    bytes: Bytes,
    prev: Option<RaftLogId>,
    last: Option<RaftLogId>,
) -> Result<AppendResult<Types>, RaftDecodeError> {
    let message_kind = "append response";
    let mut reader = MessageReader::new(bytes, message_kind)?;
    let response = match (reader.read_u8()?, prev) {
        (0, _) => Ok(last),
        (1, _) => Ok(reader.read_log_id()?),
        (2, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
        (3, _) => Err(AppendError::HigherVote(reader.read_vote()?)),
        _ => return Err(RaftDecodeError(message_kind)),
    };
    reader.expect_end().map(|()| response)
}

pub(super) fn encode_vote_request(request: &VoteRequest<Types>) -> Bytes {
    let mut out = new_message(64);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id);
    out.put_u8(request.leadership_transfer_from.is_some().into());
    out.freeze()
}

/// Decodes a vote request, and whether the election is forced, which means that voters must not protect their leader.
pub(super) fn decode_vote_request(bytes: Bytes) -> Result<(VoteRequest<Types>, bool), RaftDecodeError> {
    let mut reader = MessageReader::new(bytes, "vote request")?;
    let request = VoteRequest::new(reader.read_vote()?, reader.read_log_id()?);
    let is_forced = reader.read_bool()?;
    reader.expect_end().map(|()| (request, is_forced))
}

pub(super) fn encode_vote_response(response: &VoteResponse<Types>) -> Bytes {
    let mut out = new_message(64);
    put_vote(&mut out, &response.vote);
    put_log_id(&mut out, response.last_log_id);
    out.put_u8(response.vote_granted.into());
    out.freeze()
}

pub(super) fn decode_vote_response(bytes: Bytes) -> Result<VoteResponse<Types>, RaftDecodeError> {
    let mut reader = MessageReader::new(bytes, "vote response")?;
    let (vote, last, granted) = (reader.read_vote()?, reader.read_log_id()?, reader.read_bool()?);
    reader.expect_end().map(|()| VoteResponse::new(vote, last, granted))
}

pub(super) fn encode_leadership_transfer(request: &TransferLeaderRequest<Types>) -> Bytes {
    let mut out = new_message(64);
    put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id().copied());
    out.freeze()
}

pub(super) fn decode_leadership_transfer(bytes: Bytes) -> Result<TransferLeaderRequest<Types>, RaftDecodeError> {
    let mut reader = MessageReader::new(bytes, "transfer of leadership")?;
    let (from, to, last) = (reader.read_vote()?, reader.read_u64()?, reader.read_log_id()?);
    reader.expect_end().map(|()| TransferLeaderRequest::new(from, to, last))
}

/// Encodes the header of a snapshot transfer: the leader's vote and the snapshot's metadata.
pub(super) fn encode_snapshot_header(vote: &RaftVote, meta: &RaftSnapshotMeta) -> Bytes {
    let mut out = new_message(256);
    put_vote(&mut out, vote);
    put_log_id(&mut out, meta.last_log_id);
    put_bytes(&mut out, &encode_stored_members(&meta.last_membership));
    out.freeze()
}

pub(super) fn decode_snapshot_header(bytes: Bytes) -> Result<(RaftVote, RaftSnapshotMeta), RaftDecodeError> {
    let mut reader = MessageReader::new(bytes, "snapshot")?;
    let (vote, last_log_id) = (reader.read_vote()?, reader.read_log_id()?);
    let last_membership = decode_stored_members(&reader.read_bytes()?)?;
    reader.expect_end().map(|()| (vote, SnapshotMeta { last_log_id, last_membership }))
}

/// Identifies a chunk within a snapshot transfer. In the final message, `number` is the total number of chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkId {
    /// The ID of the transfer, which the receiver chooses at random.
    pub(super) transfer_id: u64,
    pub(super) number: u32,
}

impl ChunkId {
    /// Encodes a message that consists of this ID and `content`.
    pub(super) fn encode_with_content(self, content: &[u8]) -> Bytes {
        let mut out = new_message(12 + content.len());
        out.put_u64_le(self.transfer_id);
        out.put_u32_le(self.number);
        out.extend_from_slice(content);
        out.freeze()
    }

    /// Splits a message into its ID and content.
    pub(super) fn decode_with_content(bytes: Bytes) -> Result<(Self, Bytes), RaftDecodeError> {
        let mut reader = MessageReader::new(bytes, "snapshot chunk")?;
        let id = Self { transfer_id: reader.read_u64()?, number: reader.read_u32()? };
        Ok((id, reader.unread_bytes))
    }
}

pub(super) fn encode_snapshot_response(response: &SnapshotResponse<Types>) -> Bytes {
    let mut out = new_message(32);
    put_vote(&mut out, &response.vote);
    out.freeze()
}

pub(super) fn decode_snapshot_response(bytes: Bytes) -> Result<SnapshotResponse<Types>, RaftDecodeError> {
    let mut reader = MessageReader::new(bytes, "snapshot response")?;
    let vote = reader.read_vote()?;
    reader.expect_end().map(|()| SnapshotResponse::new(vote))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::raft::types::Proposal;
    use openraft::entry::RaftEntry as _;
    use openraft::{EmptyNode, EntryPayload, Membership, StoredMembership};
    use std::collections::{BTreeMap, BTreeSet};

    fn id(term: u64, index: u64) -> Option<RaftLogId> {
        log_id_of(EntryId { term, index })
    }

    fn sample_membership() -> Membership<u64, EmptyNode> {
        let nodes: BTreeMap<u64, EmptyNode> = (1..=3).map(|node| (node, EmptyNode::new())).collect();
        Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap()
    }

    /// Whether decoding fails for every truncation of `bytes`, and with one extra byte.
    fn rejects_wrong_lengths<T>(bytes: &Bytes, decode: impl Fn(Bytes) -> Result<T, RaftDecodeError>) -> bool {
        let longer = Bytes::from([bytes, &b"x"[..]].concat());
        (0..bytes.len()).all(|length| decode(bytes.slice(..length)).is_err()) && decode(longer).is_err()
    }

    #[test]
    fn appends_are_encoded_exactly() {
        let entries = vec![
            RaftEntry::new_blank(id(2, 5).unwrap()),
            RaftEntry::new(id(2, 6).unwrap(), EntryPayload::Normal(Proposal(Bytes::from_static(b"ops")))),
            RaftEntry::new_membership(id(2, 7).unwrap(), sample_membership()),
        ];
        let request = AppendEntriesRequest {
            vote: new_vote(2, 9, true),
            prev_log_id: id(1, 4),
            entries: entries.clone(),
            leader_commit: None,
        };
        let bytes = encode_append_request(request.clone());
        let read = decode_append_request(bytes.clone()).unwrap();
        assert_eq!((read.vote, read.prev_log_id, read.leader_commit), (request.vote, request.prev_log_id, None));
        assert_eq!(read.entries, entries);
        assert!(rejects_wrong_lengths(&bytes, decode_append_request));
    }

    /// The expected bytes are those of release 0.3.0.
    #[test]
    fn append_responses_are_encoded_exactly() {
        let decode = |bytes| decode_append_response(bytes, id(1, 4), id(2, 7));
        let higher_vote = [&[1, 3][..], &8_u64.to_le_bytes(), &1_u64.to_le_bytes(), &[0]].concat();
        for (answer, expected) in [
            (Ok(id(2, 7)), vec![1, 0]),
            (Err(AppendError::Conflict { log_id: id(1, 4).unwrap(), hint: None }), vec![1, 2]),
            (Err(AppendError::HigherVote(new_vote(8, 1, false))), higher_vote),
        ] {
            let bytes = encode_append_response(&answer);
            assert_eq!(bytes, expected);
            assert_eq!(decode(bytes.clone()).unwrap(), answer);
            assert!(rejects_wrong_lengths(&bytes, decode));
        }
        let partial = Bytes::from([&[1, 1][..], &2_u64.to_le_bytes(), &5_u64.to_le_bytes()].concat());
        assert_eq!(decode(partial.clone()).unwrap(), Ok(id(2, 5)));
        assert!(rejects_wrong_lengths(&partial, decode));
        assert!(decode_append_response(vec![1, 2].into(), None, None).is_err(), "the start of a log cannot conflict");
    }

    #[test]
    fn votes_transfers_and_snapshots_are_encoded_exactly() {
        let request = VoteRequest::new(new_vote(3, 4, false), id(2, 8));
        assert_eq!(decode_vote_request(encode_vote_request(&request)).unwrap(), (request.clone(), false));
        let bytes =
            encode_vote_request(&VoteRequest { leadership_transfer_from: Some(new_vote(2, 9, true)), ..request });
        let [vote, last] = [[3, 4], [2, 8]].map(|numbers| numbers.map(u64::to_le_bytes).concat());
        assert_eq!(bytes, [&[1][..], &vote, &[0], &last, &[1]].concat(), "the bytes of release 0.3.0");
        assert_eq!(decode_vote_request(bytes.clone()).unwrap(), (request, true));
        assert!(rejects_wrong_lengths(&bytes, decode_vote_request));

        let response = VoteResponse::new(new_vote(3, 4, false), None, true);
        let bytes = encode_vote_response(&response);
        assert_eq!(decode_vote_response(bytes.clone()).unwrap(), response);
        assert!(rejects_wrong_lengths(&bytes, decode_vote_response));

        let transfer = TransferLeaderRequest::new(new_vote(3, 4, true), 7, id(3, 9));
        let bytes = encode_leadership_transfer(&transfer);
        assert_eq!(decode_leadership_transfer(bytes.clone()).unwrap(), transfer);
        assert!(rejects_wrong_lengths(&bytes, decode_leadership_transfer));

        let meta = SnapshotMeta {
            last_log_id: id(3, 9),
            last_membership: StoredMembership::new(id(1, 1), sample_membership()),
        };
        let bytes = encode_snapshot_header(&new_vote(3, 4, true), &meta);
        assert_eq!(decode_snapshot_header(bytes.clone()).unwrap(), (new_vote(3, 4, true), meta));
        assert!(rejects_wrong_lengths(&bytes, decode_snapshot_header));
        let id = ChunkId { transfer_id: u64::MAX - 3, number: 7 };
        let chunk = id.encode_with_content(b"rows");
        assert_eq!(ChunkId::decode_with_content(chunk.clone()).unwrap(), (id, Bytes::from_static(b"rows")));
        assert!((0..chunk.len() - 4).all(|length| ChunkId::decode_with_content(chunk.slice(..length)).is_err()));
    }
}
