//! Requests whose answers can be much larger than their input.

use crate::http::AdminClient;
use crate::streams::PLANT_STREAM_SETTING;
use serde_json::{Value, json};

#[test]
fn a_large_message_is_exported_whole_and_in_order() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let payloads = ["1".to_owned(), "x\"".repeat(1_100_000), "2".to_owned()];
    let mut publisher = admin.broker.v5("publisher");
    for (index, payload) in payloads.iter().enumerate() {
        publisher.publish(&format!("plant/{index}"), payload, 1);
    }
    let export = |path: &str| admin.get(&format!("/api/v1/{path}"));
    let lines = export("stream-messages?format=jsonl&all=true").text();
    assert!(
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["payload"].take()).eq(payloads.clone())
    );
    let csv = export("stream-messages?format=csv&all=true").text();
    assert!(csv.lines().count() == 4 && csv.contains(&payloads[1].replace('"', "\"\"")));
    for path in ["stream-messages", "stream-topics"] {
        assert!(export(path).json()["items"][1]["payload"] == payloads[1], "{path}");
    }
}

#[test]
fn a_preview_that_would_exhaust_the_memory_is_refused() {
    let admin = AdminClient::open(&["limits.memory_high_watermark=256MiB"]);
    let csv = (0..100).fold("user\n".to_owned(), |csv, number| csv + &format!("u{number}\n"));
    for (path, body, expected) in [
        ("csv/preview", json!({"csv": csv, "roles": vec!["r".repeat(60_000); 4]}), "limits.memory_high_watermark"),
        ("csv/preview", json!({"csv": csv, "roles": vec![""; 70_000]}), "at most 65536 entries"),
        ("csv/preview", json!({"csv": format!("user,roles\nu,\"{}\"", "r,".repeat(10_001))}), "at most 10000 roles"),
        ("preview", json!({"clients": vec![json!({}); 400_000]}), "limits.memory_high_watermark"),
    ] {
        let answer = admin.send("POST", &format!("/api/v1/dynsec/{path}"), &body).text();
        assert!(answer.contains(expected), "{path}: {answer:.300}");
    }
}

#[test]
fn the_notes_of_a_preview_are_limited() {
    let admin = AdminClient::open(&[]);
    let user = |name: String| json!({"username": name, "encoded_password": "invalid"});
    let users: Vec<_> = ["u".repeat(5_000)].into_iter().chain((0..10_004).map(|n| n.to_string())).map(user).collect();
    let notes = admin.send("POST", "/api/v1/dynsec/preview", &json!({"clients": users})).json()["notes"].take();
    assert!(notes[0].as_str().unwrap().len() < 1_100);
    assert_eq!((&notes[10_000], &notes[10_001]), (&json!("5 further notes are omitted"), &Value::Null));
}
