//! The HTTP sink against a scripted endpoint.

use crate::endpoint::{Endpoint, NO_RESPONSE, Request};
use crate::support::burst::publish_all;
use crate::support::http_server::HttpServer;
use crate::support::secrets::Authority;
use crate::support::service::run_before_start;
use crate::support::{Broker, Publish, prop, secs, wait_until};
use crate::{
    CONDITION_TIMEOUT, bridge_config, bridge_status, config_with_listener, publish_numbers, publish_numbers_at_qos0,
    start_with_sink, wait_for_bridge_error, wait_for_bridge_state, wait_for_bridge_status, wait_for_empty_queue,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::time::Instant;

fn reject_messages(endpoint: &Endpoint, status: u16, is_bad: fn(u64) -> bool) {
    endpoint.set_response_script(move |request| {
        (if request.payload_numbers().into_iter().any(is_bad) { status } else { 200 }, String::new())
    });
}

#[test]
fn check_10_retry_after_is_obeyed_and_one_rejected_message_becomes_a_dead_letter() {
    for batch in [1, 16] {
        let (endpoint, mut is_first) = (Endpoint::start(200), true);
        endpoint.set_response_script(move |request| match std::mem::take(&mut is_first) {
            true => (503, "Retry-After: 3\r\n".to_owned()),
            false => (if request.payload_numbers().contains(&7) { 400 } else { 200 }, String::new()),
        });
        let broker = start_with_sink(&endpoint.url, &format!("dead_letter = 'dead/'\nbatch_messages = {batch}"));
        let mut letters = broker.v5("letters");
        letters.subscribe("dead/#", 1);
        publish_numbers(&broker, 0..40);
        assert_eq!(letters.expect_payload("7").topic, "dead/t/n");
        assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 1);
        let requests = endpoint.requests();
        assert!(requests[1].received_at - requests[0].received_at >= secs(3));
        assert_eq!(endpoint.accepted_payload_numbers(), Vec::from_iter((0..40).filter(|number| *number != 7)));
    }
}

#[test]
fn a_request_has_the_message_its_credentials_and_a_valid_signature() {
    let (endpoint, key) = (Endpoint::start(200), [7; 32]);
    let lines = "topics = ['t/# out 2 \"\" site/']\nqueue_age = '1h'\ntoken_file = '{folder}/token'\n\
                 signing_secret_file = '{folder}/secret'\nheaders = ['X-Site: Köln 7']";
    let secret = format!("whsec_{}\r\n", STANDARD.encode(key));
    let files = [("token", "\u{feff}abc\r\n"), ("secret", &secret)];
    let broker =
        Broker::configured(&config_with_listener(&bridge_config(&format!("{}?a=1,2", endpoint.url), lines)), &files);
    broker.v5("publisher").publish_as(Publish::new("t/\"1", r#"{"v":1.10}"#).qos(2).prop(prop::user("unit", "K")));
    let request = &endpoint.wait_for_requests(1)[0];
    let (header, message) = (|name: &str| request.headers[name].as_str(), &request.messages()[0]);
    let expected = json!({
        "id": header("webhook-id"), "time": message["time"], "topic": "site/t/\"1", "retain": false,
        "encoding": "json", "payload": {"v": 1.1}, "properties": {"user": [["unit", "K"]]},
    });
    assert_eq!((message, request.request_target.as_str()), (&expected, "/hook?a=1,2"));
    assert_eq!(["authorization", "x-site", "content-type"].map(header), ["Bearer abc", "Köln 7", "application/json"]);
    let signed = format!("{}.{}.{}", header("webhook-id"), header("webhook-timestamp"), request.body_text());
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), signed.as_bytes());
    assert_eq!(header("webhook-signature"), format!("v1,{}", STANDARD.encode(signature)));
}

#[test]
fn the_raw_format_sends_the_payload_and_no_proxy_is_used() {
    let (endpoint, proxy) = (Endpoint::start(200), Endpoint::start(200));
    let tables = bridge_config(&endpoint.url, "format = 'raw'\nusername = 'ann'\npassword = 'pw'");
    let mut broker = Broker::prepare_with_config(&config_with_listener(&tables), &[]);
    run_before_start(&mut broker, &format!("export http_proxy={0} HTTP_PROXY={0} ALL_PROXY={0}", proxy.url));
    broker.start_again();
    let message = Publish::new("t/é 1%", b"\0\xff").qos(1).prop(prop::content_type("image/png; name=é"));
    broker.v5("publisher").publish_as(message);
    let request = &endpoint.wait_for_requests(1)[0];
    assert_eq!((&request.body[..], proxy.requests().len()), (&b"\0\xff"[..], 0));
    let headers = ["mqtt-topic", "content-type", "authorization"].map(|name| request.headers[name].as_str());
    assert_eq!(headers, ["t/%C3%A9%201%25", "image/png; name=é", "Basic YW5uOnB3"]);
}

