//! Assertions on memory and speed. They print each measurement, so that a passing run shows its margin.

use std::panic::Location;
use std::time::Duration;

/// Asserts that memory grew by less than `limit_mib` between two measurements.
#[track_caller]
pub fn assert_memory_growth(before_kib: u64, after_kib: u64, limit_mib: u64) {
    let grown_mib = after_kib.saturating_sub(before_kib) >> 10;
    println!("{}: memory grew by {grown_mib} MiB (limit {limit_mib})", Location::caller());
    assert!(grown_mib < limit_mib, "memory grew from {before_kib} to {after_kib} KiB");
}

/// Reports a time that depends on the machine's load. Only `make test-long PART=check_speed` enforces the target, so
/// the test must detect its fault without this check.
#[track_caller]
pub fn check_speed(what: &str, time: Duration, target: Duration) {
    println!("{what} took {time:?} (target {target:?})");
    assert!(time < target || std::env::var_os("NIGHTJAR_CHECK_SPEED").is_none(), "{what} is too slow");
}
