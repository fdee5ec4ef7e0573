//! Shows and changes bridges through the admin API, with another broker as the remote.

use crate::http::{AdminClient, FULL_ACCESS_TOKEN, READ_ONLY_TOKEN, bearer_header};
use crate::support::command::stdout_and_stderr;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
const CANARY_SECRET: &str = "canary-7391";

/// Settings of a bridge to `hub`.
fn bridge_settings(hub: &Broker) -> Value {
    json!({
        "address": format!("mqtt://127.0.0.1:{}", hub.port()),
        "topics": ["up/# out 1 \"\" plant/", "down/# in 1"],
        "username": "u",
        "password": CANARY_SECRET,
        "retry_base": "100ms",
        "retry_cap": "200ms",
    })
}

/// A config file with a bridge to `hub`.
fn config_with_bridge(hub: &Broker) -> String {
    format!(
        "{LISTENER_CONFIG}[bridges.hub]\naddress = \"mqtt://127.0.0.1:{}\"\ntopics = [\"up/# out 1\"]\nkeep_alive = \"30s\"\n\
         retry_base = \"100ms\"\nretry_cap = \"200ms\"\n",
        hub.port()
    )
}

fn overrides_file_path(admin: &AdminClient) -> PathBuf {
    admin.broker.data().join("bridges.toml")
}

fn overrides_text(admin: &AdminClient) -> String {
    fs::read_to_string(overrides_file_path(admin)).unwrap_or_default()
}

#[track_caller]
fn wait_for_bridge_state(admin: &AdminClient, name: &str, state: &str) -> Value {
    let mut seen = Value::Null;
    wait_until(&format!("{name} is {state}"), WAIT_TIMEOUT, || {
        seen = admin.get(&format!("/api/v1/bridges/{name}")).json();
        seen["state"] == state
    });
    seen
}

#[test]
fn a_bridge_is_added_listed_paused_and_removed() {
    let hub = Broker::start();
    let mut admin = AdminClient::open(&[]);
    let mut remote_client = hub.v5("far");
    remote_client.subscribe("plant/#", 1);
    assert_eq!(admin.get("/api/v1/bridges").json(), json!([]));
    let added = admin.send("PUT", "/api/v1/bridges/hub", &bridge_settings(&hub));
    assert_eq!(added.status, 200, "{}", added.text());
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &bridge_settings(&hub)).status, 409);
    assert_eq!(fs::metadata(overrides_file_path(&admin)).unwrap().permissions().mode() & 0o777, 0o600);
    let shown = wait_for_bridge_state(&admin, "hub", "connected");
    assert!(shown["speaks"].as_str().unwrap().contains('5'), "{shown}");
    admin.broker.v5("near").publish("up/1", "hello", 1);
    assert_eq!(remote_client.expect_payload("hello").topic, "plant/up/1");
    wait_until("the message is acknowledged", WAIT_TIMEOUT, || {
        admin.get("/api/v1/bridges/hub").json()["acknowledged"] == 1
    });
    let shown = admin.get("/api/v1/bridges/hub").json();
    let rule = &shown["rules"][0];
    assert_eq!((&rule["sent"]["messages"], &rule["sent"]["bytes"]), (&json!(1), &json!(5)), "{shown}");
    assert_eq!((&shown["mode"], &shown["connects"]), (&json!("running"), &json!(1)), "{shown}");
    for path in ["/api/v1/bridges", "/api/v1/config", "/metrics"] {
        assert!(!admin.get(path).text().contains(CANARY_SECRET), "{path}");
    }

    assert_eq!(admin.send("POST", "/api/v1/bridges/hub/pause", &json!({})).json()["mode"], "paused");
    wait_for_bridge_state(&admin, "hub", "paused");
    admin.broker.v5("near").publish("up/2", "later", 1);
    admin.broker.restart();
    let shown = wait_for_bridge_state(&admin, "hub", "paused");
    assert_eq!(shown["queue"]["messages"], 1, "{shown}");
    assert!(shown["queue"]["bytes"].as_u64().unwrap() > 0, "{shown}");
    admin.send("POST", "/api/v1/bridges/hub/resume", &json!({}));
    remote_client.expect_payload("later");
    admin.send("POST", "/api/v1/bridges/hub/drain", &json!({}));
    wait_for_bridge_state(&admin, "hub", "drained");

    assert_eq!(admin.delete("/api/v1/bridges/hub").status, 204);
    assert_eq!(admin.get("/api/v1/bridges/hub").status, 404);
    assert!(!overrides_text(&admin).contains("hub]"), "{}", overrides_text(&admin));
}

