//! Storage faults: power cuts under load, failed writes, a full disk, damaged files, and kills during recovery. After
//! each fault, the tests check that nothing acknowledged was lost. This binary also covers slow disks and memory
//! limits.
//!
//! `cargo test --test power` runs short versions. For long runs:
//!
//! ```text
//! NIGHTJAR_CRASH_POWER_CUTS=100 cargo test --test power power_cut -- --nocapture
//! NIGHTJAR_CRASH_COMPACTIONS=100 cargo test --test power interrupted_by -- --nocapture
//! cargo test --test power soak -- --ignored --nocapture
//! NIGHTJAR_CRASH_FAILING_DISKS=100 cargo test --test power failing -- --nocapture
//! NIGHTJAR_CRASH_FULL_ROUNDS=20 cargo test --test power full_disk -- --nocapture
//! NIGHTJAR_REFILL_ROUNDS=10 NIGHTJAR_REFILL_MIB=512 NIGHTJAR_REFILL_EXT4=1 cargo test --test power refill -- --nocapture
//! NIGHTJAR_CRASH_STARTUP_KILLS=500 cargo test --test power startup -- --nocapture
//! cargo test --test power neighbours -- --ignored --nocapture --test-threads 1
//! ```
//! `NIGHTJAR_CRASH_SEED=n` repeats a run's random choices. Cutting the power needs root, loop devices and python3;
//! filling a disk and limiting memory need root.
// Tests use clocks and threads directly.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../crash/checker.rs"]
mod checker;

mod compaction;
mod cut;
mod damage;
mod failing;
mod full_disk;
mod load;
mod memory;
mod neighbours;
mod refill;
mod short_disk;
mod small_disk;
mod soak;
mod startup;
mod writes;

use nightjar_test_support as support;
use support::Random;

/// Reads a number from an environment variable that configures a long run.
fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|v| v.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Prints the seed of this run and returns a generator for one test.
fn seeded_random(test: &str) -> Random {
    let seed = number_from_env("NIGHTJAR_CRASH_SEED").unwrap_or_else(crate::support::seed);
    println!("{test}: seed {seed}");
    Random(test.bytes().fold(seed, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte))))
}

/// A payload that takes its full size in the store.
fn incompressible_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut random = Random(seed);
    std::iter::repeat_with(|| random.next().to_le_bytes()).flatten().take(length).collect()
}
