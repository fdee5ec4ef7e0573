//! Repeated losses and refusals raise an alert, so a healthy status means that there are none.

use crate::http::AdminClient;
use crate::support::secrets::{Authority, password_line};
use crate::support::{Broker, Client, Connect, Stream, prop, secs, wait_until};
use crate::troubleshooting::{explain, sentences_about};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};

/// Waits for an alert of this kind with `part` in its text.
#[track_caller]
fn wait_for_alert(admin: &AdminClient, kind: &str, part: &str) -> Value {
    let (mut found, mut last) = (None, Value::Null);
    wait_until(&format!("{kind} says {part:?}"), secs(20), || {
        let alerts = admin.get("/api/v1/alerts").json()["alerts"].take();
        let is_wanted = |alert: &&Value| alert["kind"] == kind && alert["text"].as_str().unwrap().contains(part);
        found = alerts.as_array().unwrap().iter().find(is_wanted).cloned();
        if std::mem::replace(&mut last, alerts.clone()) != alerts {
            println!("{alerts}");
        }
        found.is_some()
    });
    found.unwrap()
}

/// Creates an offline persistent session with one subscription.
pub(crate) fn create_offline_session(admin: &AdminClient, id: &str, filter: &str, qos: u8) {
    let mut client = Connect::v5(id).clean(false).expiry(300).open(&admin.broker);
    client.subscribe(filter, qos);
    client.disconnect();
    wait_until("the client is offline", secs(10), || {
        admin.get(&format!("/api/v1/sessions/{id}")).json()["connected"] == false
    });
}

/// Connects a subscriber that receives one message and never acknowledges it.
fn connect_stalled_subscriber(admin: &AdminClient, id: &str, filter: &str) -> Client {
    let mut client = Connect::v5(id).receive_maximum(1).manual().open(&admin.broker);
    client.subscribe(filter, 1);
    client
}

fn publish_many(admin: &AdminClient, topic: impl Fn(usize) -> String, count: usize) -> Vec<u8> {
    let mut publisher = admin.broker.v5("publisher");
    (0..count).map(|number| publisher.publish(&topic(number), "x".repeat(200), 1)).collect()
}

#[test]
fn a_full_persistent_queue_raises_an_alert_across_restarts_until_drained() {
    let mut admin = AdminClient::open(&["session.queue_messages=5"]);
    create_offline_session(&admin, "archiver", "a/#", 1);
    create_offline_session(&admin, "worker", "$share/g/b/#", 1);
    publish_many(&admin, |number| format!("{}/1", ["a", "b"][number % 2]), 20);
    admin.broker.restart();
    let alert = wait_for_alert(&admin, "queue_full", "the shared subscription $share/g/b/# is full with 5 messages");
    assert_eq!(alert["others"], json!([{"name": "archiver", "link": "#/clients/archiver"}]));
    for about in ["worker", "$share/g/b/#"] {
        assert!(
            sentences_about(&explain(&admin, about), "queue").join("").contains("has 5 messages and is full"),
            "{about}"
        );
    }
    assert!(sentences_about(&explain(&admin, "b/1"), "receivers")[0].contains("shared subscription's queue is full"));
    let mut worker = Connect::v5("worker").clean(false).expiry(300).open(&admin.broker);
    (0..5).for_each(|_| drop(worker.expect_publish()));
    assert_eq!(wait_for_alert(&admin, "queue_full", "The queue of archiver is full")["others"], json!([]));
}

#[test]
fn a_full_in_memory_queue_raises_an_alert_that_later_counts_its_losses() {
    for (filter, whose) in [("a/#", "slow"), ("$share/g/a/#", "the shared subscription $share/g/a/#")] {
        let admin = AdminClient::open(&["session.transient_queue_messages=5"]);
        let slow = connect_stalled_subscriber(&admin, "slow", filter);
        publish_many(&admin, |number| format!("a/{number}"), 46);
        let alert = wait_for_alert(&admin, "queue_full", &format!("The queue of {whose} is full with 5 messages"));
        assert!(alert["next"].as_str().unwrap().contains("session.transient_queue_messages"), "{alert}");
        assert!(!sentences_about(&explain(&admin, "slow"), "dropped").is_empty(), "{filter}");
        slow.disconnect();
        wait_for_alert(&admin, "queue_full", "missed 40 messages");
    }
}