#[test]
fn a_bridge_of_the_config_file_is_changed_and_reset() {
    let hub = Broker::start();
    let mut admin = AdminClient::start_with_config(&config_with_bridge(&hub));
    wait_for_bridge_state(&admin, "hub", "connected");
    let set = |body: Value| admin.send("PATCH", "/api/v1/bridges/hub", &body);
    let changed = set(json!({"keep_alive": "20s", "clean_start": true, "max_inflight": 5})).json();
    assert_eq!(changed["changed"], json!(["clean_start", "keep_alive", "max_inflight"]), "{changed}");
    let effective = admin.get("/api/v1/config").json()["toml"].as_str().unwrap().to_owned();
    let line = effective.lines().find(|line| line.starts_with("keep_alive = \"20s\"")).unwrap();
    assert!(line.contains("bridges.toml:"), "{line}");
    let one = admin.delete("/api/v1/bridges/hub/settings/clean_start").json();
    assert_eq!(one["changed"], json!(["keep_alive", "max_inflight"]), "{one}");
    assert_eq!(set(json!({"max_inflight": null})).json()["changed"], json!(["keep_alive"]));
    assert!(admin.broker.reload().contains("reloaded"));
    admin.broker.restart();
    let shown = wait_for_bridge_state(&admin, "hub", "connected");
    assert_eq!(shown["changed"], json!(["keep_alive"]));
    assert_eq!(admin.delete("/api/v1/bridges/hub/settings").json()["changed"], json!([]));

    assert_eq!(admin.delete("/api/v1/bridges/hub").status, 204);
    admin.broker.reload();
    assert_eq!(admin.get("/api/v1/bridges/hub").status, 404, "a reload finds the same");
    admin.broker.restart();
    assert_eq!(admin.get("/api/v1/bridges").json(), json!([]), "and so does a start");
    let again = admin.send("PUT", "/api/v1/bridges/hub", &bridge_settings(&hub));
    assert!(again.status == 409 && again.text().contains("reset"), "{}", again.text());
    assert_eq!(admin.delete("/api/v1/bridges/hub/settings").status, 200);
    wait_for_bridge_state(&admin, "hub", "connected");
}

#[test]
fn an_invalid_change_has_no_effect() {
    let hub = Broker::start();
    let admin = AdminClient::start_with_config(&config_with_bridge(&hub));
    assert_eq!(admin.send("PATCH", "/api/v1/bridges/hub", &json!({"keep_alive": "20s"})).status, 200);
    let before = overrides_text(&admin);
    for (method, path, body, ctl_output) in [
        ("PATCH", "hub", json!({"mode": "asleep"}), "bridges.hub.mode: expected one of"),
        ("PATCH", "hub", json!({"mod": "paused"}), "did you mean bridges.hub.mode?"),
        ("PATCH", "hub", json!({"removed": true}), "no such setting"),
        ("PATCH", "hub", json!({"topics": ["a sideways"]}), "bridges.hub.topics"),
        ("PATCH", "hub", json!({"password": CANARY_SECRET}), "requires a user name"),
        ("PATCH", "hub", json!({"password_file": "/none", "username": "u"}), "/none"),
        ("PUT", "new", json!({"topics": ["a"]}), "bridges.new.address: missing"),
        ("PUT", "NEW", bridge_settings(&hub), "lower-case letters"),
        ("DELETE", "hub/settings/keepalive", json!({}), "did you mean bridges.hub.keep_alive?"),
    ] {
        let response = admin.send(method, &format!("/api/v1/bridges/{path}"), &body);
        assert_eq!(response.status, 422, "{method} {path} {body}: {}", response.text());
        let mistakes = response.json()["mistakes"].to_string().replace("\\\"", "\"");
        assert!(
            mistakes.contains(ctl_output) && !mistakes.contains(CANARY_SECRET),
            "{method} {path} {body}: {mistakes}"
        );
        assert_eq!(overrides_text(&admin), before);
    }
    for (method, path) in [("PATCH", "none"), ("POST", "none/pause"), ("DELETE", "none"), ("DELETE", "none/settings")] {
        assert_eq!(admin.send(method, &format!("/api/v1/bridges/{path}"), &json!({})).status, 404, "{method} {path}");
    }
    assert_eq!(admin.send("PATCH", "/api/v1/bridges/hub", &json!([])).status, 422);
    assert_eq!(admin.get("/api/v1/bridges/hub").json()["changed"], json!(["keep_alive"]));
    // A mistake in the config file that was not reloaded yet is reported too, since the whole configuration is checked.
    admin.broker.configure(&format!("{}\n[store]\nshard = 1\n", config_with_bridge(&hub)));
    let response = admin.send("POST", "/api/v1/bridges/hub/pause", &json!({}));
    assert!(response.status == 422 && response.text().contains("store.shard"), "{}", response.text());
}