#[test]
fn endpoint_errors_lose_nothing_reveal_no_secret_and_end_by_themselves() {
    let (endpoint, other) = (Endpoint::start(401), Endpoint::start(200));
    let tables = bridge_config(&format!("{}?key=hidden1", endpoint.url), "token_file = '{folder}/token'");
    let broker = Broker::configured(&config_with_listener(&tables), &[("token", "hidden2")]);
    publish_numbers(&broker, 0..5);
    for code in [401, 403, 404, 405, 408, 429, 500, 301, 307, 400, 422] {
        let location = format!("Location: {}\r\n", other.url);
        endpoint.set_response_script(move |_| (code, location.clone()));
        let found = wait_for_bridge_error(&broker, &format!("HTTP {code}"));
        assert_eq!((&found["queue"]["messages"], &found["set_aside"]["refused"]), (&json!(5), &json!(0)));
        assert!(found["state"] != "connected" && !found.to_string().contains("hidden"), "{found}");
    }
    let alerts = || String::from_utf8(broker.ctl_command(&["alerts"]).output().unwrap().stdout).unwrap();
    wait_until("an alert is raised", CONDITION_TIMEOUT, || alerts().contains("cannot write to its sink"));
    broker.write("token", "hidden3");
    endpoint.set_response_script(|request| {
        match (request.request_target.as_str(), request.headers["authorization"].as_str()) {
            ("/moved", "Bearer hidden3") => (200, String::new()),
            ("/moved", _) => (401, String::new()),
            _ => (308, "Location: /moved\r\n".to_owned()),
        }
    });
    wait_for_empty_queue(&broker);
    assert_eq!((endpoint.accepted_payload_numbers(), other.requests().len()), (vec![0, 1, 2, 3, 4], 0));
    assert!(broker.log().contains("cannot write to the sink") && !broker.log().contains("hidden"));
}

#[test]
fn rejected_messages_do_not_block_the_queue() {
    let endpoint = Endpoint::start(200);
    reject_messages(&endpoint, 422, |number| number >= 100);
    let broker = start_with_sink(&endpoint.url, "batch_messages = 8");
    publish_numbers(&broker, [100]);
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 1);
    publish_numbers(&broker, 101..120);
    wait_for_bridge_error(&broker, "rejects every message");
    publish_numbers(&broker, [1]);
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 20);
    reject_messages(&endpoint, 413, |number| number >= 100);
    publish_numbers(&broker, 100..103);
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["too_large"], 3);
    reject_messages(&endpoint, 400, |number| number >= 100);
    broker.ctl(&["bridge", "set", "out", "hold_rejected=false"]);
    publish_numbers(&broker, 100..105);
    assert_eq!(
        (&wait_for_empty_queue(&broker)["set_aside"]["refused"], endpoint.accepted_payload_numbers()),
        (&json!(25), vec![1])
    );
}

#[test]
fn topics_keep_their_order_on_reused_connections_despite_failures() {
    let (endpoint, mut count) = (Endpoint::start(200), 0);
    endpoint.set_response_script(move |_| {
        count += 1;
        (if count % 700 == 0 { 503 } else { 200 }, String::new())
    });
    // A rule without a QoS is as reliable as any other.
    let broker = start_with_sink(&endpoint.url, "topics = ['t/#']");
    let messages = (0..2_000).map(|number| Publish::new(&format!("t/{}", number % 20), number.to_string()));
    publish_all(&mut broker.v5("publisher"), messages);
    wait_for_empty_queue(&broker);
    for topic in 0..20 {
        let numbers: Vec<u64> =
            endpoint.accepted_payload_numbers().into_iter().filter(|number| number % 20 == topic).collect();
        assert_eq!(numbers, Vec::from_iter((topic..2_000).step_by(20)));
    }
    let connections: HashSet<usize> = endpoint.requests().iter().map(|request| request.connection_index).collect();
    assert!((4..=24).contains(&connections.len()), "{connections:?}");
}