#[test]
fn a_broker_limit_raises_an_alert_while_messages_are_refused() {
    for (setting, value) in [("limits.queued_messages_total", "5"), ("limits.disk_low_watermark", "1000000GiB")] {
        let admin = AdminClient::open(&[&format!("{setting}={value}")]);
        create_offline_session(&admin, "away", "a/#", 1);
        publish_many(&admin, |number| format!("a/{number}"), 5);
        wait_for_alert(&admin, "limit_reached", setting);
        assert_eq!(publish_many(&admin, |_| "a/more".into(), 1), [0x97]);
    }
}

#[test]
fn messages_dropped_for_a_connected_client_raise_an_alert() {
    let admin = AdminClient::open(&[]);
    let mut small = Connect::v5("small").prop(prop::maximum_packet_size(100)).open(&admin.broker);
    small.subscribe("big/#", 1);
    publish_many(&admin, |_| "big/1".into(), 10);
    wait_for_alert(&admin, "messages_dropped", "small missed 10 messages, most recently on big/1");
    for about in ["small", "big/1"] {
        let dropped = sentences_about(&explain(&admin, about), "dropped").join("");
        assert!(dropped.starts_with("10 messages on big/1 for small were dropped: larger"), "{about}: {dropped}");
    }
    assert!(sentences_about(&explain(&admin, "big/1"), "receivers")[0].contains("but packets above 100 bytes"));
}

#[test]
fn refusals_are_aggregated_across_client_ids_and_topics() {
    let directory = tempfile::tempdir().unwrap();
    let (rules, passwords) = (directory.path().join("rules"), directory.path().join("passwords"));
    std::fs::write(&rules, "allow everyone to all on open/#\n").unwrap();
    std::fs::write(&passwords, password_line("gate", "right")).unwrap();
    let files = [format!("access.rules={}", rules.display()), format!("auth.password_file={}", passwords.display())];
    let admin = AdminClient::open(&[&files[0], &files[1]]);
    for id in ["", "", "", "new-1", "new-2", "new-3"] {
        assert_ne!(Connect::v5(id).user("gate", Some(b"wrong")).open_any(&admin.broker).1, 0);
    }
    let alert = wait_for_alert(&admin, "client_refused", "A client at 127.0.0.1 (user gate) failed to connect 6 times");
    assert_eq!(alert["command"], "nightjar ctl explain 127.0.0.1");
    assert_advice(&alert, "credentials");
    let mut gateway = Connect::v5("gateway").user("gate", Some(b"right")).open(&admin.broker);
    for number in 0..60 {
        assert_eq!(gateway.publish(&format!("job/{number}"), "x", 1), 0x87);
    }
    let alert = wait_for_alert(&admin, "client_refused", "gateway failed to publish 60 times, most recently on job/59");
    assert_advice(&alert, "access rules");
}

#[track_caller]
fn assert_advice(alert: &Value, part: &str) {
    assert!(alert["next"].as_str().unwrap().contains(part), "{alert}");
}

#[test]
fn the_advice_for_a_connection_limit_names_that_limit() {
    for limit in ["limits.max_connections", "limits.connections_per_address"] {
        let admin = AdminClient::open(&[&format!("{limit}=1"), "mqtt.temporary_refusal=reason_code"]);
        let mut first = None;
        // The readiness probe may still hold the only slot.
        wait_until("the first client is accepted", secs(10), || {
            first = Some(Connect::v5("first").open_any(&admin.broker));
            first.as_ref().is_some_and(|(_, code)| *code == 0)
        });
        for _ in 0..5 {
            assert_ne!(Connect::v5("meter").open_any(&admin.broker).1, 0);
        }
        assert_advice(&wait_for_alert(&admin, "client_refused", "meter failed to connect"), limit);
    }
}

#[test]
fn refusals_with_different_causes_raise_separate_alerts() {
    let directory = tempfile::tempdir().unwrap();
    let passwords = directory.path().join("passwords");
    std::fs::write(&passwords, password_line("gate", "right")).unwrap();
    let admin = AdminClient::open(&[&format!("auth.password_file={}", passwords.display()), "mqtt.allow_v31=false"]);
    for _ in 0..6 {
        assert_ne!(Connect::v5("meter").user("gate", Some(b"wrong")).open_any(&admin.broker).1, 0);
    }
    for _ in 0..7 {
        assert_ne!(Connect::of(3, "meter").open_any(&admin.broker).1, 0);
    }
    assert_advice(&wait_for_alert(&admin, "client_refused", "meter failed to connect 6 times"), "credentials");
    assert_advice(&wait_for_alert(&admin, "client_refused", "meter failed to connect 7 times"), "change the setting");
}