#[test]
fn settings_of_the_command_line_cannot_be_overridden() {
    let admin = AdminClient::open(&[
        "bridges.hub.address=mqtt://127.0.0.1:1",
        "bridges.hub.topics=a",
        "bridges.hub.mode=paused",
    ]);
    let response = admin.send("POST", "/api/v1/bridges/hub/resume", &json!({}));
    assert!(response.status == 422 && response.text().contains("--set: bridges.hub.mode"), "{}", response.text());
    assert_eq!(admin.send("PATCH", "/api/v1/bridges/hub", &json!({"keep_alive": "9s"})).status, 200);
    assert_eq!(admin.delete("/api/v1/bridges/hub").status, 204);
    assert_eq!(admin.get("/api/v1/bridges").json(), json!([]));
}

#[test]
fn a_read_token_can_only_read_and_map() {
    let hub = Broker::start();
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &bridge_settings(&hub)).status, 200);
    let read =
        |method: &str, path: &str| admin.request(method, path, &[bearer_header(READ_ONLY_TOKEN)], Some(&json!({})));
    for path in ["/api/v1/bridges", "/api/v1/bridges/hub", "/api/v1/bridges/hub/map?topic=up/x"] {
        assert_eq!(read("GET", path).status, 200, "{path}");
    }
    for (method, path) in [
        ("PUT", "/api/v1/bridges/new"),
        ("PATCH", "/api/v1/bridges/hub"),
        ("DELETE", "/api/v1/bridges/hub"),
        ("DELETE", "/api/v1/bridges/hub/settings"),
        ("DELETE", "/api/v1/bridges/hub/settings/mode"),
        ("POST", "/api/v1/bridges/hub/test"),
        ("POST", "/api/v1/bridges/hub/pause"),
        ("POST", "/api/v1/bridges/hub/resume"),
        ("POST", "/api/v1/bridges/hub/drain"),
    ] {
        assert_eq!(read(method, path).status, 403, "{method} {path}");
    }
    let map = |topic: &str| admin.get(&format!("/api/v1/bridges/hub/map?topic={topic}")).json();
    let up = map("up/1");
    assert_eq!((&up["out"]["topic"], &up["out"]["rule"]), (&json!("plant/up/1"), &json!(1)), "{up}");
    assert_eq!(up["in"], Value::Null);
    let down = map("down/1");
    assert_eq!((&down["in"]["topic"], &down["in"]["rule"], &down["out"]), (&json!("down/1"), &json!(2), &Value::Null));
    assert_eq!(admin.get("/api/v1/bridges/hub/map?topic=up/%23").status, 422);
    assert_eq!(admin.get("/api/v1/bridges/none/map?topic=a").status, 404);
}

#[test]
fn concurrent_changes_are_all_applied() {
    let admin = AdminClient::open(&[]);
    let unreachable_bridge = json!({"address": "mqtt://127.0.0.1:1", "topics": ["a out 1"]});
    std::thread::scope(|scope| {
        for number in 0..8 {
            let (admin, unreachable_bridge) = (&admin, &unreachable_bridge);
            scope.spawn(move || {
                let path = format!("/api/v1/bridges/b{number}");
                assert_eq!(admin.send("PUT", &path, unreachable_bridge).status, 200);
                for inflight in 1..5 {
                    assert_eq!(admin.send("PATCH", &path, &json!({"max_inflight": inflight})).status, 200);
                }
            });
        }
    });
    assert_eq!(admin.get("/api/v1/bridges").json().as_array().unwrap().len(), 8);
    assert_eq!(overrides_text(&admin).matches("max_inflight = 4").count(), 8, "{}", overrides_text(&admin));
}

