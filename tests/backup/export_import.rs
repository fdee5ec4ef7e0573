//! The JSON Lines export, and importing it.

use crate::support::{Broker, Connect, Packet, Publish, Read, Will, prop, secs};
use crate::{
    back_up, lines_of_type, parse_json_lines, run_nightjar, run_nightjar_failing, run_nightjar_ok, start_imported,
    write_lines,
};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;

/// A stopped broker with a retained message of each kind, and two sessions.
pub(crate) fn stopped_broker_with_data() -> Broker {
    let mut broker = Broker::start();
    for (id, filter) in [("reader", "orders/#"), ("other", "other/#")] {
        let mut client = Connect::v5(id).clean(false).expiry(7200).open(&broker);
        client.subscribe(filter, 1);
        client.disconnect();
    }
    let mut publisher = broker.v5("p");
    let text = Publish::new("sensors/1", "21.5 °C").qos(1).retain();
    publisher.publish_as(text.prop(prop::content_type("text/plain")).prop(prop::user("room", "attic")));
    publisher.retain("sensors/2", [0, 159, 146, 150], 2);
    publisher.retain("doors/1", "open", 0);
    publisher.publish("orders/7", "three blue chairs", 1);
    publisher.publish("other/1", "x", 1);
    publisher.disconnect();
    broker.terminate();
    broker
}

/// Reads all retained messages through this client.
pub(crate) fn read_retained_messages(mut reader: crate::support::Client) -> BTreeMap<String, Vec<u8>> {
    reader.subscribe("#", 0);
    let mut found = BTreeMap::new();
    while let Read::Packet(packet) = reader.read_packet(secs(1)) {
        if let Packet::Publish(message) = packet {
            found.insert(message.topic, message.payload);
        }
    }
    found
}

#[test]
fn an_edited_export_can_be_imported() {
    let broker = stopped_broker_with_data();
    let text = run_nightjar_ok(&[&"store", &"export", &"--data", &broker.data()]);
    let lines = parse_json_lines(&text);
    let queued = lines_of_type(&lines, "queued");
    let order = queued.iter().find(|line| line["client_id"] == "reader").unwrap();
    assert_eq!((order["topic"].as_str(), order["payload"].as_str()), (Some("orders/7"), Some("three blue chairs")));
    let kept = lines_of_type(&lines, "retained");
    let find = |topic: &str| kept.iter().find(|line| line["topic"] == topic).unwrap();
    assert_eq!((find("sensors/1")["payload"].as_str(), find("sensors/1")["qos"].as_u64()), (Some("21.5 °C"), Some(1)));
    assert_eq!(find("sensors/1")["user_properties"][0][1], "attic");
    assert_eq!(find("sensors/2")["payload_base64"], "AJ+Slg==");
    assert_eq!(lines.last().unwrap()["type"], "end");

    let file = broker.scratch().join("lines");
    fs::write(&file, text.replace("three blue chairs", "four red ones")).unwrap();
    let mut new = Broker::prepare(&[]);
    let output_text = run_nightjar_ok(&[&"store", &"import", &file, &"--data", &new.data()]);
    assert!(output_text.contains("2 sessions with 2 subscriptions, 2 queued and 3 retained messages"), "{output_text}");
    // A partial import into an existing data directory replaces the session.
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &new.data(), &"--client", &"reader"]);
    new.start_again();
    let mut reader = Connect::v5("reader").clean(false).expiry(7200).open(&new);
    assert!(reader.session_present);
    reader.expect_payload("four red ones");
    new.v5("p").publish("orders/8", "next", 1);
    reader.expect_payload("next");
    let found = read_retained_messages(new.v5("r"));
    assert_eq!(found.keys().collect::<Vec<_>>(), ["doors/1", "sensors/1", "sensors/2"]);
    assert_eq!(found["sensors/2"], [0, 159, 146, 150]);
}

