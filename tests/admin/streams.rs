//! Recording, retention and queries of streams.

use crate::http::AdminClient;
use crate::support::command::stdout_and_stderr;
use crate::support::{Client, Connect, Disk, Publish, WAIT_TIMEOUT, Will, missing, ms, prop, wait_until};
use crate::team::{SLOW_TIMEOUT, expect_success, start_three_nodes};
use serde_json::{Value, json};
use std::ops::Range;

pub(crate) const PLANT_STREAM_SETTING: &str = r##"streams.plant.topics=["plant/#"]"##;
const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";

/// Publishes numbers at QoS 1, a hundred at a time.
pub(crate) fn publish_numbers(client: &mut Client, topic: &str, numbers: Range<u64>) {
    for chunk in numbers.collect::<Vec<_>>().chunks(100) {
        let ids: Vec<u16> =
            chunk.iter().map(|number| client.send_publish(Publish::new(topic, number.to_string()).qos(1))).collect();
        ids.into_iter().for_each(|id| assert_eq!(client.wait_ack(4, id), 0));
    }
}

impl AdminClient {
    pub(crate) fn stream_details(&self, name: &str) -> Value {
        expect_success(self.get(&format!("/api/v1/streams/{name}"))).json()
    }

    pub(crate) fn stream_messages(&self, query: &str) -> Vec<Value> {
        self.list_all(&format!("/api/v1/stream-messages?limit=1000&{query}"))
    }

    fn stream_payloads(&self, query: &str) -> Vec<String> {
        self.stream_messages(query).iter().map(|item| item["payload"].as_str().unwrap().to_owned()).collect()
    }

    fn has_alert(&self, kind: &str) -> bool {
        self.get("/api/v1/alerts").json()["alerts"].as_array().unwrap().iter().any(|alert| alert["kind"] == kind)
    }

    /// Waits for the broker's clock to advance. Returns a time that is later than all messages so far, and not later
    /// than any future one.
    pub(crate) fn wait_for_next_millisecond(&self, client: &mut Client) -> String {
        let mut probe = || {
            client.publish("plant/clock", "", 1);
            self.stream_details("plant")["newest_at"].as_str().unwrap().to_owned()
        };
        let (before, mut time) = (probe(), String::new());
        wait_until("the clock advances", WAIT_TIMEOUT, || {
            time = probe();
            time > before
        });
        time
    }
}

#[test]
fn acknowledged_messages_survive_a_kill_and_a_repeated_qos2_message_is_stored_once() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let connect = Connect::v5("publisher").persistent();
    let mut publisher = connect.open(&admin.broker);
    assert_eq!(publisher.publish("other", "no", 1), 0x10);
    publisher.publish("plant/a", "qos 0", 0);
    assert_eq!(publisher.publish("plant/a", "qos 1", 1), 0);
    let exactly_once = Publish::new("plant/a", "qos 2").qos(2).id(7);
    publisher.send(&exactly_once.encode(5));
    publisher.wait_ack(5, 7);
    admin.broker.crash();
    let mut publisher = connect.open(&admin.broker);
    publisher.send(&exactly_once.dup().encode(5));
    publisher.wait_ack(5, 7);
    assert_eq!(admin.stream_payloads(""), ["qos 0", "qos 1", "qos 2"]);
}

