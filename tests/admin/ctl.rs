//! `nightjar ctl`, `health`, trace and explain, as an operator uses them.

use crate::http::AdminClient;
use crate::support::command::{nightjar, run_with_code, stdout_and_stderr};
use crate::support::{Connect, Publish, secs, wait_until};
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Output, Stdio};

fn nightjar_command(admin: &AdminClient, arguments: &[&str]) -> Command {
    // The admin API opens a moment after the listeners.
    assert_eq!(admin.get("/livez").status, 200);
    let mut command = nightjar();
    command.args(arguments).arg("--data").arg(admin.broker.data());
    command
}

fn run_nightjar(admin: &AdminClient, arguments: &[&str]) -> Output {
    nightjar_command(admin, arguments).output().unwrap()
}

fn ctl_output(admin: &AdminClient, arguments: &[&str]) -> String {
    stdout_and_stderr(&run_with_code(&mut nightjar_command(admin, arguments), 0))
}

#[test]
fn exit_codes_show_the_result() {
    let admin = AdminClient::open(&[]);
    for (arguments, code) in [
        (&["ctl", "status"][..], 0),
        (&["health"], 0),
        (&["health", "--live"], 0),
        (&["ctl", "clients", "show", "nobody"], 5),
        (&["ctl", "sessions", "delete", "nobody"], 5),
        (&["ctl", "explain", "nobody", "a"], 5),
        (&["ctl", "explain", "nobody", "a/#"], 1),
        (&["ctl", "clients", "nothing"], 2),
        (&["ctl", "--url", "http://127.0.0.1:1", "status"], 7),
        (&["ctl", "--url", "https://127.0.0.1:1", "status"], 7),
        (&["ctl", "--url", "ftp://127.0.0.1:1", "status"], 2),
    ] {
        let output = run_nightjar(&admin, arguments);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", stdout_and_stderr(&output));
    }
    let output = nightjar()
        .args(["ctl", "--url", &format!("http://127.0.0.1:{}", admin.port), "status"])
        .env_remove("NIGHTJAR_ADMIN_TOKEN")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(6), "{}", stdout_and_stderr(&output));
}

#[test]
fn ctl_alerts_shows_the_alerts() {
    let admin = AdminClient::open(&["store.durability=interval"]);
    wait_until("the alert is shown", secs(10), || ctl_output(&admin, &["ctl", "alerts"]).contains("ctl config"));
    let json: serde_json::Value = serde_json::from_str(&ctl_output(&admin, &["ctl", "alert", "--json"])).unwrap();
    assert!(json["alerts"].as_array().unwrap().iter().any(|alert| alert["kind"] == "acknowledged_early"), "{json}");
}

#[test]
fn ctl_publish_fails_if_its_message_is_refused() {
    let admin = AdminClient::open(&["limits.retained_messages=1"]);
    assert_eq!(ctl_output(&admin, &["ctl", "publish", "a", "hi", "--qos", "1"]), "no matching subscribers\n");
    ctl_output(&admin, &["ctl", "publish", "a", "hi", "--qos", "1", "--retain"]);
    let output = run_nightjar(&admin, &["ctl", "publish", "b", "hi", "--qos", "1", "--retain"]);
    assert_eq!(output.status.code(), Some(6), "{}", stdout_and_stderr(&output));
    assert!(stdout_and_stderr(&output).contains("quota exceeded"), "{}", stdout_and_stderr(&output));
}

#[test]
fn ctl_shows_and_changes_clients_and_sessions() {
    let admin = AdminClient::open(&[]);
    let mut client = Connect::v5("gateway \u{1b}[31m").clean(false).expiry(300).open(&admin.broker);
    client.subscribe("a/#", 1);
    let list = ctl_output(&admin, &["ctl", "clients", "list"]);
    assert!(list.contains("gateway") && !list.contains('\u{1b}'), "{list}");
    assert!(ctl_output(&admin, &["ctl", "subscriptions", "list", "--topic", "a/b"]).contains("a/#"));
    assert!(ctl_output(&admin, &["ctl", "publish", "a/b", "hi", "--qos", "1", "--retain"]).contains("success"));
    assert!(ctl_output(&admin, &["ctl", "retained", "show", "a/b"]).contains("hi"));
    let json = ctl_output(&admin, &["ctl", "retained", "list", "--json"]);
    let items: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(items[0]["topic"], "a/b", "{json}");
    ctl_output(&admin, &["ctl", "retained", "delete", "a/b"]);
    assert!(ctl_output(&admin, &["ctl", "acl", "test", "-", "c", "publish", "x"]).starts_with("allowed"));
    assert_eq!(ctl_output(&admin, &["ctl", "log", "set", "debug"]).trim(), "debug");
    assert!(ctl_output(&admin, &["ctl", "config"]).contains("[store]"));
    assert!(ctl_output(&admin, &["ctl", "reload"]).contains("reloaded"));
    ctl_output(&admin, &["ctl", "clients", "kick", "gateway \u{1b}[31m"]);
    client.expect_closed();
    ctl_output(&admin, &["ctl", "sessions", "delete", "gateway \u{1b}[31m"]);
    assert_eq!(run_nightjar(&admin, &["ctl", "sessions", "show", "gateway \u{1b}[31m"]).status.code(), Some(5));
}

