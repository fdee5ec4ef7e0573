//! Publishing, subscribing and requests through the admin API and `nightjar ctl`.

use crate::http::{AdminClient, FULL_ACCESS_TOKEN, bearer_header};
use crate::support::command::stdout_and_stderr;
use crate::support::{Broker, Client, Connect, Publish, WAIT_TIMEOUT, prop, secs, wait_until, wire};
use crate::team::{expect_success, start_three_nodes};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStderr, Stdio};
use std::time::Instant;
use std::{fs, thread};

/// Starts `ctl subscribe`, and waits until it has subscribed.
fn start_subscriber(broker: &Broker, arguments: &[&str]) -> (Child, BufReader<ChildStderr>) {
    let mut command = broker.ctl_command(&[&["subscribe"], arguments].concat());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut notes, mut line) = (BufReader::new(child.stderr.take().unwrap()), String::new());
    notes.read_line(&mut line).unwrap();
    assert!(line.starts_with("note: subscribed"), "{line}");
    (child, notes)
}

/// Waits for a request, and returns an empty reply with its response topic and correlation data.
fn expect_request(device: &mut Client) -> Publish {
    let request = device.expect_publish();
    let mut reply = Publish::new(wire::text(&request.props, prop::RESPONSE_TOPIC).unwrap(), "");
    reply.props = request.props.into_iter().filter(|property| property.0 == prop::CORRELATION_DATA).collect();
    reply
}

#[test]
fn a_file_and_its_properties_reach_the_device_and_survive_a_crash() {
    let mut admin = AdminClient::open(&[]);
    let connect = Connect::v5("device").persistent();
    let mut device = connect.open(&admin.broker);
    device.subscribe("firmware", 1);
    device.disconnect();
    let (file, bytes) = (admin.broker.scratch().join("firmware"), b"\xef\xbb\xbf\0\xff\r\n");
    fs::write(&file, bytes).unwrap();
    let options =
        "--qos 1 --content-type bin --response-topic r --correlation-data 7 --property a=b=c --message-expiry 1h";
    let command = ["publish", "firmware", "--file", file.to_str().unwrap()];
    admin.broker.ctl(&command.into_iter().chain(options.split(' ')).collect::<Vec<_>>());
    admin.broker.crash();
    let message = connect.open(&admin.broker).expect_payload(bytes);
    for property in
        [prop::content_type("bin"), prop::response_topic("r"), prop::correlation(b"7"), prop::user("a", "b=c")]
    {
        assert!(message.props.contains(&property), "{property:?} in {message:?}");
    }
    assert!(message.number(prop::MESSAGE_EXPIRY).is_some_and(|seconds| (3_000..=3_600).contains(&seconds)));

    fs::write(&file, "").unwrap();
    assert!(admin.broker.ctl_text(&[&command[..], &["--retain"]].concat()).contains("the file is empty"));
    fs::write(&file, vec![0; 8 << 20]).unwrap();
    assert!(admin.broker.ctl_text(&command).contains("admin.max_body"));
}

#[test]
fn a_publish_rejects_invalid_properties_and_names_unknown_fields() {
    let admin = AdminClient::open(&[]);
    let publish = |mut body: Value| {
        body["topic"] = "t".into();
        admin.send("POST", "/api/v1/publish", &body)
    };
    for (body, field) in [
        (json!({"response_topic": "a/#"}), "response_topic"),
        (json!({"content_type": "\0"}), "content_type"),
        (json!({"user_properties": [["a", "x".repeat(70_000)]]}), "user_properties"),
        (json!({"user_properties": {"a": 1}}), "user_properties"),
        (json!({"correlation_data": "a", "correlation_data_base64": "YQ=="}), "correlation_data"),
        (json!({"payload_base64": "/w==", "payload_is_utf8": true}), "payload_is_utf8"),
    ] {
        let response = publish(body);
        assert!(response.status == 422 && response.text().contains(field), "{}", response.text());
    }
    let response =
        expect_success(publish(json!({"retian": true, "response_topic": "", "user_properties": {"a": "b"}})));
    assert!(response.json()["warnings"][0].as_str().unwrap().starts_with("unknown field retian"));
}

