//! Rights that somebody has had, and ways around those that there are.

use crate::fixture::{Bench, REQUEST, RESPONSE, http, login, told, user};
use crate::support::secrets::{in_seconds, password_line, token};
use crate::support::service::wait_until_idle;
use crate::support::{Broker, Connect, Will, secs, wait_until};
use serde_json::{Value, json};

const LISTENER: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";

/// The hashes of new passwords take a moment each, so the first request is being served, and the second waits, when their sender
/// loses its rights.
#[test]
fn what_a_former_administrator_has_asked_for_is_not_done() {
    let mut bench = Bench::start();
    for (name, command) in [("eve", "deleteClient"), ("mal", "setClientPassword")] {
        bench.admin.change(&json!([user(name, "admin")]));
        let mut eve = login(name).open(&bench.broker);
        for count in [60, 1] {
            let commands: Vec<Value> =
                (0..count).map(|number| user(&format!("made-{count}-{number}"), "admin")).collect();
            eve.publish(REQUEST, json!({"commands": commands}).to_string(), 1);
        }
        bench.admin.change(&json!([{"command": command, "username": name, "password": "other"}]));
        eve.expect_closed();
        // The request is denied after its last password is hashed, and that time depends on the load of the machine.
        wait_until_idle(&bench.broker);
        bench.broker.wait_log(&["dynamic security request denied", name]);
        assert!(!told(&bench.broker, &["user", "list"]).contains("made"));
    }
}

