//! Compares `base::encoding` with bincode 1, which wrote the data of releases up to 0.4.0.
//!
//! The values come from a type's `Deserialize` implementation, so new fields and variants are covered automatically.

mod generator;

use bincode1::Options;
use generator::Generator;
use nightjar_base::encoding::{self, DecodeError, compact};
use serde::{Deserialize, Serialize};
use std::any::type_name;

const ATTEMPTS: usize = 4_000;

/// Asserts that both libraries write the same bytes for `T`, and accept the same bytes.
///
/// # Panics
/// If they differ, or if some variant of an enum was in none of the values.
#[track_caller]
pub fn assert_encoding_is_unchanged<T: Serialize + Deserialize<'static>>() {
    compare::<T>(bincode1::options().with_fixint_encoding(), encoding::encode, encoding::decode);
}

/// Like [`assert_encoding_is_unchanged`], for the compact encoding.
///
/// # Panics
/// If they differ, or if some variant of an enum was in none of the values.
#[track_caller]
pub fn assert_compact_encoding_is_unchanged<T: Serialize + Deserialize<'static>>() {
    compare::<T>(bincode1::options(), compact::encode, compact::decode);
}

#[track_caller]
fn compare<T: Serialize + Deserialize<'static>>(
    old: impl Options + Copy,
    encode: fn(&T) -> Vec<u8>,
    decode: fn(&'static [u8]) -> Result<T, DecodeError>,
) {
    let name = type_name::<T>();
    let mut generator = Generator::default();
    let mut value_count = 0;
    for _ in 0..ATTEMPTS {
        let Some(value) = generator.generate::<T>() else { continue };
        value_count += 1;
        let bytes = old.serialize(&value).expect("bincode 1 encodes the value");
        assert_eq!(encode(&value), bytes, "{name} is encoded differently");

        let position = generator.below(bytes.len());
        let mut damaged = bytes.clone();
        damaged[position] ^= 1 << generator.below(8);
        let (truncated, extended) = (bytes[..position].to_vec(), [&bytes[..], &[0]].concat());
        for (input, is_valid) in
            [(bytes, Some(true)), (truncated, Some(false)), (extended, Some(false)), (damaged, None)]
        {
            // Some types borrow from their input.
            let input: &'static [u8] = input.leak();
            let (before, now) = (old.deserialize(input).ok(), decode(input).ok());
            assert_eq!(now.as_ref().map(encode), before.as_ref().map(encode), "{name} from {input:02x?}");
            assert!(is_valid.is_none_or(|is_valid| now.is_some() == is_valid), "{name} from {input:02x?}");
        }
    }
    assert!(value_count >= ATTEMPTS / 10, "only {value_count} values of {name} were valid");
    assert_eq!(generator.missed_variants(), [], "variants that no value of {name} had");
}
