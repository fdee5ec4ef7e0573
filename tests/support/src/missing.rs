//! Tests that this machine cannot run fail with the name of the missing tool. `tests/run.sh` separates them from tests
//! that have found a mistake, and lists them at its end.

use std::fs::OpenOptions;
use std::io::Write as _;

/// A file to which each skipped test adds a line.
const LIST: &str = "NIGHTJAR_SKIPPED";

/// Ends the current test because a tool is missing.
#[track_caller]
pub fn missing(what: &str) -> ! {
    if let Some(path) = std::env::var_os(LIST) {
        let mut list = OpenOptions::new().append(true).create(true).open(path).expect("open the list");
        let binary = std::env::var("NEXTEST_BINARY_ID").unwrap_or_default();
        // One write, because other tests append at the same time.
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