#[test]
fn explain_prints_the_verdict_first() {
    let admin = AdminClient::open(&["session.queue_messages=1", "session.queue_overflow=drop_newest"]);
    let first_line = |name| ctl_output(&admin, &["ctl", "explain", name]).lines().next().unwrap().to_owned();
    crate::headline::create_offline_session(&admin, "archive", "readings", 1);
    let mut sensor = admin.broker.v5("sensor");
    sensor.publish("readings", "1", 1);
    assert_eq!(first_line("sensor"), "client sensor, connected: No problem found.");
    for (name, start) in [
        ("archive", "client archive, not connected: The queue is full with 1 message"),
        ("readings", "topic readings: archive is subscribed, but 1 message is queued"),
    ] {
        assert!(first_line(name).starts_with(start), "{}", first_line(name));
    }
}

#[test]
fn long_names_neither_hide_clients_nor_fill_the_terminal() {
    let admin = AdminClient::open(&["mqtt.retain_available=false"]);
    let name = |number: usize| format!("{number}\u{202e}{}", "x".repeat(60_000));
    let _clients: Vec<_> = (0..75).map(|number| admin.broker.v5(&name(number))).collect();
    assert_eq!(ctl_output(&admin, &["ctl", "clients", "list"]).lines().count(), 76);
    for _ in 0..3 {
        let mut client = admin.broker.v5(&name(99));
        client.send_publish(Publish::new("t", "x").retain());
        client.expect_closed();
    }
    let mut status = String::new();
    wait_until("the status reports the problem", secs(10), || {
        status = ctl_output(&admin, &["ctl", "status"]);
        status.contains("was disconnected 3 times")
    });
    assert!(status.len() < 1_000 && !status.contains('\u{202e}'), "{status}");
    let alerts = admin.get("/api/v1/alerts").json();
    let reported = ctl_output(&admin, &["ctl", "explain", alerts["alerts"][0]["subject"].as_str().unwrap()]);
    assert!(reported.contains("to publish on t: retained messages are disabled"), "{reported}");
}

#[test]
fn explain_names_the_reason() {
    let settings = ["session.queue_qos0=false", "session.queue_messages=2", "session.queue_overflow=refuse"];
    let admin = AdminClient::open(&settings);
    let mut client = Connect::v5("sleeper").clean(false).expiry(300).open(&admin.broker);
    client.subscribe("zero", 0);
    client.subscribe("one/#", 1);
    assert!(ctl_output(&admin, &["ctl", "explain", "sleeper", "one/x"]).starts_with("yes"));
    let none = ctl_output(&admin, &["ctl", "explain", "sleeper", "two"]);
    assert!(none.starts_with("no: subscription"), "{none}");
    client.disconnect();
    wait_until("the client is offline", secs(10), || admin.get("/api/v1/status").json()["clients"]["connected"] == 0);
    assert!(ctl_output(&admin, &["ctl", "explain", "sleeper", "one/x"]).starts_with("yes"));
    let offline = ctl_output(&admin, &["ctl", "explain", "sleeper", "zero"]);
    assert!(offline.starts_with("no: queue") && offline.contains("QoS 0"), "{offline}");
    let mut publisher = admin.broker.v5("publisher");
    assert_eq!([1, 2, 3].map(|_| publisher.publish("one/x", "fills it", 1)), [0, 0, 0x97]);
    let full = ctl_output(&admin, &["ctl", "explain", "sleeper", "one/x"]);
    assert!(full.starts_with("no: queue") && full.contains("publishers are refused"), "{full}");
}

#[test]
fn trace_streams_live_events_without_payloads() {
    let admin = AdminClient::open(&[]);
    let mut subscriber = admin.broker.v5("watched");
    subscriber.subscribe("t/#", 1);
    let mut trace = nightjar_command(&admin, &["ctl", "trace", "--topic", "t/#", "--for", "60s", "--json"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(trace.stdout.take().unwrap()).lines();
    let mut publisher = admin.broker.v5("publisher");
    // Events are only sent while somebody traces, so messages are published until one is shown.
    let publishing = std::thread::spawn(move || {
        for _ in 0..600 {
            publisher.publish("t/x", "seen", 1);
            std::thread::sleep(crate::support::ms(50));
        }
    });
    let mut seen = Vec::new();
    while !(seen.contains(&"routed".to_owned()) && seen.contains(&"sent".to_owned())) {
        let line = lines.next().unwrap().unwrap();
        let Ok(event) = serde_json::from_str::<serde_json::Value>(&line) else { continue };
        assert_eq!(event["topic"], "t/x", "{line}");
        assert!(!line.contains("seen"), "never a payload: {line}");
        seen.push(event["event"].as_str().unwrap().to_owned());
    }
    trace.kill().unwrap();
    trace.wait().unwrap();
    drop(publishing);
}

#[test]
fn ctl_works_after_config_file_edits_and_shows_the_effective_settings() {
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
    let admin = AdminClient::start_with_config(config);
    let file = admin.broker.config_path().display().to_string();
    for more in ["[mqtt]\nmax_qso = 1\n", "[mqtt", "[admin]\nsocket = \"/nowhere/admin.sock\"\n"] {
        admin.broker.configure(&format!("{config}{more}"));
        ctl_output(&admin, &["health", "--config", &file]);
    }
    for _ in 0..2 {
        assert!(ctl_output(&admin, &["ctl", "reload"]).contains("takes effect after a restart: admin.socket"));
    }
    let shown = ctl_output(&admin, &["ctl", "config"]);
    assert!(shown.contains("# in effect since startup; not applied: \"/nowhere/admin.sock\""), "{shown}");
}
