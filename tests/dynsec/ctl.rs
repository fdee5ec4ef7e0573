//! What operators do by `nightjar ctl`, and what they are told.

use crate::fixture::{Bench, ctl, told};
use crate::support::{Broker, Connect, secs, wait_until};
use serde_json::{Value, json};
use std::process::Command;

/// The way of the manual: from nothing to three users with roles.
#[test]
fn from_nothing_to_three_users() {
    let broker = Broker::start();
    broker.write("password", "secret\n");
    let file = broker.scratch().join("password");
    let from = ["--password-file", file.to_str().unwrap()];
    let with_password = |arguments: &[&str]| told(&broker, &[arguments, &from].concat());
    with_password(&["user", "init", "admin"]);
    told(&broker, &["role", "add", "device"]);
    told(&broker, &["role", "allow", "device", "publish", "plant/%u/#"]);
    told(&broker, &["role", "allow", "device", "subscribe,receive", "commands/%u"]);
    told(&broker, &["role", "add", "reader"]);
    told(&broker, &["role", "allow", "reader", "subscribe", "plant/#"]);
    with_password(&["user", "add", "pump", "--role", "device", "--client-id", "pump"]);
    with_password(&["user", "add", "ann", "--role", "reader:5"]);
    let open = |user: &str| Connect::v5(user).user(user, Some(b"secret")).open(&broker);
    let (mut pump, mut ann) = (open("pump"), open("ann"));
    assert_eq!(ann.subscribe("plant/#", 1), 1);
    assert_eq!(pump.publish("plant/pump/level", "7", 1), 0);
    ann.expect_payload("7");
    assert_eq!((pump.publish("plant/other", "7", 1), ann.publish("plant/x", "7", 1)), (0x87, 0x87));
    assert_eq!(Connect::v5("elsewhere").user("pump", Some(b"secret")).open_any(&broker).1, 0x86);
    // Who decided.
    let test = told(&broker, &["acl", "test", "pump", "pump", "publish", "plant/pump/a"]);
    assert!(test.starts_with("allowed: role device: publishClientSend allow plant/%u/#:"), "{test}");
    let test = told(&broker, &["acl", "test", "ann", "ann", "publish", "x"]);
    assert!(test.starts_with("denied: no ACL matches"), "{test}");
    let shown: Value = serde_json::from_str(&told(&broker, &["user", "show", "ann", "--json"])).unwrap();
    assert_eq!(shown["roles"], json!([{"rolename": "reader", "priority": 5}]));
    assert_eq!(shown["connections"].as_array().unwrap().len(), 1);
    // Mistakes are told, and change nothing.
    for wrong in [&["user", "grant", "ann", "reader"][..], &["role", "add", "device"], &["user", "remove", "nobody"]] {
        assert_eq!(ctl(&broker, wrong).status.code(), Some(1), "{wrong:?}");
    }
    told(&broker, &["role", "deny", "reader", "receive", "plant/pump/level", "--priority", "10"]);
    ann.expect_disconnect(&[0x98]);
    // Switched off, the broker is as before.
    told(&broker, &["user", "off"]);
    assert_eq!(broker.v5("anybody").publish("x", "x", 1), 16);
}

#[test]
fn a_user_ends_at_its_date() {
    let mut bench = Bench::start();
    let end = |text: &str| json!([{"command": "modifyClient", "username": "u", "expires": text}]);
    bench
        .admin
        .change(&json!([{"command": "createClient", "username": "u", "password": "p", "expires": "2001-01-01"}]));
    let login = Connect::v5("c").user("u", Some(b"p"));
    assert_eq!(login.open_any(&bench.broker).1, 0x86);
    bench.admin.change(&end("2099-12-31"));
    login.open(&bench.broker).ping();
    let shown = told(&bench.broker, &["user", "show", "u"]);
    assert!(shown.contains("2099-12-31T00:00:00.000Z"), "{shown}");
    bench.admin.change(&end(""));
    login.open(&bench.broker).ping();
    let answer = bench.admin.send(&json!({"commands": end("tomorrow")}).to_string());
    assert!(answer.to_string().contains("expected a date"), "{answer}");
}

