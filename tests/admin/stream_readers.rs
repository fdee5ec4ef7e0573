//! MQTT clients that read streams.

use crate::http::AdminClient;
use crate::streams::{PLANT_STREAM_SETTING, publish_numbers};
use crate::support::secrets::password_line;
use crate::support::wire::{Prop, Value};
use crate::support::{Client, Connect, Publish, WAIT_TIMEOUT, prop, wait_until};
use crate::team::{expect_success, start_three_nodes};
use serde_json::json;
use std::ops::Range;

pub(crate) fn user_property<'m>(message: &'m Publish, name: &str) -> Option<&'m str> {
    message.props.iter().find_map(|Prop(_, value)| match value {
        Value::Pair(found, value) if found == name => Some(value.as_str()),
        _ => None,
    })
}

#[track_caller]
fn expect_numbers(reader: &mut Client, numbers: Range<u64>) {
    numbers.for_each(|number| assert_eq!(reader.expect_payload(number.to_string()).topic, "plant/a"));
}

#[test]
fn every_kind_of_client_gets_old_and_then_new_messages_without_a_gap() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    publish_numbers(&mut publisher, "plant/a", 1..1_500);
    admin.broker.checkpoint();
    let kinds = [(4, 0, false), (4, 1, true), (5, 0, true), (5, 1, false), (5, 2, false), (5, 2, true)];
    std::thread::scope(|scope| {
        for (number, (version, qos, is_persistent)) in kinds.into_iter().enumerate() {
            let connect = Connect::of(version, &format!("reader{number}"));
            let mut reader = if is_persistent { connect.persistent() } else { connect }.open(&admin.broker);
            scope.spawn(move || {
                assert_eq!(reader.subscribe("$stream/plant", qos), qos);
                expect_numbers(&mut reader, 1..3_000);
                reader.expect_nothing();
            });
        }
        publish_numbers(&mut publisher, "plant/a", 1_500..3_000);
    });
}

#[test]
fn a_reader_starts_at_an_offset_or_a_time_and_learns_both() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    publish_numbers(&mut publisher, "plant/a", 1..10);
    let time = admin.wait_for_next_millisecond(&mut publisher);
    let forged = Publish::new("plant/a", "later").qos(1).retain().prop(prop::user("stream-offset", "forged"));
    publisher.publish_as(forged.prop(prop::user("own", "kept")));
    let recorded = admin.stream_messages("filter=plant/a").pop().unwrap();
    for (start, first) in
        [("earliest", "1"), ("0", "1"), ("4", "4"), ("-1h", "1"), ("1000000000000000", "1"), (&time, "later")]
    {
        let mut old = admin.broker.v311("old");
        old.subscribe(&format!("$stream/plant@{start}/plant/a"), 1);
        old.expect_payload(first);
        let mut new = admin.broker.v5("new");
        new.subscribe_many(
            &[("$stream/plant/+/a", 1)],
            &[prop::user("stream-offset", start), prop::subscription_id(9)],
        );
        let message = new.expect_payload(first);
        assert_eq!((message.retain, message.number(prop::SUBSCRIPTION_ID)), (false, Some(9)));
        if first == "later" {
            let labels = ["stream-offset", "stream-time", "own"].map(|name| user_property(&message, name).unwrap());
            assert_eq!(labels, [&recorded["offset"].to_string(), recorded["arrived_at"].as_str().unwrap(), "kept"]);
        }
    }
    let mut latest = admin.broker.v5("latest");
    latest.subscribe("$stream/plant@latest", 0);
    publisher.publish("plant/a", "newest", 0);
    latest.expect_payload("newest");
    latest.unsubscribe("$stream/plant@latest");
    publisher.publish("plant/a", "unsubscribed", 1);
    latest.expect_nothing();
}

