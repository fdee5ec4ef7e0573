//! Measures JSON text before it is parsed, because a parsed value can need a hundred times as much memory as its text.

/// Upper bounds for the number of values and objects in a JSON text.
#[derive(Clone, Copy, Debug, Default)]
pub struct JsonSize {
    /// The number of values in arrays and objects.
    pub values: usize,
    object_count: usize,
}

impl JsonSize {
    /// Counts the values and objects in `text`, which need not be valid JSON.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        let mut size = Self::default();
        let mut is_in_string = false;
        let mut bytes = text.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                b',' | b'[' | b'{' if !is_in_string => {
                    size.values += 1;
                    size.object_count += usize::from(*byte == b'{');
                }
                _ => {}
            }
        }
        size
    }

    /// The approximate memory in bytes of the parsed JSON, without its strings. Each object allocates a whole B-tree
    /// node.
    #[must_use]
    pub fn memory(self) -> u64 {
        128 * self.values as u64 + 512 * self.object_count as u64
    }
}