#[test]
fn a_file_of_mosquitto_comes_in_and_goes_out() {
    let bench = Bench::start();
    let out = |edition: &str| -> Value {
        serde_json::from_str(&told(&bench.broker, &["user", "export", "--mosquitto", edition])).unwrap()
    };
    let file: Value =
        serde_json::from_str(&std::fs::read_to_string(bench.broker.scratch().join("start.json")).unwrap()).unwrap();
    let (old, new) = (out("2.0"), out("2.1"));
    assert_eq!(old["clients"], file["clients"], "the hash is the same");
    assert!(new["clients"][0]["encoded_password"].as_str().unwrap().starts_with("$7$101$"));
    for text in ["{\"clients\": 5}", "{\"clients\": [], \"roles\": []}"] {
        bench.broker.write("bad.json", text);
        let bad = bench.broker.scratch().join("bad.json");
        assert_eq!(ctl(&bench.broker, &["user", "import", bad.to_str().unwrap()]).status.code(), Some(1), "{text}");
    }
    Connect::v5("c").user("admin", Some(b"admin")).open(&bench.broker).ping();
}

/// Why a message does not arrive.
#[test]
fn explain_names_the_role() {
    let mut bench = Bench::start();
    bench.admin.change(&json!([
        {"command": "createRole", "rolename": "r", "acls": [
            {"acltype": "subscribePattern", "topic": "a/#", "allow": true},
            {"acltype": "publishClientReceive", "topic": "a/secret", "allow": false}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").persistent().user("u", Some(b"p")).open(&bench.broker);
    client.subscribe("a/#", 1);
    let explained = told(&bench.broker, &["explain", "c", "a/secret"]);
    assert!(explained.contains("role r: publishClientReceive deny a/secret"), "{explained}");
    client.disconnect();
    bench
        .admin
        .change(&json!([{"command": "removeRoleACL", "rolename": "r", "acltype": "subscribePattern", "topic": "a/#"}]));
    wait_until("the subscription is muted", secs(5), || {
        told(&bench.broker, &["explain", "c", "a/x"]).contains("do not allow a/#")
    });
}

/// What an import writes into the store counts from the first start on.
#[test]
fn an_import_of_mosquitto_takes_the_users_along() {
    let shards = format!("store.shards={}", nightjar::config::internal::Config::default().store.shards);
    let mut broker = Broker::prepare(&[&shards]);
    let folder = broker.scratch().to_owned();
    broker.write("dynamic-security.json", &crate::fixture::cases("about")[0]["start_file"].to_string());
    let plugin = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file";
    let conf = format!("listener {} 127.0.0.1\n{plugin} {}/dynamic-security.json\n", broker.port(), folder.display());
    broker.write("mosquitto.conf", &conf);
    let mut import = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    import.args(["import", "mosquitto", "--conf"]).arg(folder.join("mosquitto.conf"));
    let output = import.arg("--out").arg(folder.join("new")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    std::fs::rename(folder.join("new/nightjar.toml"), broker.config_path()).unwrap();
    std::fs::rename(folder.join("new/data"), broker.data()).unwrap();
    broker.start_with_existing_config();
    let mut admin = Connect::v5("c").user("admin", Some(b"admin")).open(&broker);
    assert!(admin.subscribe(crate::fixture::RESPONSE, 0) < 0x80);
    assert_ne!(Connect::v5("c").open_any(&broker).1, 0, "nobody comes in without a name");
}

/// For containers: a password in the configuration makes the first administrator, once.
#[test]
fn the_configuration_can_name_the_first_password() {
    let mut broker = Broker::with(&["auth.admin_password=first"]);
    let comes_in = |broker: &Broker, password| Connect::v5("c").user("admin", Some(password)).open_any(broker).1 == 0;
    broker.wait_log(&["users changed", "init"]);
    assert!(comes_in(&broker, b"first") && !comes_in(&broker, b"other"));
    broker.write("password", "second\n");
    let file = broker.scratch().join("password");
    told(&broker, &["user", "password", "admin", "--password-file", file.to_str().unwrap()]);
    broker.restart();
    assert!(comes_in(&broker, b"second") && !comes_in(&broker, b"first"));
}
