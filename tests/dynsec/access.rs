//! Who may not, and what is kept.

use crate::fixture::{Admin, Bench, REQUEST, RESPONSE, ctl, login, role, told, user};
use crate::support::{Broker, Connect, VERSIONS};
use serde_json::json;

/// Without users there is no administrator, and nobody can make himself one.
#[test]
fn control_answers_nobody_before_it_is_switched_on() {
    let broker = Broker::start();
    let mut client = broker.v5("c");
    client.subscribe(RESPONSE, 0);
    client.publish(REQUEST, r#"{"commands":[{"command":"createClient","username":"me","password":"p"}]}"#, 1);
    client.expect_nothing();
    assert!(!told(&broker, &["user", "list"]).contains("me"));
}

#[test]
fn control_answers_nobody_without_an_acl_by_its_name() {
    let rules = "allow everyone to all on # $CONTROL/#\n";
    let config =
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[access]\nrules = \"{folder}/rules\"\n";
    let mut bench = Bench::of(Broker::configured(config, &[("rules", rules)]));
    bench.admin.change(&json!([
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
            let mut client = login.open(&bench.broker);
            assert!(client.subscribe("$CONTROL/#", 0) >= 0x80);
            assert!(client.subscribe(RESPONSE, 0) >= 0x80);
            let code = client.publish(REQUEST, request, 1);
            assert_eq!(code, if version == 5 { 0x87 } else { 0 });
            // Neither kept nor passed on.
            client.retain("$CONTROL/x", "x", 1);
            client.ping();
        }
    }
    assert!(told(&bench.broker, &["user", "list"]).contains('u'));
    assert!(!told(&bench.broker, &["retained", "list", "$CONTROL/#"]).contains("CONTROL/x"));
}

#[test]
fn what_was_answered_is_there_after_a_crash() {
    let mut bench = Bench::start();
    for number in 0..20 {
        bench.admin.change(&json!([{"command": "createRole", "rolename": format!("r{number}")}]));
    }
    bench.admin.change(&json!([{"command": "createClient", "username": "u", "password": "p"}]));
    bench.broker.crash();
    let roles = told(&bench.broker, &["role", "list"]);
    (0..20).for_each(|number| assert!(roles.contains(&format!("r{number}")), "{roles}"));
    Connect::v5("c").user("u", Some(b"p")).open(&bench.broker).ping();
    // Checkpoints hold them too.
    bench.broker.restart();
    let mut admin = Admin::connect(&bench.broker);
    assert_eq!(admin.change(&json!([{"command": "getDetails"}]))["responses"][0]["data"]["roleCount"], 21);
}

/// An administrator who changes itself gets its answer first.
#[test]
fn the_answer_comes_before_the_end_of_the_connection() {
    let mut bench = Bench::start();
    let change = json!([{"command": "setClientPassword", "username": "admin", "password": "other"}]);
    bench.admin.change(&change);
    bench.admin.0.expect_disconnect(&[0x98]);
    assert_eq!(Connect::v5("").user("admin", Some(b"admin")).open_any(&bench.broker).1, 0x86);
    Connect::v5("").user("admin", Some(b"other")).open(&bench.broker).ping();
}

#[test]
fn no_password_is_shown_or_logged() {
    let mut bench = Bench::start();
    bench.admin.change(&json!([
        {"command": "createClient", "username": "u", "password": "hidden-1"},
        {"command": "setClientPassword", "username": "u", "password": "hidden-2"},
    ]));
    bench.admin.send(r#"{"commands":[{"command":"createClient","username":"u","password":"hidden-3"}]}"#);
    let shown = [
        told(&bench.broker, &["user", "show", "u", "--json"]),
        told(&bench.broker, &["user", "export"]),
        bench.admin.change(&json!([{"command": "getClient", "username": "u"}])).to_string(),
        bench.broker.wait_log(&["users not changed", "Client already exists"]),
    ];
    assert!(shown.iter().all(|text| !text.contains("hidden-")), "{shown:?}");
    assert!(!shown[0].contains("argon2id") && !shown[2].contains("argon2id"));
}

/// Roles judge a shared subscription by all of its text, and so does whoever explains them.
#[test]
fn the_acl_that_refuses_a_shared_subscription_is_named() {
    let mut bench = Bench::start();
    bench.admin.change(&json!([
        {"command": "setDefaultACLAccess", "acls": [{"acltype": "subscribe", "allow": true}]},
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "subscribeLiteral", "topic": "$share/g/lamps", "allow": false}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").user("u", Some(b"p")).open(&bench.broker);
    assert_eq!((client.subscribe("lamps", 0), client.subscribe("$share/g/lamps", 0)), (0, 0x87));
    let story = told(&bench.broker, &["explain", "c"]);
    let refused = story.lines().find(|line| line.contains("$share/g/lamps")).unwrap_or_default();
    assert!(refused.contains("subscribeLiteral"), "{story}");
}

/// Whoever may read the topics that move may not read the passwords in requests.
#[test]
fn no_password_is_among_the_topics_that_move() {
    let mut bench = Bench::start();
    bench.admin.change(&json!([
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "u", "password": "hidden-0", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").user("u", Some(b"hidden-0")).open(&bench.broker);
    let broker = &bench.broker;
    let (all, control) = std::thread::scope(|scope| {
        let all = scope.spawn(|| told(broker, &["topics", "--json"]));
        let control = scope.spawn(|| told(broker, &["topics", "$CONTROL/dynamic-security", "--json"]));
        while !all.is_finished() || !control.is_finished() {
            assert_eq!(client.publish("moves", "seen", 1), 16);
            bench.admin.change(&json!([{"command": "createClient", "username": "v", "password": "hidden-1"}]));
            bench.admin.change(&json!([{"command": "deleteClient", "username": "v"}]));
        }
        (all.join().unwrap(), control.join().unwrap())
    });
    assert!(all.contains("seen"), "{all}");
    assert!(!control.contains("hidden"), "{control}");
}

/// A file and roles side by side, as mosquitto has a password file and an ACL file beside its plugin.
#[test]
fn users_of_a_password_file_have_what_the_rules_allow() {
    let broker = Broker::prepare(&[]);
    broker.write("password", "file\n");
    let users = broker.scratch().join("users");
    let password = broker.scratch().join("password");
    for user in ["ann", "u"] {
        let arguments = ["passwd", "add", users.to_str().unwrap(), user, "--password-file", password.to_str().unwrap()];
        let done = std::process::Command::new(env!("CARGO_BIN_EXE_nightjar")).args(arguments).status().unwrap();
        assert!(done.success());
    }
    let passwords = std::fs::read_to_string(&users).unwrap();
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/users\"\n[access]\nrules = \"{folder}/rules\"\n";
    let rules = "allow authenticated to all on by-rule/#\ndeny everyone to all on by-role/#\n";
    let mut bench = Bench::of(Broker::configured(config, &[("users", &passwords), ("rules", rules)]));
    bench.admin.change(&json!([
        {"command": "createRole", "rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "by-role/#", "allow": true}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    assert_eq!(Connect::v5("c").user("u", Some(b"file")).open_any(&bench.broker).1, 0x86, "the file does not count");
    for (user, password, topic, code) in [
        ("u", "p", "by-role/a", 16),
        ("u", "p", "by-rule/a", 16),
        ("u", "p", "other", 0x87),
        ("ann", "file", "by-role/a", 0x87),
        ("ann", "file", "by-rule/a", 16),
        ("ann", "file", "other", 0x87),
    ] {
        let mut client = Connect::v5(user).user(user, Some(password.as_bytes())).open(&bench.broker);
        assert_eq!(client.publish(topic, "x", 1), code, "{user} {topic}");
    }
    bench.broker.reload();
    let mut client = Connect::v5("c").user("u", Some(b"p")).open(&bench.broker);
    assert_eq!(client.publish("by-role/a", "x", 1), 16, "a reload changes nothing");
    assert!(
        !ctl(&bench.broker, &["user", "init", "eve", "--password-file", password.to_str().unwrap()]).status.success()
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
        let mut bench = Bench::of(Broker::configured(&config, &[("rules", rules)]));
        bench.admin.change(&json!([
            role("sends", "publishClientSend", "a/#"),
            role("reads", "subscribePattern", "a/granted"),
            user("writer", "sends"),
            user("reader", "reads"),
        ]));
        let (mut reader, mut writer) = (login("reader").open(&bench.broker), login("writer").open(&bench.broker));
        assert_eq!(reader.subscribe("a/#", 1), 1);
        for topic in ["a/secret", "a/granted", "a/public"] {
            writer.publish(topic, topic, 1);
        }
        reader.expect_payload("a/granted");
        reader.expect_payload("a/public");
    }
}
