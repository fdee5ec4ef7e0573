//! Replays and deletions lose nothing silently: expired messages, stream readers, sessions and trimmed periods.

use crate::http::AdminClient;
use crate::stream_readers::user_property;
use crate::streams::{PLANT_STREAM_SETTING, publish_numbers};
use crate::support::command::{run_with_code, stdout_and_stderr};
use crate::support::http_server::HttpServer;
use crate::support::{Broker, Client, Connect, Publish, prop, wait_until};
use crate::team::{SLOW_TIMEOUT, expect_success};
use serde_json::{Value, json};

fn reader() -> Connect {
    Connect::v5("reader").persistent()
}

fn subscribe_and_disconnect(broker: &Broker, filter: &str) {
    let mut client = reader().open(broker);
    assert_eq!(client.subscribe(filter, 1), 1);
    client.disconnect();
}

fn publish_expiring(client: &mut Client, topic: &str, payload: &str, seconds: u32) {
    client.publish_as(Publish::new(topic, payload).qos(1).prop(prop::message_expiry(seconds)));
}

/// Waits until the earlier messages with this expiry interval have expired.
fn wait_for_expiry(admin: &AdminClient, mount_point: &str, seconds: u32) {
    let probe = Publish::new("probe", "x").qos(1).retain().prop(prop::message_expiry(seconds));
    admin.broker.v5("probe").publish_as(probe);
    wait_until("the probe expires", SLOW_TIMEOUT, || {
        admin.get(&format!("/api/v1/retained/{mount_point}probe")).status == 404
    });
}

fn dead_letter_count(admin: &AdminClient) -> u64 {
    admin.list_all("/api/v1/dead-letters").iter().map(|queue| queue["messages"].as_u64().unwrap()).sum()
}

fn wait_for_dead_letters(admin: &AdminClient, count: u64) {
    wait_until("the dead letters exist", SLOW_TIMEOUT, || dead_letter_count(admin) == count);
}

fn ctl_json(admin: &AdminClient, command: &str) -> Value {
    admin.broker.ctl_json(&command.split(' ').collect::<Vec<_>>())
}

fn ctl_text(admin: &AdminClient, command: &str) -> String {
    admin.broker.ctl_text(&command.split(' ').collect::<Vec<_>>())
}

fn add_bridge(admin: &AdminClient, remote: &Broker, mode: &str) {
    let address = format!("mqtt://127.0.0.1:{}", remote.port());
    let bridge = json!({"address": address, "topics": ["plant/# out 1"], "mode": mode});
    expect_success(admin.send("PUT", "/api/v1/bridges/hub", &bridge));
}

/// Starts a broker with a stream and access rules, whose clients have the mount point `plant/north/`.
fn start_with_rules(rules: &str) -> AdminClient {
    let mut admin = AdminClient::prepare(&[PLANT_STREAM_SETTING, "mqtt.delayed_publish=true"]);
    admin.broker.write("rules", rules);
    admin.broker.configure(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\nmount_point = \"plant/north/\"\n\
         [access]\nrules = \"{folder}/rules\"\n",
    );
    admin.broker.start_with_existing_config();
    admin
}

#[test]
fn an_expired_dead_letter_is_kept_until_the_operator_includes_it() {
    let admin = AdminClient::open(&[]);
    subscribe_and_disconnect(&admin.broker, "plant/#");
    publish_expiring(&mut admin.broker.v5("publisher"), "plant/a", "expired", 5);
    expect_success(admin.delete("/api/v1/sessions/reader"));
    wait_for_expiry(&admin, "", 5);
    subscribe_and_disconnect(&admin.broker, "plant/#");
    let refusal = run_with_code(&mut admin.broker.ctl_command(&["dead-letters", "replay", "--all"]), 1);
    assert!(stdout_and_stderr(&refusal).contains("1 kept: they have expired"), "{refusal:?}");
    assert_eq!(ctl_json(&admin, "dead-letters replay --all --include-expired"), json!({"replayed": 1, "kept": {}}));
    reader().open(&admin.broker).expect_payload("expired");
}

