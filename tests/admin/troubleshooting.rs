//! Troubleshooting through the admin API: whether all is well, which device is silent, and why.

use crate::http::AdminClient;
use crate::support::secrets::Authority;
use crate::support::{Client, Connect, secs, wait_until, wire};
use serde_json::{Value, json};

/// The response to `explain?about=`.
pub(crate) fn explain(admin: &AdminClient, about: &str) -> Value {
    let response = admin.get(&format!("/api/v1/explain?about={}", about.replace('/', "%2F").replace('#', "%23")));
    assert_eq!(response.status, 200, "{about}: {}", response.text());
    response.json()
}

/// The texts of all sentences whose `about` field has this value.
pub(crate) fn sentences_about(response: &Value, about: &str) -> Vec<String> {
    let answers = response["answers"].as_array().unwrap().iter();
    let all = answers.flat_map(|response| response["sentences"].as_array().unwrap());
    all.filter(|sentence| sentence["about"] == about)
        .map(|sentence| sentence["text"].as_str().unwrap().to_owned())
        .collect()
}

pub(crate) fn alert_kinds(admin: &AdminClient) -> Vec<String> {
    let attention = admin.get("/api/v1/alerts").json();
    attention["alerts"].as_array().unwrap().iter().map(|alert| alert["kind"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_refused_publisher_is_found_by_client_id_user_topic_and_address() {
    let directory = tempfile::tempdir().unwrap();
    let rules = directory.path().join("rules");
    std::fs::write(&rules, "deny everyone to publish on hall/press/#\nallow everyone to all on #\n").unwrap();
    let admin = AdminClient::open(&[&format!("access.rules={}", rules.display())]);
    assert_eq!(alert_kinds(&admin), Vec::<String>::new());
    let mut panel = admin.broker.v311("panel");
    panel.subscribe("hall/#", 1);
    // Before MQTT 5, PUBACK has no reason code, so the device does not notice the refusal.
    let mut press = Connect::v311("press-1").user("shop floor", None).open(&admin.broker);
    for _ in 0..4 {
        press.publish("hall/press/temp", "71", 1);
    }
    for about in ["press-1", "shop floor", "hall/press/temp", "127.0.0.1"] {
        let reported = sentences_about(&explain(&admin, &about.replace(' ', "%20")), "refused_publish").join("\n");
        assert!(
            reported.contains("press-1") && reported.contains("hall/press/temp") && reported.contains("4 times"),
            "{about}: {reported}"
        );
        assert!(reported.contains("rules:1: deny everyone"), "{about}: {reported}");
    }
    let first = ["The last message on this topic was not delivered: press-1 was refused."];
    assert_eq!(sentences_about(&explain(&admin, "hall/press/temp"), "published"), first);
    assert_eq!(
        sentences_about(&explain(&admin, "hall/lamp"), "published"),
        ["The broker has no record of a message on this topic."]
    );
    let pair = admin.get("/api/v1/explain?client=panel&topic=hall%2Fpress%2Ftemp").json();
    assert!(pair["summary"].as_str().unwrap().contains("press-1 was refused"), "{pair}");
    wait_until("the refusal raises an alert", secs(10), || alert_kinds(&admin) == ["client_refused"]);
    let alert = &admin.get("/api/v1/alerts").json()["alerts"][0];
    assert_eq!((&alert["subject"], &alert["link"]), (&json!("press-1"), &json!("#/clients/press-1")), "{alert}");
    // A request without a token reveals no client names.
    let health = admin.request("GET", "/readyz", &[], None).text();
    assert!(health.contains("a client was rejected repeatedly") && !health.contains("press-1"), "{health}");
    let metrics = admin.get("/metrics").text();
    assert!(metrics.contains("nightjar_alerts{alert=\"client_refused\"} 1"), "{metrics}");
    // For an accepted message, `explain` names its publisher and receivers.
    press.publish("hall/lamp", "on", 1);
    let lamp = explain(&admin, "hall/lamp");
    assert_eq!(sentences_about(&lamp, "published"), ["press-1 published last."]);
    assert_eq!(sentences_about(&lamp, "receivers"), ["panel receives this topic."]);
    press.disconnect();
    wait_until("the disconnection is explained", secs(10), || {
        !sentences_about(&explain(&admin, "press-1"), "disconnected").is_empty()
    });
    assert_eq!(sentences_about(&explain(&admin, "hall/lamp"), "published"), ["press-1 published last."]);
    assert_eq!(admin.get("/api/v1/explain?about=nobody").status, 404);
}

#[test]
fn a_bridge_that_is_down_is_found_by_its_name_and_from_a_client() {
    let address = format!("bridges.hub.address=mqtt://127.0.0.1:{}", crate::support::broker::free_port());
    let admin = AdminClient::open(&[&address, r#"bridges.hub.topics=["up/# out 1"]"#]);
    let (mut meter, mut lamp) = (admin.broker.v5("meter"), admin.broker.v5("lamp"));
    meter.publish("up/power", "1", 1);
    lamp.publish("hall/lamp", "on", 1);
    wait_until("the bridge raises an alert", secs(30), || alert_kinds(&admin) == ["bridge_down"]);
    let alert = admin.get("/api/v1/alerts").json()["alerts"][0]["text"].as_str().unwrap().to_owned();
    assert_eq!(sentences_about(&explain(&admin, "hub"), "connection"), [&*alert]);
    let note = format!("A bridge problem may affect this client: {alert}");
    assert_eq!(sentences_about(&explain(&admin, "meter"), "receivers"), [note]);
    assert!(!explain(&admin, "lamp").to_string().contains("A bridge problem"));
}

#[test]
fn a_full_queue_and_repeated_takeovers_raise_alerts() {
    let admin = AdminClient::open(&["session.queue_messages=2", "session.queue_overflow=drop_newest"]);
    let mut away = Connect::v5("away").clean(false).expiry(300).open(&admin.broker);
    away.subscribe("t", 1);
    away.disconnect();
    wait_until("the client is offline", secs(10), || admin.get("/api/v1/status").json()["clients"]["connected"] == 0);
    let mut publisher = admin.broker.v5("publisher");
    for _ in 0..5 {
        publisher.publish("t", "x", 1);
    }
    wait_until("the full queue is told", secs(10), || alert_kinds(&admin) == ["queue_full"]);
    let queue = sentences_about(&explain(&admin, "away"), "queue").join("");
    assert!(queue.contains("full") && queue.contains("new messages are dropped"), "{queue}");
    for _ in 0..7 {
        drop(admin.broker.v5("twin"));
        let one = admin.broker.v5("twin");
        let _other = admin.broker.v5("twin");
        drop(one);
    }
    wait_until("the twins are told", secs(10), || alert_kinds(&admin).contains(&"client_taken_over".to_owned()));
    let ends = sentences_about(&explain(&admin, "twin"), "disconnected").join("\n");
    assert!(ends.contains("another connection took over the client ID"), "{ends}");
}

#[test]
fn an_expiring_bridge_certificate_raises_an_alert() {
    let admin = AdminClient::open(&[]);
    let signed = Authority::new().sign_for("hub", 1, 5 * 24 * 3600);
    let path = |name: &str, text: &str| {
        admin.broker.write(name, text);
        admin.broker.scratch().join(name)
    };
    let (certificate, key) = (path("bridge.pem", &signed.certificate), path("bridge.key", &signed.key));
    let bridge = json!({"address": "mqtts://127.0.0.1:1", "topics": ["a"], "mode": "paused", "certificate": certificate, "key": key});
    assert_eq!(admin.send("PUT", "/api/v1/bridges/hub", &bridge).status, 200);
    wait_until("the certificate raises an alert", secs(10), || alert_kinds(&admin) == ["certificate_expiring"]);
    let metrics = admin.get("/metrics").text();
    assert!(metrics.contains("nightjar_alert_subjects{alert=\"certificate_expiring\",bridge=\"hub\"}"), "{metrics}");
    let reported = admin.get("/api/v1/alerts").json()["headline"].to_string();
    assert!(reported.contains("The certificate of the bridge hub expires in 4 days."), "{reported}");
}

#[test]
fn put_stores_a_user_group_or_role_as_sent_or_rejects_it() {
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.send("PUT", "/api/v1/users/u", &json!({"password": "p"})).status, 200);
    let members = json!({"clients": [{"username": "u"}]});
    for _ in 0..2 {
        assert_eq!(admin.send("PUT", "/api/v1/groups/g", &members).json()["clients"], members["clients"]);
    }
    for (path, fields) in [
        ("users/v", json!({"password": "p", "disabled": "true"})),
        ("roles/r", json!({"acls": "x"})),
        ("groups/h", json!({"clients": {"username": "u"}})),
    ] {
        let path = format!("/api/v1/{path}");
        assert_eq!(admin.send("PUT", &path, &fields).status, 422, "{path}");
        assert_eq!(admin.get(&path).status, 404, "{path}");
    }
}

#[test]
fn lists_are_sorted_by_any_column() {
    let admin = AdminClient::open(&[]);
    let subscribed = |id: &str, count: usize| {
        let mut client = Connect::v5(id).clean(false).expiry(300).open(&admin.broker);
        for number in 0..count {
            client.subscribe(&format!("{id}/{number}"), 1);
        }
        client
    };
    let clients = [("a", 2), ("b", 0), ("c", 3), ("d", 1)].map(|(id, count)| subscribed(id, count));
    let ids = |path: &str| -> String {
        admin.list_all(path).iter().map(|item| item["client_id"].as_str().unwrap().to_owned()).collect()
    };
    for list in ["clients", "sessions"] {
        assert_eq!(ids(&format!("/api/v1/{list}?limit=1&sort=subscriptions")), "bdac", "{list}");
        assert_eq!(ids(&format!("/api/v1/{list}?limit=3&sort=subscriptions&order=desc")), "cadb", "{list}");
        assert_eq!(admin.get(&format!("/api/v1/{list}?sort=colour")).status, 422);
    }
    assert_eq!(ids("/api/v1/clients?nodes=all&limit=2&sort=client_id&order=desc"), "dcba");
    assert_eq!(ids("/api/v1/clients?nodes=all&limit=3"), "abcd");
    assert_eq!(ids("/api/v1/sessions?match=c"), "c");
    assert_eq!(ids("/api/v1/subscriptions?nodes=all&sort=filter&order=desc&limit=2"), "dcccaa");
    drop(clients);
}

#[test]
fn retained_messages_are_edited_and_deleted_for_subscribers_too() {
    let admin = AdminClient::open(&[]);
    let mut client = admin.broker.v5("client");
    for number in 0..5 {
        client.retain(&format!("house/{number}"), "old", 1);
    }
    client.retain("other", "stays", 1);
    let mut subscriber = admin.broker.v5("subscriber");
    subscriber.subscribe("house/0", 1);
    subscriber.expect_payload("old");
    assert_eq!(admin.send("PUT", "/api/v1/retained/house%2F0", &json!({"payload": "new"})).json()["code"], 0);
    subscriber.expect_payload("new");
    assert_eq!(admin.get("/api/v1/retained/house%2F0").json()["payload_text"], "new");
    assert_eq!(admin.send("PUT", "/api/v1/retained/nothing", &json!({"payload": "new"})).status, 404);
    assert_eq!(admin.delete("/api/v1/retained?notify=true").status, 422);
    let deleted = admin.delete("/api/v1/retained?filter=house%2F%23&notify=true").json();
    assert_eq!(deleted, json!({"deleted": 5, "more": false}));
    subscriber.expect_payload("");
    let left = admin.list_all("/api/v1/retained?sort=bytes&order=desc");
    assert_eq!((left.len(), &left[0]["topic"]), (1, &json!("other")), "{left:?}");
}

#[test]
fn responses_to_retained_changes_are_accurate_when_a_queue_is_full() {
    let admin = AdminClient::open(&["session.queue_messages=2", "session.queue_overflow=refuse"]);
    let mut client = admin.broker.v5("client");
    for topic in ["a/0", "a/1", "a/2", ".."] {
        client.retain(topic, "old", 1);
    }
    let mut away = Connect::v5("away").clean(false).expiry(300).open(&admin.broker);
    // Retain Handling 2 suppresses the retained messages.
    away.subscribe("a/#", 0x21);
    away.disconnect();
    wait_until("the full queue refuses a message", secs(10), || client.publish("a/x", "fills it", 1) == 0x97);
    assert_eq!(admin.send("PUT", "/api/v1/retained/a%2F0", &json!({"payload": "new"})).status, 409);
    assert_eq!(sentences_about(&explain(&admin, "a/0"), "published"), ["client published last."]);
    assert_eq!(admin.delete("/api/v1/retained/a%2F0?notify=true").status, 204);
    assert_eq!(admin.delete("/api/v1/retained?filter=a%2F%23&notify=true").json()["deleted"], 2);
    assert_eq!(admin.delete("/api/v1/retained/-?name=..").status, 204);
    assert_eq!(admin.list_all("/api/v1/retained"), [Value::Null; 0]);
}

#[test]
fn presence_topics_are_exempt_from_retained_limits_and_cannot_be_deleted() {
    let admin = AdminClient::open(&["sys.presence=true", "sys.interval=off", "limits.retained_messages=4"]);
    let mut clients: Vec<_> = (0..8).map(|number| admin.broker.v5(&format!("own-{number}"))).collect();
    let is_own = |message: &&Value| message["topic"].as_str().unwrap().contains("/client/own-");
    let count = || admin.list_all("/api/v1/retained?filter=%24SYS%2F%23").iter().filter(is_own).count();
    wait_until("each has its two", secs(10), || count() == 16);
    assert_eq!(["a", "b", "c", "d"].map(|topic| clients[0].retain(topic, "x", 1)), [0; 4]);
    wait_until("the limit is told", secs(20), || alert_kinds(&admin) == ["limit_reached"]);
    assert_eq!(clients[0].retain("e", "x", 1), 0x97);
    let state = "/api/v1/retained/%24SYS%2Fbroker%2Fconnection%2Fclient%2Fown-0%2Fstate";
    assert_eq!([admin.delete(state).status, admin.delete(&format!("{state}?notify=true")).status], [422, 422]);
}

#[test]
fn one_time_clients_evict_the_oldest_presence_records() {
    // This memory watermark allows 8,192 presence records.
    let admin = AdminClient::open(&["sys.presence=true", "sys.interval=off", "limits.memory_high_watermark=128MiB"]);
    let state = |id: &str| admin.get(&format!("/api/v1/retained/%24SYS%2Fbroker%2Fconnection%2Fclient%2F{id}%2Fstate"));
    let mut online = Connect::v5("online").keep_alive(0).open(&admin.broker);
    (0..8_300).for_each(|number| admin.broker.v5(&format!("once-{number}")).rst());
    wait_until("the newest has a record", secs(60), || state("once-8299").json()["payload_text"] == "0");
    wait_until("the oldest has none", secs(60), || state("once-0").status == 404);
    assert_eq!(state("online").json()["payload_text"], "1");
    assert_eq!(online.retain("new", "x", 1), 0);
}

#[test]
fn live_topics_are_listed_level_by_level() {
    let admin = AdminClient::open(&[]);
    let levels = |under: &str| admin.get(&format!("/api/v1/topics{under}")).json()["items"].clone();
    assert_eq!(levels(""), json!([]));
    let mut client = admin.broker.v5("press");
    for topic in ["plant/1/temp", "plant/1/speed", "plant", "yard"] {
        client.publish(topic, "21.5", 1);
    }
    let first = levels("");
    assert_eq!(
        (&first[0]["topic"], &first[0]["topics"], &first[0]["messages"]),
        (&json!("plant"), &json!(3), &json!(3))
    );
    assert_eq!(
        (&first[1]["topic"], &first[1]["message"]["payload_preview"]),
        (&json!("yard"), &json!("21.5")),
        "{first}"
    );
    let below = levels("?under=plant%2F1");
    assert_eq!(
        (&below[1]["topic"], &below[1]["message"]["client_id"]),
        (&json!("plant/1/temp"), &json!("press")),
        "{below}"
    );
}

#[test]
fn chart_history_is_recorded_from_startup() {
    let admin = AdminClient::open(&["log.level=info"]);
    let mut client = admin.broker.v5("client");
    client.publish("t", "x", 1);
    let mut charts = Value::Null;
    wait_until("there are figures", secs(60), || {
        charts = admin.get("/api/v1/history?span=600").json();
        charts["series"]["connected"].as_array().is_some_and(|values| !values.is_empty())
    });
    assert_eq!(charts["step_seconds"], 10, "{charts}");
    admin.send("PUT", "/api/v1/log", &json!({"level": "warn"}));
    let marks = admin.get("/api/v1/history?span=600").json()["marks"].take();
    assert_eq!([&marks[0]["what"], &marks[1]["what"]], ["started", "changed log.level"], "{marks}");
    assert!(charts["series"].as_object().unwrap().len() >= 6, "{charts}");
}

/// A broker that crashes cannot mark its clients as offline, so it does that after the restart.
#[test]
fn client_presence_is_correct_after_a_crash() {
    let mut admin = AdminClient::open(&["sys.presence=true"]);
    let read = |admin: &AdminClient, part: &str| {
        let path = format!("/api/v1/retained/%24SYS%2Fbroker%2Fconnection%2Fclient%2Fhall%2Flamp%2F{part}");
        admin.get(&path).json()["payload_text"].as_str().unwrap_or_default().to_owned()
    };
    let lamp = admin.broker.v311("hall/lamp");
    wait_until("the client is shown as online", secs(10), || read(&admin, "state") == "1");
    let details: Value = serde_json::from_str(&read(&admin, "details")).unwrap();
    assert_eq!((&details["connected"], &details["why"]), (&json!(true), &json!("connected")), "{details}");
    admin.broker.crash();
    wait_until("the client is shown as offline after the crash", secs(10), || read(&admin, "state") == "0");
    drop(lamp);
    let lamp = admin.broker.v311("hall/lamp");
    wait_until("the client is shown as online again", secs(10), || read(&admin, "state") == "1");
    let again = admin.broker.v311("hall/lamp");
    drop(lamp);
    again.disconnect();
    wait_until("the client is shown as offline", secs(10), || read(&admin, "state") == "0");
    assert!(read(&admin, "details").contains("client disconnected"), "{}", read(&admin, "details"));
    let mut watcher = admin.broker.v5("watcher");
    watcher.subscribe("$SYS/broker/connection/client/hall/lamp/+", 1);
    watcher.expect_publish();
    watcher.expect_payload("0");
}

#[test]
fn a_short_reconnection_is_not_reported_as_a_broker_failure() {
    let admin = AdminClient::open(&["sys.presence=true"]);
    let mut watcher = admin.broker.v5("watcher");
    for round in 0..20 {
        let id = format!("lamp-{round}");
        watcher.subscribe(&format!("$SYS/broker/connection/client/{id}/details"), 1);
        let _first_connection = admin.broker.v311(&id);
        let mut next_details = |is_connected: bool| loop {
            let publish = watcher.expect_publish();
            let details: Value = serde_json::from_str(&publish.text()).unwrap();
            if publish.topic.ends_with(&format!("/{id}/details")) && details["connected"] == is_connected {
                break details;
            }
        };
        next_details(true);
        // CONNECT and DISCONNECT in one write: the connection usually ends before the broker publishes that it began.
        let mut second_connection = Client::raw(admin.broker.port(), 4);
        second_connection.send(&[Connect::v311(&id).encode(), wire::hex("e0 00")].concat());
        assert_eq!(next_details(false)["why"], "client disconnected", "round {round}");
    }
}