#[test]
fn ids_survive_a_crash_and_differ_between_messages() {
    let endpoint = Endpoint::start(NO_RESPONSE);
    let mut broker = start_with_sink(&endpoint.url, "");
    let mut client = broker.v5("publisher");
    for payload in ["1", "1", "", "1"] {
        client.retain("t/a", payload, 1);
    }
    let first = endpoint.wait_for_requests(1).remove(0);
    endpoint.set_response_status(200);
    broker.crash();
    wait_for_empty_queue(&broker);
    // Neither new rules nor a drain repeat the retained message.
    broker.ctl(&["bridge", "set", "out", r#"topics=["t/+ out 1", "+/a out 1"]"#]);
    broker.ctl(&["bridge", "drain", "out"]);
    wait_for_bridge_state(&broker, "drained");
    broker.ctl(&["bridge", "resume", "out"]);
    wait_for_bridge_state(&broker, "connected");
    broker.v5("publisher").publish("t/a", "last", 1);
    endpoint.wait_for_requests(6);
    wait_for_empty_queue(&broker);
    let accepted = endpoint.accepted_requests();
    assert_eq!(accepted[0].body_text(), first.body_text());
    let ids: HashSet<&String> = accepted.iter().map(|request| &request.headers["webhook-id"]).collect();
    assert_eq!((accepted.len(), ids.len()), (5, 5));
    assert!(accepted[4].body_text().contains("last"));
}

#[test]
fn a_hanging_request_times_out_and_does_not_delay_commands() {
    let endpoint = Endpoint::start(NO_RESPONSE);
    let broker = start_with_sink(&endpoint.url, "ack_timeout = '1h'");
    publish_numbers(&broker, 0..3);
    endpoint.wait_for_requests(1);
    broker.ctl(&["bridge", "pause", "out"]);
    wait_for_bridge_state(&broker, "paused");
    broker.ctl(&["bridge", "set", "out", "ack_timeout=1s", "mode=draining"]);
    wait_for_bridge_error(&broker, "ack_timeout");
    endpoint.set_response_status(200);
    wait_for_bridge_state(&broker, "drained");
    assert_eq!(endpoint.accepted_payload_numbers(), [0, 1, 2]);
}

#[test]
fn a_lazy_sink_waits_for_its_threshold_and_obeys_its_rate() {
    let endpoint = Endpoint::start(200);
    let broker =
        start_with_sink(&endpoint.url, "start = 'lazy'\nlazy_threshold = 40\nidle_timeout = '1s'\npublish_rate = 20");
    publish_numbers(&broker, 0..39);
    wait_for_bridge_state(&broker, "idle");
    let begin = Instant::now();
    assert!(endpoint.requests().is_empty());
    publish_numbers(&broker, [39]);
    assert!((endpoint.wait_for_requests(40)[39].received_at - begin).as_millis() > 1_700);
    wait_for_bridge_state(&broker, "idle");
}

#[test]
fn qos0_messages_stay_queued_until_the_endpoint_accepts_them() {
    let endpoint = Endpoint::start(503);
    let mut broker = start_with_sink(&endpoint.url, "");
    wait_for_bridge_state(&broker, "connected");
    publish_numbers_at_qos0(&broker, 0..10);
    endpoint.wait_for_requests(3);
    broker.ctl(&["bridge", "pause", "out"]);
    wait_for_bridge_state(&broker, "paused");
    publish_numbers_at_qos0(&broker, 10..20);
    broker.ctl(&["bridge", "resume", "out"]);
    broker.restart();
    publish_numbers_at_qos0(&broker, 20..30);
    wait_for_bridge_status(&broker, "all are queued", |status| status["queue"]["messages"] == 30);
    broker.crash();
    broker.ctl(&["bridge", "drain", "out"]);
    assert_ne!(wait_for_bridge_error(&broker, "503")["state"], "drained");
    endpoint.set_response_status(200);
    wait_for_bridge_state(&broker, "drained");
    assert_eq!(endpoint.accepted_payload_numbers(), Vec::from_iter(0..30));
}

#[test]
fn without_queue_qos0_only_a_connected_sink_gets_qos0_messages() {
    let endpoint = Endpoint::start(200);
    let broker = start_with_sink(&endpoint.url, "mode = 'paused'\nqueue_qos0 = false");
    publish_numbers_at_qos0(&broker, 0..10);
    broker.ctl(&["bridge", "resume", "out"]);
    wait_for_bridge_state(&broker, "connected");
    publish_numbers_at_qos0(&broker, 10..20);
    wait_until("the later ones arrive", CONDITION_TIMEOUT, || {
        endpoint.accepted_payload_numbers() == Vec::from_iter(10..20)
    });
}

#[test]
fn a_stalled_sink_keeps_a_bounded_number_of_unqueued_messages_and_counts_the_rest() {
    let (endpoint, (resume, resumed)) = (Endpoint::start(200), std::sync::mpsc::channel::<()>());
    endpoint.set_response_script(move |_| {
        // This returns once the sender is dropped.
        let _ = resumed.recv();
        (200, String::new())
    });
    let sink = bridge_config(&endpoint.url, "queue_qos0 = false\nmax_inflight = 10");
    let limits = "[limits]\noutbox_high = '8KiB'\noutbox_max = '64KiB'\n";
    let broker = Broker::configured(&config_with_listener(&format!("{limits}{sink}")), &[]);
    wait_for_bridge_state(&broker, "connected");
    publish_numbers_at_qos0(&broker, 0..2_000);
    drop(resume);

    let dropped = broker.ctl_json(&["status", "--figures"])["dropped"]["slow"].as_u64().unwrap();
    assert!((1_000..1_900).contains(&dropped), "{dropped}");
    wait_until("the others arrive", CONDITION_TIMEOUT, || {
        endpoint.accepted_payload_numbers().len() as u64 == 2_000 - dropped
    });
    assert!(endpoint.accepted_payload_numbers().is_sorted());
}

#[test]
fn removing_a_sink_with_a_backlog_logs_a_warning() {
    let endpoint = Endpoint::start(503);
    let broker = start_with_sink(&endpoint.url, "");
    publish_numbers(&broker, 0..7);
    broker.ctl(&["bridge", "remove", "out", "--yes"]);
    broker.wait_log(&["WARN", "bridge removed", "queued=7"]);
}

#[test]
fn a_bridge_changes_between_mqtt_and_a_sink_with_its_queue() {
    let (endpoint, remote) = (Endpoint::start(200), Broker::start());
    let mqtt = format!("mqtt://127.0.0.1:{}", remote.port());
    let broker = start_with_sink(&mqtt, "topics = ['t/# out 2']\nmode = 'paused'");
    let (mut client, mut subscriber) = (broker.v5("publisher"), remote.v5("subscriber"));
    subscriber.subscribe("t/#", 1);
    client.publish("t/n", "1", 2);
    broker.ctl(&["bridge", "set", "out", &format!("address={}?a=1,2", endpoint.url), "mode=running"]);
    assert_eq!(wait_for_empty_queue(&broker)["addresses"], json!([format!("{}?***", endpoint.url)]));
    endpoint.set_response_status(503);
    client.publish("t/n", "2", 2);
    wait_for_bridge_error(&broker, "503");
    broker.ctl(&["bridge", "set", "out", &format!("address={mqtt}")]);
    subscriber.expect_payload("2");
    broker.ctl(&["bridge", "remove", "out", "--yes"]);
    endpoint.set_response_status(200);
    broker.ctl(&["bridge", "add", "new", "--address", &endpoint.url, "--topic", "t/#", "batch_messages=5"]);
    wait_until("the new sink works", CONDITION_TIMEOUT, || {
        client.publish("t/n", "3", 1);
        endpoint.accepted_payload_numbers().starts_with(&[1, 3])
    });
}

#[test]
fn client_events_and_sys_topics_reach_a_sink() {
    let endpoint = Endpoint::start(200);
    let tables = bridge_config(&endpoint.url, "topics = ['$events/# out 1', '$SYS/broker/uptime out 1']");
    let broker =
        Broker::configured_with(&config_with_listener(&tables), &[], &["mqtt.client_events=all", "sys.interval=1s"]);
    broker.v5("sensor").disconnect();
    let on_topic = |topic: &str| -> Vec<Value> {
        endpoint
            .accepted_requests()
            .iter()
            .flat_map(Request::messages)
            .filter(|message| message["topic"] == topic)
            .collect()
    };
    wait_until("both arrive", CONDITION_TIMEOUT, || {
        on_topic("$events/client_disconnected").len() == 1 && on_topic("$SYS/broker/uptime").len() > 1
    });
    assert_eq!(on_topic("$events/client_disconnected")[0]["payload"]["reason"], "normal");
    assert_ne!(on_topic("$SYS/broker/uptime")[0]["id"], on_topic("$SYS/broker/uptime")[1]["id"]);
}

#[test]
fn https_verifies_the_certificate() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server = HttpServer::start(Some(&authority.sign("localhost", 1)));
    server.respond("/hook", 200, "");
    let tables = bridge_config(&format!("{}/hook", server.origin), "ca = '{folder}/ca'\nformat = 'raw'");
    let broker = Broker::configured(&config_with_listener(&tables), &[("ca", &other.certificate())]);
    let large = "x".repeat(900_000);
    broker.v5("publisher").publish("t/n", &large, 1);
    publish_numbers(&broker, [1]);
    wait_for_bridge_error(&broker, "TLS");
    broker.write("ca", &authority.certificate());
    wait_for_empty_queue(&broker);
    assert!(server.requests().iter().map(|request| request.body.as_str()).eq([&large, "1"]));
    assert_eq!(bridge_status(&broker)["acknowledged"], 2);
}

#[test]
fn a_self_signed_certificate_is_reported_with_the_settings_that_accept_it() {
    let server = HttpServer::start(Some(&Authority::new().self_signed()));
    let tables = bridge_config(&format!("{}/hook", server.origin), "ca = '{folder}/ca'");
    let broker = Broker::configured(&config_with_listener(&tables), &[("ca", &Authority::new().certificate())]);
    publish_numbers(&broker, [1]);
    wait_for_bridge_error(&broker, "self-signed: add it to `ca`, or set `fingerprint = ");
    assert!(server.requests().is_empty());
}
