//! Silent and disconnected devices, the topic explorer and the totals of lists, across three nodes.

use crate::cluster_wide_status::{ctl, get_json};
use crate::nodes::{CLUSTER_TIMEOUT, Node, start_cluster, start_cluster_with_presence};
use crate::support::{Connect, wait_until};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

fn field_of_each(items: &Value, field: &str) -> Vec<Value> {
    items.as_array().into_iter().flatten().map(|item| item[field].clone()).collect()
}

/// Reads a list of the admin API in pages of two items, and returns `field` of each item.
fn read_field_in_pages(node: &Node, path: &str, field: &str) -> Vec<Value> {
    let (mut values, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = get_json(node, &format!("{path}&limit=2{cursor}"));
        values.extend(field_of_each(&page["items"], field));
        let Some(next) = page["next"].as_str() else { return values };
        cursor = format!("&cursor={next}");
    }
}

#[test]
fn a_silent_client_is_found_from_any_node() {
    let nodes = start_cluster();
    let mut silent = nodes[2].connect_client(&Connect::v311("Freezer-7").user("kitchen", None));
    silent.publish("freezer/7", "-18", 1);
    let _reader = nodes[1].connect_client(&Connect::v5("reader"));
    let mut busy = [0, 1].map(|at| nodes[at].connect_client(&Connect::v5(&format!("busy-{at}"))));
    let ids =
        |query: &str| json!(read_field_in_pages(&nodes[0], &format!("/api/v1/clients?nodes=all&{query}"), "client_id"));
    wait_until("only the clients without messages are silent", CLUSTER_TIMEOUT, || {
        for at in [0, 0, 0, 0, 0, 1] {
            busy[at].publish("busy", "x", 1);
        }
        silent.ping();
        ids("silent_seconds=2&sort=last_message_at") == json!(["Freezer-7", "reader"])
    });
    assert_eq!(ids("sort=last_message_at")[0], "Freezer-7");
    let by_rate = get_json(&nodes[2], "/api/v1/clients?nodes=all&sort=message_rate&order=desc");
    assert_eq!(field_of_each(&by_rate["items"], "client_id"), ["busy-0", "busy-1", "Freezer-7", "reader"], "{by_rate}");
    assert_eq!((&by_rate["items"][3]["last_message_at"], &by_rate["total"]), (&Value::Null, &json!(4)));
    for search in ["eezer", "KITCH", "0.0.1+freezer"] {
        assert_eq!(ids(&format!("search={search}")), json!(["Freezer-7"]), "{search}");
    }

    let last = get_json(&nodes[0], "/api/v1/clients/Freezer-7")["last_message_at"].as_str().unwrap().to_owned();
    let listed = ctl(&nodes[1], &["clients", "list", "--silent", "2s", "--sort", "last-message"]);
    assert!(listed.lines().nth(1).is_some_and(|row| row.starts_with("Freezer-7") && row.contains(&last)), "{listed}");
    let explained = ctl(&nodes[0], &["explain", "Freezer-7"]);
    assert!(explained.contains(&format!("n3: The client published its last message at {last}")), "{explained}");

    assert!(ctl(&nodes[0], &["--json", "clients", "list", "--silent", "2s"]).contains("Freezer-7"));

    // A device that only reconnects is still silent.
    silent.disconnect();
    let _again = nodes[2].connect_client(&Connect::v311("Freezer-7").user("kitchen", None));
    assert_eq!(get_json(&nodes[2], "/api/v1/clients/Freezer-7")["last_message_at"], last);
}

