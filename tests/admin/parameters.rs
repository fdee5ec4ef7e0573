//! A parameter is used, refused or named in a warning.

use crate::document::api_operations;
use crate::http::{AdminClient, FULL_ACCESS_TOKEN, bearer_header};
use crate::support::Connect;
use crate::team::expect_success;
use serde_json::{Value, json};

/// The operations that delete or replay with another method than DELETE.
const DESTRUCTIVE_SUFFIXES: [&str; 8] =
    ["/rename", "/leave", "/replace", "/replay", "/replays", "/trim", "/dynsec/file", "/finalize"];

/// Replaces the placeholders of a route with `name`.
pub(crate) fn with_names(path: &str, name: &str) -> String {
    path.split('/').map(|part| if part.starts_with('{') { name } else { part }).collect::<Vec<_>>().join("/")
}

/// Starts a broker with a retained message, a stream, a dead letter and a queue, which are all named `x`.
fn start_with_data() -> AdminClient {
    let admin = AdminClient::open(&[]);
    expect_success(admin.send("PUT", "/api/v1/streams/x", &json!({"topics": ["x"]})));
    for id in ["x", "deleted"] {
        let mut client = Connect::v5(id).persistent().open(&admin.broker);
        client.subscribe("x", 1);
        client.disconnect();
    }
    admin.broker.v5("publisher").retain("x", "payload", 1);
    expect_success(admin.delete("/api/v1/sessions/deleted"));
    admin
}

fn stored_data(admin: &AdminClient) -> [usize; 4] {
    ["retained", "queues/x/messages", "dead-letters/messages?all=true", "stream-messages?stream=x"]
        .map(|path| admin.list_all(&format!("/api/v1/{path}")).len())
}

#[test]
fn every_route_refuses_or_names_an_unknown_parameter() {
    let admin = start_with_data();
    for (method, route, _) in api_operations(&nightjar_admin::document()) {
        let path = format!("{}?toppic=x", with_names(route, "x"));
        let response = admin.send(&method.to_uppercase(), &path, &json!({}));
        if method == "delete" || (method != "get" && DESTRUCTIVE_SUFFIXES.iter().any(|end| route.ends_with(end))) {
            assert!(response.status == 422 && response.text().contains("toppic"), "{method} {path}: {response:?}");
        } else {
            let warning = response.header("nightjar-warning");
            assert!(warning.is_some_and(|text| text.contains("toppic")), "{method} {path}: {}", response.head);
        }
    }
    assert_eq!(stored_data(&admin), [1; 4]);
}

#[test]
fn no_route_deletes_or_replays_because_of_an_empty_parameter() {
    let admin = start_with_data();
    for (method, route, operation) in api_operations(&nightjar_admin::document()) {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let in_query = parameters.filter(|parameter| parameter["in"] == "query" && parameter["name"] != "node");
        for name in in_query.filter_map(|parameter| parameter["name"].as_str()) {
            let path = format!("{}?{name}=", with_names(route, "x"));
            let response = admin.send(&method.to_uppercase(), &path, &json!({}));
            let allowed = if method == "delete" && name != "after" { 422..423 } else { 200..500 };
            assert!(allowed.contains(&response.status), "{method} {path}: {}", response.text());
        }
    }
    for (from, to) in [(json!(""), Value::Null), (json!("-1h"), json!("")), (json!("-6M"), Value::Null)] {
        let replay = json!({"filter": "x", "session": "x", "from": from, "to": to});
        assert_eq!(admin.send("POST", "/api/v1/replays", &replay).status, 422, "{replay}");
    }
    assert_eq!(stored_data(&admin), [1; 4]);
    let replay = json!({"filter": "x", "session": "x", "from": "-1h30m"});
    expect_success(admin.send("POST", "/api/v1/replays", &replay));
}

#[test]
fn a_misplaced_parameter_deletes_nothing() {
    let admin = start_with_data();
    let head = format!("Host: localhost\r\n{}\r\nConnection: close", bearer_header(FULL_ACCESS_TOKEN));
    let chunks = "Transfer-Encoding: chunked\r\n\r\ne\r\n{\"filter\":\"y\"}\r\n0\r\n\r\n";
    let request = format!("DELETE /api/v1/retained?filter=%23 HTTP/1.1\r\n{head}\r\n{chunks}");
    assert_eq!(admin.send_raw_request(request.as_bytes()).status, 422);
    for (query, body) in [
        ("?payload=5", json!({"topic": "x", "retain": true})),
        ("?dry_run=true", json!({"topic": "x", "retain": true})),
        ("", json!({"topic": "x", "retain": true, "message": "5"})),
    ] {
        assert_eq!(admin.send("POST", &format!("/api/v1/publish{query}"), &body).status, 422, "{query} {body}");
    }
    assert_eq!(stored_data(&admin), [1; 4]);
}

#[test]
fn a_filter_that_is_probably_a_mistake_causes_a_warning() {
    let admin = AdminClient::open(&[]);
    for (index, filter) in ["plant/*", "a/1,b/2", "plant/ 7", "users/%u/#"].into_iter().enumerate() {
        let output = admin.broker.ctl_text(&["stream", "add", &format!("s{index}"), "--topic", filter]);
        assert!(output.contains("is matched literally"), "{filter}: {output}");
    }
    let bridge = json!({"address": "mqtt://127.0.0.1:1", "topics": ["plant/* out 1"]});
    let response = expect_success(admin.send("PUT", "/api/v1/bridges/hub", &bridge));
    assert!(response.head.contains("is matched literally"), "{}", response.head);
}
