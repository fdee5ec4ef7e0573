//! Random numbers, from the operating system.

/// Fills `buffer` with unpredictable random bytes.
///
/// # Panics
/// If the operating system provides no random numbers, because keys and tokens would then be predictable.
pub fn fill(buffer: &mut [u8]) {
    #[cfg(feature = "simulation")]
    if crate::simulation::is_running() {
        return buffer.fill_with(|| crate::simulation::random().to_le_bytes()[0]);
    }
    if let Err(error) = getrandom::fill(buffer) {
        panic!("the operating system gives no random numbers: {error}");
    }
}

/// A random number.
#[must_use]
pub fn u64() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn consecutive_random_numbers_differ() {
        assert_ne!(super::u64(), super::u64());
    }
}
