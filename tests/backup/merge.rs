//! Imports into existing data: replacing it, merging with it, and repeating an import.

use crate::export_import::read_retained_messages;
use crate::support::command::stdout_and_stderr;
use crate::support::{Broker, Connect, Mosquitto, Publish, prop, secs};
use crate::{
    back_up, lines_of_type, parse_json_lines, run_nightjar, run_nightjar_failing, run_nightjar_ok, start_imported,
    write_lines,
};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};

fn import(file: &Path, data: &Path) -> String {
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data])
}

fn merge(file: &Path, data: &Path) -> String {
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data, &"--merge"])
}

fn export(data: &Path) -> Vec<Value> {
    parse_json_lines(&run_nightjar_ok(&[&"store", &"export", &"--data", &data]))
}

fn payloads(lines: &[Value], kind: &str) -> Vec<String> {
    lines_of_type(lines, kind).iter().map(|line| line["payload"].as_str().unwrap().to_owned()).collect()
}

fn reader() -> Connect {
    Connect::v5("reader").clean(false).expiry(3600)
}

fn publish_all(broker: &Broker, texts: &[&str]) {
    let mut publisher = broker.v5("p");
    for text in texts {
        // An export writes these properties in the opposite order.
        let message = Publish::new("valve", text).qos(1).prop(prop::user("k", "v")).prop(prop::content_type("t"));
        assert_eq!(publisher.publish_as(message), 0);
    }
}

/// A stopped broker, and an export of its backup with four queued messages. The subscriber has since received the
/// first of them, and `shut` and another `open` were queued.
fn broker_with_newer_backlog(filter: &str) -> (Broker, PathBuf) {
    let mut broker = Broker::start();
    let mut client = reader().open(&broker);
    client.subscribe(filter, 1);
    client.disconnect();
    publish_all(&broker, &["first", "open", "open", "old"]);
    let (backup, file) = (broker.scratch().join("backup"), broker.scratch().join("lines"));
    back_up(&broker.data(), &backup);
    let mut client = reader().manual().receive_maximum(1).open(&broker);
    let first = client.expect_payload("first");
    client.ack(crate::support::wire::PUBACK, first.id);
    client.expect_payload("open");
    client.disconnect();
    publish_all(&broker, &["shut", "open"]);
    broker.terminate();
    fs::write(&file, run_nightjar_ok(&[&"store", &"export", &"--backup", &backup])).unwrap();
    (broker, file)
}

fn expect_exactly(broker: &Broker, texts: &[&str]) {
    let mut client = reader().open(broker);
    for text in texts {
        client.expect_payload(text);
    }
    client.expect_nothing();
}

#[test]
fn replaced_messages_become_dead_letters_once() {
    for filter in ["valve", "$share/g/valve"] {
        let (mut broker, file) = broker_with_newer_backlog(filter);
        let output = import(&file, &broker.data());
        assert!(output.contains("now dead letters: 2"), "{filter}: {output}");
        let output = import(&file, &broker.data());
        assert!(output.contains("not duplicated: 4") && !output.contains("dead letters"), "{filter}: {output}");
        assert_eq!(payloads(&export(&broker.data()), "dead_letter"), ["shut", "open"], "{filter}");
        broker.start_again();
        assert_eq!(broker.ctl_json(&["dead-letters", "replay", "--all"])["replayed"], 2, "{filter}");
        expect_exactly(&broker, &["first", "open", "open", "old", "shut", "open"]);
    }
}

#[test]
fn a_merge_queues_missing_messages_before_newer_ones() {
    for filter in ["valve", "$share/g/valve"] {
        let (mut broker, file) = broker_with_newer_backlog(filter);
        for duplicates in [3, 4] {
            let output = merge(&file, &broker.data());
            assert!(output.contains(&format!("not duplicated: {duplicates}")), "{filter}: {output}");
        }
        assert!(payloads(&export(&broker.data()), "dead_letter").is_empty());
        broker.start_again();
        // The message that was in flight keeps its position.
        expect_exactly(&broker, &["open", "first", "open", "old", "shut", "open"]);
    }
}

#[test]
fn an_import_takes_back_the_dead_letters_of_a_deleted_session() {
    for (command, has_reconnected) in [(import as fn(&Path, &Path) -> String, false), (merge, true)] {
        let (mut broker, file) = broker_with_newer_backlog("valve");
        broker.start_again();
        broker.ctl(&["sessions", "delete", "reader"]);
        if has_reconnected {
            reader().open(&broker).disconnect();
        }
        broker.terminate();
        command(&file, &broker.data());
        broker.start_again();
        assert_eq!(broker.ctl_json(&["dead-letters", "replay", "--all"])["replayed"], 2);
        expect_exactly(&broker, &["first", "open", "open", "old", "shut", "open"]);
    }
}

#[test]
fn a_message_in_flight_to_a_replaced_member_becomes_a_dead_letter() {
    let (broker, file) = broker_with_newer_backlog("$share/g/valve");
    write_lines(&file, [json!({"type": "session", "client_id": "reader"})]);
    import(&file, &broker.data());
    let lines = export(&broker.data());
    assert_eq!(payloads(&lines, "dead_letter"), ["open"]);
    assert_eq!(payloads(&lines, "queued"), ["open", "old", "shut", "open"]);
}

