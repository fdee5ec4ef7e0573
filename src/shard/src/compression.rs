//! Compresses pages and the blocks of topic indexes with Zstandard. Requires cluster protocol 6.

use nightjar_base::TablesError;
use std::cell::RefCell;

/// Higher levels save a few percent, and take twice as long.
const LEVEL: i32 = 1;
/// No block is longer. A greater length is damage, and must not exhaust the memory.
const MAX_BLOCK_BYTES: u64 = 64 << 20;
/// The number of pages that are stored without an attempt after an incompressible one.
const PAGES_SKIPPED_AFTER_FAILURE: u32 = 31;

thread_local! {
    /// Creating a context takes a tenth as long as decompressing a page.
    static DECOMPRESSOR: RefCell<zstd::bulk::Decompressor<'static>> = RefCell::default();
}

/// Compresses a series of blocks. Each can be decompressed on its own.
#[derive(Default)]
pub(crate) struct Compressor {
    context: Option<zstd::bulk::Compressor<'static>>,
    pages_to_skip: u32,
}

impl Compressor {
    pub(crate) fn compress(&mut self, block: &[u8]) -> Vec<u8> {
        let context = self.context.get_or_insert_with(|| zstd::bulk::Compressor::new(LEVEL).expect("a valid level"));
        context.compress(block).expect("the output has room for any input")
    }

    /// Compresses a page if that saves at least half of it. With a lower threshold, pages of random payloads would be
    /// compressed for their topics and headers alone, which is not worth the CPU time.
    pub(crate) fn compress_if_worthwhile(&mut self, page: &[u8]) -> Option<Vec<u8>> {
        if let Some(fewer) = self.pages_to_skip.checked_sub(1) {
            self.pages_to_skip = fewer;
            return None;
        }
        let compressed = Some(self.compress(page)).filter(|compressed| compressed.len() <= page.len() / 2);
        self.pages_to_skip = if compressed.is_some() { 0 } else { PAGES_SKIPPED_AFTER_FAILURE };
        compressed
    }
}

/// The inverse of [`Compressor::compress`]. `key` is the block's row, for error messages.
pub(crate) fn decompress(key: &[u8], compressed: &[u8]) -> Result<Vec<u8>, TablesError> {
    let length = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
    let length = length.filter(|length| *length <= MAX_BLOCK_BYTES);
    let length = length.ok_or_else(|| TablesError::corrupt(key, "its compressed length is invalid"))?;
    let block = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(compressed, length as usize));
    block.map_err(|error| TablesError::corrupt(key, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_an_error() {
        let compressed = Compressor::default().compress(&[7; 5_000]);
        for length in 0..compressed.len() {
            assert!(matches!(decompress(b"key", &compressed[..length]), Err(TablesError::Corrupt { .. })));
            assert_eq!(decompress(b"key", &compressed), Ok(vec![7; 5_000]));
        }
    }
}
