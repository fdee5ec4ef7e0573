//! The audit log of one node.

use crate::http::{AdminClient, FULL_ACCESS_TOKEN, bearer_header};
use crate::support::command::{nightjar, run_ok};
use crate::support::{Connect, Stream, WAIT_TIMEOUT, Will, wait_until};
use crate::team::{ACCOUNT_PASSWORD, expect_success};
use serde_json::{Value, json};

#[test]
fn an_entry_names_the_account_address_target_and_result_and_survives_a_crash() {
    let mut admin = AdminClient::open(&["log.level=error", r#"admin.trusted_proxies=["127.0.0.1/32"]"#]);
    admin.add_account("alice", "operator");
    let [cookie] = admin.log_in("alice");
    let through_proxy = [cookie, "X-Forwarded-For: 203.0.113.9, 192.0.2.7".to_owned()];
    Connect::v5("historian").persistent().open(&admin.broker).disconnect();
    assert_eq!(admin.request("DELETE", "/api/v1/sessions/nobody", &through_proxy, None).status, 404);
    assert_eq!(admin.request("POST", "/api/v1/backup", &through_proxy, None).status, 403);
    expect_success(admin.request("DELETE", "/api/v1/sessions/historian", &through_proxy, None));
    admin.broker.crash();

    let expected = [
        "admin.token: add account alice: ok",
        "alice: log in: ok",
        "alice: end session nobody: failed",
        "alice: make a backup: denied",
        "alice: end session historian: ok",
    ];
    assert_eq!(admin.audit_lines(), expected);
    let last = admin.audit_entries().pop().unwrap();
    assert_eq!([&last["address"], &last["role"], &last["method"]], ["192.0.2.7", "operator", "password"]);
    let explained = admin.ctl(&["explain", "historian"]);
    assert!(explained.contains("The account alice deleted the session"), "{explained}");
    expect_success(admin.request("POST", "/api/v1/reload", &through_proxy, None));
    admin.log_in("alice");
    admin.broker.wait_log(&["admin change", "alice", "reload", "192.0.2.7"]);
    admin.broker.wait_log(&["admin login", "alice"]);
}

#[test]
fn only_a_trusted_proxy_can_name_the_address() {
    let admin = AdminClient::open(&[]);
    expect_success(admin.request(
        "POST",
        "/api/v1/reload",
        &[bearer_header(FULL_ACCESS_TOKEN), "X-Forwarded-For: 192.0.2.7".to_owned()],
        None,
    ));
    assert!(admin.audit_entries()[0]["address"].as_str().unwrap().starts_with("127.0.0.1:"));
}

#[test]
fn no_secret_reaches_the_audit_log_or_the_log() {
    let admin = AdminClient::open(&[]);
    let sink = "http://127.0.0.1:1/path-hunter2?token=hunter2";
    for (method, path, body) in [
        ("POST", "accounts", json!({"name": "alice", "role": "viewer", "password": "hunter2-hunter2"})),
        ("POST", "accounts", json!({"name": "bob", "role": "hunter2", "password": ["hunter2"]})),
        ("PATCH", "accounts/alice", json!({"password": "hunter2"})),
        ("PATCH", "accounts/alice", json!({"password": "hunter2-changed"})),
        ("PUT", "users/device", json!({"password": "hunter2"})),
        (
            "POST",
            "dynsec",
            json!({"commands": [{"command": "setClientPassword", "username": "device", "password": "hunter2"}]}),
        ),
        (
            "PUT",
            "bridges/hub",
            json!({"address": "mqtt://127.0.0.1:1", "topics": ["t out 1"], "username": "u", "password": "hunter2"}),
        ),
        ("PUT", "bridges/typo", json!({"address": "mqt://u:hunter2@127.0.0.1:1", "topics": ["t out 1"]})),
        ("PUT", "bridges/sink", json!({"address": sink, "topics": ["t out 1"], "token": "hunter2"})),
        ("PATCH", "bridges/sink", json!({"address": format!("{sink} with spaces")})),
        ("PATCH", "bridges/sink", json!({"address": sink.replace("path", "other"), "token": "hunter2-changed"})),
        ("PATCH", "bridges/sink", json!({"headers": ["X-Key: hunter2"]})),
        ("PATCH", "bridges/sink", json!({"timeout": "hunter2"})),
        ("POST", "bridges/sink/test", json!({"settings": {"token": "hunter2"}})),
        ("PUT", "alert-webhooks/chat", json!({"url": sink, "authorization": "Bearer hunter2"})),
        ("PUT", "alert-webhooks/typo", json!({"url": format!("{sink} with spaces")})),
        ("POST", "alert-webhooks/chat/test", Value::Null),
        ("POST", "publish", json!({"topic": "t", "payload": "hunter2"})),
        ("POST", "login", json!({"username": "hunter2", "password": "alice"})),
        ("POST", "login", json!({"token": "hunter2"})),
    ] {
        let before = admin.audit_entries().len();
        admin.send(method, &format!("/api/v1/{path}"), &body);
        wait_until(&format!("{method} {path} is recorded"), WAIT_TIMEOUT, || admin.audit_entries().len() > before);
    }
    let [key] = admin.add_api_key("ci", "viewer");
    admin.broker.wait_log(&["admin change", "add API key"]);
    let recorded = format!("{:#}\n{}", json!(admin.audit_entries()), admin.broker.log());
    let leaks =
        |line: &&str| ["hunter2", FULL_ACCESS_TOKEN, &key[key.len() - 16..]].iter().any(|secret| line.contains(secret));
    assert_eq!(recorded.lines().filter(leaks).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn changes_by_signal_and_over_mqtt_are_recorded() {
    let admin = AdminClient::open(&[]);
    expect_success(admin.send(
        "POST",
        "/api/v1/dynsec/init",
        &json!({"username": "root", "password": ACCOUNT_PASSWORD}),
    ));
    let mut client = Connect::v5("tool").user("root", Some(ACCOUNT_PASSWORD.as_bytes())).open(&admin.broker);
    let commands = json!({"commands": [{"command": "createClient", "username": "device", "password": "hunter2"}]});
    client.publish("$CONTROL/dynamic-security/v1", commands.to_string(), 1);
    admin.broker.reload();
    let entry = |method: &str| admin.audit_entries().into_iter().find(|entry| entry["method"] == method);
    wait_until("both are recorded", WAIT_TIMEOUT, || entry("mqtt").and(entry("system")).is_some());
    let over_mqtt = entry("mqtt").unwrap();
    assert!(over_mqtt["account"] == "root" && over_mqtt["target"].to_string().contains("device"), "{over_mqtt}");
    assert!(!over_mqtt.to_string().contains("hunter2"));
    assert_eq!(entry("system").unwrap()["action"], "reload");
}

#[test]
fn pages_contain_each_entry_once_and_targets_are_escaped() {
    let admin = AdminClient::open(&[]);
    let key = admin.add_api_key("ci", "operator");
    let viewers = ["a", "b", "c"].map(|name| admin.add_api_key(name, "viewer"));
    for number in 0..30 {
        admin.delete(&format!("/api/v1/sessions/s{number}"));
        admin.request("DELETE", &format!("/api/v1/sessions/s{number}"), &key, None);
        admin.request("DELETE", &format!("/api/v1/sessions/d{number}"), &viewers[number % 3], None);
    }
    admin.delete(&format!("/api/v1/sessions/a%0Aadmin%20login%1B%5B2J{}", "x".repeat(5_000)));
    let all = admin.list_all("/api/v1/audit?limit=1000");
    assert_eq!((all.len(), &all), (95, &admin.list_all("/api/v1/audit?limit=7")));
    assert_eq!(admin.list_all("/api/v1/audit?limit=7&account=ci").len(), 30);
    assert_eq!(admin.list_all("/api/v1/audit?search=delete+SESSION+s29").len(), 2);
    assert!(all[0]["target"].as_str().unwrap().len() < 600);
    admin.broker.wait_log(&["admin change", "xxx"]);
    for text in [admin.ctl(&["audit"]), admin.broker.log()] {
        assert!(text.contains("xxx") && !text.contains("\nadmin login") && !text.contains('\u{1b}'), "{text}");
    }
}

#[test]
fn a_change_of_a_bridge_records_the_old_values_and_reports_the_new_address() {
    let (admin, remote) = (AdminClient::open(&[]), crate::support::Broker::start());
    let old = format!("mqtt://127.0.0.1:{}", remote.port());
    expect_success(admin.send("PUT", "/api/v1/bridges/hub", &json!({"address": old, "topics": ["sensors/# out 1"]})));
    wait_until("the bridge connects", WAIT_TIMEOUT, || admin.get("/api/v1/bridges/hub").json()["state"] == "connected");
    let typos = json!({"address": "mqtt://127.0.0.1:1", "topics": ["sensor/# out 1"]});
    assert_eq!(expect_success(admin.send("PATCH", "/api/v1/bridges/hub", &typos)).json()["address"], typos["address"]);
    let detail = admin.audit_entries().pop().unwrap()["detail"].as_str().unwrap().to_owned();
    assert!(detail.contains(&old) && detail.contains(r#"topics was ["sensors/# out 1"], is now"#), "{detail}");
}

#[test]
fn repeated_denials_are_merged_and_counted() {
    let mut admin = AdminClient::open(&[]);
    let (script, other) = (admin.add_api_key("script", "viewer"), admin.add_api_key("other", "viewer"));
    for _ in 0..200 {
        admin.request("POST", "/api/v1/reload", &script, None);
    }
    admin.request("POST", "/api/v1/backup", &other, None);
    admin.broker.restart();
    let denials: Vec<_> = admin.audit_entries().into_iter().filter(|entry| entry["result"] == "denied").collect();
    let count = |entry: &Value| {
        let merged = entry["detail"].as_str()?.strip_prefix("the last of ")?;
        merged.split(' ').next()?.parse::<u64>().ok()
    };
    assert!(denials.len() < 6 && denials.iter().any(|entry| entry["account"] == "other"), "{denials:?}");
    assert_eq!(denials.iter().map(|entry| count(entry).unwrap_or(1)).sum::<u64>(), 201);
}

#[test]
fn the_use_of_an_expired_key_is_recorded_with_its_name() {
    let admin = AdminClient::open(&[]);
    let key = json!({"name": "nightly", "role": "viewer", "expires_in_seconds": 1});
    let created = expect_success(admin.send("POST", "/api/v1/api-keys", &key)).json();
    let credential = [bearer_header(created["key"].as_str().unwrap())];
    wait_until("the key expires", WAIT_TIMEOUT, || admin.http_status_for(&credential) == 401);
    assert_eq!(admin.audit_lines().last().unwrap(), "nightly: log in: denied");
}

#[test]
fn the_messages_of_the_console_are_recorded_without_their_payloads() {
    let admin = AdminClient::open(&[]);
    let [header] = admin.add_api_key("tool", "operator");
    let (stream, _) =
        Stream::tcp(admin.port).upgrade("/mqtt", &format!("{header}\r\nSec-WebSocket-Protocol: mqtt\r\n"));
    let mut console = Connect::v5("").will(Will::new("valve/will", "hunter2")).open_over(stream);
    for qos in 0..3 {
        console.publish(&format!("valve/{qos}"), "hunter2", qos);
    }
    let recorded = || admin.audit_lines().iter().filter(|line| line.starts_with("tool: publish valve/")).count();
    wait_until("the will and each message are recorded", WAIT_TIMEOUT, || recorded() == 4);
    assert!(!json!(admin.audit_entries()).to_string().contains("hunter2"));
}

#[test]
fn a_restore_is_recorded() {
    let (original, mut restored) = (AdminClient::open(&[]), AdminClient::prepare(&[]));
    let backup = original.broker.scratch().join("nightly.backup");
    original.ctl(&["backup", backup.to_str().unwrap()]);
    run_ok(nightjar().args(["store", "restore"]).arg(&backup).arg("--data").arg(restored.broker.data()));
    restored.broker.start_again();
    restored.broker.restart();
    let lines = restored.audit_lines();
    let is_restore = |line: &&String| line.contains("restore backup") && line.ends_with("nightly.backup: ok");
    assert_eq!(lines.iter().filter(is_restore).count(), 1, "{lines:?}");
}