#[test]
fn a_repeated_import_duplicates_nothing_but_keeps_equal_messages() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("lines"), directory.path().join("data"));
    write_lines(&file, [json!({"type": "session", "client_id": "c"})]);
    import(&file, &data);
    // More messages than one page, and more bytes than the import buffers in memory.
    let lines = [
        json!({"type": "queued", "client_id": "c"}),
        json!({"type": "queued", "share": "$share/g/t"}),
        json!({"type": "delayed", "publish_at": "2100-01-01T00:00:00Z"}),
        json!({"type": "dead_letter", "client_id": "c", "reason": "rejected"}),
    ];
    let lines = lines.into_iter().flat_map(|mut line| {
        (line["topic"], line["qos"], line["payload"]) = ("t".into(), 1.into(), "x".repeat(2_000).into());
        vec![line; 600]
    });
    write_lines(&file, lines);
    assert!(!import(&file, &data).contains("not duplicated"));
    for repeat in [import, merge] {
        let output = repeat(&file, &data);
        assert!(output.contains("not duplicated: 2400"), "{output}");
    }
    let lines = export(&data);
    assert_eq!(["queued", "delayed", "dead_letter"].map(|kind| lines_of_type(&lines, kind).len()), [1200, 600, 600]);
}

#[test]
fn a_merge_keeps_the_session_and_rejects_another_owner() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("lines"), directory.path().join("data"));
    let session = |user, expiry| json!({"type": "session", "client_id": "c", "user": user, "expiry_seconds": expiry});
    let subscription = |filter, qos| json!({"type": "subscription", "client_id": "c", "filter": filter, "qos": qos});
    write_lines(&file, [session("ann", 7200), subscription("a", 2)]);
    import(&file, &data);
    write_lines(&file, [session("ann", 60), subscription("a", 0), subscription("b", 1)]);
    merge(&file, &data);
    assert_eq!(export(&data)[1..4], [session("ann", 7200), subscription("a", 2), subscription("b", 1)]);
    write_lines(&file, [session("bob", 60)]);
    let error = run_nightjar_failing(2, &[&"store", &"import", &file, &"--data", &data, &"--merge"]);
    assert!(error.contains("lines:1: ") && error.contains("another user"), "{error}");
}

#[test]
fn newer_retained_messages_are_kept_or_reported() {
    let retained = |topic, payload, year| {
        let at = format!("{year}-01-01");
        json!({"type": "retained", "topic": topic, "payload": payload, "retained_at": at})
    };
    let existing = [retained("newer", "kept", 2025), retained("older", "stale", 2020), retained("same", "x", 2025)];
    let mut broker = start_imported(&existing.map(|line| format!("{line}\n")).concat());
    broker.terminate();
    let (file, data) = (broker.scratch().join("lines"), broker.data());
    write_lines(&file, ["missing", "newer", "older", "same"].map(|topic| retained(topic, "x", 2022)));
    let output = merge(&file, &data);
    assert!(output.contains("kept: 1") && output.ends_with("replaced: 1, on these topics:\n  \"older\"\n"), "{output}");
    let mut values = payloads(&export(&data), "retained");
    values.sort();
    assert_eq!(values, ["kept", "x", "x", "x"]);
    let output = import(&file, &data);
    assert!(output.ends_with("replaced: 1, on these topics:\n  \"newer\"\n"), "{output}");
}

fn write_retained_lines(file: &Path, count: usize) {
    write_lines(file, (0..count).map(|n| json!({"type": "retained", "topic": format!("v/{n}"), "payload": "old"})));
}

#[test]
fn a_merge_keeps_the_values_of_any_server() {
    let (nightjar, mosquitto) = (Broker::start(), Mosquitto::start());
    let file = nightjar.scratch().join("lines");
    write_retained_lines(&file, 200);
    for port in [nightjar.port(), mosquitto.port()] {
        let connect = |id| Connect::v5(id).try_open(port, secs(30)).unwrap();
        // The first lookup finds nothing, and a later one finds a large message.
        let (mut device, large) = (connect("device"), vec![b'x'; 3 << 20]);
        device.retain("v/60", &large, 1);
        for topic in ["v/61", "v/97", "v/199"] {
            device.retain(topic, "new", 1);
        }
        let url = format!("mqtt://127.0.0.1:{port}");
        for (published, option) in [(196, "--merge"), (0, "--keep-newer")] {
            let output = run_nightjar_ok(&[&"store", &"import", &file, &"--to", &url, &option]);
            assert!(output.contains(&format!(": {published} retained")) && output.contains("kept: 4"), "{output}");
        }
        let found = read_retained_messages(connect("r"));
        assert_eq!(found.values().filter(|payload| *payload == b"old").count(), 196);
        let output = run_nightjar_ok(&[&"store", &"import", &file, &"--to", &url]);
        assert!(output.contains("replaced: 4") && output.contains("\"v/97\""), "{output}");
    }
}

#[test]
fn only_a_merge_needs_permission_to_read() {
    for (setting, rules, expected) in [
        ("rules", "allow everyone to publish on v/#\n", [": 0 retained", "--merge cannot subscribe"]),
        // These rules accept every subscription, and hide the messages.
        ("mosquitto_acl", "topic write v/#\n", ["the server accepted 1 ", "may read this topic"]),
    ] {
        let listener = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
        let config = format!("{listener}[access]\n{setting} = \"{{folder}}/rules\"\n");
        let broker = Broker::configured(&config, &[("rules", rules)]);
        let (file, url) = (broker.scratch().join("lines"), format!("mqtt://127.0.0.1:{}", broker.port()));
        write_retained_lines(&file, 3);
        let output = run_nightjar(&[&"store", &"import", &file, &"--to", &url, &"--merge"]);
        let text = stdout_and_stderr(&output);
        assert!(output.status.code() == Some(1) && expected.iter().all(|part| text.contains(part)), "{text}");
        let output = run_nightjar_ok(&[&"store", &"import", &file, &"--to", &url]);
        assert!(output.contains(": 3 retained") && output.contains("cannot tell"), "{output}");
    }
}
