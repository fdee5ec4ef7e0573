//! The weight of a queue entry: its size, encoded in two bytes.

use crate::reserve::entry_bytes;
use crate::stored_entry::StoredEntry;
use nightjar_mqtt::Message;

/// The size of a queue entry, rounded up to fit in 16 bits: an 11-bit mantissa and a 5-bit exponent. 0 marks a removed
/// entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Weight(u16);

impl Weight {
    /// Marks a removed entry.
    pub(crate) const REMOVED: Self = Self(0);

    /// Encodes a size of `bytes`. 0 is rounded up to 1.
    pub(crate) fn from_bytes(bytes: u64) -> Self {
        let bytes = bytes.max(1);
        let mut exponent = bytes.bit_width().saturating_sub(11);
        let mut mantissa = bytes.div_ceil(1 << exponent);
        if mantissa > 0x7ff {
            mantissa = mantissa.div_ceil(2);
            exponent += 1;
        }
        if exponent > 31 { Self(u16::MAX) } else { Self((exponent as u16) << 11 | mantissa as u16) }
    }

    /// The weight of a message that is sent with these subscription identifiers.
    pub(crate) fn of_message(message: &Message, identifiers: &[u32]) -> Self {
        Self::from_bytes(entry_bytes(message, identifiers.len()))
    }

    pub(crate) fn of_stored_entry(entry: &StoredEntry) -> Self {
        let identifiers = entry.identifiers.as_ref().map_or(0, |identifiers| identifiers.len());
        let detail = entry.history.as_ref().map_or(0, |history| history.detail.len());
        Self::from_bytes(entry_bytes(&entry.message, identifiers) + detail as u64)
    }

    /// The size in bytes.
    pub(crate) fn bytes(self) -> u64 {
        u64::from(self.0 & 0x7ff) << (self.0 >> 11)
    }

    /// The 16-bit encoding, as it is stored in pages.
    pub(crate) fn to_bits(self) -> u16 {
        self.0
    }

    /// The inverse of [`Self::to_bits`].
    pub(crate) fn from_bits(bits: u16) -> Self {
        Self(bits)
    }
}
