//! Client events under `$events` on a standalone broker.

use crate::support::broker::free_port;
use crate::support::burst::publish_all;
use crate::support::proxy::Proxy;
use crate::support::secrets::password_line;
use crate::support::wire::prop;
use crate::support::{Broker, Client, Connect, Publish, Stream, WAIT_TIMEOUT, Will, ms, wait_until};
use serde_json::{Value, json};
use std::time::Instant;

const ALL_EVENTS_SETTING: &str = "mqtt.client_events=all";
const MAIN_LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
const PASSWORD_FILE_CONFIG: &str = "[auth]\npassword_file = \"{folder}/passwords\"\n";
const RULES_FILE_CONFIG: &str = "[access]\nrules = \"{folder}/rules\"\n";

/// Starts a broker with all client events enabled and the users `ops` and `ann`. `rules` are added to an access rule
/// that lets `ops` read the events.
fn start_with_rules(rules: &str) -> Broker {
    let users = password_line("ops", "pw") + &password_line("ann", "pw");
    let rules = format!("allow user ops to subscribe, receive on $events/#\n{rules}");
    Broker::configured_with(
        &format!("{MAIN_LISTENER_CONFIG}{PASSWORD_FILE_CONFIG}{RULES_FILE_CONFIG}"),
        &[("passwords", &users), ("rules", &rules)],
        &[ALL_EVENTS_SETTING],
    )
}

fn password_login(user: &str) -> Connect {
    Connect::v5(user).user(user, Some(b"pw"))
}

