//! Access control for dynamic security commands, secrecy of passwords, and durability of changes.

use crate::fixture::{
    Admin, Fixture, REQUEST_TOPIC, RESPONSE_TOPIC, create_role_command, create_user_command, password_login,
};
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, VERSIONS};
use serde_json::json;

/// Without users there is no administrator, and no client can make itself one.
#[test]
fn control_requests_are_ignored_until_dynamic_security_is_enabled() {
    let broker = Broker::start();
    let mut client = broker.v5("c");
    client.subscribe(RESPONSE_TOPIC, 0);
    client.publish(REQUEST_TOPIC, r#"{"commands":[{"command":"createClient","username":"me","password":"p"}]}"#, 1);
    client.expect_nothing();
    assert!(!broker.ctl(&["user", "list"]).contains("me"));
}

#[test]
fn control_topics_require_an_acl_that_names_them() {
    let rules = "allow everyone to all on # $CONTROL/#\n";
    let config =
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[access]\nrules = \"{folder}/rules\"\n";
    let mut fixture = Fixture::with_broker(Broker::configured(config, &[("rules", rules)]));
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "wide", "acls": [
            {"acltype": "publishClientSend", "topic": "#", "allow": true},
            {"acltype": "publishClientReceive", "topic": "#", "allow": true},
            {"acltype": "subscribePattern", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "wide"}]},
        {"command": "setDefaultACLAccess", "acls": [
            {"acltype": "publishClientSend", "allow": true}, {"acltype": "subscribe", "allow": true}]},
    ]));
    let request = r#"{"commands":[{"command":"deleteClient","username":"u"}]}"#;
    for version in VERSIONS {
        for login in [Connect::of(version, "a"), Connect::of(version, "b").user("u", Some(b"p"))] {
            let mut client = login.open(&fixture.broker);
            assert!(client.subscribe("$CONTROL/#", 0) >= 0x80);
            assert!(client.subscribe(RESPONSE_TOPIC, 0) >= 0x80);
            let code = client.publish(REQUEST_TOPIC, request, 1);
            assert_eq!(code, if version == 5 { 0x87 } else { 0 });
            // The message is neither retained nor forwarded.
            client.retain("$CONTROL/x", "x", 1);
            client.ping();
        }
    }
    assert!(fixture.broker.ctl(&["user", "list"]).contains('u'));
    assert!(!fixture.broker.ctl(&["retained", "list", "$CONTROL/#"]).contains("CONTROL/x"));
}

#[test]
fn acknowledged_changes_survive_a_crash() {
    let mut fixture = Fixture::start();
    for number in 0..20 {
        fixture.admin.apply_commands(&json!([{"command": "createRole", "rolename": format!("r{number}")}]));
    }
    fixture.admin.apply_commands(&json!([{"command": "createClient", "username": "u", "password": "p"}]));
    fixture.broker.crash();
    let roles = fixture.broker.ctl(&["role", "list"]);
    (0..20).for_each(|number| assert!(roles.contains(&format!("r{number}")), "{roles}"));
    Connect::v5("c").user("u", Some(b"p")).open(&fixture.broker).ping();
    // The roles also survive a checkpoint and a clean restart.
    fixture.broker.restart();
    let mut admin = Admin::connect(&fixture.broker);
    assert_eq!(admin.apply_commands(&json!([{"command": "getDetails"}]))["responses"][0]["data"]["roleCount"], 21);
}

/// An administrator who changes their own account gets the response before being disconnected.
#[test]
fn the_response_arrives_before_the_requester_is_disconnected() {
    let mut fixture = Fixture::start();
    let change = json!([{"command": "setClientPassword", "username": "admin", "password": "other"}]);
    fixture.admin.apply_commands(&change);
    fixture.admin.0.expect_disconnect(&[0x98]);
    assert_eq!(Connect::v5("").user("admin", Some(b"admin")).open_any(&fixture.broker).1, 0x86);
    Connect::v5("").user("admin", Some(b"other")).open(&fixture.broker).ping();
}