#[test]
fn a_known_name_is_proved_by_its_own_password_alone() {
    for (chain, code) in [(r#""dynsec", "password""#, 0), (r#""password", "dynsec""#, 0), (r#""password""#, 0x86)] {
        let config = format!("{LISTENER}[auth]\npassword_file = \"{{folder}}/passwords\"\nchain = [{chain}]\n");
        let broker = Broker::configured(&config, &[("passwords", &password_line("admin", "file"))]);
        let by = |password: &str| Connect::v5("c").user("admin", Some(password.as_bytes()));
        let (status, summary) = http(&broker, "POST", "dynsec/init", &json!({"username": "admin", "password": "own"}));
        assert_eq!((status, summary.contains("no listener uses the dynsec method")), (200, code != 0), "{summary}");
        told(&broker, &["role", "allow", "admin", "publish", "will"]);
        told(&broker, &["user", "off"]);
        let mut by_file = by("file").expiry(60).will(Will::new("will", "gone").retain()).open(&broker);
        told(&broker, &["user", "on"]);
        by_file.expect_disconnect(&[0x87]);
        // Behind whatever its end has stored.
        told(&broker, &["role", "add", "behind"]);
        assert!(!told(&broker, &["retained", "list", "#"]).contains("will"));
        assert_eq!((by("file").open_any(&broker).1, by("own").open_any(&broker).1), (0x86, code), "{chain}");
    }
}

#[test]
fn users_close_a_listener_that_was_open_only_for_lack_of_a_method() {
    for (said, code) in [("", 0x87), ("anonymous = \"local\"\n", 0)] {
        let mut broker = Bench::of(Broker::configured(&format!("{LISTENER}{said}"), &[])).broker;
        broker.restart();
        assert_eq!(Connect::v5("c").open_any(&broker).1, code);
        if code != 0 {
            broker.wait_log(&["accepts only authenticated clients", "main"]);
        }
        told(&broker, &["user", "off"]);
        broker.v5("c").ping();
    }
}

#[test]
fn nothing_passes_for_an_answer_and_no_request_for_a_message() {
    let broker = Broker::start();
    broker.v5("early").retain(RESPONSE, r#"{"responses":[]}"#, 1);
    let mut bench = Bench::of(broker);
    assert!(bench.admin.change(&json!([{"command": "listRoles"}])).to_string().contains("admin"));
    told(&bench.broker, &["user", "off"]);
    let mut listener = bench.broker.v5("listener");
    listener.subscribe("$CONTROL/#", 1);
    let request = json!({"commands": [user("u", "admin")]}).to_string();
    assert_eq!(bench.broker.v5("tool").publish(REQUEST, request, 1), 0x87);
    listener.expect_nothing();
}

#[test]
fn a_will_needs_the_right_to_publish_it_also_after_a_delay() {
    let mut bench = Bench::start();
    let acl = json!({"acltype": "publishClientSend", "topic": "wills/#", "allow": true});
    bench.admin.change(&json!([
        {"command": "createRole", "rolename": "r", "acls": [acl]},
        {"command": "createClient", "username": "may", "password": "p", "roles": [{"rolename": "r"}]},
        {"command": "createClient", "username": "may-not", "password": "p"},
    ]));
    let mut listener = Connect::v5("l").user("admin", Some(b"admin")).open(&bench.broker);
    assert!(listener.subscribe("wills/#", 1) < 0x80);
    for user in ["may-not", "may"] {
        let will = Will::new(&format!("wills/{user}"), "gone").delay(1);
        let login = Connect::v5(user).user(user, Some(b"p")).expiry(60).will(will);
        drop(login.open(&bench.broker));
    }
    assert_eq!(listener.expect_publish().topic, "wills/may", "the other one was due before it");
    listener.expect_nothing();
}

#[test]
fn a_token_with_the_name_of_a_known_user_is_not_its_password() {
    const SECRET: &str = "a secret that signs tokens";
    let config = format!("{LISTENER}[auth]\njwt_secret = \"{SECRET}\"\n");
    let mut bench = Bench::of(Broker::configured(&config, &[]));
    bench.admin.change(&json!([{"command": "createClient", "username": "kim", "password": "p"}]));
    const NOT_AUTHORIZED: u8 = 5;
    let refused = [("kim", ""), ("kim", "zzz"), ("kim", "kim"), ("admin", "")].map(|login| (login, NOT_AUTHORIZED));
    for ((subject, user), code) in refused.into_iter().chain([(("lee", ""), 0)]) {
        let claims = format!(r#"{{"sub":"{subject}","exp":{}}}"#, in_seconds(600));
        let login = Connect::v311("c").user(user, Some(token(SECRET, &claims).as_bytes()));
        assert_eq!(login.open_any(&bench.broker).1, code, "{subject} as {user:?}");
    }
}

/// With access rules behind the roles as without.
#[test]
fn a_subscription_that_is_not_allowed_any_more_brings_nothing() {
    for rules in ["", "[access]\nrules = \"{folder}/rules\"\n"] {
        let config = format!("{LISTENER}{rules}");
        let mut bench = Bench::of(Broker::configured(&config, &[("rules", "allow everyone to all on other/#\n")]));
        let acl = json!({"acltype": "subscribePattern", "topic": "a/#", "allow": true});
        bench.admin.change(&json!([
            {"command": "createRole", "rolename": "r", "acls": [acl]},
            {"command": "createRole", "rolename": "sends", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
            {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
            {"command": "createClient", "username": "s", "password": "p", "roles": [{"rolename": "sends"}]},
        ]));
        let login = Connect::v5("c").user("u", Some(b"p")).clean(false).expiry(600);
        let mut client = login.open(&bench.broker);
        assert_eq!(client.subscribe("a/#", 1), 1);
        bench.admin.change(&json!([{"command": "removeClientRole", "username": "u", "rolename": "r"}]));
        client.expect_closed();
        let mut sender = Connect::v5("s").user("s", Some(b"p")).open(&bench.broker);
        sender.publish("a/1", "queued", 1);
        let mut client = login.open(&bench.broker);
        sender.publish("a/1", "live", 1);
        client.expect_nothing();
        bench.admin.change(&json!([{"command": "addClientRole", "username": "u", "rolename": "r"}]));
        client.expect_closed();
        let mut client = login.open(&bench.broker);
        sender.publish("a/1", "again", 1);
        client.expect_payload("again");
    }
}

/// A token's rights are unknown while its owner is away, and the roles say nothing of it.
#[test]
fn sessions_that_subscribe_by_a_token_go_on() {
    const SECRET: &str = "a secret that signs tokens";
    let config = format!("{LISTENER}[auth]\njwt_secret = \"{SECRET}\"\n");
    let mut bench = Bench::of(Broker::configured(&config, &[]));
    bench.admin.change(&json!([
        {"command": "createRole", "rolename": "sends", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "s", "password": "p", "roles": [{"rolename": "sends"}]},
    ]));
    let claims = format!(r##"{{"sub":"lee","exp":{},"subscribe":["a/#"]}}"##, in_seconds(600));
    let login = Connect::v5("c").user("lee", Some(token(SECRET, &claims).as_bytes())).clean(false).expiry(600);
    let mut client = login.open(&bench.broker);
    assert_eq!(client.subscribe("a/#", 1), 1);
    client.disconnect();
    wait_until("it is away", secs(10), || !told(&bench.broker, &["clients", "list"]).contains("lee"));
    bench.broker.restart();
    let mut sender = Connect::v5("s").user("s", Some(b"p")).open(&bench.broker);
    sender.publish("a/1", "queued", 1);
    let mut client = login.open(&bench.broker);
    client.expect_payload("queued");
    sender.publish("a/1", "live", 1);
    client.expect_payload("live");
}