#[test]
fn messages_from_every_source_are_recorded_once() {
    let remote = crate::support::Broker::start();
    let admin = AdminClient::open(&[
        PLANT_STREAM_SETTING,
        "mqtt.delayed_publish=true",
        r#"streams.all.topics=["plant/+", "+/a"]"#,
    ]);
    let bridge = json!({"address": format!("mqtt://127.0.0.1:{}", remote.port()), "topics": ["plant/# in 1"]});
    expect_success(admin.send("PUT", "/api/v1/bridges/hub", &bridge));
    let mut members = ["one", "two"].map(|id| Connect::v5(id).persistent().open(&admin.broker));
    members.iter_mut().for_each(|member| assert_eq!(member.subscribe("$share/g/plant/#", 1), 1));
    let mut device = Connect::v5("device").will(Will::new("plant/a", "will")).open(&admin.broker);
    device.retain("plant/a", "retained", 1);
    device.publish("$delayed/1/plant/a", "delayed", 1);
    device.publish_as(Publish::new("plant/a", "expiring").qos(1).prop(prop::message_expiry(1)));
    expect_success(admin.send("POST", "/api/v1/publish", &json!({"topic": "plant/a", "payload": "api"})));
    device.rst();
    let mut remote_publisher = remote.v5("far");
    wait_until("the bridge subscribes", WAIT_TIMEOUT, || remote_publisher.publish("plant/a", "bridged", 1) == 0);
    for stream in ["stream=plant", "stream=all"] {
        wait_until("all are recorded", WAIT_TIMEOUT, || admin.stream_messages(stream).len() >= 6);
        let mut payloads = admin.stream_payloads(stream);
        payloads.sort();
        assert_eq!(payloads, ["api", "bridged", "delayed", "expiring", "retained", "will"]);
    }
    assert!(admin.get("/api/v1/stream-messages?filter=plant/a").text().contains("choose one of all, plant"));
    assert_eq!(admin.get("/api/v1/stream-messages?filter=plant/%23").json()["stream"], "plant");
}

#[test]
fn qos0_messages_share_their_syncs() {
    let syncs = |admin: &AdminClient| {
        let metrics = admin.get("/metrics").text();
        metrics
            .lines()
            .find_map(|line| line.strip_prefix("nightjar_journal_syncs_total ")?.parse::<f64>().ok())
            .unwrap()
    };
    let count_syncs = |admin: &AdminClient| {
        let (mut publisher, before) = (admin.broker.v5("publisher"), syncs(admin));
        for _ in 0..200 {
            publisher.publish("plant/a", "x", 0);
            publisher.ping();
        }
        wait_until("all are recorded", WAIT_TIMEOUT, || admin.stream_details("plant")["messages"] == 200);
        syncs(admin) - before
    };
    assert!(count_syncs(&AdminClient::open(&[PLANT_STREAM_SETTING])) < 20.0);
    let nodes = start_three_nodes(&[PLANT_STREAM_SETTING]);
    assert!(count_syncs(&nodes[2]) < 100.0);
}

#[test]
fn a_query_selects_by_time_and_filter_in_each_format() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    publish_numbers(&mut publisher, "plant/a", 0..1_500);
    let from = admin.wait_for_next_millisecond(&mut publisher);
    publish_numbers(&mut publisher, "plant/a", 1_500..3_000);
    publisher.publish("plant/b", "=SUM(A1)\n\"x\"", 1);
    publisher.publish("plant/b", [0, 255], 1);
    admin.broker.checkpoint();
    let to = admin.wait_for_next_millisecond(&mut publisher);
    publish_numbers(&mut publisher, "plant/a", 3_000..3_100);

    let expected: Vec<String> = (1_500..3_000).map(|number| number.to_string()).collect();
    assert_eq!(admin.stream_payloads(&format!("filter=plant/a&from={from}&to={to}")), expected);
    assert_eq!(admin.stream_messages("filter=plant/a&from=-1h").len(), 3_100);
    assert!(admin.stream_messages("to=-1h").is_empty());
    let lines = admin.ctl(&["history", "plant/a", "--from", &from, "--to", &to, "--format", "jsonl"]);
    assert!(lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["payload"].clone()).eq(expected));
    let csv = admin.ctl(&["history", "plant/b", "--from", "-1h", "--format", "csv"]);
    assert!(csv.contains(",plant/b,1,false,\"'=SUM(A1)\n\"\"x\"\"\",\r\n") && csv.ends_with(",,AP8=\r\n"), "{csv}");
    assert_eq!(admin.get("/api/v1/stream-messages?filter=plant/b&format=csv").text(), csv);
    assert_eq!(admin.ctl(&["history", "plant/#"]).lines().count(), 101);
    assert!(admin.get("/api/v1/stream-messages?format=jsonl").header("x-next-cursor").is_some());
}