#[test]
fn a_persistent_reader_keeps_its_position_through_a_kill_and_a_repeated_subscribe() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let connect = Connect::v5("reader").persistent();
    let mut reader = connect.open(&admin.broker);
    reader.subscribe("$stream/plant@latest", 2);
    admin.broker.crash();
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 1..3_000);
    let queued = |admin: &AdminClient| admin.get("/api/v1/queues/reader").json()["queued"].as_u64().unwrap();
    assert_eq!(queued(&admin), 0);

    let mut stalled = connect.clone().manual().open(&admin.broker);
    stalled.expect_payload("1");
    stalled.disconnect();
    admin.broker.crash();
    assert!((1..=512).contains(&queued(&admin)));

    let mut reader = connect.open(&admin.broker);
    reader.subscribe("$stream/plant@latest", 2);
    expect_numbers(&mut reader, 1..3_000);
    reader.expect_nothing();
    // Only a new subscription moves the reader's position.
    reader.unsubscribe("$stream/plant@latest");
    reader.subscribe("$stream/plant@2998", 2);
    expect_numbers(&mut reader, 2_998..3_000);
}

#[test]
fn a_reader_whose_position_was_trimmed_learns_how_many_it_skipped() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING, "streams.plant.max_bytes=4KiB"]);
    let connect = Connect::v5("reader").persistent();
    let mut reader = connect.open(&admin.broker);
    reader.subscribe("$stream/plant", 1);
    reader.disconnect();
    wait_until("the reader is offline", WAIT_TIMEOUT, || {
        admin.get("/api/v1/status").json()["clients"]["connected"] == 0
    });
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 1..501);
    admin.ctl(&["stream", "trim", "plant", "--yes"]);
    let first = admin.stream_details("plant")["first_offset"].as_u64().unwrap();
    let mut reader = connect.open(&admin.broker);
    let skipped = (first - 1).to_string();
    assert_eq!(user_property(&reader.expect_payload(first.to_string()), "stream-skipped"), Some(&*skipped));
    assert_eq!(user_property(&reader.expect_publish(), "stream-skipped"), None);
    admin.broker.wait_log(&["a reader skips messages", &format!("skipped={skipped}")]);
    assert!(admin.get("/metrics").text().contains(&format!("nightjar_stream_skipped_total {skipped}.0\n")));
}

#[test]
fn invalid_stream_subscriptions_get_a_reason_code_and_a_log_line() {
    let admin = AdminClient::open(&[]);
    let (mut reader, mut publisher) = (admin.broker.v5("reader"), admin.broker.v5("publisher"));
    reader.subscribe("$stream/plant", 1);
    publisher.publish("$stream/plant", "an ordinary topic", 1);
    reader.expect_payload("an ordinary topic");

    expect_success(admin.send("PUT", "/api/v1/streams/plant", &json!({"topics": ["plant/#"]})));
    assert_eq!(publisher.publish("$stream/plant", "forged", 1), 0x87);
    for (filter, code, cause) in [
        ("$stream/plnat", 0x8f, "no such stream"),
        ("$stream/#", 0x8f, "no such stream"),
        ("$stream/plant@1h", 0x8f, "invalid start"),
        ("$stream/plant@1798800000", 0x8f, "microseconds"),
        ("$share/g/$stream/plant", 0x9e, "shared subscription"),
    ] {
        // Repeat the subscription until its refusal is logged, because those log lines are rate-limited.
        wait_until(cause, WAIT_TIMEOUT, || {
            assert_eq!(reader.subscribe(filter, 1), code, "{filter}");
            admin.broker.log().contains(cause)
        });
    }
    let codes: Vec<u8> = (0..17).map(|number| reader.subscribe(&format!("$stream/plant/{number}"), 0)).collect();
    assert_eq!(codes, [[0; 16].as_slice(), &[0x97]].concat());
}

