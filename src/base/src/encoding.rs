//! The binary encoding of operations, rows and messages between nodes. The bytes are a stored format, and never change.
//!
//! Numbers have a fixed length, except in [`compact`]. All other code uses bincode through this module, because bincode
//! by itself accepts trailing bytes, and allocates whatever length a damaged value claims.

use bincode::config::{self, Config};
use bincode::de::read::{Reader as _, SliceReader};
use bincode::de::{BorrowDecode as _, Decoder as _, DecoderImpl};
use bincode::enc::write::{SizeWriter, Writer};
use bincode::error::{DecodeError as BincodeError, EncodeError};
use bincode::serde::BorrowCompat;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Why bytes are not the encoding of a value.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The value needs more bytes than there are.
    #[error("the data ends too early")]
    Truncated,
    /// Bytes follow the value.
    #[error("unexpected bytes follow the data")]
    TrailingBytes,
    /// The input exceeds its size limit.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    /// A part of the value is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl From<BincodeError> for DecodeError {
    #[cold]
    fn from(error: BincodeError) -> Self {
        match error {
            BincodeError::UnexpectedEnd { .. } | BincodeError::LimitExceeded => Self::Truncated,
            BincodeError::OtherString(cause) => Self::Invalid(cause),
            BincodeError::Utf8 { .. } => Self::Invalid("a text is not UTF-8".to_owned()),
            other => Self::Invalid(format!("a field is invalid ({other})")),
        }
    }
}

/// An encoding exceeds this size limit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the data exceeds {0} bytes")]
pub struct TooLarge(pub u64);

/// Encodes `value`.
pub fn encode(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    let mut bytes = Vec::new();
    append(value, &mut bytes);
    bytes
}

/// Appends the encoding of `value` to `out`.
#[inline]
pub fn append(value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) {
    write(value, Appender(out), config::legacy());
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// If the encoding exceeds `limit` bytes. Nothing is appended.
pub fn append_within(limit: u64, value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) -> Result<(), TooLarge> {
    check_length(limit, encoded_length(value))?;
    append(value, out);
    Ok(())
}

/// Passes the encoding of `value` to `each` in pieces. A text or a payload is one piece, and is not copied.
pub fn for_each_piece(value: &(impl Serialize + ?Sized), each: impl FnMut(&[u8])) {
    write(value, Pieces(each), config::legacy());
}

/// The length of the encoding of `value`.
pub fn encoded_length(value: &(impl Serialize + ?Sized)) -> usize {
    let mut size = SizeWriter::default();
    write(value, &mut size, config::legacy());
    size.bytes_written
}

/// Decodes a value that fills `bytes`.
///
/// # Errors
/// If the bytes are not exactly one value.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    read(bytes, bytes.len(), Trailing::Rejected, config::legacy().with_limit::<{ usize::MAX }>())
}

/// Decodes a value that fills `bytes`.
///
/// # Errors
/// If there are more than `limit` bytes, or they are not exactly one value.
pub fn decode_within<'a, T: Deserialize<'a>>(limit: u64, bytes: &'a [u8]) -> Result<T, DecodeError> {
    check_length(limit, bytes.len())?;
    decode(bytes)
}

/// Decodes the value at the start of `bytes`, and ignores the rest.
///
/// # Errors
/// If the bytes do not begin with a value.
pub fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    read(bytes, bytes.len(), Trailing::Ignored, config::legacy().with_limit::<{ usize::MAX }>())
}

/// The encoding of summaries and topic indexes, in which small numbers take fewer bytes.
pub mod compact {
    use super::{Appender, DecodeError, Deserialize, Serialize, Trailing, config, read, write};

    /// Encodes `value`.
    pub fn encode(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
        let mut bytes = Vec::new();
        append(value, &mut bytes);
        bytes
    }

    /// Appends the encoding of `value` to `out`.
    pub fn append(value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) {
        write(value, Appender(out), config::standard());
    }

    /// Decodes a value that fills `bytes`.
    ///
    /// # Errors
    /// If the bytes are not exactly one value.
    pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
        // bincode charges the full width of a number, even if the number takes one byte.
        let budget = bytes.len().saturating_mul(size_of::<u128>());
        read(bytes, budget, Trailing::Rejected, config::standard().with_limit::<{ usize::MAX }>())
    }
}

fn check_length(limit: u64, length: usize) -> Result<(), TooLarge> {
    if length as u64 > limit { Err(TooLarge(limit)) } else { Ok(()) }
}

#[inline]
fn write(value: &(impl Serialize + ?Sized), writer: impl Writer, config: impl Config) {
    bincode::serde::encode_into_writer(value, writer, config)
        .expect("the writers accept every write, and our sequences know their length");
}

#[derive(PartialEq)]
enum Trailing {
    Rejected,
    Ignored,
}

/// Decodes a value of at most `budget` bytes. The limit of `config` must be `usize::MAX`.
#[inline]
fn read<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    budget: usize,
    trailing: Trailing,
    config: impl Config,
) -> Result<T, DecodeError> {
    let mut decoder = DecoderImpl::new(SliceReader::new(bytes), config, ());
    // bincode checks a length against its limit before it allocates, but that limit is a constant. Using up the
    // difference makes it depend on the input.
    decoder.claim_bytes_read(usize::MAX - budget)?;
    let BorrowCompat(value) = BorrowCompat::borrow_decode(&mut decoder)?;
    if trailing == Trailing::Rejected && decoder.reader().peek_read(1).is_some() {
        return Err(DecodeError::TrailingBytes);
    }
    Ok(value)
}

struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

struct Pieces<F>(F);

impl<F: FnMut(&[u8])> Writer for Pieces<F> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        (self.0)(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_length_is_rejected_before_it_is_allocated() {
        // Allocating these lengths would abort the process.
        for length in [1 << 46, u64::MAX / 2, u64::MAX] {
            let bytes = encode(&(length, 0_u8));
            assert!(decode::<String>(&bytes).is_err(), "{length}");
            assert!(decode_prefix::<String>(&bytes).is_err(), "{length}");
            assert!(decode::<Vec<u64>>(&bytes).is_err(), "{length}");
            assert!(compact::decode::<String>(&compact::encode(&(length, 0_u8))).is_err(), "{length}");
        }
    }

    #[test]
    fn only_a_prefix_may_have_trailing_bytes() {
        assert_eq!(decode::<u8>(&[1, 2]), Err(DecodeError::TrailingBytes));
        assert_eq!(compact::decode::<u64>(&[1, 2]), Err(DecodeError::TrailingBytes));
        assert_eq!(decode_prefix::<u8>(&[1, 2]), Ok(1));
        assert_eq!(decode_prefix::<u32>(&[1, 2]), Err(DecodeError::Truncated));
    }

    #[test]
    fn a_size_limit_applies_in_both_directions() {
        let mut bytes = Vec::new();
        assert_eq!((append_within(9, "ab", &mut bytes), bytes.len()), (Err(TooLarge(9)), 0));
        assert_eq!(append_within(10, "ab", &mut bytes), Ok(()));
        assert_eq!(decode_within::<&str>(9, &bytes), Err(TooLarge(9).into()));
        assert_eq!(decode_within(10, &bytes), Ok("ab"));
    }

    #[test]
    fn numbers_of_one_byte_do_not_exhaust_the_budget() {
        let numbers = vec![1_u128; 1000];
        assert_eq!(compact::decode(&compact::encode(&numbers)), Ok(numbers));
    }
}