#[test]
fn a_subscription_shows_every_kind_of_payload_despite_a_short_keep_alive() {
    let admin = AdminClient::open(&[
        "mqtt.server_keep_alive=1s",
        "mqtt.allow_empty_client_id=false",
        "mqtt.max_client_id_length=19",
    ]);
    admin.broker.ctl(&["publish", "a/kept", r#"{"a": 1}"#, "--retain", "--qos", "1"]);
    let (text, _) = start_subscriber(&admin.broker, &["a/#", "b", "--count", "4"]);
    let (json, _) = start_subscriber(&admin.broker, &["a/#", "--count", "1", "--json", "--skip-retained"]);
    // The broker disconnects a client that is silent for as long as the subscriptions have been.
    admin.broker.v5("silent").expect_closed();
    let (mut publisher, large) = (admin.broker.v5("publisher"), "x".repeat(3 << 20));
    publisher.publish_as(Publish::new("a/binary", [0, 255]).qos(2).prop(prop::user("k", "v")));
    publisher.publish("b", "two\nlines", 2);
    publisher.publish("b", &large, 2);
    let output = text.wait_with_output().unwrap();
    let expected = format!("a/kept {{\"a\": 1}}\na/binary (Base64) AP8=\nb \"two\\u{{a}}lines\"\nb {large}\n");
    assert!(output.status.success() && output.stdout == expected.as_bytes(), "{:.200}", stdout_and_stderr(&output));
    let message: Value = serde_json::from_slice(&json.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!((&message["qos"], &message["user_properties"]), (&json!(2), &json!([["k", "v"]])));
    wait_until("the subscriptions end", WAIT_TIMEOUT, || admin.list_all("/api/v1/subscriptions").is_empty());
    assert_eq!(admin.broker.ctl_output(&["subscribe", "none", "--count", "1", "--for", "1s"]).status.code(), Some(1));
}

#[test]
fn a_slow_subscription_reports_its_drops_and_ends_with_its_reader() {
    let admin = AdminClient::open(&["session.transient_queue_messages=10"]);
    let (mut subscriber, notes) = start_subscriber(&admin.broker, &["t"]);
    let mut publisher = admin.broker.v5("publisher");
    wait_until("the broker drops messages", WAIT_TIMEOUT, || {
        (0..20).for_each(|_| assert_eq!(publisher.publish("t", "x".repeat(50_000), 1), 0));
        admin.get("/api/v1/status").json()["dropped"]["queue_full"].as_u64() > Some(0)
    });
    let mut messages = subscriber.stdout.take().unwrap();
    let reader = thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while !messages.read(&mut buffer).is_ok_and(|length| length == 0 || buffer[..length].contains(&b'!')) {}
    });
    assert!(notes.lines().next().unwrap().unwrap().starts_with("warning: messages dropped"));
    publisher.publish("t", "!", 1);
    reader.join().unwrap();
    wait_until("the command ends", WAIT_TIMEOUT, || {
        publisher.publish("t", "x", 1);
        subscriber.try_wait().unwrap().is_some()
    });
}

#[test]
fn a_subscription_warns_of_a_gap_before_it_reaches_its_count() {
    let admin = AdminClient::open(&["session.transient_queue_messages=5"]);
    let (subscriber, mut notes) = start_subscriber(&admin.broker, &["t", "--count", "200"]);
    let mut publisher = admin.broker.v5("publisher");
    wait_until("the broker drops messages", WAIT_TIMEOUT, || {
        assert_eq!(publisher.publish("t", "x".repeat(50_000), 1), 0);
        admin.get("/api/v1/status").json()["dropped"]["queue_full"].as_u64() > Some(0)
    });
    let reader = thread::spawn(|| subscriber.wait_with_output().unwrap());
    while !reader.is_finished() {
        publisher.publish("t", "x", 1);
    }
    let mut warnings = String::new();
    notes.read_to_string(&mut warnings).unwrap();
    assert!(reader.join().unwrap().status.success() && warnings.starts_with("warning: messages dropped"), "{warnings}");
}

#[test]
fn a_timed_subscription_prints_or_counts_every_message_of_its_time() {
    let admin = AdminClient::open(&["session.transient_queue_messages=50"]);
    let (mut publisher, earliest_end) = (admin.broker.v5("publisher"), Instant::now() + secs(2));
    let (subscriber, notes) = start_subscriber(&admin.broker, &["t", "--for", "2s"]);
    // Nothing reads the command's output yet, so it falls behind.
    let is_in_time = |_: &u32| publisher.publish("t", "x".repeat(50_000), 1) == 0 && Instant::now() < earliest_end;
    let in_time = (0..400).filter(is_in_time).count();
    let output = subscriber.wait_with_output().unwrap();
    let dropped = notes.lines().map(|line| line.unwrap().rsplit(' ').next().unwrap().parse::<usize>().unwrap());
    let accounted = output.stdout.lines().count() + dropped.sum::<usize>();
    assert!(output.status.success() && (in_time..=400).contains(&accounted), "{accounted} of {in_time}");
}

#[test]
fn subscribing_and_requesting_need_an_operator_and_end_with_its_key() {
    let admin = AdminClient::open(&[]);
    let (viewer, operator) = (admin.add_api_key("viewer", "viewer"), admin.add_api_key("operator", "operator"));
    let subscribe =
        |key: &[String], filter| admin.request("POST", "/api/v1/subscribe", key, Some(&json!({"filters": [filter]})));
    assert_eq!(subscribe(&viewer, "t").status, 403);
    assert_eq!(admin.request("POST", "/api/v1/request", &viewer, Some(&json!({"topic": "t"}))).status, 403);
    for filter in ["$share/g/t", "a/#/b", ""] {
        assert_eq!(subscribe(&[bearer_header(FULL_ACCESS_TOKEN)], filter).status, 422, "{filter}");
    }
    thread::scope(|scope| {
        let lines = scope.spawn(|| subscribe(&operator, "t").text());
        wait_until("the audit log has the subscription", WAIT_TIMEOUT, || {
            admin
                .list_all("/api/v1/audit")
                .iter()
                .any(|entry| entry["action"] == "subscribe" && entry["result"] == "ok")
        });
        admin.delete("/api/v1/api-keys/operator");
        assert!(lines.join().unwrap().starts_with(r#"{"event":"subscribed"}"#));
    });
    wait_until("the subscription ends", WAIT_TIMEOUT, || admin.list_all("/api/v1/subscriptions").is_empty());
}

#[test]
fn a_request_gets_its_own_reply_from_a_device_on_another_node() {
    let [first, second, _third] = start_three_nodes(&[]);
    let mut device = second.broker.v5("device");
    device.subscribe("door", 0);
    device.retain("door/state", "stale", 1);
    thread::scope(|scope| {
        let body = json!({"topic": "door", "reply_topic": "door/#", "response_topic": "door/state", "timeout": "60s"});
        let call = scope.spawn(move || first.send("POST", "/api/v1/request", &body));
        let reply = expect_request(&mut device);
        device.publish_as(Publish::new("door/state", "for another caller").prop(prop::correlation(b"other")));
        device.publish_as(Publish { payload: "opened".into(), ..reply });
        assert_eq!(expect_success(call.join().unwrap()).json()["payload"], "opened");
    });
}

#[test]
fn a_request_without_a_reply_fails_and_is_not_delivered_later() {
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.broker.ctl_output(&["request", "door", "open"]).status.code(), Some(5));
    let connect = Connect::v5("device").persistent();
    let mut device = connect.open(&admin.broker);
    device.subscribe("door", 1);
    device.disconnect();
    let response = admin.send("POST", "/api/v1/request", &json!({"topic": "door", "qos": 1, "timeout": "200ms"}));
    assert_eq!((response.status, &response.json()["outcome_unknown"]), (504, &json!(true)));
    let mut device = connect.open(&admin.broker);
    device.expect_nothing();

    let command = admin.broker.ctl_command(&["request", "door", "photo"]).stdout(Stdio::piped()).spawn().unwrap();
    let reply = expect_request(&mut device);
    device.publish_as(Publish { payload: vec![0, 255], ..reply });
    assert_eq!(command.wait_with_output().unwrap().stdout, [0, 255]);
    for mistake in
        [json!({"timeout": "61s"}), json!({"timeout": "5"}), json!({"retain": true}), json!({"timout": "5s"})]
    {
        let mut body = mistake.clone();
        body["topic"] = "door".into();
        assert_eq!(admin.send("POST", "/api/v1/request", &body).status, 422, "{mistake}");
    }
}