#[track_caller]
fn connect_subscriber(broker: &Broker, connect: &Connect, filter: &str) -> Client {
    let mut client = connect.open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

/// Reads the next event, skipping those about the subscriber `ops` and the test's readiness check.
#[track_caller]
fn next_event(client: &mut Client) -> Value {
    loop {
        let message = client.expect_publish();
        let event: Value = serde_json::from_slice(&message.payload).unwrap();
        let name = event["event"].as_str().unwrap().replace('.', "_");
        assert!(message.topic.ends_with(&format!("$events/{name}")), "{}: {event}", message.topic);
        assert_eq!((message.qos, message.retain), (1, false));
        if event["clientid"] != "ops" && event["clientid"] != "nightjar-test-probe" {
            return event;
        }
    }
}

/// Checks the name of the next event and the given fields.
#[track_caller]
fn expect_event(client: &mut Client, name: &str, fields: &Value) -> Value {
    let event = next_event(client);
    assert_eq!(event["event"], name, "{event}");
    for (field, value) in fields.as_object().unwrap() {
        assert_eq!(event.get(field), Some(value), "{field} in {event}");
    }
    event
}

/// Reads events until their counts add up to `total`.
#[track_caller]
fn events_until_total(client: &mut Client, total: u64) -> Vec<Value> {
    let (mut events, mut sum) = (Vec::new(), 0);
    while sum < total {
        let event = next_event(client);
        sum += event["count"].as_u64().unwrap();
        events.push(event);
    }
    assert_eq!(sum, total);
    events
}

#[test]
fn a_connection_is_reported_in_order_with_its_user_and_real_address() {
    let port = free_port();
    let proxied = format!(
        "[listeners.proxied]\naddress = \"127.0.0.1:{port}\"\nproxy_protocol = true\ntrusted_proxies = [\"127.0.0.1\"]\n"
    );
    let users = password_line("ann", "secret-password");
    let broker = Broker::configured_with(
        &format!("{MAIN_LISTENER_CONFIG}{proxied}{PASSWORD_FILE_CONFIG}"),
        &[("passwords", &users)],
        &[ALL_EVENTS_SETTING],
    );
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let mut everything = connect_subscriber(&broker, &Connect::v5("everything"), "#");
    expect_event(&mut ops, "client.connected", &json!({"clientid": "everything", "username": null}));
    expect_event(&mut ops, "session.subscribed", &json!({"topic": "#"}));

    let id = "a/+/# \"quoted\" \\ ä\n\u{1}";
    let stream = Stream::tcp(port).after_sending(b"PROXY TCP4 192.0.2.7 127.0.0.1 12345 1883\r\n");
    let connect = Connect::v5(id).user("ann", Some(b"secret-password")).keep_alive(30).expiry(60);
    let mut ann = connect.open_over(stream);
    ann.subscribe_many(&[("a/+", 2), ("b", 0)], &[]);
    ann.unsubscribe("never subscribed");
    ann.unsubscribe("b");
    ann.disconnect();
    let mut connected_at = Vec::new();
    for (name, fields) in [
        ("client.connected", json!({"proto_ver": 5, "keepalive": 30, "expiry_interval": 60, "session_present": false})),
        ("session.subscribed", json!({"topic": "a/+", "qos": 2})),
        ("session.subscribed", json!({"topic": "b", "qos": 0})),
        ("session.unsubscribed", json!({"topic": "b"})),
        ("client.disconnected", json!({"reason": "normal", "description": "client disconnected"})),
    ] {
        let event = expect_event(&mut ops, name, &fields);
        let client = json!([event["clientid"], event["username"], event["peername"], event["peerhost"], event["node"]]);
        assert_eq!(client, json!([id, "ann", "192.0.2.7:12345", "192.0.2.7", null]));
        assert!(event["timestamp"].as_u64().unwrap() > 1_700_000_000_000);
        assert!(!event.to_string().contains("secret-password"));
        connected_at.extend(event["connected_at"].as_u64());
    }
    assert_eq!(connected_at[0], connected_at[1]);
    everything.expect_nothing();
}

#[test]
fn a_disconnect_event_includes_the_reason() {
    let broker = Broker::with(&["mqtt.client_events=disconnected"]);
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let mut expect = |id: &str, reason: &str| {
        expect_event(&mut ops, "client.disconnected", &json!({"clientid": id, "reason": reason}));
    };
    broker.v311("closes").fin();
    expect("closes", "tcp_closed");
    let _silent = Connect::v5("silent").keep_alive(1).open(&broker);
    expect("silent", "keepalive_timeout");
    let mut invalid = broker.v5("invalid");
    invalid.send(&Connect::v5("invalid").encode());
    expect("invalid", "protocol_error");
    let _kicked = broker.v5("kicked");
    assert!(broker.ctl_command(&["clients", "kick", "kicked"]).output().unwrap().status.success());
    expect("kicked", "kicked");
}

#[test]
fn a_takeover_reports_the_disconnect_before_the_next_connect() {
    let broker = Broker::with(&["mqtt.client_events=connected,disconnected", "node.workers=4"]);
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let _connections: Vec<Client> = (0..10).map(|_| broker.v5("device")).collect();
    expect_event(&mut ops, "client.connected", &json!({}));
    for _ in 1..10 {
        expect_event(&mut ops, "client.disconnected", &json!({"reason": "takenover"}));
        expect_event(&mut ops, "client.connected", &json!({}));
    }
}

#[test]
fn a_backlog_of_events_is_published_in_order() {
    let broker = Broker::with(&[ALL_EVENTS_SETTING]);
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops").persistent(), "$events/#");
    let filters: Vec<String> = (0..10_000).map(|number| format!("t/{number}")).collect();
    let mut device = broker.v5("device");
    device.subscribe_many(&filters.iter().map(|filter| (filter.as_str(), 0)).collect::<Vec<_>>(), &[]);
    device.disconnect();
    expect_event(&mut ops, "client.connected", &json!({}));
    for filter in filters {
        expect_event(&mut ops, "session.subscribed", &json!({"topic": filter}));
    }
    expect_event(&mut ops, "client.disconnected", &json!({}));
}

#[test]
fn denied_requests_and_logins_are_reported() {
    let broker = start_with_rules("allow user ann to all on ann/#\n");
    let mut ops = connect_subscriber(&broker, &password_login("ops"), "$events/client_check_authz_complete");
    ops.subscribe("$events/client_check_authn_complete", 1);
    let mut ann = password_login("ann").open(&broker);
    // Two bridged brokers would report these denials to each other without end.
    for topic in ["$events/client_check_authz_complete", "sites/a/$events/delivery_dropped"] {
        assert_eq!(ann.publish(topic, "{}", 1), 0x87);
    }
    assert_eq!(ann.publish("other", "secret-payload", 1), 0x87);
    assert_eq!(ann.subscribe("other/#", 1), 0x87);
    for (action, topic) in [("publish", "other"), ("subscribe", "other/#")] {
        let fields = json!({"action": action, "topic": topic, "result": "deny", "username": "ann", "count": 1});
        let event = expect_event(&mut ops, "client.check_authz_complete", &fields);
        assert!(!event.to_string().contains("secret-payload"));
    }
    let wrong_password = Connect::v5("guess").user("ann", Some(b"secret-guess"));
    let denied_will = Connect::v5("will").user("ann", Some(b"pw")).will(Will::new("other", "w"));
    for (connect, id, reason) in [(denied_will, "will", "not_authorized"), (wrong_password, "guess", "credentials")] {
        assert!(connect.open_any(&broker).1 >= 0x80);
        let fields = json!({"clientid": id, "username": "ann", "peerhost": "127.0.0.1", "reason": reason, "count": 1});
        let event = expect_event(&mut ops, "client.check_authn_complete", &fields);
        assert!(!event.to_string().contains("secret-guess"));
    }
}

#[test]
fn a_flood_of_denials_is_summarized_before_the_disconnect() {
    let broker = start_with_rules("");
    let mut ops = connect_subscriber(&broker, &password_login("ops"), "$events/#");
    let (mut ann, begin) = (password_login("ann").open(&broker), Instant::now());
    for number in 0..5_000 {
        ann.send_publish(Publish::new(&format!("t/{number}"), "x"));
    }
    ann.disconnect();
    expect_event(&mut ops, "client.connected", &json!({"clientid": "ann"}));
    let events = events_until_total(&mut ops, 5_000);
    assert!(events.len() as u64 <= 17 * (begin.elapsed().as_secs() + 2), "{}", events.len());
    assert!(events.iter().all(|event| event["username"] == "ann"));
    expect_event(&mut ops, "client.disconnected", &json!({"clientid": "ann"}));
}

#[test]
fn dropped_and_rejected_messages_are_reported() {
    let broker = Broker::with(&["mqtt.client_events=dropped", "session.queue_messages=5"]);
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let mut publisher = broker.v5("publisher");

    let _small = connect_subscriber(&broker, &Connect::v5("small").prop(prop::maximum_packet_size(200)), "large");
    publisher.publish("large", [0; 500], 1);
    let fields = json!({"clientid": "small", "reason": "too_large", "topic": "large", "peerhost": "127.0.0.1"});
    expect_event(&mut ops, "delivery.dropped", &fields);

    assert_eq!(publisher.publish_as(Publish::new("text", [0xff]).qos(1).prop(prop::payload_format(1))), 0x99);
    let fields = json!({"clientid": "publisher", "reason": "payload_format_invalid", "topic": "text"});
    expect_event(&mut ops, "message.dropped", &fields);

    connect_subscriber(&broker, &Connect::v5("offline").persistent(), "t").disconnect();
    broker.wait_log(&["disconnected", "offline"]);
    publish_all(&mut publisher, (0..105).map(|_| Publish::new("t", "x").qos(1)));
    for event in events_until_total(&mut ops, 100) {
        assert_eq!(json!([event["clientid"], event["reason"]]), json!(["offline", "queue_full"]));
    }
}

#[test]
fn dropped_events_cause_no_further_events() {
    let broker = Broker::with(&["mqtt.client_events=dropped", "session.queue_messages=1"]);
    for (id, filter) in [("one", "$events/#"), ("two", "$share/g/$events/#"), ("offline", "t")] {
        connect_subscriber(&broker, &Connect::v5(id).persistent(), filter).disconnect();
        broker.wait_log(&["disconnected", &format!("client=\"{id}\"")]);
    }
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let mut publisher = broker.v5("publisher");
    publisher.publish("t", "fills the queue", 1);
    // The event for the second drop is published at the end of an aggregation window, when the broker also looks up the
    // subscribers.
    for _ in 0..4 {
        publisher.publish("t", "x", 1);
        while next_event(&mut ops)["clientid"] != "offline" {}
    }
    broker.wait_log(&["queue full", "client=\"one\""]);
    ops.expect_nothing_for(ms(2_500));
}

#[test]
fn access_rules_must_name_the_events() {
    let broker = start_with_rules("allow user ann to all on # $SYS/#\n");
    assert_eq!(password_login("ann").open(&broker).subscribe("$events/#", 1), 0x87);

    let users = password_line("ops", "pw") + &password_line("ann", "pw");
    let acl = "user ops\ntopic read $events/#\nuser ann\ntopic readwrite #\n";
    let config = format!("{MAIN_LISTENER_CONFIG}{PASSWORD_FILE_CONFIG}[access]\nmosquitto_acl = \"{{folder}}/acl\"\n");
    let broker = Broker::configured_with(&config, &[("passwords", &users), ("acl", acl)], &[ALL_EVENTS_SETTING]);
    // As in mosquitto, the ACL file applies to each delivery instead of the subscription.
    let mut ann = password_login("ann").open(&broker);
    ann.subscribe("$events/#", 1);
    let mut ops = connect_subscriber(&broker, &password_login("ops"), "$events/client_disconnected");
    broker.v5("device").disconnect();
    expect_event(&mut ops, "client.disconnected", &json!({"clientid": "device"}));
    ann.expect_nothing();
}

#[test]
fn a_reload_turns_an_ordinary_topic_into_a_reserved_one_and_back() {
    const DISCONNECT_EVENT_TOPIC: &str = "$events/client_disconnected";
    let broker = Broker::configured(MAIN_LISTENER_CONFIG, &[]);
    let mut ops = connect_subscriber(&broker, &Connect::v5("ops"), "$events/#");
    let mut forger = broker.v5("forger");
    let with_will = Connect::v5("will").will(Will::new(DISCONNECT_EVENT_TOPIC, "forged will"));
    with_will.open(&broker).fin();
    ops.expect_payload("forged will");
    assert_eq!(forger.retain(DISCONNECT_EVENT_TOPIC, "ordinary", 1), 0);
    ops.expect_payload("ordinary");
    let earlier_will = with_will.open(&broker);

    broker.configure(&format!("{MAIN_LISTENER_CONFIG}[mqtt]\nclient_events = [\"disconnected\"]\n"));
    assert!(broker.reload().contains("changed=\"mqtt.client_events\""));
    for topic in [DISCONNECT_EVENT_TOPIC, "$events", "$events/other"] {
        assert_eq!(forger.publish(topic, "forged", 1), 0x87);
    }
    assert_eq!(forger.publish("$eventsx", "ordinary", 1), 0x10);
    assert_eq!(with_will.open_any(&broker).1, 0x87);
    let by_api = broker.ctl_command(&["publish", DISCONNECT_EVENT_TOPIC, "forged"]).output().unwrap();
    assert!(format!("{by_api:?}").to_lowercase().contains("not authorized"), "{by_api:?}");
    earlier_will.fin();
    expect_event(&mut ops, "client.disconnected", &json!({"clientid": "will"}));
    // A new subscription does not receive the retained message.
    ops.subscribe(DISCONNECT_EVENT_TOPIC, 1);
    ops.expect_nothing();
    ops.unsubscribe(DISCONNECT_EVENT_TOPIC);

    broker.configure(MAIN_LISTENER_CONFIG);
    broker.reload();
    broker.v5("unreported").disconnect();
    assert_eq!(forger.publish(DISCONNECT_EVENT_TOPIC, "ordinary again", 1), 0);
    ops.expect_payload("ordinary again");
    ops.expect_nothing();

    broker.configure(&format!("{MAIN_LISTENER_CONFIG}[mqtt]\nclient_events = [\"conected\"]\n"));
    assert!(broker.reload().contains("not reloaded"));
}

#[test]
fn a_persistent_session_keeps_events_across_a_shutdown_and_a_crash() {
    let mut broker = Broker::with(&["mqtt.client_events=disconnected"]);
    let connect = Connect::v5("ops").persistent();
    connect_subscriber(&broker, &connect, "$events/#").disconnect();
    let _devices: Vec<Client> = (0..300).map(|number| broker.v5(&format!("device-{number}"))).collect();
    broker.restart();
    broker.crash();
    let mut ops = connect.open(&broker);
    let fields = json!({"reason": "server_shutting_down"});
    let ids = (0..300).map(|_| expect_event(&mut ops, "client.disconnected", &fields)["clientid"].to_string());
    assert_eq!(ids.collect::<std::collections::BTreeSet<_>>().len(), 300);
    broker.v5("last").disconnect();
    expect_event(&mut ops, "client.disconnected", &json!({"clientid": "last"}));
}

fn bridge_config(port: u16, topics: &str) -> String {
    format!(
        "{MAIN_LISTENER_CONFIG}[bridges.hub]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = {topics}\nretry_base = \"100ms\"\n\
         retry_cap = \"500ms\"\n"
    )
}

#[test]
fn a_bridge_queues_events_for_an_offline_hub() {
    let hub = Broker::with(&[ALL_EVENTS_SETTING]);
    let mut ops = connect_subscriber(&hub, &Connect::v5("ops"), "sites/#");
    let link = Proxy::to(hub.port());
    link.down();
    let config = bridge_config(link.port(), r#"['$events/# out 1 "" sites/a/']"#);
    let mut site = Broker::configured_with(&config, &[], &[ALL_EVENTS_SETTING]);
    let _device = site.v5("device");
    site.restart();
    link.up();
    let first = ops.expect_publish();
    assert_eq!(first.topic, "sites/a/$events/client_connected");
    assert!(first.text().contains(r#""clientid":"device""#), "{}", first.text());
    assert!(format!("{:?}", first.props).contains("nightjar"), "the event has a stamp: {:?}", first.props);
    expect_event(&mut ops, "client.disconnected", &json!({"clientid": "device", "reason": "server_shutting_down"}));
    // The bridge's own connection and subscription are not reported.
    ops.expect_nothing();
}

#[test]
fn a_bridge_cannot_inject_events() {
    let remote = Broker::start();
    let config = bridge_config(remote.port(), "['$events/# in 1', 't in 1']");
    let site = Broker::configured_with(&config, &[], &["mqtt.client_events=denied"]);
    let mut ops = connect_subscriber(&site, &Connect::v5("ops"), "$events/#");
    ops.subscribe("t", 1);
    let mut publisher = remote.v5("publisher");
    wait_until("the bridge has subscribed", WAIT_TIMEOUT, || {
        publisher.publish("$events/client_connected", "forged", 1) == 0
    });
    wait_until("the bridge has subscribed", WAIT_TIMEOUT, || publisher.publish("t", "ordinary", 1) == 0);
    ops.expect_payload("ordinary");
    ops.expect_nothing();
}