#[test]
fn a_replayed_dead_letter_is_not_lost_when_its_expiry_time_passes_in_the_queue() {
    let (mut admin, remote) = (AdminClient::open(&[]), Broker::start());
    subscribe_and_disconnect(&admin.broker, "plant/#");
    add_bridge(&admin, &remote, "paused");
    publish_expiring(&mut admin.broker.v5("publisher"), "plant/a", "command", 12);
    expect_success(admin.delete("/api/v1/sessions/reader"));
    expect_success(admin.delete("/api/v1/bridges/hub"));
    subscribe_and_disconnect(&admin.broker, "plant/#");
    add_bridge(&admin, &remote, "paused");
    assert_eq!(admin.send("POST", "/api/v1/dead-letters/replay?all=true", &json!({})).json()["replayed"], 2);
    admin.broker.crash();

    wait_for_dead_letters(&admin, 1);
    reader().open(&admin.broker).expect_payload("command");
    assert_eq!(ctl_json(&admin, "dead-letters replay --all")["kept"], json!({"expired": 1}));
    let mut receiver = remote.v5("receiver");
    receiver.subscribe("plant/#", 1);
    assert_eq!(ctl_json(&admin, "dead-letters replay --all --include-expired")["replayed"], 1);
    expect_success(admin.send("POST", "/api/v1/bridges/hub/resume", &Value::Null));
    assert_eq!(user_property(&receiver.expect_payload("command"), "nightjar-expires"), None);
}

#[test]
fn an_expired_delayed_message_is_kept_until_the_operator_includes_it() {
    let admin = start_with_rules("allow everyone to all on #\n");
    publish_expiring(&mut admin.broker.v5("publisher"), "$delayed/4/a", "delayed", 7);
    admin.broker.write("rules", "deny client publisher to publish on #\nallow everyone to all on #\n");
    admin.broker.reload();
    wait_for_dead_letters(&admin, 1);
    admin.broker.write("rules", "allow everyone to all on #\n");
    admin.broker.reload();
    wait_for_expiry(&admin, "plant%2Fnorth%2F", 4);
    let mut subscriber = admin.broker.v5("subscriber");
    subscriber.subscribe("a", 1);
    assert_eq!(ctl_json(&admin, "dead-letters replay --all"), json!({"replayed": 0, "kept": {"expired": 1}}));
    assert_eq!(ctl_json(&admin, "dead-letters replay --all --include-expired")["replayed"], 1);
    subscriber.expect_payload("delayed");
}

#[test]
fn the_dead_letters_of_a_stream_reader_return_while_it_may_read_the_stream() {
    const RULES: &str = "allow everyone to all on #\n";
    let with_stream = format!("{RULES}allow everyone to subscribe on $stream/plant\n");
    let admin = start_with_rules(&with_stream);
    let mut client = reader().manual().open(&admin.broker);
    assert_eq!(client.subscribe("$stream/plant@earliest/a", 1), 1);
    admin.broker.v5("publisher").publish("a", "rejected", 1);
    let [high, low] = client.expect_payload("rejected").id.to_be_bytes();
    client.send(&[0x40, 3, high, low, 0x80]);
    wait_for_dead_letters(&admin, 1);

    admin.broker.write("rules", RULES);
    admin.broker.reload();
    assert_eq!(ctl_json(&admin, "dead-letters replay --all")["kept"], json!({"denied": 1}));
    admin.broker.write("rules", &with_stream);
    admin.broker.reload();
    assert_eq!(ctl_json(&admin, "dead-letters replay --all")["replayed"], 1);
    let message = client.expect_payload("rejected");
    assert_eq!((message.topic.as_str(), user_property(&message, "stream-offset")), ("a", Some("1")));
}