#[test]
fn a_plot_preserves_peaks() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    for numbers in [100..1_000, 99_999..100_000, 0..1, 100..1_000] {
        publish_numbers(&mut publisher, "plant/a", numbers);
    }
    let plot = expect_success(admin.get("/api/v1/stream-plot/plant%2Fa?buckets=3")).json();
    let values: Vec<f64> =
        plot["series"][0]["points"].as_array().unwrap().iter().map(|point| point[1].as_f64().unwrap()).collect();
    assert!(values.len() <= 6 && values.contains(&99_999.0) && values.contains(&0.0), "{plot}");
    assert_eq!(plot["messages"], 1_802);
}

#[test]
fn a_stream_is_trimmed_by_size_and_age_but_a_lowered_limit_waits() {
    let admin = AdminClient::open(&[]);
    admin.ctl(&["stream", "set", "plant", "--topic", "plant/#", "--max-bytes", "64KiB"]);
    admin.ctl(&["stream", "set", "brief", "--topic", "plant/#", "--max-age", "1s"]);
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 1..2_001);
    wait_until("the stream is trimmed", WAIT_TIMEOUT, || {
        admin.stream_details("plant")["bytes"].as_u64() <= Some(65_536)
    });
    let kept = admin.stream_messages("stream=plant");
    assert!(kept.len() > 400 && kept.iter().all(|item| item["payload"].as_str() == Some(&item["offset"].to_string())));

    assert!(admin.ctl(&["stream", "set", "plant", "--max-bytes", "4KiB"]).contains("ctl stream trim plant"));
    // One task trims both streams, so the expiry in `brief` shows that it has also run for `plant`.
    admin.broker.v5("publisher").publish("plant/a", "last", 1);
    wait_until("the messages have expired", WAIT_TIMEOUT, || admin.stream_details("brief")["messages"] == 0);
    assert!(admin.stream_messages("stream=plant").len() > 400);
    wait_until("an alert warns", WAIT_TIMEOUT, || admin.has_alert("stream_limit_lowered"));
    for command in ["trim", "remove"] {
        let refusal = admin.broker.ctl_command(&["stream", command, "plant"]).output().unwrap();
        let text = stdout_and_stderr(&refusal);
        assert!(!refusal.status.success() && text.contains("add --yes"), "{text}");
    }
    admin.ctl(&["stream", "trim", "plant", "--yes"]);
    wait_until("the alert ends", WAIT_TIMEOUT, || !admin.has_alert("stream_limit_lowered"));
    assert!(admin.stream_details("plant")["bytes"].as_u64() <= Some(4_096));

    admin.ctl(&["stream", "remove", "plant", "--yes"]);
    admin.ctl(&["stream", "set", "plant", "--topic", "plant/#"]);
    let recreated = admin.stream_details("plant");
    assert_eq!([&recreated["messages"], &recreated["next_offset"]], [0, 2_002]);
}

#[test]
fn a_stream_that_leaves_the_configuration_keeps_its_messages() {
    let config = format!("{LISTENER_CONFIG}[streams.plant]\ntopics = [\"plant/#\"]\nmax_age = \"1h\"\n");
    let mut admin = AdminClient::start_with_config(&config);
    admin.broker.v5("publisher").publish("plant/a", "kept", 1);
    assert_eq!(admin.delete("/api/v1/streams/plant").status, 409);
    admin.broker.configure(&config.replace("plant/#", "plnat/#"));
    admin.broker.reload();
    admin.broker.wait_log(&["streams.plant: the stream no longer records all of plant/#"]);
    admin.broker.configure(&config.replace("streams.plant", "streams.plnat"));
    admin.broker.reload();
    admin.broker.wait_log(&["streams.plant: recording stops"]);
    wait_until("an alert says so", SLOW_TIMEOUT, || admin.has_alert("stream_not_recording"));
    admin.broker.crash();
    admin.broker.v5("publisher").publish("plant/a", "elsewhere", 1);
    assert_eq!(
        [admin.stream_payloads("stream=plant"), admin.stream_payloads("stream=plnat")],
        [["kept"], ["elsewhere"]]
    );

    admin.broker.configure(&config);
    admin.broker.reload();
    admin.broker.v5("publisher").publish("plant/a", "resumed", 1);
    assert_eq!(admin.stream_payloads("stream=plant"), ["kept", "resumed"]);
    wait_until("the typo can be removed", WAIT_TIMEOUT, || admin.delete("/api/v1/streams/plnat").status == 204);
    wait_until("the alert ends", SLOW_TIMEOUT, || !admin.has_alert("stream_not_recording"));
}