#[test]
fn a_reader_needs_access_to_the_stream_and_gets_only_its_own_topics() {
    let rules = |more: &str| {
        format!("user tenant\ntopic readwrite #\ntopic deny plant/north/secret\n{more}\nuser device\ntopic write #\n")
    };
    let mut admin = AdminClient::prepare(&[PLANT_STREAM_SETTING]);
    admin.broker.write("passwords", &["tenant", "device"].map(|user| password_line(user, "p")).concat());
    admin.broker.write("acl", &rules(""));
    let socket = admin.broker.scratch().join("devices.sock");
    admin.broker.configure(&format!(
        "[listeners.tenants]\naddress = \"127.0.0.1:{{port}}\"\nmount_point = \"plant/north/\"\n\
         [listeners.devices]\naddress = \"unix:{}\"\n\
         [auth]\npassword_file = \"{{folder}}/passwords\"\n[access]\nmosquitto_acl = \"{{folder}}/acl\"\n",
        socket.display()
    ));
    admin.broker.start_with_existing_config();
    let mut device = Connect::v5("device").user("device", Some(b"p")).open_over(crate::support::Stream::unix(&socket));
    for topic in ["plant/south/a", "plant/north/secret", "plant/north/a"] {
        assert_eq!(device.publish(topic, topic, 1), 0);
    }
    let mut tenant = Connect::v5("tenant").user("tenant", Some(b"p")).open(&admin.broker);
    assert_eq!([tenant.subscribe("$stream/plant", 1), tenant.subscribe("$stream/unknown", 1)], [0x87; 2]);

    let acl_test = |stream: &str| {
        let query = format!("user=tenant&listener=tenants&action=subscribe&topic=$stream/{stream}");
        admin.get(&format!("/api/v1/rules/test?{query}")).json()["allowed"].as_bool().unwrap()
    };
    assert!(!acl_test("plant"));

    let set_rules = |more| {
        admin.broker.write("acl", &rules(more));
        admin.broker.reload();
    };
    set_rules("topic read $stream/plant");
    assert_eq!([acl_test("plant@-1h/a"), acl_test("unknown")], [true, false]);
    assert_eq!(tenant.subscribe("$stream/plant", 1), 1);
    assert_eq!(tenant.expect_payload("plant/north/a").topic, "a");
    // A typo in the rules pauses the reader, and loses nothing.
    set_rules("topic read $stream/plnat");
    device.publish("plant/north/b", "meanwhile", 1);
    tenant.expect_nothing();
    set_rules("topic read $stream/plant");
    tenant.expect_payload("meanwhile");
}

#[test]
fn a_reader_continues_on_another_node() {
    let [mut first, second, third] = start_three_nodes(&[]);
    expect_success(second.send("PUT", "/api/v1/streams/plant", &json!({"topics": ["plant/#"]})));
    let connect = Connect::v5("reader").persistent();
    let (mut reader, mut transient) = (connect.open(&first.broker), third.broker.v5("transient"));
    reader.subscribe("$stream/plant@latest", 2);
    transient.subscribe("$stream/plant@-1h", 0);
    publish_numbers(&mut second.broker.v5("publisher"), "plant/a", 1..50);
    expect_numbers(&mut reader, 1..50);
    reader.expect_nothing();
    reader.disconnect();
    first.broker.kill();
    let mut publisher = None;
    wait_until("a node serves", crate::team::SLOW_TIMEOUT, || {
        publisher = Connect::v5("publisher").try_open(second.broker.port(), WAIT_TIMEOUT);
        publisher.is_some()
    });
    publish_numbers(&mut publisher.unwrap(), "plant/a", 50..1_200);
    expect_numbers(&mut connect.open(&third.broker), 50..1_200);
    expect_numbers(&mut transient, 1..1_200);
}

#[test]
fn a_reader_does_not_wait_at_a_message_whose_publisher_has_set_an_offset() {
    for filter in ["$history/plant@latest/plant/#", "$stream/plant@latest"] {
        let rules = "allow everyone to publish on #\nallow everyone to subscribe on $stream/plant #\n";
        let mut admin = AdminClient::prepare(&[PLANT_STREAM_SETTING]);
        admin.broker.write("rules", rules);
        admin.broker.configure(
            "[listeners.main]\naddress = '127.0.0.1:{port}'\nanonymous = true\n[access]\nrules = '{folder}/rules'\n",
        );
        admin.broker.start_with_existing_config();
        let (connect, mut publisher) = (Connect::v5("reader").persistent(), admin.broker.v5("publisher"));
        let mut reader = connect.clone().manual().open(&admin.broker);
        reader.subscribe("plant/secret", 1);
        publisher.publish_as(Publish::new("plant/secret", "relayed").qos(1).prop(prop::user("stream-offset", "0")));
        reader.expect_payload("relayed");
        reader.unsubscribe("plant/secret");
        reader.subscribe(filter, 1);
        publisher.publish("plant/a", "first", 1);
        reader.expect_payload("first");
        reader.disconnect();

        admin.broker.write("rules", &format!("deny everyone to subscribe on plant/secret\n{rules}"));
        admin.broker.reload();
        connect.open(&admin.broker).expect_payload("first");
    }
}
