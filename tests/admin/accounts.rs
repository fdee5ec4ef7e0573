//! Accounts, API keys, logins and roles on one node.

use crate::document::{api_operations, example_path};
use crate::http::{AdminClient, READ_ONLY_TOKEN, bearer_header};
use crate::support::command::nightjar;
use crate::support::secrets::password_line;
use crate::support::{Connect, Stream, WAIT_TIMEOUT, wait_until};
use crate::team::{ACCOUNT_PASSWORD, expect_success, session_cookie_of};
use serde_json::json;
use std::io::Write as _;
use std::process::Stdio;

const ACCOUNT_ROLES: [&str; 4] = ["monitor", "viewer", "operator", "administrator"];

#[test]
fn every_route_accepts_exactly_its_role_and_higher_ones() {
    let admin = AdminClient::open(&["admin.open_metrics=false"]);
    let mut callers = vec![(0, [bearer_header(READ_ONLY_TOKEN)])];
    for (rank, role) in ACCOUNT_ROLES.into_iter().enumerate() {
        admin.add_account(role, role);
        callers.extend([(rank, admin.log_in(role)), (rank, admin.add_api_key(role, role))]);
    }
    let document = nightjar_admin::document();
    for (method, path, operation) in api_operations(&document).filter(|(.., operation)| operation["x-role"] != "anyone")
    {
        let needed = ACCOUNT_ROLES.iter().position(|role| operation["x-role"] == *role).unwrap();
        let (method, target) = (method.to_uppercase(), example_path(path));
        assert!(method == "GET" || needed > 1 || path == "/api/v1/login/password", "a viewer may {method} {path}");
        assert_eq!(admin.request(&method, &target, &[], None).status, 401, "{method} {path}");
        for (rank, credential) in &callers {
            let status = admin.request(&method, &target, credential, None).status;
            assert!(status != 401 && (status == 403) == (*rank < needed), "{method} {path}, {credential:?}: {status}");
        }
    }
    for (rank, [header]) in &callers {
        let fields = format!("{header}\r\nSec-WebSocket-Protocol: mqtt\r\n");
        let (_, head) = Stream::tcp(admin.port).upgrade("/mqtt", &fields);
        assert!(head.starts_with(if *rank < 2 { "HTTP/1.1 403" } else { "HTTP/1.1 101" }), "{head}");
    }
}

/// The previous test checks that the roles in the operation table are enforced. This test checks that the table
/// reserves these operations for administrators.
#[test]
fn an_operator_cannot_change_accounts_or_destinations_or_take_a_backup() {
    let admin = AdminClient::open(&[]);
    let hook = json!({"address": "http://127.0.0.1:1/services/path-secret", "topics": ["t/# out 1"]});
    expect_success(admin.send("PUT", "/api/v1/bridges/hook", &hook));
    expect_success(admin.send("PUT", "/api/v1/alert-webhooks/chat", &json!({"url": "http://127.0.0.1:1/path-secret"})));
    let operator = admin.add_api_key("ci", "operator");
    let elsewhere = json!({"address": "http://127.0.0.1:2/"});
    for (method, path, body) in [
        ("POST", "accounts", json!({"name": "me", "role": "administrator", "password": ACCOUNT_PASSWORD})),
        ("POST", "api-keys", json!({"name": "me", "role": "administrator"})),
        ("PUT", "users/me", json!({"password": ACCOUNT_PASSWORD})),
        ("PUT", "bridges/other", hook),
        ("PATCH", "bridges/hook", json!({"token_file": "admin.token"})),
        ("POST", "bridges/hook/test", json!({"settings": elsewhere})),
        ("PUT", "alert-webhooks/chat", json!({"url": "http://127.0.0.1:2/"})),
        ("POST", "backup", json!({})),
    ] {
        assert_eq!(admin.request(method, &format!("/api/v1/{path}"), &operator, Some(&body)).status, 403, "{path}");
    }
    for (method, path) in [
        ("POST", "bridges/hook/test"),
        ("POST", "bridges/hook/pause"),
        ("POST", "alert-webhooks/chat/test"),
        ("GET", "bridges"),
        ("GET", "bridges/hook/settings"),
        ("GET", "alert-webhooks"),
        ("GET", "config"),
        ("GET", "config/diff"),
        ("GET", "alerts"),
        ("GET", "explain?about=hook"),
        ("GET", "audit"),
    ] {
        let body = json!({"topic": "t/a", "payload": "1"});
        let shown = expect_success(admin.request(method, &format!("/api/v1/{path}"), &operator, Some(&body))).text();
        assert!(!shown.contains("path-secret"), "{path}: {shown}");
    }
}