#[test]
fn no_password_is_shown_or_logged() {
    let mut fixture = Fixture::start();
    fixture.admin.apply_commands(&json!([
        {"command": "createClient", "username": "u", "password": "hidden-1"},
        {"command": "setClientPassword", "username": "u", "password": "hidden-2"},
    ]));
    fixture.admin.send_request(r#"{"commands":[{"command":"createClient","username":"u","password":"hidden-3"}]}"#);
    let shown = [
        fixture.broker.ctl(&["user", "show", "u", "--json"]),
        fixture.broker.ctl(&["user", "export"]),
        fixture.admin.apply_commands(&json!([{"command": "getClient", "username": "u"}])).to_string(),
        fixture.broker.wait_log(&["users not changed", "Client already exists"]),
    ];
    assert!(shown.iter().all(|text| !text.contains("hidden-")), "{shown:?}");
    assert!(!shown[0].contains("argon2id") && !shown[2].contains("argon2id"));
}

/// Roles match a shared subscription by its full filter, including the prefix. `explain` must do the same.
#[test]
fn the_acl_that_refuses_a_shared_subscription_is_named() {
    let mut fixture = Fixture::start();
    fixture.admin.apply_commands(&json!([
        {"command": "setDefaultACLAccess", "acls": [{"acltype": "subscribe", "allow": true}]},
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "subscribeLiteral", "topic": "$share/g/lamps", "allow": false}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").user("u", Some(b"p")).open(&fixture.broker);
    assert_eq!((client.subscribe("lamps", 0), client.subscribe("$share/g/lamps", 0)), (0, 0x87));
    let story = fixture.broker.ctl(&["explain", "c"]);
    let refused = story.lines().find(|line| line.contains("$share/g/lamps")).unwrap_or_default();
    assert!(refused.contains("subscribeLiteral"), "{story}");
}

/// Permission to watch live topics must not reveal the passwords in requests.
#[test]
fn live_topics_reveal_no_passwords() {
    let mut fixture = Fixture::start();
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "u", "password": "hidden-0", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").user("u", Some(b"hidden-0")).open(&fixture.broker);
    let broker = &fixture.broker;
    let (all, control) = std::thread::scope(|scope| {
        let all = scope.spawn(|| broker.ctl(&["topics", "--json"]));
        let control = scope.spawn(|| broker.ctl(&["topics", "$CONTROL/dynamic-security", "--json"]));
        while !all.is_finished() || !control.is_finished() {
            assert_eq!(client.publish("moves", "seen", 1), 16);
            fixture
                .admin
                .apply_commands(&json!([{"command": "createClient", "username": "v", "password": "hidden-1"}]));
            fixture.admin.apply_commands(&json!([{"command": "deleteClient", "username": "v"}]));
        }
        (all.join().unwrap(), control.join().unwrap())
    });
    assert!(all.contains("seen"), "{all}");
    assert!(!control.contains("hidden"), "{control}");
}

/// Files and roles work side by side, like mosquitto's password file and ACL file beside its plugin.
#[test]
fn password_file_users_are_authorized_by_the_rules_file() {
    let broker = Broker::prepare(&[]);
    broker.write("password", "file\n");
    let users = broker.scratch().join("users");
    let password = broker.scratch().join("password");
    for user in ["ann", "u"] {
        let arguments = ["passwd", "add", users.to_str().unwrap(), user, "--password-file", password.to_str().unwrap()];
        let done = nightjar().args(arguments).status().unwrap();
        assert!(done.success());
    }
    let passwords = std::fs::read_to_string(&users).unwrap();
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/users\"\n[access]\nrules = \"{folder}/rules\"\n";
    let rules = "allow authenticated to all on by-rule/#\ndeny everyone to all on by-role/#\n";
    let mut fixture = Fixture::with_broker(Broker::configured(config, &[("users", &passwords), ("rules", rules)]));
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "by-role/#", "allow": true}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    assert_eq!(Connect::v5("c").user("u", Some(b"file")).open_any(&fixture.broker).1, 0x86, "the file does not count");
    for (user, password, topic, code) in [
        ("u", "p", "by-role/a", 16),
        ("u", "p", "by-rule/a", 16),
        ("u", "p", "other", 0x87),
        ("ann", "file", "by-role/a", 0x87),
        ("ann", "file", "by-rule/a", 16),
        ("ann", "file", "other", 0x87),
    ] {
        let mut client = Connect::v5(user).user(user, Some(password.as_bytes())).open(&fixture.broker);
        assert_eq!(client.publish(topic, "x", 1), code, "{user} {topic}");
    }
    fixture.broker.reload();
    let mut client = Connect::v5("c").user("u", Some(b"p")).open(&fixture.broker);
    assert_eq!(client.publish("by-role/a", "x", 1), 16, "a reload changes nothing");
    assert!(
        !fixture
            .broker
            .ctl_output(&["user", "init", "eve", "--password-file", password.to_str().unwrap()])
            .status
            .success()
    );
}

#[test]
fn default_access_does_not_deliver_what_the_rules_withhold() {
    for (setting, rules) in [
        ("mosquitto_acl", "user writer\ntopic write #\nuser reader\ntopic read a/public\n"),
        ("rules", "deny everyone to receive on a/secret a/granted\nallow authenticated to all on a/#\n"),
    ] {
        let config =
            format!("[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n[access]\n{setting} = \"{{folder}}/rules\"\n");
        let mut fixture = Fixture::with_broker(Broker::configured(&config, &[("rules", rules)]));
        fixture.admin.apply_commands(&json!([
            create_role_command("sends", "publishClientSend", "a/#"),
            create_role_command("reads", "subscribePattern", "a/granted"),
            create_user_command("writer", "sends"),
            create_user_command("reader", "reads"),
        ]));
        let (mut reader, mut writer) =
            (password_login("reader").open(&fixture.broker), password_login("writer").open(&fixture.broker));
        assert_eq!(reader.subscribe("a/#", 1), 1);
        for topic in ["a/secret", "a/granted", "a/public"] {
            writer.publish(topic, topic, 1);
        }
        reader.expect_payload("a/granted");
        reader.expect_payload("a/public");
    }
}
