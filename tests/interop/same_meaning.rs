//! An imported configuration behaves like the original: a real mosquitto and Nightjar get the same requests.

use super::{expect_success, interop_directory, succeeds};
use crate::support::need;
use std::process::Command;

/// Compares both brokers with one of the `configurations`. Returns the number of matching results, and the output.
fn compare_brokers(name: &str) -> (usize, String) {
    need("unshare", succeeds(Command::new("unshare").args(["--map-root-user", "--net", "--pid", "--fork", "true"])));
    need(
        "mosquitto and openssl",
        succeeds(Command::new("sh").args(["-c", "command -v mosquitto && command -v openssl"])),
    );
    let mut command = Command::new("python3");
    command.args(["-B", "tests/suites/compare_mosquitto.py", env!("CARGO_BIN_EXE_nightjar")]);
    let output =
        expect_success(name, command.arg(interop_directory().join("configurations").join(name)).output().unwrap());
    let facts = output.split_once("the same: ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    (facts.unwrap(), output)
}

#[track_caller]
fn assert_brokers_equivalent(name: &str) {
    let (facts, output) = compare_brokers(name);
    assert!(facts > 50 && !output.contains("less at"), "{output}");
}

#[test]
fn import_preserves_an_open_listener_next_to_a_protected_one() {
    assert_brokers_equivalent("open_beside_passwords");
}

#[test]
fn import_preserves_acl_patterns_for_names_with_slashes_and_wildcards() {
    assert_brokers_equivalent("patterns");
}

#[test]
fn import_preserves_user_names_from_certificates() {
    assert_brokers_equivalent("certificates");
}

#[test]
fn import_preserves_a_certificate_chain_in_cafile() {
    assert_brokers_equivalent("chain");
}

#[test]
fn import_preserves_listener_options_without_a_listener_line() {
    assert_brokers_equivalent("no_listener");
}

#[test]
fn options_above_the_first_listener_open_no_additional_listener() {
    assert_brokers_equivalent("above_the_first_listener");
}

#[test]
fn import_preserves_acl_rules_for_unauthenticated_user_names() {
    assert_brokers_equivalent("names_without_passwords");
}

#[test]
fn import_preserves_user_names_as_client_ids() {
    // `compare_brokers` fails on any difference. The count only shows that the comparison ran; this configuration has
    // 25 results.
    let (facts, output) = compare_brokers("names_as_identifiers");
    assert!(facts > 24 && !output.contains("less at"), "{output}");
}
