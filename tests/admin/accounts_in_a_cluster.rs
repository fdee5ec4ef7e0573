//! Accounts, logins and the audit log on three nodes.

use crate::http::{FULL_ACCESS_TOKEN, bearer_header};
use crate::support::wait_until;
use crate::team::{ACCOUNT_PASSWORD, SLOW_TIMEOUT, expect_success, session_cookie_of, start_three_nodes};
use serde_json::json;

#[test]
fn logins_and_revocations_apply_to_every_node_at_once() {
    let nodes = start_three_nodes(&["admin.token=another-token-0123456789"]);
    let statuses = |credential| nodes.each_ref().map(|node| node.http_status_for(credential));
    nodes[0].add_account("alice", "operator");
    let (cookie, key) = (nodes[2].log_in("alice"), nodes[1].add_api_key("ci", "operator"));
    assert_eq!([statuses(&cookie), statuses(&key)], [[200; 3]; 2]);
    let streams = [&cookie, &key].map(|credential| nodes[2].open_trace_and_console(credential));

    expect_success(nodes[0].request("DELETE", "/api/v1/login", &cookie, None));
    assert_eq!(statuses(&cookie), [401; 3]);
    expect_success(nodes[0].delete("/api/v1/api-keys/ci"));
    assert_eq!(statuses(&key), [401; 3]);
    streams.into_iter().for_each(crate::team::TraceAndConsole::expect_closed);

    // A login with a token must not be valid on a node that has a different token.
    let of_token = session_cookie_of(&expect_success(nodes[0].request(
        "POST",
        "/api/v1/login",
        &[],
        Some(&json!({"token": FULL_ACCESS_TOKEN})),
    )));
    assert_eq!(statuses(&of_token), [200, 200, 401]);

    let entries = nodes[0].audit_entries();
    assert_eq!(entries.iter().find(|entry| entry["action"] == "log in").unwrap()["node"], "n2");
    let on_last =
        nodes[2].request("GET", "/api/v1/audit?account=alice", &[bearer_header("another-token-0123456789")], None);
    assert_eq!(on_last.json()["items"].as_array().unwrap().len(), 3, "{}", on_last.text());
}

#[test]
fn a_request_for_another_node_keeps_the_callers_role_and_name() {
    let nodes = start_three_nodes(&[]);
    let (viewer, operator) = (nodes[0].add_api_key("viewer", "viewer"), nodes[0].add_api_key("ci", "operator"));
    let level = json!({"level": "debug"});
    assert_eq!(nodes[0].request("PUT", "/api/v1/log?node=n1", &viewer, Some(&level)).status, 403);
    expect_success(nodes[0].request("PUT", "/api/v1/log?node=n1", &operator, Some(&level)));
    let hook = json!({"address": "http://127.0.0.1:1/path-secret", "topics": ["t/# out 1"]});
    expect_success(nodes[0].send("PUT", "/api/v1/bridges/hook", &hook));
    let elsewhere = json!({"settings": {"address": "http://127.0.0.1:2/"}});
    for node in &nodes {
        for (query, status) in [("", 403), ("?node=n1", 422)] {
            let path = format!("/api/v1/bridges/hook/test{query}");
            assert_eq!(node.request("POST", &path, &operator, Some(&elsewhere)).status, status, "{path}");
            let shown = expect_success(node.request("GET", &format!("/api/v1/config{query}"), &viewer, None)).text();
            assert!(!shown.contains("path-secret"), "{shown}");
        }
    }
    let entries = nodes[2].audit_entries();
    let changes: Vec<_> =
        entries.iter().filter(|entry| entry["result"] == "ok" && entry["method"] != "token").collect();
    assert!(matches!(changes[..], [change] if change["account"] == "ci"), "{changes:?}");
}

#[test]
fn a_node_that_was_offline_rejects_what_was_revoked_meanwhile() {
    let [first, _second, mut third] = start_three_nodes(&[]);
    first.add_account("alice", "operator");
    let (cookie, key) = (third.log_in("alice"), first.add_api_key("ci", "operator"));
    assert_eq!([&cookie, &key].map(|credential| third.http_status_for(credential)), [200; 2]);
    third.broker.kill();
    wait_until("the key is removed", SLOW_TIMEOUT, || matches!(first.delete("/api/v1/api-keys/ci").status, 204 | 404));
    expect_success(first.request("DELETE", "/api/v1/login", &cookie, None));
    third.broker.launch();
    assert_eq!([&cookie, &key].map(|credential| third.http_status_for(credential)), [401; 2]);
}

#[test]
fn operators_log_in_without_a_quorum_and_their_actions_are_recorded() {
    let [mut first, mut second, mut third] = start_three_nodes(&[]);
    first.add_account("alice", "administrator");
    let earlier = second.log_in("alice");
    // A node that restarts without a quorum knows only its last checkpoint, so a change of accounts must trigger one.
    let is_checkpointed = || {
        let files = std::fs::read_dir(first.broker.data().join("sled")).unwrap().flatten();
        let mut contents = files.filter_map(|file| std::fs::read(file.path()).ok());
        contents.any(|bytes| bytes.windows(13).any(|window| window == b"account/alice"))
    };
    wait_until("the account is checkpointed", SLOW_TIMEOUT, is_checkpointed);
    second.broker.kill();
    third.broker.kill();
    first.wait_for_readiness(false);

    let cookie = first.log_in("alice");
    expect_success(first.request("PUT", "/api/v1/log", &cookie, Some(&json!({"level": "debug"}))));
    expect_success(first.request("GET", "/api/v1/config?node=n0", &cookie, None));
    expect_success(first.request("DELETE", "/api/v1/login", &earlier, None));
    let account = json!({"name": "bob", "role": "viewer", "password": ACCOUNT_PASSWORD});
    let refused = first.request("POST", "/api/v1/accounts", &cookie, Some(&account));
    assert!(refused.status == 503 && refused.json()["error"].to_string().contains("quorum"), "{}", refused.text());
    first.broker.kill();
    first.broker.launch();
    assert_eq!([&cookie, &earlier].map(|credential| first.http_status_for(credential)), [200, 401]);

    second.broker.launch();
    third.broker.launch();
    let expected = [
        "admin.token: add account alice: ok",
        "alice: log in: ok",
        "alice: log in: ok",
        "alice: set log level debug: ok",
        "alice: log out: ok",
        "alice: add account bob: failed",
    ];
    wait_until("the entries are replicated", SLOW_TIMEOUT, || third.audit_entries().len() >= expected.len());
    assert_eq!(third.audit_lines(), expected);
    assert_eq!([&cookie, &earlier].map(|credential| third.http_status_for(credential)), [200, 401]);
}