#[test]
fn a_session_gets_only_the_recorded_topics_that_it_subscribes_to_and_may_receive() {
    let mut admin =
        start_with_rules("deny client reader to receive on plant/north/secret\nallow everyone to all on #\n");
    for topic in ["plant/south/a", "plant/north/secret", "plant/north/b/c", "plant/north/a"] {
        let message = json!({"topic": topic, "payload": topic, "qos": 1});
        expect_success(admin.send("POST", "/api/v1/publish", &message));
    }
    let start = |body: Value| admin.send("POST", "/api/v1/replays", &body).status;
    assert_eq!(start(json!({"session": "reader", "filter": "#"})), 404);
    reader().open(&admin.broker).disconnect();
    assert_eq!(start(json!({"session": "reader", "filter": "#"})), 409);
    assert_eq!(start(json!({"bridge": "reader", "filter": "#"})), 404);
    assert_eq!(start(json!({"bridge": "hub", "session": "reader", "filter": "#"})), 422);

    subscribe_and_disconnect(&admin.broker, "+");
    let replay = ctl_json(&admin, "replay start --session reader plant/#");
    assert_eq!(json!([replay["session"], replay["queued"], replay["excluded"]]), json!(["reader", 1, 3]));
    admin.broker.crash();
    let mut client = reader().open(&admin.broker);
    assert_eq!(client.expect_payload("plant/north/a").topic, "a");
    client.expect_nothing();
}

#[test]
fn a_replay_into_a_session_survives_a_kill_but_not_a_new_session() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING, "session.queue_messages=40"]);
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 0..50);
    subscribe_and_disconnect(&admin.broker, "plant/#");
    let latest = |admin: &AdminClient| admin.get("/api/v1/replays").json()["items"][0].take();
    let start = |admin: &AdminClient| {
        expect_success(admin.send("POST", "/api/v1/replays", &json!({"session": "reader", "filter": "plant/#"})));
        wait_until("a quarter of the queue is full", SLOW_TIMEOUT, || latest(admin)["queued"] == 10);
    };
    start(&admin);
    admin.broker.crash();
    let mut client = reader().open(&admin.broker);
    (0..50).for_each(|number| drop(client.expect_payload(number.to_string())));
    client.ping();
    client.disconnect();

    start(&admin);
    let mut successor = Connect::v5("reader").expiry(3_600).open(&admin.broker);
    successor.subscribe("plant/#", 1);
    wait_until("the replay fails", SLOW_TIMEOUT, || latest(&admin)["error"] == "the session has ended");
    successor.expect_nothing();
}

#[test]
fn only_a_sink_gets_expired_stream_messages_without_a_request() {
    let (admin, remote, server) =
        (AdminClient::open(&[PLANT_STREAM_SETTING]), Broker::start(), HttpServer::start(None));
    let mut publisher = admin.broker.v5("publisher");
    publish_expiring(&mut publisher, "plant/a", "expired", 1);
    publish_expiring(&mut publisher, "plant/a", "valid", 3_600);
    wait_for_expiry(&admin, "", 1);
    let mut receiver = remote.v5("receiver");
    receiver.subscribe("plant/#", 1);
    add_bridge(&admin, &remote, "running");
    let mut client = reader().open(&admin.broker);
    client.subscribe("plant/#", 1);
    for (destination, client) in [("hub", &mut receiver), ("--session reader", &mut client)] {
        let command = format!("replay start {destination} plant/#");
        assert!(ctl_text(&admin, &format!("{command} --dry-run")).contains("without --include-expired: 1"));
        assert_eq!(ctl_json(&admin, &command)["expired"], 1);
        assert!(client.expect_payload("valid").number(prop::MESSAGE_EXPIRY).is_some());
        assert_eq!(ctl_json(&admin, &format!("{command} --include-expired"))["queued"], 2);
        client.expect_payload("expired");
    }
    server.respond("/", 200, "");
    let sink = json!({"address": format!("{}/", server.origin), "topics": ["plant/a out 1"], "format": "raw"});
    expect_success(admin.send("PUT", "/api/v1/bridges/hook", &sink));
    assert_eq!(ctl_json(&admin, "replay start hook plant/#")["expired"], 0);
    wait_until("the sink gets both messages", SLOW_TIMEOUT, || server.requests().len() == 2);
}