#[test]
fn a_disconnected_client_is_listed_once_until_it_returns() {
    let [one, two, mut three] = start_cluster();
    let listed = || get_json(&one, "/api/v1/disconnected-clients?sort=client_id");
    let expect = |expected: Value| {
        wait_until(&format!("the list is {expected}"), CLUSTER_TIMEOUT, || {
            let list = listed();
            let rows: Vec<Value> =
                list["items"].as_array().unwrap().iter().map(|row| json!([row["client_id"], row["node"]])).collect();
            list["total"] == rows.len() && json!(rows) == expected
        });
    };
    two.connect_client(&Connect::v5("")).disconnect();
    let mut sensor = two.connect_client(&Connect::v311("sensor"));
    sensor.publish("hall/temp", "21", 1);
    drop(sensor);
    expect(json!([["sensor", "n2"]]));
    let row = &listed()["items"][0];
    assert!(row["last_message_at"].as_str().unwrap() <= row["disconnected_at"].as_str().unwrap(), "{row}");
    assert_eq!((&row["persistent"], &row["address"]), (&json!(false), &json!("127.0.0.1")));
    assert!(ctl(&three, &["clients", "disconnected", "--within", "1h", "--search", "SENS"]).contains("sensor"));
    assert!(ctl(&three, &["explain", "sensor"]).contains("n2: The client published its last message at"));
    assert!(!ctl(&three, &["clients", "disconnected", "--search", "other"]).contains("sensor"));

    let sensor = one.connect_client(&Connect::v311("sensor"));
    expect(json!([]));
    sensor.disconnect();
    expect(json!([["sensor", "n1"]]));

    let _clients = [Connect::v5("clean"), Connect::v5("kept").clean(false).expiry(300)]
        .map(|connect| three.connect_client(&connect));
    three.kill();
    expect(json!([["clean", "n3"], ["kept", "n3"], ["sensor", "n1"]]));
    assert_eq!(field_of_each(&listed()["items"], "persistent"), [false, true, false]);
    assert_eq!(listed()["items"][0]["reason"], "its node failed");
}

#[test]
fn counts_totals_lists_and_commands_agree() {
    // Presence adds retained messages under `$SYS`, which the list does not show by default.
    let nodes = start_cluster_with_presence();
    let mut clients: Vec<_> = (0..9)
        .map(|number| {
            let connect = Connect::v5(&format!("device-{number}"));
            let mut client =
                nodes[number % 3].connect_client(&if number < 4 { connect.clean(false).expiry(300) } else { connect });
            client.subscribe(&format!("to/{number}"), 1);
            client.subscribe("$share/g/jobs", 1);
            client.retain(&format!("state/{}", number % 7), "on", 1);
            client
        })
        .collect();
    clients.remove(0).disconnect();
    // No client acknowledges these messages.
    for topic in ["to/0", "jobs", "jobs"] {
        nodes[1].connect_client(&Connect::v5("publisher")).publish(topic, "x", 1);
    }
    let expected = json!({
        "clients": 8, "sessions": 4, "subscriptions": 18, "retained": 7, "missing": [],
        "queued": 3, "shared_queues": [{"filter": "$share/g/jobs", "queued": 2}],
    });
    for node in &nodes {
        wait_until("the counts are complete", CLUSTER_TIMEOUT, || get_json(node, "/api/v1/counts") == expected);
        assert_eq!(serde_json::from_str::<Value>(&ctl(node, &["counts", "--json"])).unwrap(), expected);
        for list in ["clients", "sessions", "subscriptions", "retained"] {
            let path = format!("/api/v1/{list}?nodes=all");
            let lengths = [
                read_field_in_pages(node, &path, "").len(),
                ctl(node, &[list]).lines().filter(|row| row.contains("device-") || row.contains("state/")).count(),
            ];
            assert_eq!(
                json!([lengths[0], lengths[1], get_json(node, &path)["total"]]),
                json!(vec![&expected[list]; 3]),
                "{list}"
            );
        }
    }
    for (path, total) in [
        ("subscriptions?nodes=all&topic=jobs", 9),
        ("subscriptions?topic=jobs", 5),
        ("sessions?search=E-3", 1),
        ("retained?filter=state/3", 1),
        ("retained?filter=%2B/3", 1),
    ] {
        assert_eq!(get_json(&nodes[0], &format!("/api/v1/{path}"))["total"], total, "{path}");
    }
}