#[test]
fn a_stream_that_is_removed_from_the_configuration_at_once_keeps_its_messages() {
    let mut admin = AdminClient::start_with_config(LISTENER_CONFIG);
    admin.broker.configure(&format!("{LISTENER_CONFIG}[streams.plant]\ntopics = [\"plant/#\"]\n"));
    admin.broker.reload();
    admin.broker.v5("publisher").publish("plant/a", "kept", 1);
    admin.broker.configure(LISTENER_CONFIG);
    admin.broker.crash();
    assert_eq!(admin.stream_payloads("stream=plant"), ["kept"]);
}

#[test]
fn all_nodes_record_a_stream_that_only_one_has_configured() {
    let nodes = start_three_nodes(&[PLANT_STREAM_SETTING]);
    for node in &nodes {
        wait_until("the node knows the stream", WAIT_TIMEOUT, || node.get("/api/v1/streams/plant").status == 200);
        assert_eq!(node.send("PUT", "/api/v1/streams/plant", &json!({"max_age": "1s"})).status, 409);
    }
    expect_success(nodes[0].send("PUT", "/api/v1/streams/hall", &json!({"topics": ["hall/#"]})));
    for (number, node) in nodes.iter().enumerate() {
        let mut publisher = node.broker.v5("publisher");
        for (topic, qos) in [("hall/a", 0), ("hall/a", 1), ("plant/a", 2)] {
            assert_eq!(publisher.publish(topic, number.to_string(), qos), 0);
        }
    }
    for (query, count) in [("filter=hall/a", 6), ("filter=plant/a", 3)] {
        let histories = nodes.each_ref().map(|node| node.stream_messages(query));
        assert!(histories.iter().all(|history| history.len() == count && *history == histories[0]), "{histories:?}");
    }
}

#[test]
fn a_stream_on_a_nearly_full_disk_keeps_its_size_and_raises_an_alert() {
    let mut admin = AdminClient::prepare(&[PLANT_STREAM_SETTING]);
    let _disk = Disk::tmpfs(&admin.broker.data(), 600).unwrap_or_else(|why| missing(&why));
    admin.broker.start_again();
    let mut publisher = admin.broker.v5("publisher");
    let mut publish = |count| (0..count).for_each(|_| assert_eq!(publisher.publish("plant/a", vec![7; 200_000], 1), 0));
    publish(150);
    admin.broker.checkpoint();
    assert_eq!(admin.stream_details("plant")["first_offset"], 1);
    let other = std::fs::File::create(admin.broker.data().join("another program")).unwrap();
    rustix::fs::fallocate(other, rustix::fs::FallocateFlags::empty(), 0, 370 << 20).unwrap();
    admin.broker.wait_log(&["the disk is short of space"]);
    let messages = || admin.stream_details("plant")["messages"].as_u64().unwrap();
    let mut published = 150;
    wait_until("a new message has replaced an old one", SLOW_TIMEOUT, || {
        publish(1);
        published += 1;
        std::thread::sleep(ms(200));
        messages() < published
    });
    let size = messages();
    assert!(size <= 200, "the stream grew to {size} messages on a short disk");
    // Publish more than the free disk space, in steps that are slow enough for the broker's periodic checks.
    for _ in 0..30 {
        publish(50);
        wait_until("the stream has stopped growing", SLOW_TIMEOUT, || messages() <= size);
        assert!(messages() >= 150);
    }
    wait_until("an alert says so", SLOW_TIMEOUT, || admin.has_alert("stream_trimmed"));
    assert_eq!(admin.stream_details("plant")["next_offset"], published + 1_501);
    admin.broker.kill();
}