#[test]
fn an_expired_client_certificate_raises_an_alert() {
    let (authority, port) = (Authority::new(), crate::support::broker::free_port());
    let (server, device) = (authority.sign("localhost", 1), authority.sign_for("scale", 2, -60));
    let directory = tempfile::tempdir().unwrap();
    let file = |key: &str, text: &str| {
        std::fs::write(directory.path().join(key), text).unwrap();
        format!("listeners.tls.{key}={}", directory.path().join(key).display())
    };
    let settings = [
        format!("listeners.tls.address=127.0.0.1:{port}"),
        file("certificate", &server.certificate),
        file("key", &server.key),
        file("client_ca", &authority.certificate()),
    ];
    let admin = AdminClient::open(&settings.each_ref().map(String::as_str));
    for _ in 0..5 {
        let mut stream = Stream::tcp(port).tls(&authority.certificate(), Some((&device.certificate, &device.key)));
        let response = stream.write_all(&Connect::v5("scale").encode()).and_then(|()| stream.read(&mut [0]));
        assert!(!matches!(response, Ok(1)));
    }
    let alert =
        wait_for_alert(&admin, "client_refused", "A client at 127.0.0.1 (user scale) failed to connect 5 times");
    assert!(alert["text"].as_str().unwrap().ends_with("certificate expired."), "{alert}");
    assert_advice(&alert, "Renew");
    assert_eq!(sentences_about(&explain(&admin, "127.0.0.1"), "refused_connect").len(), 1);
}

#[test]
fn bad_revocation_lists_and_pending_restarts_raise_alerts_until_resolved() {
    let (authority, port) = (Authority::new(), crate::support::broker::free_port());
    let (server, main) = (authority.sign("localhost", 1), "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n");
    let admin = AdminClient::start_with_config(main);
    for (name, text) in [("crt", server.certificate), ("key", server.key), ("ca", authority.certificate())] {
        admin.broker.write(name, &text);
    }
    admin.broker.configure(&format!(
        "{main}[listeners.tls]\naddress = \"127.0.0.1:{port}\"\ncertificate = \"{{folder}}/crt\"\nkey = \"{{folder}}/key\"\n\
         client_ca = \"{{folder}}/ca\"\ncrl = \"{{folder}}/crl\"\n[sys]\npresence = true\n"
    ));
    for (list, part) in [
        (authority.revocations_until(2021, &[]), "has expired"),
        (Authority::new().revocations(&[]), "not in client_ca"),
    ] {
        admin.broker.write("crl", &list);
        admin.broker.reload();
        wait_for_alert(&admin, "revocation_list", part);
        wait_for_alert(&admin, "restart_pending", "sys.presence");
    }
    admin.broker.configure(main);
    admin.broker.reload();
    wait_until("all is well", secs(20), || admin.get("/api/v1/alerts").json()["ok"] == true);
}

#[test]
fn a_node_with_a_different_shard_count_raises_an_alert() {
    let [listen, nodes, insecure] = crate::http::single_node_cluster_settings();
    let admin = AdminClient::open(&[&listen, &nodes, &insecure]);
    let address = format!("127.0.0.1:{}", crate::support::broker::free_port());
    let settings =
        [format!("cluster.listen={address}"), format!("{nodes},{address}"), insecure, "store.shards=2".into()];
    let mut other = Broker::prepare(&settings.each_ref().map(String::as_str));
    other.launch();
    wait_for_alert(&admin, "node_refused", &format!("{address} cannot join: it has 2 shards, and the cluster has 3"));
}

