//! Log output: the events that must appear, and the data that must never appear.

use crate::support::broker::free_port;
use crate::support::{Broker, Connect, Publish, VERSIONS, WAIT_TIMEOUT, wait_until};

#[test]
fn verbose_logs_packets_without_payloads() {
    let mut broker = Broker::prepare(&[]);
    broker.add_flag("-v");
    broker.start_again();
    let mut client = broker.v311("lamp");
    client.subscribe("hall/#", 1);
    client.publish("hall/lamp", "private", 0);
    client.expect_payload("private");
    broker.wait_log(&["connected", "client=\"lamp\"", "mqtt=3.1.1"]);
    broker.wait_log(&["received SUBSCRIBE", "client=\"lamp\""]);
    broker.wait_log(&["sent PUBLISH", "client=\"lamp\"", "topic=\"hall/lamp\""]);
    assert!(!broker.log().contains("private"));
}

#[test]
fn each_connect_and_disconnect_is_one_log_line() {
    let broker = Broker::start();
    for version in VERSIONS {
        let id = format!("sensor-{version}");
        Connect::of(version, &id).open(&broker).disconnect();
        broker.wait_log(&[&id, "127.0.0.1", "onnect"]);
        broker.wait_log(&[&id, "isconnect"]);
        let id = format!("cut-{version}");
        Connect::of(version, &id).open(&broker).rst();
        broker.wait_log(&[&id, "isconnect"]);
        let id = format!("bad-{version}");
        let mut bad = Connect::of(version, &id).open(&broker);
        bad.send_hex("3003000501");
        bad.expect_closed();
        broker.wait_log(&[&id, "isconnect"]);
        let lines = broker.log().lines().filter(|l| l.contains(&format!("sensor-{version}"))).count();
        assert_eq!(lines, 2, "one line each");
    }
}

#[test]
fn hostile_client_ids_are_escaped() {
    let broker = Broker::start();
    for id in ["evil\u{1b}[31m\u{7}id", "two\nlines ERROR forged", "quo\"te\\", "\u{9b}31mcsi", "right\u{202e}left"] {
        for version in VERSIONS {
            // The broker may also reject an identifier with control characters.
            if let Some(c) = Connect::of(version, id).try_open(broker.port(), crate::support::secs(5)) {
                c.disconnect();
            }
        }
    }
    broker.v311("last-one").disconnect();
    broker.wait_log(&["last-one"]);
    let log = broker.log();
    for bad in ["\u{1b}[31m\u{7}", "\u{7}", "\u{9b}", "\u{202e}"] {
        assert!(!log.contains(bad), "raw {bad:?} in the log");
    }
    assert!(!log.lines().any(|l| l.starts_with("lines ERROR forged")), "a forged line");
}

#[test]
fn payloads_and_passwords_are_never_logged() {
    let broker = Broker::start();
    let mut p = Connect::v311("talker").user("someone", Some(b"hunter2-password")).open(&broker);
    let mut s = broker.v5("s");
    s.subscribe("t", 2);
    let before = broker.log().lines().count();
    for n in 0..50 {
        p.publish("t", format!("secret-payload-{n}"), n % 3);
        s.expect_publish();
    }
    s.send_publish(Publish::new("t", "secret-payload-bad").qos(1).id(3));
    s.send_hex("3003000501");
    s.expect_closed();
    p.disconnect();
    broker.wait_log(&["talker", "isconnect"]);
    let log = broker.log();
    assert!(!log.contains("secret-payload"), "a payload in the log");
    assert!(!log.contains("hunter2"), "a password in the log");
    let lines = log.lines().count() - before;
    assert!(lines < 10, "{lines} lines for 50 messages");
}

#[test]
fn log_lines_in_json_are_valid() {
    let broker = Broker::with(&["log.format=json"]);
    broker.v311("quo\"te\nline").disconnect();
    broker.v311("last-one").disconnect();
    broker.wait_log(&["last-one", "isconnect"]);
    for line in broker.log().lines() {
        assert!(line.starts_with('{') && line.ends_with('}'), "{line}");
        assert_eq!(line.matches('"').count() % 2, line.matches("\\\"").count() % 2, "{line}");
    }
}

