//! Rights that somebody has had, and ways around those that there are.

use crate::bench::{Admin, Bench, REQUEST, told};
use crate::support::secrets::{in_seconds, token};
use crate::support::{Broker, Connect, Will, secs, wait_until};
use serde_json::{Value, json};

const LISTENER: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";

fn users(admin: &mut Admin) -> String {
    admin.change(&json!([{"command": "listClients"}])).to_string()
}

/// The hashes of new passwords take a moment each, so most of these wait when their sender is deleted.
#[test]
fn what_a_deleted_administrator_has_asked_for_is_not_done() {
    let mut bench = Bench::start();
    bench.admin.change(&json!([
        {"command": "createClient", "username": "eve", "password": "p", "roles": [{"rolename": "admin"}]},
    ]));
    let mut eve = Connect::v5("eve").user("eve", Some(b"p")).open(&bench.broker);
    let made = |name: String| json!({"command": "createClient", "username": name, "password": "p"});
    for number in 0..20 {
        let commands: Vec<Value> = (0..10).map(|other| made(format!("u{number}-{other}"))).collect();
        eve.send_publish(crate::support::Publish::new(REQUEST, json!({"commands": commands}).to_string()));
    }
    bench.admin.change(&json!([{"command": "deleteClient", "username": "eve"}]));
    eve.expect_closed();
    // Behind whatever was begun.
    bench.admin.change(&json!([made("behind".to_owned())]));
    let now = users(&mut bench.admin);
    bench.admin.change(&json!([made("last".to_owned())]));
    let later = users(&mut bench.admin);
    assert!(!later.contains("u19-9"), "{later}");
    let count = |all: &str| all.matches("\"u").count();
    assert!(count(&later) <= count(&now) + 10, "only the request that was being served is done: {now} {later}");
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