#[test]
fn the_metric_of_an_expiring_certificate_names_its_listener() {
    let (signed, directory) = (Authority::new().sign_for("localhost", 1, 3 * 86_400), tempfile::tempdir().unwrap());
    let [certificate, key] = [("certificate", &signed.certificate), ("key", &signed.key)].map(|(setting, text)| {
        std::fs::write(directory.path().join(setting), text).unwrap();
        format!("listeners.secure.{setting}={}", directory.path().join(setting).display())
    });
    let address = format!("listeners.secure.address=127.0.0.1:{}", crate::support::broker::free_port());
    let admin = AdminClient::open(&[&address, &certificate, &key]);
    wait_for_alert(&admin, "certificate_expiring", "the listener secure");
    let metrics = admin.get("/metrics").text();
    assert!(
        metrics.contains(r#"nightjar_alert_subjects{alert="certificate_expiring",listener="secure"} 1"#),
        "{metrics}"
    );
}

#[test]
fn an_expiring_node_certificate_raises_an_alert() {
    let (authority, directory) = (Authority::new(), tempfile::tempdir().unwrap());
    let signed = authority.sign_for("localhost", 1, 3 * 86_400 + 600);
    let file = |key: &str, text: &str| {
        std::fs::write(directory.path().join(key), text).unwrap();
        format!("cluster.{key}={}", directory.path().join(key).display())
    };
    let [listen, nodes, _] = crate::http::single_node_cluster_settings();
    let (certificate, key) = (file("certificate", &signed.certificate), file("key", &signed.key));
    let admin = AdminClient::open(&[&listen, &nodes, &certificate, &key, &file("ca", &authority.certificate())]);
    wait_for_alert(&admin, "certificate_expiring", "(cluster.certificate) expires in 3 days");
}

#[test]
fn a_bridge_that_forwards_nothing_raises_an_alert() {
    let directory = tempfile::tempdir().unwrap();
    let rules = directory.path().join("rules");
    std::fs::write(
        &rules,
        "deny everyone to all on up/#\ndeny everyone to all on down/#\nallow everyone to all on #\n",
    )
    .unwrap();
    let mut remote = Broker::with(&[&format!("access.rules={}", rules.display())]);
    let admin = AdminClient::open(&[]);
    let address = format!("mqtt://127.0.0.1:{}", remote.port());
    let bridge = json!({"address": address, "topics": ["up/# out 1", "down/# in 1"], "start": "once"});
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &bridge).status, 200);
    wait_for_alert(&admin, "bridge_refused", "the remote broker rejected the subscription to down/#");
    publish_many(&admin, |_| "up/1".into(), 3);
    wait_for_alert(&admin, "bridge_refused", "the remote rejects every message");
    assert!(sentences_about(&explain(&admin, "up/1"), "receivers")[0].contains("is not forwarding all messages"));
    remote.kill();
    assert!(
        wait_for_alert(&admin, "bridge_down", "hub is not connected")["next"].as_str().unwrap().contains("only once")
    );
}

#[test]
fn retries_do_not_reset_the_start_time_of_a_bridge_outage() {
    let admin = AdminClient::open(&["bridges.hub.address=mqtt://127.0.0.1:1", "bridges.hub.topics=a out 1"]);
    let since = wait_for_alert(&admin, "bridge_down", "hub")["since"].take();
    let failures = || admin.get("/api/v1/bridges/hub").json()["failures"].as_u64().unwrap();
    let (before, state_since) = (failures(), admin.get("/api/v1/bridges/hub").json()["since"].take());
    wait_until("the bridge has retried", secs(30), || failures() > before + 1);
    assert_eq!(wait_for_alert(&admin, "bridge_down", "hub")["since"], since);
    assert_eq!(admin.get("/api/v1/bridges/hub").json()["since"], state_since);
}

#[test]
fn an_alert_enters_the_history_without_being_requested() {
    let admin = AdminClient::open(&["bridges.hub.address=mqtt://127.0.0.1:1", "bridges.hub.topics=a out 1"]);
    // The broker checks its alerts every ten seconds, starting ten seconds after startup. Do not request the alerts,
    // because the request itself would add this alert to the history.
    wait_until("the alerts were checked", secs(60), || {
        admin.get("/api/v1/status").json()["uptime_seconds"].as_u64() > Some(21)
    });
    let metric = "nightjar_alert_subjects{alert=\"bridge_down\",bridge=\"hub\"} 1";
    assert!(admin.get("/metrics").text().contains(metric));
    assert_eq!(admin.delete("/api/v1/bridges/hub").status, 204);
    let history = || admin.get("/api/v1/alerts/history").json();
    wait_until("the alert has cleared", secs(10), || history()[0]["cleared_at"].is_string());
    let entry = &history()[0];
    assert_eq!((&entry["alert"]["kind"], &entry["alert"]["subject"]), (&json!("bridge_down"), &json!("hub")));
    assert!(entry["began_at"].as_str() < entry["cleared_at"].as_str(), "{entry}");
    assert!(!admin.get("/metrics").text().contains(metric));
}
