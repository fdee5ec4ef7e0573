//! Tests that the report lists the changes that clients would notice, and contains no secrets.

use super::{import, try_import};
use crate::report::OptionOutcome::Changed;

#[test]
fn changes_that_reject_clients_or_reroute_messages_are_losses() {
    let dir = tempfile::tempdir().unwrap();
    let acl = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        format!("acl_file {}", dir.path().join(name).display())
    };
    let bridge = "connection b\naddress h\ntopic # out";
    for (options, loss) in [
        ("bind_interface eth0".to_owned(), "loopback only"),
        ("enable_proxy_protocol 2".to_owned(), "trusted_proxies"),
        ("listener 1884\nmount_point $a/".to_owned(), "the listener is omitted"),
        ("plugin /some.so".to_owned(), "EVERYTHING IS DENIED"),
        (acl("tab", "user ann\ntopic read\ta/b\n"), "tab:2: mosquitto ignores a line with a tab"),
        (format!("{bridge}\nbridge_psk 12"), "the bridge is omitted"),
        (format!("{bridge}\ntopic a/# out 1 \"\" there/"), "forwarded once"),
    ] {
        let losses = import(&format!("listener 1883\nallow_anonymous true\n{options}\n")).report.losses;
        assert!(matches!(&losses[..], [one] if one.contains(loss)), "{options}: {losses:#?}");
    }
    let harmless =
        format!("listener 1883\npid_file /p\n{bridge}\ntopic a/# out 1\ntopic a/# in 1\nlocal_username br\n");
    assert_eq!(import(&harmless).report.losses, [""; 0]);
}

#[test]
fn a_connection_limit_is_reported_to_apply_per_address() {
    let imported = import("listener 1883\nmax_connections 2\n");
    if imported.config().listeners.len() > 1 {
        imported.assert_outcome(2, Changed, "separately to each address");
    }
}

#[test]
fn numbers_beyond_their_range_are_read_as_mosquitto_reads_them() {
    let (_, _, expiration, queues, _) =
        import("persistent_client_expiration 1.5d\nmax_queued_bytes 4294967296\n").translation;
    assert_eq!((expiration, queues.bytes), (Some(86_400), Some(u64::MAX)));
}

#[test]
fn errors_and_the_report_contain_no_secrets() {
    for line in ["remote_password=SECRET", "SECRET", "address u:SECRET@host", "address u:SECRET@host:1883"] {
        let errors = try_import(&format!("connection b\naddress h\ntopic # out\n{line}\n")).err().unwrap().join("\n");
        assert!(errors.starts_with("4: ") && !errors.contains("SECRET"), "{errors}");
    }
    let imported = import("connection b\naddress h\ntopic # out\nremote_username SECRET\n");
    assert!(imported.toml.contains("SECRET") && !imported.report.to_string().contains("SECRET"));
}