#[test]
fn the_tree_combines_retained_topics_with_the_traffic_of_all_nodes() {
    let nodes = start_cluster();
    let tree = |query: &str| get_json(&nodes[0], &format!("/api/v1/topic-tree?{query}"))["items"].take();
    let mut publishers = [1, 2].map(|at| nodes[at].connect_client(&Connect::v5(&format!("publisher-{at}"))));
    for topic in ["hall", "hall/a", "hall/c/x", "hall/e", "hall b", "yard/a"] {
        publishers[0].retain(topic, "stored", 1);
    }
    publishers[0].retain("hall/large", "x".repeat(100_000), 1);
    wait_until("the retained topics are listed", CLUSTER_TIMEOUT, || field_of_each(&tree(""), "topics") == [5, 1, 1]);
    for publisher in &mut publishers {
        for topic in ["hall/a", "hall/b", "hall/d/y"] {
            publisher.publish(topic, "live", 1);
        }
    }
    assert_eq!(
        (&tree("")[0]["topics"], &tree("")[0]["retained"], &tree("")[0]["messages"]),
        (&json!(7), &json!(5), &json!(6))
    );
    let levels = ["hall/a", "hall/b", "hall/c", "hall/d", "hall/e", "hall/large"];
    assert_eq!(read_field_in_pages(&nodes[0], "/api/v1/topic-tree?under=hall", "topic"), levels);
    let values = json!(field_of_each(&tree("under=hall"), "value"));
    assert_eq!(json!(field_of_each(&values, "payload_preview")), json!(["live", "live", null, null, "stored", null]));
    assert_eq!(json!(field_of_each(&values, "is_retained")), json!([true, false, null, null, true, true]));
    assert_eq!(read_field_in_pages(&nodes[0], "/api/v1/topic-tree?search=/A", "topic"), ["hall/a", "yard/a"]);
    assert_eq!(
        read_field_in_pages(&nodes[0], "/api/v1/topic-tree?search=hall/%2B/%2B", "topic"),
        ["hall/c/x", "hall/d/y"]
    );
}

#[test]
fn the_history_of_a_topic_has_each_message_of_each_node_once() {
    let nodes = start_cluster();
    let history = |topic: &str, cursor: &str| get_json(&nodes[0], &format!("/api/v1/topic-history/{topic}?{cursor}"));
    let text =
        |message: &Value| String::from_utf8(STANDARD.decode(message["payload_base64"].as_str().unwrap()).unwrap());
    let mut publishers = [0, 1, 2].map(|at| nodes[at].connect_client(&Connect::v5(&format!("publisher-{at}"))));
    publishers[0].retain("hall/temp", "before", 1);
    let mut page = history("hall%2Ftemp", "");
    assert_eq!((text(&page["retained"]).unwrap().as_str(), &page["messages"]), ("before", &json!([])));
    for round in 0..3 {
        for (at, publisher) in publishers.iter_mut().enumerate() {
            publisher.publish("hall/temp", format!("{round}.{at}"), 1);
            publisher.publish("hall/other", "x", 1);
        }
        page = history("hall%2Ftemp", &format!("cursor={}", page["cursor"].as_str().unwrap()));
        let mut payloads: Vec<String> =
            page["messages"].as_array().unwrap().iter().map(|message| text(message).unwrap()).collect();
        payloads.sort();
        assert_eq!(payloads, [0, 1, 2].map(|at| format!("{round}.{at}")));
    }
    assert_eq!(history("hall%2Ftemp", "")["messages"].as_array().unwrap().len(), 9);

    // This is a Sparkplug metric with the alias 7 and the integer value 21.
    let payload = [0x12, 0x04, 0x10, 0x07, 0x50, 0x15];
    for (topic, decoded) in
        [("spBv1.0/g/NDATA/n", json!(r#"{"metrics":[{"alias":7,"value":21}]}"#)), ("g/NDATA/n", Value::Null)]
    {
        publishers[0].retain(topic, payload, 1);
        assert_eq!(history(&topic.replace('/', "%2F"), "")["retained"]["sparkplug"], decoded);
    }
}
