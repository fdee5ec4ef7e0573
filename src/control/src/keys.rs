//! The rows' keys: `group u16 | kind u8 | … | part u16`, all big-endian, so that one group is one range.
//!
//! Variable-length strings (filters, names) are stored in values, never in keys, because they may be 64 KiB long.

use nightjar_base::NodeId;

/// The type of a row. The number is part of the key and determines the loading order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RowKind {
    Meta = 0,
    Node = 1,
    Placement = 2,
    Bridges = 3,
    Route = 4,
    Overlay = 5,
}

impl RowKind {
    pub(crate) fn from_u8(kind: u8) -> Option<Self> {
        [Self::Meta, Self::Node, Self::Placement, Self::Bridges, Self::Route, Self::Overlay]
            .get(usize::from(kind))
            .copied()
    }

    /// The length in bytes of a key of this kind, without the part number.
    pub(crate) fn key_length_without_part(self) -> usize {
        3 + match self {
            Self::Meta | Self::Placement | Self::Bridges | Self::Overlay => 0,
            Self::Node => 8,
            Self::Route => 4,
        }
    }
}

/// The key range of a group.
pub(crate) fn key_range(group: u16) -> (Vec<u8>, Vec<u8>) {
    let from = group.to_be_bytes().to_vec();
    let mut to = from.clone();
    to.push(u8::MAX);
    (from, to)
}

/// The key for a row kind that has only one row.
pub(crate) fn single_row_key(group: u16, kind: RowKind) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.extend_from_slice(&group.to_be_bytes());
    key.push(kind as u8);
    key
}

pub(crate) fn node_key(group: u16, id: NodeId) -> Vec<u8> {
    let mut key = single_row_key(group, RowKind::Node);
    key.extend_from_slice(&id.0.to_be_bytes());
    key
}

pub(crate) fn route_key(group: u16, row: u32) -> Vec<u8> {
    let mut key = single_row_key(group, RowKind::Route);
    key.extend_from_slice(&row.to_be_bytes());
    key
}

/// Parses the node ID or row number at the end of a key that has no part number.
pub(crate) fn trailing_number(base: &[u8]) -> u64 {
    base[3..].iter().fold(0, |number, &byte| number << 8 | u64::from(byte))
}