#[test]
fn a_kill_during_changes_leaves_a_valid_file() {
    let mut admin = AdminClient::open(&[]);
    let unreachable_bridge = json!({"address": "mqtt://127.0.0.1:1", "topics": ["a out 1"], "mode": "paused"});
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &unreachable_bridge).status, 200);
    for round in 0..5_u64 {
        let port = admin.port;
        let changing = std::thread::spawn(move || {
            let mut done = 0;
            // Keep changing the bridge until the broker is killed.
            for number in 1..100_000_u64 {
                let body =
                    json!({"max_inflight": number % 60_000 + 1, "client_id": "x".repeat(number as usize % 2_000 + 1)});
                if patch_bridge(port, &body).is_none() {
                    break;
                }
                done = number;
            }
            done
        });
        let before = overrides_text(&admin);
        wait_until("some changes are made", WAIT_TIMEOUT, || {
            overrides_text(&admin) != before && overrides_text(&admin).len() as u64 % 7 == round
        });
        admin.broker.kill();
        let done = changing.join().unwrap();
        admin.broker.start_again();
        wait_for_bridge_state(&admin, "hub", "paused");
        let kept = overrides_text(&admin);
        let line = kept.lines().find_map(|line| line.strip_prefix("max_inflight = ")).unwrap().parse::<u64>().unwrap();
        assert!(line > done, "what was answered is kept: {line} {done}");
    }
}

/// Changes the bridge `hub`. Returns `None` if the admin API is closed.
fn patch_bridge(port: u16, body: &Value) -> Option<()> {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
    let body = body.to_string();
    let head =
        format!("PATCH /api/v1/bridges/hub HTTP/1.1\r\nHost: localhost\r\n{}\r\n", bearer_header(FULL_ACCESS_TOKEN));
    let rest = format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
    stream.write_all(format!("{head}{rest}{body}").as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.starts_with("HTTP/1.1 200").then_some(())
}

#[test]
fn bridge_changes_are_not_persisted_with_an_in_memory_store() {
    let mut admin = AdminClient::open(&["store.durability=memory"]);
    let unreachable_bridge = json!({"address": "mqtt://127.0.0.1:1", "topics": ["a out 1"]});
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &unreachable_bridge).status, 200);
    admin.broker.reload();
    assert_eq!(admin.get("/api/v1/bridges/hub").status, 200);
    assert!(!overrides_file_path(&admin).exists());
    admin.broker.restart();
    assert_eq!(admin.get("/api/v1/bridges").json(), json!([]));
}

#[test]
fn readiness_does_not_depend_on_bridges() {
    let admin = AdminClient::open(&["bridges.hub.address=mqtt://127.0.0.1:1", "bridges.hub.topics=a"]);
    wait_until("the bridge fails to connect", WAIT_TIMEOUT, || {
        admin.get("/api/v1/bridges/hub").json()["failures"].as_u64() > Some(0)
    });
    assert_eq!(admin.get("/readyz").status, 200);
}

#[test]
fn the_metrics_count_the_messages_of_a_bridge() {
    let hub = Broker::start();
    let admin = AdminClient::open(&[]);
    admin.send("PUT", "/api/v1/bridges/hub", &bridge_settings(&hub));
    wait_for_bridge_state(&admin, "hub", "connected");
    let mut local_client = admin.broker.v5("near");
    local_client.subscribe("down/#", 1);
    local_client.publish("up/1", "12345", 1);
    hub.v5("far").publish("down/1", "123", 1);
    local_client.expect_payload("123");
    let has = |lines: &[&str]| {
        let page = admin.get("/metrics").text();
        let plain: Vec<&str> = page.lines().map(|line| line.trim_suffix(".0")).collect();
        lines.iter().all(|line| plain.contains(line))
    };
    wait_until("all is counted", WAIT_TIMEOUT, || {
        has(&[
            "nightjar_bridge_connected{bridge=\"hub\"} 1",
            "nightjar_bridge_state{bridge=\"hub\",state=\"connected\"} 1",
            "nightjar_bridge_state{bridge=\"hub\",state=\"paused\"} 0",
            "nightjar_bridge_messages_total{bridge=\"hub\",rule=\"1\",direction=\"out\"} 1",
            "nightjar_bridge_payload_bytes_total{bridge=\"hub\",rule=\"1\",direction=\"out\"} 5",
            "nightjar_bridge_messages_total{bridge=\"hub\",rule=\"2\",direction=\"in\"} 1",
            "nightjar_bridge_acknowledged_total{bridge=\"hub\"} 1",
            "nightjar_bridge_connects_total{bridge=\"hub\"} 1",
            "nightjar_bridge_queue_messages{bridge=\"hub\"} 0",
        ])
    });
    admin.send("POST", "/api/v1/bridges/hub/pause", &json!({}));
    wait_until("the bridge is paused", WAIT_TIMEOUT, || {
        has(&[
            "nightjar_bridge_connected{bridge=\"hub\"} 0",
            "nightjar_bridge_state{bridge=\"hub\",state=\"paused\"} 1",
        ])
    });
    local_client.publish("up/2", "waits", 1);
    assert!(has(&["nightjar_bridge_queue_messages{bridge=\"hub\"} 1"]));
}

