//! Encodes rows: a format version, then bincode. Long values are split into parts (`base::parts`).

use crate::bridges::Owner;
use crate::op::Settings;
use nightjar_base::{IncarnationId, TablesError, Wall, encoding};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The newest row format that this release can read and write.
const ROW_FORMAT_VERSION: u8 = 1;

/// The size limit for a row. The longest row holds a filter of 64 KiB with all its share names.
const MAX_ROW_BYTES: u64 = 1 << 29;

#[derive(Serialize, Deserialize)]
pub(crate) struct MetaV1 {
    pub(crate) applied: u64,
    pub(crate) settings: Option<Settings>,
    pub(crate) protocol: u16,
    pub(crate) routes_epoch: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NodeV1 {
    pub(crate) slot: Option<u8>,
    /// The membership stage: 0 is joining, 1 active, 2 draining and 3 gone.
    pub(crate) stage: u8,
    pub(crate) incarnation: Option<IncarnationId>,
    pub(crate) since: Wall,
    pub(crate) name: Arc<str>,
    pub(crate) address: Arc<str>,
    pub(crate) client_address: Option<Arc<str>>,
    pub(crate) version: u16,
    pub(crate) past_incarnations: Vec<IncarnationId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct BridgeV1 {
    pub(crate) name: Arc<str>,
    /// The nodes that have the bridge in their configuration, as one bit per node slot.
    pub(crate) wanted: u64,
    pub(crate) owner: Option<Owner>,
    pub(crate) release: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RouteV1 {
    pub(crate) filter: String,
    /// The nodes with a non-shared subscription to the filter, as one bit per node slot.
    pub(crate) nodes: u64,
    /// Each share name, with the bit set of the nodes that have members of that shared subscription. Further entries
    /// with the same name hold the nodes with at least two members, at least four, and so on.
    pub(crate) groups: Vec<(String, u64)>,
}

/// Encodes `value` after the format version.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    bytes.push(ROW_FORMAT_VERSION);
    encoding::append_within(MAX_ROW_BYTES, value, &mut bytes).expect("no row approaches the size limit");
    bytes
}

/// The inverse of [`encode`].
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, TablesError> {
    match bytes.split_first() {
        Some((&ROW_FORMAT_VERSION, rest)) => {
            encoding::decode_within(MAX_ROW_BYTES, rest).map_err(|error| TablesError::corrupt(key, error))
        }
        Some((&found, _)) if found > ROW_FORMAT_VERSION => Err(TablesError::newer(key, found, ROW_FORMAT_VERSION)),
        Some((found, _)) => Err(TablesError::corrupt(key, format_args!("unknown format {found}"))),
        None => Err(TablesError::corrupt(key, "it is empty")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<crate::ControlOp>();
        check::<(MetaV1, NodeV1, Vec<BridgeV1>, RouteV1)>();
        check::<(crate::Placement, crate::BridgeOverrides)>();
    }
}
