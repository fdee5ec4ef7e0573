//! Revoked permissions stop working, and permissions cannot be bypassed.

use crate::fixture::{Fixture, REQUEST_TOPIC, RESPONSE_TOPIC, create_user_command, http_request, password_login};
use crate::support::secrets::{in_seconds, password_line, token};
use crate::support::service::wait_until_idle;
use crate::support::{Broker, Connect, Will, secs, wait_until};
use serde_json::{Value, json};

const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";

/// Password hashing is slow, so the first request is in progress and the second is queued when their sender loses its
/// permissions.
#[test]
fn pending_requests_of_a_revoked_administrator_are_denied() {
    let mut fixture = Fixture::start();
    for (name, command) in [("eve", "deleteClient"), ("mal", "setClientPassword")] {
        fixture.admin.apply_commands(&json!([create_user_command(name, "admin")]));
        let mut eve = password_login(name).open(&fixture.broker);
        for count in [60, 1] {
            let commands: Vec<Value> =
                (0..count).map(|number| create_user_command(&format!("made-{count}-{number}"), "admin")).collect();
            eve.publish(REQUEST_TOPIC, json!({"commands": commands}).to_string(), 1);
        }
        fixture.admin.apply_commands(&json!([{"command": command, "username": name, "password": "other"}]));
        eve.expect_closed();
        // The request is denied after its last password is hashed, and that time depends on the load of the machine.
        wait_until_idle(&fixture.broker);
        fixture.broker.wait_log(&["dynamic security request denied", name]);
        assert!(!fixture.broker.ctl(&["user", "list"]).contains("made"));
    }
}

#[test]
fn a_dynsec_user_cannot_log_in_through_the_password_file() {
    for (chain, code) in [(r#""dynsec", "password""#, 0), (r#""password", "dynsec""#, 0), (r#""password""#, 0x86)] {
        let config = format!("{LISTENER_CONFIG}[auth]\npassword_file = \"{{folder}}/passwords\"\nchain = [{chain}]\n");
        let broker = Broker::configured(&config, &[("passwords", &password_line("admin", "file"))]);
        let by = |password: &str| Connect::v5("c").user("admin", Some(password.as_bytes()));
        let (status, summary) =
            http_request(&broker, "POST", "dynsec/init", &json!({"username": "admin", "password": "own"}));
        assert_eq!((status, summary.contains("no listener uses the dynsec method")), (200, code != 0), "{summary}");
        broker.ctl(&["role", "allow", "admin", "publish", "will"]);
        broker.ctl(&["user", "off"]);
        let mut by_file = by("file").expiry(60).will(Will::new("will", "gone").retain()).open(&broker);
        broker.ctl(&["user", "on"]);
        by_file.expect_disconnect(&[0x87]);
        // This change is stored after any will that the disconnect has published.
        broker.ctl(&["role", "add", "behind"]);
        assert!(!broker.ctl(&["retained", "list", "#"]).contains("will"));
        assert_eq!((by("file").open_any(&broker).1, by("own").open_any(&broker).1), (0x86, code), "{chain}");
    }
}

#[test]
fn dynamic_security_ends_implicit_anonymous_access() {
    for (setting, code) in [("", 0x87), ("anonymous = \"local\"\n", 0)] {
        let mut broker = Fixture::with_broker(Broker::configured(&format!("{LISTENER_CONFIG}{setting}"), &[])).broker;
        broker.restart();
        assert_eq!(Connect::v5("c").open_any(&broker).1, code);
        if code != 0 {
            broker.wait_log(&["accepts only authenticated clients", "main"]);
        }
        broker.ctl(&["user", "off"]);
        broker.v5("c").ping();
    }
}

#[test]
fn responses_cannot_be_forged_and_requests_are_not_delivered() {
    let broker = Broker::start();
    broker.v5("early").retain(RESPONSE_TOPIC, r#"{"responses":[]}"#, 1);
    let mut fixture = Fixture::with_broker(broker);
    assert!(fixture.admin.apply_commands(&json!([{"command": "listRoles"}])).to_string().contains("admin"));
    fixture.broker.ctl(&["user", "off"]);
    let mut listener = fixture.broker.v5("listener");
    listener.subscribe("$CONTROL/#", 1);
    let request = json!({"commands": [create_user_command("u", "admin")]}).to_string();
    assert_eq!(fixture.broker.v5("tool").publish(REQUEST_TOPIC, request, 1), 0x87);
    listener.expect_nothing();
}

#[test]
fn a_delayed_will_requires_publish_permission() {
    let mut fixture = Fixture::start();
    let acl = json!({"acltype": "publishClientSend", "topic": "wills/#", "allow": true});
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "r", "acls": [acl]},
        {"command": "createClient", "username": "may", "password": "p", "roles": [{"rolename": "r"}]},
        {"command": "createClient", "username": "may-not", "password": "p"},
    ]));
    let mut listener = Connect::v5("l").user("admin", Some(b"admin")).open(&fixture.broker);
    assert!(listener.subscribe("wills/#", 1) < 0x80);
    for user in ["may-not", "may"] {
        let will = Will::new(&format!("wills/{user}"), "gone").delay(1);
        let login = Connect::v5(user).user(user, Some(b"p")).expiry(60).will(will);
        drop(login.open(&fixture.broker));
    }
    assert_eq!(listener.expect_publish().topic, "wills/may", "the other one was due before it");
    listener.expect_nothing();
}