#[test]
fn export_and_import_filter_by_client_and_topic() {
    let mut broker = stopped_broker_with_data();
    broker.start_again();
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    let count = |arguments: &[&str]| {
        let mut all: Vec<&dyn AsRef<std::ffi::OsStr>> = vec![&"store", &"export", &"--backup", &file];
        arguments.iter().for_each(|argument| all.push(argument));
        let lines = parse_json_lines(&run_nightjar_ok(&all));
        ["retained", "session", "subscription", "queued"].map(|kind| lines_of_type(&lines, kind).len())
    };
    assert_eq!(count(&[]), [3, 2, 2, 2]);
    assert_eq!(count(&["--retained", "sensors/#"]), [2, 0, 0, 0]);
    assert_eq!(count(&["--client", "reader"]), [0, 1, 1, 1]);
    assert_eq!(count(&["--client", "reader", "--retained", "doors/+"]), [1, 1, 1, 1]);
    let lines = broker.scratch().join("lines");
    fs::write(&lines, run_nightjar_ok(&[&"store", &"export", &"--backup", &file])).unwrap();
    for option in ["--client", "--retained"] {
        assert!(
            run_nightjar_failing(2, &[&"store", &"export", &"--backup", &file, &option, &"typo"]).contains("\"typo\"")
        );
        let new = broker.scratch().join("new");
        assert!(
            run_nightjar_failing(2, &[&"store", &"import", &lines, &"--data", &new, &option, &"typo"])
                .contains("\"typo\"")
        );
    }
}