#[test]
fn the_log_can_go_to_a_file_that_is_rotated() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("nightjar.log");
    let broker = Broker::with(&[&format!("log.file={}", path.display())]);
    let has = |path: &std::path::Path, text: &str| std::fs::read_to_string(path).is_ok_and(|log| log.contains(text));
    broker.v5("before").disconnect();
    wait_until("a line", WAIT_TIMEOUT, || has(&path, "disconnected client=\"before\""));
    let old = directory.path().join("nightjar.log.1");
    std::fs::rename(&path, &old).unwrap();
    broker.v5("after").disconnect();
    wait_until("a new file", WAIT_TIMEOUT, || has(&path, "disconnected client=\"after\""));
    assert!(!has(&old, "after"));
}

#[test]
fn a_log_file_in_the_data_directory_is_private_and_records_a_startup_failure() {
    use std::os::unix::fs::PermissionsExt as _;
    let broker = Broker::prepare(&[]);
    let _taken = std::net::TcpListener::bind(("127.0.0.1", broker.port())).unwrap();
    std::fs::create_dir(broker.data()).unwrap();
    let path = broker.data().join("nightjar.log");
    std::fs::write(&path, "").unwrap();
    let done = broker.command().args(["--set", &format!("log.file={}", path.display())]).output().unwrap();
    assert_eq!(done.status.code(), Some(1), "{done:?}");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let log = std::fs::read_to_string(&path).unwrap();
    assert!(log.lines().last().is_some_and(|line| line.contains("ERROR") && line.contains("already in use")), "{log}");
}

#[test]
fn refused_messages_are_logged_with_the_responsible_setting() {
    let config =
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[access]\nrules = \"{folder}/rules\"\n";
    let broker = Broker::configured(config, &[("rules", "allow everyone to all on open/#\n")]);
    assert_eq!(broker.v5("sensor").publish("closed", "x", 1), 0x87);
    broker.wait_log(&["refused", "client=\"sensor\"", "listener=main", "PUBLISH", "topic=\"closed\"", "access.rules"]);
}

#[test]
fn a_takeover_logs_the_old_connection_first() {
    const CONNECTION_COUNT: usize = 200;
    let broker = Broker::start();
    let mut current = broker.v5("device");
    for _ in 1..CONNECTION_COUNT {
        std::mem::replace(&mut current, broker.v5("device")).fin();
    }
    current.disconnect();
    let event = "connected client=\"device\"";
    wait_until("all events", WAIT_TIMEOUT, || broker.log().matches(event).count() == 2 * CONNECTION_COUNT);
    for (index, line) in broker.log().lines().filter(|line| line.contains(event)).enumerate() {
        assert_eq!(line.contains("INFO disconnected"), index % 2 == 1, "event {index}: {line}");
    }
}

#[test]
fn the_startup_log_has_the_dashboard_url_and_the_token_file() {
    let port = free_port();
    let broker = Broker::with(&[&format!("admin.address=127.0.0.1:{port}")]);
    let file = broker.data().join("admin.token");
    broker.wait_log(&[&format!("dashboard=http://127.0.0.1:{port}/"), &format!("token_file={}", file.display())]);
    assert!(!broker.log().contains(std::fs::read_to_string(file).unwrap().trim()));
}

#[test]
fn the_startup_log_omits_a_disabled_dashboard_and_a_configured_token() {
    let address = format!("admin.address=127.0.0.1:{}", free_port());
    let broker = Broker::with(&[&address, "admin.page=false", "admin.token=canary-0123456789"]);
    let line = broker.wait_log(&["log in with the token from admin.token"]);
    assert!(!line.contains("dashboard=") && !line.contains("token_file="), "{line}");
    assert!(!broker.log().contains("canary"));
}