#[test]
fn a_token_cannot_authenticate_a_dynsec_user() {
    const JWT_SECRET: &str = "a secret that signs tokens";
    let config = format!("{LISTENER_CONFIG}[auth]\njwt_secret = \"{JWT_SECRET}\"\n");
    let mut fixture = Fixture::with_broker(Broker::configured(&config, &[]));
    fixture.admin.apply_commands(&json!([{"command": "createClient", "username": "kim", "password": "p"}]));
    const NOT_AUTHORIZED: u8 = 5;
    let refused = [("kim", ""), ("kim", "zzz"), ("kim", "kim"), ("admin", "")].map(|login| (login, NOT_AUTHORIZED));
    for ((subject, user), code) in refused.into_iter().chain([(("lee", ""), 0)]) {
        let claims = format!(r#"{{"sub":"{subject}","exp":{}}}"#, in_seconds(600));
        let login = Connect::v311("c").user(user, Some(token(JWT_SECRET, &claims).as_bytes()));
        assert_eq!(login.open_any(&fixture.broker).1, code, "{subject} as {user:?}");
    }
}

/// The result is the same with and without a rules file.
#[test]
fn a_revoked_subscription_delivers_nothing() {
    for rules in ["", "[access]\nrules = \"{folder}/rules\"\n"] {
        let config = format!("{LISTENER_CONFIG}{rules}");
        let mut fixture =
            Fixture::with_broker(Broker::configured(&config, &[("rules", "allow everyone to all on other/#\n")]));
        let acl = json!({"acltype": "subscribePattern", "topic": "a/#", "allow": true});
        fixture.admin.apply_commands(&json!([
            {"command": "createRole", "rolename": "r", "acls": [acl]},
            {"command": "createRole", "rolename": "sends", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
            {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
            {"command": "createClient", "username": "s", "password": "p", "roles": [{"rolename": "sends"}]},
        ]));
        let login = Connect::v5("c").user("u", Some(b"p")).clean(false).expiry(600);
        let mut client = login.open(&fixture.broker);
        assert_eq!(client.subscribe("a/#", 1), 1);
        fixture.admin.apply_commands(&json!([{"command": "removeClientRole", "username": "u", "rolename": "r"}]));
        client.expect_closed();
        let mut sender = Connect::v5("s").user("s", Some(b"p")).open(&fixture.broker);
        sender.publish("a/1", "queued", 1);
        let mut client = login.open(&fixture.broker);
        sender.publish("a/1", "live", 1);
        client.expect_nothing();
        fixture.admin.apply_commands(&json!([{"command": "addClientRole", "username": "u", "rolename": "r"}]));
        client.expect_closed();
        let mut client = login.open(&fixture.broker);
        sender.publish("a/1", "again", 1);
        client.expect_payload("again");
    }
}

/// A token's permissions are unknown while its client is offline, and roles do not cover that client.
#[test]
fn subscriptions_granted_by_a_token_keep_working_offline() {
    const JWT_SECRET: &str = "a secret that signs tokens";
    let config = format!("{LISTENER_CONFIG}[auth]\njwt_secret = \"{JWT_SECRET}\"\n");
    let mut fixture = Fixture::with_broker(Broker::configured(&config, &[]));
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "sends", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "s", "password": "p", "roles": [{"rolename": "sends"}]},
    ]));
    let claims = format!(r##"{{"sub":"lee","exp":{},"subscribe":["a/#"]}}"##, in_seconds(600));
    let login = Connect::v5("c").user("lee", Some(token(JWT_SECRET, &claims).as_bytes())).clean(false).expiry(600);
    let mut client = login.open(&fixture.broker);
    assert_eq!(client.subscribe("a/#", 1), 1);
    client.disconnect();
    wait_until("the client is offline", secs(10), || !fixture.broker.ctl(&["clients", "list"]).contains("lee"));
    fixture.broker.restart();
    let mut sender = Connect::v5("s").user("s", Some(b"p")).open(&fixture.broker);
    sender.publish("a/1", "queued", 1);
    let mut client = login.open(&fixture.broker);
    client.expect_payload("queued");
    sender.publish("a/1", "live", 1);
    client.expect_payload("live");
}