#[test]
fn invalid_input_is_rejected_with_its_line_number() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("lines"), directory.path().join("data"));
    let head = r#"{"type":"export","format":1,"version":"0.1.0","exported_at":"2026-12-23T07:00:00Z"}"#;
    let retained = |more: &str| format!(r#"{{"type":"retained","topic":"a","payload":"x"{more}}}"#);
    let session = r#"{"type":"session","client_id":"c"}"#;
    let queued = |more: &str| format!("{session}\n{{\"type\":\"queued\",\"client_id\":\"c\",\"topic\":\"a\"{more}}}");
    let refuse = |content: &[u8], expected: &str| {
        fs::write(&file, content).unwrap();
        let output_text = run_nightjar_failing(2, &[&"store", &"import", &file, &"--data", &data]);
        assert!(
            output_text.contains(expected) && !output_text.contains("at line") && !data.exists(),
            "{expected}: {output_text}"
        );
    };
    for (text, expected) in [
        (retained("") + "\n" + &retained("").replace("\"a\"", "\"a/#\""), "lines:2: topic"),
        (retained(r#","paylod":"x""#), "unknown field `paylod`"),
        (retained(r#","qos":3"#), "lines:1: qos"),
        (retained(r#","qos":"1""#), "lines:1: qos: invalid type"),
        (retained("").replace("\"x\"", "21.5"), "lines:1: payload: invalid type"),
        (retained(r#","expires_at":"soon""#), "lines:1: expires_at: expected a time"),
        (retained(r#","content_type":"\u0000""#), "lines:1: content_type"),
        (retained(r#","user_properties":[["k","\u0000"]]"#), "lines:1: user_properties"),
        (queued(r#","subscription_identifiers":[0]"#), "lines:2: subscription_identifiers"),
        (queued(r#","state":"sent""#), "lines:2: packet_id"),
        (queued("") + "\n" + session, "lines:3: this line would remove"),
        (queued("").replacen("\"c\"", "\"typo\"", 1), "lines:2: \"c\" has no session"),
        (r#"{"type":"queued","topic":"a","payload":"x"}"#.to_owned(), "lines:1: the message's session"),
        (session.replace("\"c\"", r#""\u0000""#), "lines:1: client_id"),
        (session.replace('}', r#","expiry_seconds":0}"#), "lines:1: expiry_seconds"),
        (format!("{head}\n{}", retained("")), "lines:3: expected the line of type \"end\""),
        (format!("{head}\n{head}\n{{\"type\":\"end\"}}"), "lines:2: expected the line of type \"end\""),
        (head.replace(":1,", ":9,").replace("0.1.0", "7.0.0"), "7.0.0"),
        ("{\n  \"type\": \"end\"\n}".to_owned(), "jq -c"),
        (String::new(), "lines: expected lines of JSON, found an empty file"),
    ] {
        refuse(text.as_bytes(), expected);
    }
    refuse(b"\xff\xfe{\0", "UTF-16");
    refuse(b"{\0}\0\n\0", "UTF-16");
    refuse(b"{\"type\":\"\xe4\"}", "lines:1: column 10: expected UTF-8");
    refuse(b"NIGHTJAR BACKUP\n", "this is a backup");
    fs::write(&file, format!("\u{feff}{}\r\n", retained(r#","retained_at":"2026-12-23 08:00:00.123456+01:00""#)))
        .unwrap();
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data]);
    assert!(run_nightjar_ok(&[&"store", &"export", &"--data", &data]).contains("2026-12-23T07:00:00.123Z"));
}

#[test]
fn an_import_into_existing_data_is_atomic() {
    let mut broker = stopped_broker_with_data();
    // After the kill, the newest changes exist only in the journal.
    broker.start_again();
    broker.v5("p").retain("doors/2", "shut", 1);
    broker.kill();
    let (file, data) = (broker.scratch().join("lines"), broker.data());
    let export = || parse_json_lines(&run_nightjar_ok(&[&"store", &"export", &"--data", &data])).split_off(1);
    let retain = |topic: &str, payload: &str| json!({"type": "retained", "topic": topic, "payload": payload});
    let queue =
        |client_id: &str| json!({"type": "queued", "client_id": client_id, "topic": "t", "payload": "more", "qos": 1});
    let mut lines = vec![retain("doors/1", "shut"), retain("twice", "1"), retain("new", "x"), retain("twice", "2")];
    // More data than the import buffers in memory.
    lines.extend((0..100).map(|n| retain(&format!("large/{n}"), &"x".repeat(50_000))));
    lines.extend([json!({"type": "session", "client_id": "reader"}), queue("other"), queue("typo")]);
    write_lines(&file, lines.clone());
    let before = export();
    assert!(
        run_nightjar_failing(2, &[&"store", &"import", &file, &"--data", &data])
            .contains("lines:107: \"typo\" has no session")
    );
    assert_eq!(export(), before);

    lines.pop();
    write_lines(&file, lines);
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data]);
    broker.start_again();
    broker.v5("p").retain("new", "changed", 1);
    broker.crash();
    let found = read_retained_messages(broker.v5("r"));
    let text = |topic: &str| String::from_utf8(found[topic].clone()).unwrap();
    assert_eq!(
        ["doors/1", "doors/2", "twice", "new", "sensors/1"].map(text),
        ["shut", "shut", "2", "changed", "21.5 °C"]
    );
    assert_eq!((found.len(), found["large/99"].len()), (106, 50_000));
    Connect::v5("reader").clean(false).expiry(7200).open(&broker).expect_nothing();
    let mut other = Connect::v5("other").clean(false).expiry(7200).open(&broker);
    other.expect_payload("x");
    other.expect_payload("more");
}

#[test]
fn the_expiry_of_a_will_is_an_interval() {
    let mut broker = Broker::start();
    let will = Will::new("gone", "bye").qos(1).retain().prop(prop::message_expiry(600));
    let _client = Connect::v5("s").will(will).open(&broker);
    broker.kill();
    let export = run_nightjar_ok(&[&"store", &"export", &"--data", &broker.data()]);
    let will = lines_of_type(&parse_json_lines(&export), "session")[0]["will"].clone();
    assert!(will["expiry_seconds"] == 600 && will["expires_at"].is_null(), "{will}");
    let imported = start_imported(&export);
    let mut reader = imported.v5("r");
    reader.subscribe("gone", 1);
    let left = reader.expect_payload("bye").number(prop::MESSAGE_EXPIRY).unwrap();
    assert!((500..=600).contains(&left), "{left}");
}

#[test]
fn export_reports_omissions_and_an_unconfigured_bridge_queues_nothing() {
    let mut broker = Broker::start();
    broker.write("password", "secret\n");
    let (data, password) = (broker.data(), broker.scratch().join("password"));
    crate::support::wait_until("the admin API is open", secs(10), || data.join("admin.sock").exists());
    let address = format!("mqtt://127.0.0.1:{}", crate::support::broker::free_port());
    run_nightjar_ok(&[
        &"ctl",
        &"--data",
        &data,
        &"bridge",
        &"add",
        &"hub",
        &"--address",
        &address,
        &"--topic",
        &"a/# out 1",
    ]);
    crate::support::wait_until("the bridge has a session", secs(30), || broker.v5("p").publish("a/1", "x", 1) == 0);
    run_nightjar_ok(&[&"ctl", &"--data", &data, &"user", &"init", &"admin", &"--password-file", &password]);
    broker.terminate();
    let exported = run_nightjar(&[&"store", &"export", &"--data", &data]);
    let (export, output_text) =
        (String::from_utf8(exported.stdout).unwrap(), String::from_utf8(exported.stderr).unwrap());
    assert!(
        output_text.contains("users, groups and roles are not") && output_text.contains("no bridge settings"),
        "{output_text}"
    );
    assert_eq!(lines_of_type(&parse_json_lines(&export), "queued")[0]["client_id"], "$bridge/hub");
    let no_subscribers = 0x10;
    assert_eq!(start_imported(&export).v5("p").publish("a/1", "x", 1), no_subscribers);
}
