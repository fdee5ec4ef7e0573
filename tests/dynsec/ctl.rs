//! Managing dynamic security with `nightjar ctl`.

use crate::fixture::Fixture;
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, secs, wait_until};
use serde_json::{Value, json};

/// Follows the manual, from an empty broker to three users with roles.
#[test]
fn ctl_sets_up_users_and_roles_on_an_empty_broker() {
    let broker = Broker::start();
    broker.write("password", "secret\n");
    let file = broker.scratch().join("password");
    let from = ["--password-file", file.to_str().unwrap()];
    let with_password = |arguments: &[&str]| broker.ctl(&[arguments, &from].concat());
    with_password(&["user", "init", "admin"]);
    broker.ctl(&["role", "add", "device"]);
    broker.ctl(&["role", "allow", "device", "publish", "plant/%u/#"]);
    broker.ctl(&["role", "allow", "device", "subscribe,receive", "commands/%u"]);
    broker.ctl(&["role", "add", "reader"]);
    broker.ctl(&["role", "allow", "reader", "subscribe", "plant/#"]);
    with_password(&["user", "add", "pump", "--role", "device", "--client-id", "pump"]);
    with_password(&["user", "add", "ann", "--role", "reader:5"]);
    let open = |user: &str| Connect::v5(user).user(user, Some(b"secret")).open(&broker);
    let (mut pump, mut ann) = (open("pump"), open("ann"));
    assert_eq!(ann.subscribe("plant/#", 1), 1);
    assert_eq!(pump.publish("plant/pump/level", "7", 1), 0);
    ann.expect_payload("7");
    assert_eq!((pump.publish("plant/other", "7", 1), ann.publish("plant/x", "7", 1)), (0x87, 0x87));
    assert_eq!(Connect::v5("elsewhere").user("pump", Some(b"secret")).open_any(&broker).1, 0x86);
    // `acl test` names the deciding rule.
    let test = broker.ctl(&["acl", "test", "pump", "pump", "publish", "plant/pump/a"]);
    assert!(test.starts_with("allowed: role device: publishClientSend allow plant/%u/#:"), "{test}");
    let test = broker.ctl(&["acl", "test", "ann", "ann", "publish", "x"]);
    assert!(test.starts_with("denied: no ACL matches"), "{test}");
    let shown: Value = serde_json::from_str(&broker.ctl(&["user", "show", "ann", "--json"])).unwrap();
    assert_eq!(shown["roles"], json!([{"rolename": "reader", "priority": 5}]));
    assert_eq!(shown["connections"].as_array().unwrap().len(), 1);
    // Invalid commands fail.
    for wrong in [&["user", "grant", "ann", "reader"][..], &["role", "add", "device"], &["user", "remove", "nobody"]] {
        assert_eq!(broker.ctl_output(wrong).status.code(), Some(1), "{wrong:?}");
    }
    broker.ctl(&["role", "deny", "reader", "receive", "plant/pump/level", "--priority", "10"]);
    ann.expect_disconnect(&[0x98]);
    // With dynamic security off, anonymous clients can publish again.
    broker.ctl(&["user", "off"]);
    assert_eq!(broker.v5("anybody").publish("x", "x", 1), 16);
}

#[test]
fn a_user_cannot_log_in_after_its_expiry_date() {
    let mut fixture = Fixture::start();
    let end = |text: &str| json!([{"command": "modifyClient", "username": "u", "expires": text}]);
    fixture.admin.apply_commands(
        &json!([{"command": "createClient", "username": "u", "password": "p", "expires": "2001-01-01"}]),
    );
    let login = Connect::v5("c").user("u", Some(b"p"));
    assert_eq!(login.open_any(&fixture.broker).1, 0x86);
    fixture.admin.apply_commands(&end("2099-12-31"));
    login.open(&fixture.broker).ping();
    let shown = fixture.broker.ctl(&["user", "show", "u"]);
    assert!(shown.contains("2099-12-31T00:00:00.000Z"), "{shown}");
    fixture.admin.apply_commands(&end(""));
    login.open(&fixture.broker).ping();
    let answer = fixture.admin.send_request(&json!({"commands": end("tomorrow")}).to_string());
    assert!(answer.to_string().contains("expected a date"), "{answer}");
}

