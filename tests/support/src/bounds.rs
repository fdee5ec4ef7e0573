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

/// Checks a time that depends on the machine's load. A normal run allows ten times the target, and
/// `make test-long PART=check_speed` enforces the target itself.
#[track_caller]
pub fn check_speed(what: &str, time: Duration, target: Duration) {
    println!("{what} took {time:?} (target {target:?})");
    let margin = if std::env::var_os("NIGHTJAR_CHECK_SPEED").is_some() { 1 } else { 10 };
    assert!(time < target * margin, "{what} is too slow");
}
