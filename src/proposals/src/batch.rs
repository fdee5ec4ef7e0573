//! The encoding of batches of operations.

use nightjar_base::encoding::{self, DecodeError};
use nightjar_shard::{BASE_PROTOCOL, NEWEST_PROTOCOL, Op};

/// The ID of a batch of operations. Each process numbers its batches for each shard from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The incarnation (one run of a node's process) that proposed the batch.
    pub incarnation: u64,
    /// The batch's sequence number.
    pub sequence: u64,
}

/// Appends the encoded operations to `out`.
pub fn encode_ops(ops: &[Op], out: &mut Vec<u8>) {
    encoding::append(ops, out);
}

/// Decodes the result of [`encode_ops`].
///
/// # Errors
/// When the bytes are not a valid encoding of operations.
pub fn decode_ops(bytes: &[u8]) -> Result<Vec<Op>, DecodeError> {
    encoding::decode(bytes)
}

/// The format version of a batch that needs at most [`BASE_PROTOCOL`]. The format of any other batch is the protocol
/// version that it needs, so a follower can choose its journal's format without decoding the operations.
const BASE_BATCH_FORMAT: u8 = 1;
const BATCH_HEADER_BYTES: usize = 21;

/// The protocol version that a batch of this format needs, or `None` if the format is unknown.
fn protocol_of_format(format: u8) -> Option<u16> {
    match format {
        BASE_BATCH_FORMAT => Some(BASE_PROTOCOL),
        _ => Some(format.into()).filter(|version| (BASE_PROTOCOL + 1..=NEWEST_PROTOCOL).contains(version)),
    }
}

/// Appends an encoded batch to `out`: format version, length of the operations, incarnation, sequence, operations.
///
/// # Panics
/// Never: a batch is far smaller than 4 GiB.
pub fn encode_batch(batch: Batch, ops: &[Op], out: &mut Vec<u8>) {
    let newer_protocol = ops.iter().map(Op::min_protocol).max().filter(|version| *version > BASE_PROTOCOL);
    out.push(newer_protocol.map_or(BASE_BATCH_FORMAT, |version| u8::try_from(version).unwrap_or(u8::MAX)));
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&batch.incarnation.to_le_bytes());
    out.extend_from_slice(&batch.sequence.to_le_bytes());
    let begin = out.len();
    encode_ops(ops, out);
    let length = u32::try_from(out.len() - begin).expect("a batch is bounded far below 4 GiB");
    out[at..at + 4].copy_from_slice(&length.to_le_bytes());
}

/// The ID of the first batch in an entry, without decoding its operations.
#[must_use]
pub fn first_batch(entry: &[u8]) -> Option<Batch> {
    protocol_of_format(*entry.first()?)?;
    let ids = entry.get(5..BATCH_HEADER_BYTES)?;
    let (incarnation, sequence) = ids.split_first_chunk()?;
    let sequence = u64::from_le_bytes(sequence.try_into().ok()?);
    Some(Batch { incarnation: u64::from_le_bytes(*incarnation), sequence })
}

/// The protocol version that the batches of an entry need. It is at least [`BASE_PROTOCOL`].
#[must_use]
pub fn required_protocol(mut entry: &[u8]) -> u16 {
    let versions = std::iter::from_fn(|| {
        let (&format, rest) = entry.split_first()?;
        let length = u32::from_le_bytes(*rest.first_chunk()?);
        entry = entry.get(BATCH_HEADER_BYTES..)?.get(length as usize..)?;
        protocol_of_format(format)
    });
    versions.fold(BASE_PROTOCOL, u16::max)
}

/// Decodes the operations of an entry that this process encoded, and that is therefore valid.
pub(crate) fn decode_own_ops(entry: &[u8]) -> impl Iterator<Item = Op> {
    decode_batches(entry).unwrap_or_default().into_iter().flat_map(|(_, ops)| ops)
}

/// Decodes the result of one or several calls of [`encode_batch`].
///
/// # Errors
/// When the bytes are not whole batches with valid operations.
pub fn decode_batches(mut bytes: &[u8]) -> Result<Vec<(Batch, Vec<Op>)>, DecodeError> {
    let malformed = |what: &str| Err(DecodeError::Invalid(what.to_owned()));
    let mut batches = Vec::new();
    while let Some((&format, rest)) = bytes.split_first() {
        if protocol_of_format(format).is_none() {
            return malformed("a batch has an unknown format");
        }
        let header = rest.split_first_chunk().and_then(|(length, rest)| {
            let (incarnation, rest) = rest.split_first_chunk()?;
            let (sequence, rest) = rest.split_first_chunk()?;
            let (ops, remaining) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some((
                Batch { incarnation: u64::from_le_bytes(*incarnation), sequence: u64::from_le_bytes(*sequence) },
                ops,
                remaining,
            ))
        });
        let Some((batch, ops, remaining)) = header else { return malformed("a batch is truncated") };
        batches.push((batch, decode_ops(ops)?));
        bytes = remaining;
    }
    Ok(batches)
}
