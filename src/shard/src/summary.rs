//! Summaries of large pages and messages, since cluster protocol 5. A summary holds the data needed to load a shard, so
//! that startup reads no payloads.
//!
//! A summary takes the place of its page or message, under the next format version. The contents move unchanged to a
//! row of [`Kind::Body`](crate::keys::Kind::Body). Numbers have a variable length.

use crate::codec;
use bincode::Options as _;
use nightjar_base::{TablesError, Wall};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A page or message below this size gets no summary, because reading it in full costs less than writing a second row.
pub(crate) const MIN_SUMMARIZED_BYTES: usize = 2048;

pub(crate) const PAGE_SUMMARY_VERSION: u8 = 3;
pub(crate) const MESSAGE_SUMMARY_VERSION: u8 = 2;

/// The metadata of one queue entry in a page's summary. This is a stored format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct EntrySummary {
    /// The entry's sequence minus the page's first sequence.
    pub(crate) offset: u32,
    pub(crate) weight: u16,
    /// The ID of the entry's message if it is stored in its own row, or 0 if it is inline.
    pub(crate) large_message: u64,
    pub(crate) is_qos0: bool,
    pub(crate) is_shared: bool,
    pub(crate) expires: Option<Wall>,
}

/// Encodes a summary: the entry metadata of a page, or the expiry time of a message. `parts` is the number of parts of
/// the row with the full contents.
pub(crate) fn encode(version: u8, parts: u16, contents: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![version];
    bincode::options().serialize_into(&mut bytes, &(parts, contents)).expect("a Vec accepts every write");
    bytes
}

/// The inverse of [`encode`]. Returns `None` if the row has an earlier format, which holds the full contents instead of
/// a summary.
pub(crate) fn decode<T: DeserializeOwned>(
    version: u8,
    key: &[u8],
    value: &[u8],
) -> Result<Option<(u16, T)>, TablesError> {
    let (found, rest) = codec::split_version(key, value, version)?;
    (found == version)
        .then(|| bincode::options().deserialize(rest).map_err(|error| TablesError::corrupt(key, error)))
        .transpose()
}
