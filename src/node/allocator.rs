//! Tunes glibc's allocator for large messages, and makes the allocator return freed memory.

use nightjar_platform::{memory, task};
use std::time::Duration;

const MEMORY_TRIM_INTERVAL: Duration = Duration::from_secs(15);
const DECAY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum amount of free memory that triggers a trim. Smaller amounts are kept for reuse.
const MIN_TRIM_BYTES: u64 = 32 << 20;

/// Keeps the buffers of large messages mapped between messages, which saves about ten page faults for each 100 KB.
///
/// When a mapped block is freed, glibc raises `M_MMAP_THRESHOLD` to its size and `M_TRIM_THRESHOLD` to twice that,
/// unless one of them was set explicitly. See mallopt(3).
///
/// Call this after the store has opened: with the higher thresholds, opening it makes 6 MiB more resident.
pub(super) fn raise_malloc_thresholds() {
    const MMAP_THRESHOLD_BYTES: usize = 2 << 20;
    drop(std::hint::black_box(Vec::<u8>::with_capacity(MMAP_THRESHOLD_BYTES)));
}

/// Periodically returns memory that has stayed free to the operating system. By itself, glibc shrinks each heap only
/// from its end.
pub(super) async fn trim_memory_periodically() {
    while memory::needs_decay() {
        task::sleep(DECAY_INTERVAL).await;
        memory::decay();
    }
    let mut previous = 0;
    // Free gaps that are smaller than a page remain after a trim, and must not trigger the next trim.
    let mut fragments = 0;
    while memory::has_glibc_allocator() {
        task::sleep(MEMORY_TRIM_INTERVAL).await;
        let (resident, _) = memory::resident_bytes();
        let freed = if resident > 2 * MIN_TRIM_BYTES { memory::freed_bytes() } else { 0 };
        fragments = freed.min(fragments);
        if freed.min(previous) > fragments + MIN_TRIM_BYTES.max(resident / 4) {
            memory::trim();
            fragments = memory::freed_bytes();
        }
        previous = freed;
    }
}