/// Runs `nightjar ctl bridge`. Returns its exit code and output.
fn run_ctl_bridge(admin: &AdminClient, arguments: &[&str]) -> (i32, String) {
    assert_eq!(admin.get("/livez").status, 200);
    let output = admin.broker.ctl_output(&[&["bridge"], arguments].concat());
    (output.status.code().unwrap_or(-1), stdout_and_stderr(&output))
}

#[test]
fn bridges_are_managed_by_ctl() {
    let hub = Broker::start();
    let admin = AdminClient::open(&[]);
    let ctl_output = |arguments: &[&str]| {
        let (code, ctl_text) = run_ctl_bridge(&admin, arguments);
        assert_eq!(code, 0, "{arguments:?}: {ctl_text}");
        ctl_text
    };
    let address = format!("mqtt://127.0.0.1:{}", hub.port());
    let add = ["add", "hub", "--address", &address, "--topic", "up/# out 1 \"\" plant/", "--topic", "down/# in 1"];
    ctl_output(&[&add[..], &["retry_base=100ms", "lazy_threshold=7", "username=u", "password=12345"]].concat());
    wait_for_bridge_state(&admin, "hub", "connected");
    let list = ctl_output(&["list"]);
    assert!(list.starts_with("NAME ") && list.contains("connected"), "{list}");
    let items: Value = serde_json::from_str(&ctl_output(&["list", "--json"])).unwrap();
    assert_eq!(items[0]["name"], "hub");
    assert!(ctl_output(&["show", "hub"]).contains("rules.2.line"));
    ctl_output(&["set", "hub", "keep_alive=20s", "clean_start=true", "topics=[\"up/# out 1\", \"\\\"a,b\\\" out\"]"]);
    assert_eq!(admin.get("/api/v1/bridges/hub").json()["rules"].as_array().unwrap().len(), 2);
    assert!(ctl_output(&["map", "hub", "up/1"]).starts_with("out  remote topic: up/1, by rule 1: "));
    assert!(ctl_output(&["map", "hub", "other"]).starts_with("out  no rule"));
    ctl_output(&["reset", "hub", "keep_alive", "clean_start"]);
    assert!(!overrides_text(&admin).contains("keep_alive"), "{}", overrides_text(&admin));
    assert!(
        overrides_text(&admin).contains("lazy_threshold = 7")
            && overrides_text(&admin).contains("password = \"12345\""),
        "{}",
        overrides_text(&admin)
    );
    ctl_output(&["pause", "hub"]);
    wait_for_bridge_state(&admin, "hub", "paused");
    admin.broker.v5("near").publish("up/1", "waits", 1);
    let (code, ctl_text) = run_ctl_bridge(&admin, &["remove", "hub"]);
    assert!(code == 1 && ctl_text.contains("messages: 1") && ctl_text.contains("--yes"), "{ctl_text}");
    ctl_output(&["resume", "hub"]);
    wait_for_bridge_state(&admin, "hub", "connected");
    ctl_output(&["pause", "hub"]);
    wait_for_bridge_state(&admin, "hub", "paused");
    Connect::v5("near").open(&admin.broker).publish("up/1", "waits", 1);
    assert!(ctl_output(&["remove", "hub", "--yes"]).contains("kept as dead letters (messages: 1)"));
    for (arguments, code, part) in [
        (&["show", "hub"][..], 5, "no such bridge"),
        (&["remove", "hub"], 5, "no such bridge"),
        (&["reset", "hub"], 5, "no such bridge"),
        (&["add", "x", "--address", "ftp://a", "--topic", "a"], 1, "bridges.x.address"),
        (&["add", "x", "--address", "mqtt://127.0.0.1:1", "--topic", "a nowhere"], 1, "\nbridges.x.topics: "),
        (&["add", "x", "--topic", "a"], 2, "--address"),
        (&["set", "x", "keep_alive"], 2, "KEY=VALUE"),
        (&["frobnicate"], 2, "frobnicate"),
    ] {
        let (got, ctl_text) = run_ctl_bridge(&admin, arguments);
        assert!(got == code && ctl_text.contains(part), "{arguments:?}: {got} {ctl_text}");
    }
}
