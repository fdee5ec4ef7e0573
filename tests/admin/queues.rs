//! Browsing queues without consuming them.

use crate::http::AdminClient;
use crate::support::{Connect, WAIT_TIMEOUT, wait_until};
use crate::team::{expect_success, start_three_nodes};
use serde_json::{Value, json};

fn queued_payloads(admin: &AdminClient, queue: &str) -> Vec<String> {
    let path = format!("/api/v1/queues/{}/messages?limit=7", queue.replace('/', "%2F").replace('#', "%23"));
    admin.list_all(&path).iter().map(|item| item["payload_preview"].as_str().unwrap().to_owned()).collect()
}

fn expected_payloads() -> Vec<String> {
    (0..20).map(|number: u8| number.to_string()).collect()
}

#[test]
fn sessions_groups_and_bridges_are_browsed_from_every_node() {
    let nodes = start_three_nodes(&[]);
    let bridge = json!({"address": "mqtt://127.0.0.1:1", "topics": ["t/# out 1"]});
    expect_success(nodes[0].send("PUT", "/api/v1/bridges/hub", &bridge));
    for (id, filter) in [("historian", "t/#"), ("worker", "$share/workers/t/#")] {
        let mut client = Connect::v5(id).persistent().open(&nodes[1].broker);
        client.subscribe(filter, 1);
        client.disconnect();
    }
    wait_until("both are offline", WAIT_TIMEOUT, || nodes[1].get("/api/v1/status").json()["clients"]["connected"] == 0);
    let mut publisher = nodes[0].broker.v5("publisher");
    expected_payloads().iter().for_each(|payload| assert_eq!(publisher.publish("t/a", payload, 1), 0));
    for node in &nodes {
        for queue in ["historian", "$share/workers/t/#", "$bridge/hub"] {
            wait_until(&format!("{queue} is complete"), WAIT_TIMEOUT, || {
                queued_payloads(node, queue) == expected_payloads()
            });
        }
        assert_eq!(node.get("/api/v1/queues/nobody/messages").status, 404);
    }
    let mut historian = Connect::v5("historian").persistent().open(&nodes[2].broker);
    expected_payloads().iter().for_each(|payload| drop(historian.expect_payload(payload)));
}

#[test]
fn ctl_lists_and_exports_a_queue_with_its_mount_point() {
    let admin = AdminClient::start_with_config(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\nmount_point = \"site/\"\n",
    );
    let mut client = Connect::v5("historian").persistent().open(&admin.broker);
    client.auto_ack = false;
    client.subscribe("t", 1);
    client.publish("t", "in flight\u{1b}[2J", 1);
    client.disconnect();
    admin.broker.v5("publisher").publish("t", [0, 255], 1);
    admin.broker.checkpoint();
    let name = admin.get("/api/v1/sessions").json()["items"][0]["client_id"].as_str().unwrap().to_owned();

    let listed = admin.ctl(&["queue", &name, "--messages"]);
    assert!(listed.matches("site/t").count() == 2 && !listed.contains('\u{1b}'), "{listed}");
    let exported = admin.ctl(&["queue", &name, "--export"]);
    let lines: Vec<Value> = exported.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((lines.len(), &lines[1]["payload_base64"]), (2, &json!("AP8=")));
}