#[test]
fn mqtt_credentials_and_accounts_are_separate() {
    let mut admin = AdminClient::prepare(&[]);
    admin.broker.write("passwords", &password_line("device", ACCOUNT_PASSWORD));
    admin.broker.configure(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n",
    );
    admin.broker.start_with_existing_config();
    expect_success(admin.send(
        "POST",
        "/api/v1/dynsec/init",
        &json!({"username": "root", "password": ACCOUNT_PASSWORD}),
    ));
    admin.add_account("alice", "administrator");
    let connect = |name| Connect::v5(name).user(name, Some(ACCOUNT_PASSWORD.as_bytes()));
    for name in ["device", "root"] {
        connect(name).open(&admin.broker).ping();
        assert_eq!(admin.try_log_in(name, ACCOUNT_PASSWORD).status, 401, "{name}");
    }
    admin.log_in("alice");
    assert!(connect("alice").try_open(admin.broker.port(), WAIT_TIMEOUT).is_none());
}

#[test]
fn each_kind_of_revocation_ends_requests_and_open_streams() {
    let admin = AdminClient::open(&[r#"admin.trusted_proxies=["127.0.0.1/32"]"#]);
    for (number, (method, suffix, body)) in [
        ("DELETE", "", None),
        ("DELETE", "/logins", None),
        ("PATCH", "", Some(json!({"disabled": true}))),
        ("PATCH", "", Some(json!({"password": "another long password"}))),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("user{number}");
        admin.add_account(&name, "operator");
        let cookie = admin.log_in(&name);
        let streams = admin.open_trace_and_console(&cookie);
        expect_success(admin.send(method, &format!("/api/v1/accounts/{name}{suffix}"), &body.unwrap_or_default()));
        assert_eq!(admin.http_status_for(&cookie), 401, "{name}");
        streams.expect_closed();
        // Undoing the change must not revive the login.
        if number == 0 {
            admin.add_account(&name, "operator");
        }
        expect_success(admin.send("PATCH", &format!("/api/v1/accounts/{name}"), &json!({"disabled": false})));
        assert_eq!(admin.http_status_for(&cookie), 401, "{name}");
    }

    let [ended, kept] = [(); 2].map(|()| admin.log_in("user0"));
    let key = admin.add_api_key("ci", "operator");
    let through_proxy = |[header]: &[String; 1]| [format!("{header}\r\nX-Forwarded-For: 192.0.2.7")];
    let [ended_streams, mut kept_streams, key_streams] =
        [&ended, &kept, &key].map(|one| admin.open_trace_and_console(&through_proxy(one)));
    expect_success(admin.request("DELETE", "/api/v1/login", &ended, None));
    expect_success(admin.delete("/api/v1/api-keys/ci"));
    assert_eq!([&ended, &kept, &key].map(|credential| admin.http_status_for(credential)), [401, 200, 401]);
    ended_streams.expect_closed();
    key_streams.expect_closed();
    kept_streams.expect_open();

    expect_success(admin.send("PATCH", "/api/v1/accounts/user0", &json!({"role": "viewer"})));
    assert_eq!(admin.request("POST", "/api/v1/reload", &kept, None).status, 403);
    kept_streams.expect_closed();
}

#[test]
fn a_password_change_needs_the_current_password_and_ends_other_logins() {
    let admin = AdminClient::open(&[]);
    admin.add_account("alice", "viewer");
    let [own, other] = [(); 2].map(|()| admin.log_in("alice"));
    let change = |current: &str| {
        let body = json!({"current_password": current, "password": "another long password"});
        admin.request("POST", "/api/v1/login/password", &own, Some(&body))
    };
    assert_eq!(change("a wrong password").status, 403);
    let renewed = session_cookie_of(&expect_success(change(ACCOUNT_PASSWORD)));
    assert_eq!([&own, &other, &renewed].map(|cookie| admin.http_status_for(cookie)), [401, 401, 200]);
    assert_eq!(admin.try_log_in("alice", ACCOUNT_PASSWORD).status, 401);
    assert_eq!(admin.try_log_in("alice", "another long password").status, 200);
}

#[test]
fn an_account_cannot_impersonate_another_account_or_a_token() {
    let admin = AdminClient::open(&[]);
    admin.add_account("alice", "viewer");
    admin.add_account("root", "administrator");
    admin.log_in("root");
    let [cookie] = admin.log_in("alice");
    for owner in ["root", "admin.token", "admin.read_token", ""] {
        assert_eq!(admin.http_status_for(&[cookie.replace(".alice", &format!(".{owner}"))]), 401, "{owner}");
    }
    for (name, status) in [("admin.token", 422), ("Root", 409)] {
        let body = json!({"name": name, "role": "viewer", "password": ACCOUNT_PASSWORD});
        assert_eq!(admin.send("POST", "/api/v1/accounts", &body).status, status, "{name}");
    }
}

#[test]
fn password_guesses_are_throttled() {
    let admin = AdminClient::open(&[]);
    admin.add_account("alice", "viewer");
    let cookie = admin.log_in("alice");
    let statuses = (0..40).map(|number| admin.try_log_in("alice", &format!("guess {number}")).status);
    assert_eq!(statuses.into_iter().find(|status| *status != 401), Some(429));
    assert_eq!(admin.http_status_for(&cookie), 200);
    admin.broker.v5("device").ping();
}

#[test]
fn an_api_key_expires() {
    let admin = AdminClient::open(&[]);
    let body = json!({"name": "ci", "role": "viewer", "expires_in_seconds": 1});
    let key =
        [bearer_header(expect_success(admin.send("POST", "/api/v1/api-keys", &body)).json()["key"].as_str().unwrap())];
    wait_until("the key expires", WAIT_TIMEOUT, || admin.http_status_for(&key) == 401);
    assert!(admin.request("GET", "/api/v1/status", &key, None).text().contains("expired"));
}

#[test]
fn accounts_logins_and_revocations_survive_a_crash() {
    let mut admin = AdminClient::open(&[]);
    admin.add_account("alice", "operator");
    let [kept, ended] = [(); 2].map(|()| admin.log_in("alice"));
    let [key, removed] = ["ci", "old"].map(|name| admin.add_api_key(name, "viewer"));
    expect_success(admin.delete("/api/v1/api-keys/old"));
    expect_success(admin.request("DELETE", "/api/v1/login", &ended, None));
    for restart in [crate::support::Broker::crash, crate::support::Broker::restart] {
        restart(&mut admin.broker);
        assert_eq!([&kept, &ended, &key, &removed].map(|one| admin.http_status_for(one)), [200, 401, 200, 401]);
        assert!(admin.audit_lines().contains(&"alice: log out: ok".to_owned()));
    }
}

#[test]
fn a_backup_restores_everything_but_logins() {
    let admin = AdminClient::open(&[]);
    admin.add_account("alice", "operator");
    let (cookie, key) = (admin.log_in("alice"), admin.add_api_key("ci", "viewer"));
    expect_success(admin.send("PUT", "/api/v1/alert-webhooks/chat", &json!({"url": "http://127.0.0.1:1/"})));
    let (before, file) = (admin.audit_entries(), admin.broker.scratch().join("backup"));
    admin.ctl(&["backup", file.to_str().unwrap()]);

    let mut restored = AdminClient::prepare(&[]);
    let mut restore = nightjar();
    let output = restore.args(["store", "restore"]).arg(file).arg("--data").arg(restored.broker.data()).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    restored.broker.start_again();
    assert_eq!(restored.audit_entries()[..before.len()], before);
    assert_eq!([&cookie, &key, &restored.log_in("alice")].map(|one| restored.http_status_for(one)), [401, 200, 200]);
    assert_eq!(restored.get("/api/v1/alert-webhooks").json()["items"][0]["name"], "chat");
}

#[test]
fn ctl_manages_accounts_and_keys() {
    let admin = AdminClient::open(&[]);
    expect_success(admin.get("/livez"));
    let mut add = admin.broker.ctl_command(&["account", "add", "alice", "--role", "viewer", "--stdin"]);
    let mut add = add.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    write!(add.stdin.take().unwrap(), "{ACCOUNT_PASSWORD}\r\n").unwrap();
    assert!(add.wait().unwrap().success());
    admin.ctl(&["account", "role", "alice", "operator"]);
    assert_eq!(expect_success(admin.try_log_in("alice", ACCOUNT_PASSWORD)).json()["role"], "operator");
    admin.ctl(&["account", "disable", "alice"]);
    assert_eq!(admin.try_log_in("alice", ACCOUNT_PASSWORD).status, 401);
    admin.ctl(&["account", "enable", "alice"]);
    admin.log_in("alice");
    assert!(admin.ctl(&["account", "list"]).contains("operator"));

    let key = admin.ctl(&["api-key", "add", "ci", "--role", "viewer", "--expires", "30d"]);
    assert_eq!(admin.http_status_for(&[bearer_header(key.trim())]), 200);
    assert!(!admin.ctl(&["api-key", "list"]).contains(key.trim()));
    assert!(admin.ctl(&["audit", "API", "key"]).contains("ci"));
}
