//! Replays of streams into bridges and sinks.

use crate::http::AdminClient;
use crate::stream_readers::user_property;
use crate::streams::{PLANT_STREAM_SETTING, publish_numbers};
use crate::support::http_server::HttpServer;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use crate::team::{SLOW_TIMEOUT, expect_success, start_three_nodes};
use serde_json::{Value, json};

fn add_bridge(admin: &AdminClient, remote: &Broker, mode: &str) {
    let address = format!("mqtt://127.0.0.1:{}", remote.port());
    let bridge = json!({"address": address, "topics": ["plant/a out 2"], "queue_messages": 400, "mode": mode});
    expect_success(admin.send("PUT", "/api/v1/bridges/hub", &bridge));
}

fn start_replay(admin: &AdminClient, bridge: &str) -> Value {
    expect_success(admin.send("POST", "/api/v1/replays", &json!({"bridge": bridge, "filter": "plant/#"}))).json()
}

fn latest_replay(admin: &AdminClient) -> Value {
    admin.get("/api/v1/replays").json()["items"][0].take()
}

#[test]
fn a_replay_waits_for_room_resumes_after_a_kill_and_keeps_the_retained_value() {
    let (mut admin, remote) = (AdminClient::open(&[PLANT_STREAM_SETTING]), Broker::start());
    let mut publisher = admin.broker.v5("publisher");
    publisher.retain("plant/a", "0", 1);
    publisher.publish("plant/b", "no rule forwards this", 1);
    publish_numbers(&mut publisher, "plant/a", 1..2_000);
    let mut receiver = remote.v5("receiver");
    receiver.retain("plant/a", "newer", 1);
    receiver.subscribe("plant/#", 0x21);
    add_bridge(&admin, &remote, "paused");
    let preview = admin.ctl(&["replay", "start", "hub", "plant/#", "--from", "-1h", "--dry-run"]);
    assert!(preview.lines().map(|line| line.rsplit(' ').next().unwrap()).eq(["2000", "1"]), "{preview}");
    // The bridge itself queues the retained message when it is added.
    let backlog = |admin: &AdminClient| admin.get("/api/v1/queues/$bridge%2Fhub").json()["queued"].as_u64().unwrap();

    start_replay(&admin, "hub");
    wait_until("a quarter of the queue is full", WAIT_TIMEOUT, || backlog(&admin) == 100);
    admin.broker.crash();
    assert!(latest_replay(&admin)["state"] == "running" && backlog(&admin) <= 101);
    expect_success(admin.send("POST", "/api/v1/bridges/hub/resume", &Value::Null));
    let mut replayed = std::iter::repeat_with(|| receiver.expect_publish())
        .filter(|message| user_property(message, "stream-time").is_some());
    for recorded in admin.stream_messages("filter=plant/a") {
        let message = replayed.next().unwrap();
        assert_eq!(
            [&*message.text(), user_property(&message, "stream-time").unwrap()],
            [&recorded["payload"], &recorded["arrived_at"]]
        );
    }
    let replay = latest_replay(&admin);
    assert_eq!(json!([replay["state"], replay["queued"], replay["excluded"]]), json!(["finished", 2_000, 1]));

    receiver.retain("plant/a", "newest", 1);
    admin.ctl(&["replay", "start", "hub", "plant/a"]);
    while receiver.expect_publish().text() != "1999" {}
    let mut late = remote.v5("late");
    late.subscribe("plant/a", 0);
    late.expect_payload("newest");
}

#[test]
fn a_cancelled_replay_queues_nothing_more() {
    let (admin, remote) = (AdminClient::open(&[PLANT_STREAM_SETTING]), Broker::start());
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 0..1_000);
    add_bridge(&admin, &remote, "paused");
    let mut receiver = remote.v5("receiver");
    receiver.subscribe("plant/#", 1);
    let id = start_replay(&admin, "hub")["id"].as_str().unwrap().to_owned();
    wait_until("the replay is in progress", WAIT_TIMEOUT, || latest_replay(&admin)["queued"] == 100);
    assert!(admin.ctl(&["replay", "cancel", &id]).contains("cancelled"));
    expect_success(admin.send("POST", "/api/v1/bridges/hub/resume", &Value::Null));
    (0..100).for_each(|number| drop(receiver.expect_payload(number.to_string())));
    receiver.expect_nothing();

    expect_success(admin.send("POST", "/api/v1/bridges/hub/pause", &Value::Null));
    start_replay(&admin, "hub");
    expect_success(admin.delete("/api/v1/bridges/hub"));
    wait_until("the replay fails", WAIT_TIMEOUT, || latest_replay(&admin)["error"] == "the bridge was removed");
}

#[test]
fn a_sink_that_is_added_late_gets_the_original_times() {
    let (admin, server) = (AdminClient::open(&[PLANT_STREAM_SETTING]), HttpServer::start(None));
    server.respond("/", 200, "");
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 0..3);
    admin.wait_for_next_millisecond(&mut admin.broker.v5("publisher"));
    let sink = json!({"address": format!("{}/", server.origin), "topics": ["plant/a out 1"], "format": "raw"});
    expect_success(admin.send("PUT", "/api/v1/bridges/hook", &sink));
    start_replay(&admin, "hook");
    wait_until("all arrive", WAIT_TIMEOUT, || server.requests().len() == 3);
    for (request, recorded) in server.requests().iter().zip(admin.stream_messages("filter=plant/a")) {
        let time = format!("mqtt-time: {}", recorded["arrived_at"].as_str().unwrap());
        assert!(request.body == recorded["payload"] && request.head.contains(&time), "{request:?} {recorded}");
    }
}

#[test]
fn a_replay_queues_each_message_once_although_every_node_is_killed() {
    let (mut nodes, remote) = (start_three_nodes(&[]), Broker::start());
    expect_success(nodes[0].send("PUT", "/api/v1/streams/plant", &json!({"topics": ["plant/#"]})));
    publish_numbers(&mut nodes[0].broker.v5("publisher"), "plant/a", 0..3_000);
    let mut receiver = Connect::v5("receiver").persistent().open(&remote);
    receiver.subscribe("plant/#", 1);
    add_bridge(&nodes[1], &remote, "running");
    start_replay(&nodes[2], "hub");
    // The bridge delivers at least once, so an offset may recur, but none may be missing.
    let mut next = 0;
    for (node, until) in [(0, 500), (1, 1_000), (2, 1_500), (0, 3_000)] {
        wait_until("messages arrive", SLOW_TIMEOUT, || {
            while let crate::support::Read::Packet(packet) = receiver.read_packet(crate::support::ms(50)) {
                let crate::support::Packet::Publish(message) = packet else { continue };
                let number: u64 = message.text().parse().unwrap();
                assert!(number <= next, "{number} came before {next}");
                next = next.max(number + 1);
                if next >= until {
                    break;
                }
            }
            next >= until
        });
        nodes[node].broker.crash();
    }
    let account = || nodes[1].get("/api/v1/queues/$bridge%2Fhub").json();
    assert_eq!([&account()["accepted"], &latest_replay(&nodes[1])["queued"]], [3_000; 2]);
}