#[test]
fn queries_and_replays_say_when_their_period_is_trimmed() {
    const WARNING: &str = "the period may be incomplete";
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING, "streams.plant.max_bytes=256KiB"]);
    let mut publisher = admin.broker.v5("publisher");
    publisher.publish("plant/a", "first", 1);
    assert!(!ctl_text(&admin, "history plant/# --from -1h").contains(WARNING));
    let early = admin.wait_for_next_millisecond(&mut publisher);
    (0..40).for_each(|_| assert_eq!(publisher.publish("plant/b", "x".repeat(10_000), 1), 0));
    wait_until("the stream is trimmed", SLOW_TIMEOUT, || {
        admin.stream_details("plant")["bytes"].as_u64() <= Some(256 << 10)
    });
    let late = admin.wait_for_next_millisecond(&mut publisher);
    subscribe_and_disconnect(&admin.broker, "plant/#");

    let periods = [("--from -1h".to_owned(), true), (format!("--to {early}"), true), (format!("--from {late}"), false)];
    for (period, is_incomplete) in periods.into_iter().chain([("--stream plant".to_owned(), false)]) {
        for command in [
            "history",
            "history --format csv",
            "replay start --dry-run --session reader",
            "replay start --session reader",
        ] {
            let line = format!("{command} plant/clock {period}");
            let output = run_with_code(&mut admin.broker.ctl_command(&line.split(' ').collect::<Vec<_>>()), 0);
            assert_eq!(String::from_utf8_lossy(&output.stderr).contains(WARNING), is_incomplete, "{line}: {output:?}");
            assert!(!String::from_utf8_lossy(&output.stdout).contains(WARNING));
        }
    }
    let first = admin.get("/api/v1/stream-messages?from=-1h&limit=1").json();
    let second = format!("/api/v1/stream-messages?format=csv&cursor={}", first["next"].as_str().unwrap());
    assert_eq!(first["trimmed_before"], first["items"][0]["arrived_at"]);
    assert_eq!(admin.get(&second).header("x-incomplete"), Some("true"));
    assert_eq!(admin.get("/api/v1/stream-plot/plant%2Fa?from=-1h").json()["is_incomplete"], true);
}

#[test]
fn a_deletion_reports_how_much_of_the_backlog_remains() {
    let (admin, remote) = (AdminClient::open(&["limits.dead_letter_bytes=64KiB"]), Broker::start());
    let mut publisher = admin.broker.v5("publisher");
    subscribe_and_disconnect(&admin.broker, "plant/#");
    publish_numbers(&mut publisher, "plant/a", 0..3);
    assert_eq!(
        ctl_text(&admin, "sessions delete reader").trim(),
        "deleted; the backlog is kept as dead letters (messages: 3)"
    );

    subscribe_and_disconnect(&admin.broker, "plant/#");
    add_bridge(&admin, &remote, "paused");
    (0..100).for_each(|_| assert_eq!(publisher.publish("plant/a", "x".repeat(1_000), 1), 0));
    assert!(ctl_text(&admin, "bridge remove hub").contains("would exceed limits.dead_letter_bytes"));
    for command in ["sessions delete reader", "bridge remove hub --yes"] {
        let report = ctl_text(&admin, command);
        let kept = dead_letter_count(&admin);
        assert!(report.contains(&format!("of 100 queued messages, and {kept} remain")), "{kept}: {report}");
        assert!(report.contains("warning: the dead letters exceeded limits.dead_letter_bytes"), "{report}");
        expect_success(admin.delete("/api/v1/dead-letters?all=true"));
    }
}
