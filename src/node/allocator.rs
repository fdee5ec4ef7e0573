//! Tunes glibc's allocator for large messages.

/// Keeps the buffers of large messages mapped between messages, which saves about ten page faults for each 100 KB.
///
/// When a mapped block is freed, glibc raises `M_MMAP_THRESHOLD` to its size and `M_TRIM_THRESHOLD` to twice that,
/// unless one of them was set explicitly. See mallopt(3).
///
/// Call this after the store has opened: with the higher thresholds, opening it makes 6 MiB more resident.
pub(super) fn raise_thresholds() {
    const THRESHOLD_BYTES: usize = 2 << 20;
    drop(std::hint::black_box(Vec::<u8>::with_capacity(THRESHOLD_BYTES)));
}