#[test]
fn a_mosquitto_file_can_be_imported_and_exported() {
    let fixture = Fixture::start();
    let out = |edition: &str| -> Value {
        serde_json::from_str(&fixture.broker.ctl(&["user", "export", "--mosquitto", edition])).unwrap()
    };
    let file: Value =
        serde_json::from_str(&std::fs::read_to_string(fixture.broker.scratch().join("start.json")).unwrap()).unwrap();
    let (old, new) = (out("2.0"), out("2.1"));
    assert_eq!(old["clients"], file["clients"], "the hash is the same");
    assert!(new["clients"][0]["encoded_password"].as_str().unwrap().starts_with("$7$101$"));
    for text in ["{\"clients\": 5}", "{\"clients\": [], \"roles\": []}"] {
        fixture.broker.write("bad.json", text);
        let bad = fixture.broker.scratch().join("bad.json");
        assert_eq!(
            fixture.broker.ctl_output(&["user", "import", bad.to_str().unwrap()]).status.code(),
            Some(1),
            "{text}"
        );
    }
    Connect::v5("c").user("admin", Some(b"admin")).open(&fixture.broker).ping();
}

/// `explain` names the ACL that blocks a delivery.
#[test]
fn explain_names_the_role() {
    let mut fixture = Fixture::start();
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "r", "acls": [
            {"acltype": "subscribePattern", "topic": "a/#", "allow": true},
            {"acltype": "publishClientReceive", "topic": "a/secret", "allow": false}]},
        {"command": "createClient", "username": "u", "password": "p", "roles": [{"rolename": "r"}]},
    ]));
    let mut client = Connect::v5("c").persistent().user("u", Some(b"p")).open(&fixture.broker);
    client.subscribe("a/#", 1);
    let explained = fixture.broker.ctl(&["explain", "c", "a/secret"]);
    assert!(explained.contains("role r: publishClientReceive deny a/secret"), "{explained}");
    client.disconnect();
    fixture.admin.apply_commands(
        &json!([{"command": "removeRoleACL", "rolename": "r", "acltype": "subscribePattern", "topic": "a/#"}]),
    );
    wait_until("the subscription is muted", secs(5), || {
        fixture.broker.ctl(&["explain", "c", "a/x"]).contains("do not allow a/#")
    });
}

/// Imported users apply from the first start on.
#[test]
fn a_mosquitto_import_includes_the_users() {
    let shards = format!("store.shards={}", nightjar_config::Config::default().store.shards);
    let mut broker = Broker::prepare(&[&shards]);
    let directory = broker.scratch().to_owned();
    broker.write("dynamic-security.json", &crate::fixture::recorded_cases("about")[0]["start_file"].to_string());
    let plugin = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file";
    let conf =
        format!("listener {} 127.0.0.1\n{plugin} {}/dynamic-security.json\n", broker.port(), directory.display());
    broker.write("mosquitto.conf", &conf);
    let mut import = nightjar();
    import.args(["import", "mosquitto", "--conf"]).arg(directory.join("mosquitto.conf"));
    let output = import.arg("--out").arg(directory.join("new")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    std::fs::rename(directory.join("new/nightjar.toml"), broker.config_path()).unwrap();
    std::fs::rename(directory.join("new/data"), broker.data()).unwrap();
    broker.start_with_existing_config();
    let mut admin = Connect::v5("c").user("admin", Some(b"admin")).open(&broker);
    assert!(admin.subscribe(crate::fixture::RESPONSE_TOPIC, 0) < 0x80);
    assert_ne!(Connect::v5("c").open_any(&broker).1, 0, "nobody comes in without a name");
}

/// For containers: a password in the configuration creates the first administrator, but only once.
#[test]
fn the_configuration_can_name_the_first_password() {
    let mut broker = Broker::with(&["auth.admin_password=first"]);
    let can_log_in = |broker: &Broker, password| Connect::v5("c").user("admin", Some(password)).open_any(broker).1 == 0;
    broker.wait_log(&["users changed", "init"]);
    assert!(can_log_in(&broker, b"first") && !can_log_in(&broker, b"other"));
    broker.write("password", "second\n");
    let file = broker.scratch().join("password");
    broker.ctl(&["user", "password", "admin", "--password-file", file.to_str().unwrap()]);
    broker.restart();
    assert!(can_log_in(&broker, b"second") && !can_log_in(&broker, b"first"));
}
