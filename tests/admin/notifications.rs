//! Alert notifications: the log line, the MQTT event and webhooks.

use crate::http::AdminClient;
use crate::support::broker::free_port;
use crate::support::http_server::HttpServer;
use crate::support::{Broker, Disk, missing, wait_until};
use crate::team::{SLOW_TIMEOUT, expect_success, start_three_nodes};
use serde_json::{Value, json};

fn add_webhook(admin: &AdminClient) -> HttpServer {
    let server = HttpServer::start(None);
    server.respond("/hook", 200, "");
    expect_success(admin.send(
        "PUT",
        "/api/v1/alert-webhooks/pager",
        &json!({"url": format!("{}/hook", server.origin)}),
    ));
    server
}

/// The events that the webhook has received for one kind of alert.
fn received_events(server: &HttpServer, kind: &str) -> Vec<Value> {
    let all = server.requests().into_iter().map(|request| serde_json::from_str::<Value>(&request.body).unwrap());
    all.filter(|event| event["alert"]["kind"] == kind).collect()
}

#[track_caller]
fn wait_for_event(server: &HttpServer, kind: &str, state: &str) {
    let has_arrived = || received_events(server, kind).iter().any(|event| event["state"] == state);
    wait_until(&format!("the webhook learns that {kind} {state}"), SLOW_TIMEOUT, has_arrived);
}

fn received_alert_states(server: &HttpServer, kind: &str) -> Vec<Value> {
    received_events(server, kind).iter().map(|event| event["state"].clone()).collect()
}

#[test]
fn a_cluster_reports_an_alert_once_although_the_sending_node_fails() {
    let [mut first, second, third] = start_three_nodes(&[]);
    let server = add_webhook(&second);
    let mut subscriber = third.broker.v5("subscriber");
    subscriber.subscribe("$SYS/broker/alerts/bridge_down", 1);
    let mut remote = Broker::prepare(&[]);
    let bridge = json!({"address": format!("mqtt://127.0.0.1:{}", remote.port()), "topics": ["up/# out 1"]});
    expect_success(second.send("PUT", "/api/v1/bridges/hub", &bridge));
    wait_for_event(&server, "bridge_down", "began");
    let published: Value = serde_json::from_str(&subscriber.expect_publish().text()).unwrap();
    assert_eq!(published, received_events(&server, "bridge_down")[0]);

    // At their next alert check, the other nodes read and save the state of the node that sends notifications.
    for node in [&second, &third] {
        let saved = || std::fs::read_to_string(node.broker.data().join("alert-notices.json")).unwrap_or_default();
        wait_until("the others know", SLOW_TIMEOUT, || saved().contains("bridge_down") && !saved().contains("pager"));
    }
    first.broker.kill();
    remote.start_again();
    wait_for_event(&server, "bridge_down", "cleared");
    assert_eq!(received_alert_states(&server, "bridge_down"), ["began", "cleared"]);
    let count = |message| {
        let logs = [&first, &second, &third].map(|node| node.broker.log()).concat();
        logs.lines().filter(|line| line.contains(message) && line.contains("bridge_down")).count()
    };
    wait_until("the log is written", SLOW_TIMEOUT, || count("alert cleared") > 0);
    assert_eq!(["alert began", "alert cleared"].map(count), [1, 1]);
}

#[test]
fn a_node_without_a_quorum_reports_it() {
    let [mut first, mut second, third] = start_three_nodes(&[]);
    let server = add_webhook(&first);
    first.broker.kill();
    second.broker.kill();
    wait_for_event(&server, "not_acknowledging", "began");
    assert_eq!(received_events(&server, "not_acknowledging")[0]["sender"], "n2");
    third.broker.wait_log(&["alert began", "not_acknowledging"]);
}

#[test]
fn a_full_disk_is_reported_and_operators_can_still_log_in() {
    let mut admin = AdminClient::prepare(&[]);
    let disk = Disk::tmpfs(&admin.broker.data(), 100).unwrap_or_else(|why| missing(&why));
    admin.broker.start_again();
    let server = add_webhook(&admin);
    admin.add_account("alice", "operator");
    disk.fill();
    let is_reported = || server.requests().iter().any(|request| request.body.contains(r#""kind":"disk"#));
    wait_until("the webhook learns of the full disk", SLOW_TIMEOUT, is_reported);
    assert_eq!(admin.http_status_for(&admin.log_in("alice")), 200);
    admin.broker.kill();
}

#[test]
fn a_failed_notification_is_retried_after_a_crash() {
    let address = format!("bridges.hub.address=mqtt://127.0.0.1:{}", free_port());
    let mut admin = AdminClient::open(&["log.level=error", &address, r#"bridges.hub.topics=["up/# out 1"]"#]);
    let server = add_webhook(&admin);
    server.respond("/hook", 500, "");
    let file = admin.broker.data().join("alert-notices.json");
    wait_until("the notice is saved", SLOW_TIMEOUT, || file.exists());
    assert_eq!(admin.get("/api/v1/alert-webhooks").json()["items"][0]["last_error"], "status 500");
    admin.broker.wait_log(&["alert began"]);
    admin.broker.kill();
    server.respond("/hook", 200, "");
    let failed = received_events(&server, "bridge_down").len();
    admin.broker.start_again();
    wait_until("the request is repeated", SLOW_TIMEOUT, || received_events(&server, "bridge_down").len() > failed);
    let all = received_events(&server, "bridge_down");
    assert!(all.iter().all(|event| event["id"] == all[0]["id"]), "{all:?}");
    assert_eq!(admin.broker.log().matches("alert began").count(), 1);
}

#[test]
fn one_command_sets_and_tests_a_webhook() {
    let (admin, server) = (AdminClient::open(&[]), HttpServer::start(None));
    server.respond("/secret", 200, "");
    let url = format!("{}/secret", server.origin);
    for format in ["slack", "ntfy"] {
        admin.ctl(&["alerts", "webhook", "set", format, &url, "--format", format]);
    }
    let [slack, ntfy] = &server.requests()[..] else { panic!("{:?}", server.requests()) };
    assert!(serde_json::from_str::<Value>(&slack.body).unwrap()["text"].to_string().contains("test"));
    assert!(ntfy.head.to_lowercase().contains("title: nightjar") && ntfy.body.contains("test"), "{ntfy:?}");
    let listed = admin.ctl(&["alerts", "webhook", "list"]);
    assert!(listed.contains("ntfy") && !listed.contains("secret"), "{listed}");
    let typo = admin.broker.ctl_command(&["alerts", "webhook", "set", "typo", &server.origin]).output().unwrap();
    assert!(!typo.status.success() && String::from_utf8_lossy(&typo.stderr).contains("404"), "{typo:?}");

    let plain = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", plain.local_addr().unwrap());
    // The thread returns its socket, which keeps the connection open.
    let _server = std::thread::spawn(move || {
        let (mut socket, _) = plain.accept().unwrap();
        std::io::Write::write_all(&mut socket, b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        socket
    });
    let refusal = admin.broker.ctl_text(&["alerts", "webhook", "set", "plain", &url]);
    assert!(refusal.contains("does not speak TLS"), "{refusal}");
}
