//! A test that needs a missing tool fails with the tool's name. `tests/run.sh` separates such tests from real failures,
//! and lists them at the end.

use std::fs::OpenOptions;
use std::io::Write as _;

/// The environment variable with the path of a file to which each skipped test appends a line.
const SKIPPED_LIST_VARIABLE: &str = "NIGHTJAR_SKIPPED";

/// Ends the current test because a tool is missing.
#[track_caller]
pub fn missing(what: &str) -> ! {
    if let Some(path) = std::env::var_os(SKIPPED_LIST_VARIABLE) {
        let mut list = OpenOptions::new().append(true).create(true).open(path).expect("open the list");
        let binary = std::env::var("NEXTEST_BINARY_ID").unwrap_or_default();
        // Write the line in one call, because other tests append to the file at the same time.
        let line = format!("{binary} {} ({what})\n", crate::test_name());
        list.write_all(line.as_bytes()).expect("write to the list");
    }
    panic!("missing on this machine: {what} (tests/setup.sh installs what Debian has)");
}

/// Ends the test if the tool does not work.
#[track_caller]
pub fn need(tool: &str, works: bool) {
    if !works {
        missing(tool);
    }
}
