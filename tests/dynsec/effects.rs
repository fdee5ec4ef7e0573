//! Commands report what they achieved, and wrongly typed input is rejected.

use crate::fixture::{Fixture, ctl_output_with_code, http_request};
use crate::support::Broker;
use crate::support::secrets::password_line;
use serde_json::json;
use std::process::Command;

/// Each line has a `ctl` command, its exit code, and part of its output. If that part is a single word, it is the whole
/// output.
const COMMAND_SCRIPT: &str = "\
user on | 0 | no effect: dynamic security is already on
role add staff | 0 | added
role allow staff publish,subscribe plant/# | 0 | allowed
user add ann --no-password --role staff | 0 | added
role deny staff publish plant/valves/# | 0 | no effect: the ACL is stored, but `publishClientSend allow plant/#`
role deny staff publish plant/valves/# --priority 1 | 1 | remove that ACL first
role forget staff publish plant/valves/# | 0 | removed
role deny staff publish plant/valves/# --priority 1 | 0 | denied
role allow staff publish plant/valves/1 | 0 | --priority 2
role allow staff publish plant/a | 0 | already gives the same result
role forget staff publish plant/a | 0 | still allows plant/a
role forget staff publish plant/a | 1 | must match exactly
role deny staff publish +/b | 0 | still allows part of +/b
role deny staff subscribe plant/x --priority 1 | 0 | deny `receive` as well
role deny staff subscribe,receive plant/y --priority 1 | 0 | denied
role allow staff receive news | 0 | allow `subscribe` as well
role allow staff publish hall/* | 0 | not a wildcard
role allow staff publish 'hall' | 0 | the quotes are part
role allow staff publish dev-%c | 0 | only as a whole level
role allow staff publish hall --literal | 0 | --literal has no effect
role add visitor | 0 | added
role deny visitor publish plant/1 | 0 | no user or group has role visitor
user grant ann visitor | 0 | of role staff matches first
role deny visitor publish plant/2 --priority 9 | 0 | no effect for user ann
user revoke ann visitor | 0 | revoked
user revoke ann visitor | 0 | no effect: user ann does not have role visitor
group add @unrestricted-jwts | 0 | an ordinary group
group add g | 0 | added
group leave g ann | 0 | no effect: user ann is not a member
group revoke g staff | 0 | no effect: group g does not have
group join g ann | 0 | has no roles
group grant g visitor | 0 | for user ann
group grant g staff | 0 | granted
user revoke ann staff | 0 | no effect: user ann has role staff through group g
user grant ann staff | 0 | through group g
group leave g ann | 0 | still has role staff
group anonymous g | 0 | no listener accepts anonymous
group anonymous g | 0 | no effect: g is already
user set ann | 0 | nothing to change
user set ann --role staff | 0 | no effect: user ann already has
user disable ann | 0 | disabled
user disable ann | 0 | no effect: user ann is already disabled
user set ann --until 2001-01-01 | 0 | it is disabled
user enable ann | 0 | expired at 2001
role default publish deny | 0 | no effect: default access already
user disable bob | 1 | bob is in the password file
user add bob --no-password | 0 | that entry is ignored
user remove bob | 0 | can still log in through the password file, with unrestricted access
user off | 0 | no longer apply
user off | 0 | no effect: dynamic security is already off
user disable ann | 0 | no effect until you run `nightjar ctl user on`";

#[test]
fn commands_without_effect_say_why() {
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n";
    let broker = Fixture::with_broker(Broker::configured(config, &[("passwords", &password_line("bob", "p"))])).broker;
    for line in COMMAND_SCRIPT.lines() {
        let [command, code, expected] = line.split(" | ").collect::<Vec<_>>()[..] else { panic!("{line}") };
        let output = ctl_output_with_code(&broker, command, code.parse().unwrap());
        let is_expected = if expected.contains(' ') { output.contains(expected) } else { output.trim() == expected };
        assert!(is_expected, "{line}\n{output}");
    }
    let plain = r#"{"responses":[{"command":"disableClient"}]}"#;
    assert_eq!(broker.ctl(&["user", "disable", "ann", "--json"]).trim(), plain);
    let request = json!({"commands": [{"command": "disableClient", "username": "ann"}]});
    assert_eq!(http_request(&broker, "POST", "dynsec", &request).1, plain);
}

#[test]
fn wrongly_typed_fields_are_rejected_with_their_location() {
    let mut fixture = Fixture::start();
    let import = |text: &str| {
        fixture.broker.write("users.json", text);
        ctl_output_with_code(
            &fixture.broker,
            &format!("user import {}", fixture.broker.scratch().join("users.json").display()),
            1,
        )
    };
    let output = import(
        r#"{"clients": [{"username": "u", "Disabled": "true", "password": 987654321, "textname": null},
            {"username": "v", "roles": ["r"]}],
            "roles": [{"rolename": "r", "acls": [{"topic": "t", "priority": "9"}]}],
            "groups": {}, "defaultACLAccess": {"subscribe": 1}}"#,
    );
    for error in [
        r#"users.json: line 1: clients[0] ("u"): disabled: expected true or false, found a string"#,
        r#"line 2: clients[1] ("v"): roles[0]: expected an object"#,
        r#"line 3: roles[0] ("r"): acls[0] ("t"): priority: expected a number"#,
        "line 4: groups: expected a list",
        "line 4: defaultACLAccess: subscribe: expected true or false",
    ] {
        assert!(output.contains(error), "{error}\n{output}");
    }
    assert!(!output.contains("987654321") && !output.contains("textname"), "{output}");
    let output = import(&json!({"clients": vec![0; 500]}).to_string());
    assert!(output.lines().count() == 21 && output.contains("480 more errors"), "{output}");

    let create = json!({"commands": [{"command": "createClient", "username": "u", "disabled": "true"}]});
    assert!(fixture.admin.send_request(&create.to_string()).to_string().contains("disabled: expected"));
    let acls = json!([{"acltype": "publishClientReceive", "topic": "t", "allow": "false"}]);
    let defaults = json!({"commands": [{"command": "setDefaultACLAccess", "acls": acls}]});
    assert!(http_request(&fixture.broker, "POST", "dynsec", &defaults).1.contains("allow: expected"));
    assert_eq!(http_request(&fixture.broker, "PUT", "roles/r", &json!({"acls": acls})).0, 422);
    assert_eq!(fixture.broker.ctl(&["user", "list"]).lines().count(), 2, "only the header and admin");
}

#[test]
fn a_large_import_does_not_exhaust_memory() {
    let broker = Broker::start();
    let file = broker.scratch().join("users.json");
    let import = || {
        let script = r#"ulimit -v 1000000 && exec "$0" ctl user import "$1" --data "$2""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script, env!("CARGO_BIN_EXE_nightjar")]).arg(&file).arg(broker.data()).output().unwrap()
    };
    // As a JSON tree, these 16 MB take more than 1 GB.
    let padding = r#"{"a":0},"#.repeat(2_000_000);
    broker.write("users.json", &format!(r#"{{"clients": [{{"username": "u"}}], "padding": [{padding}0]}}"#));
    let output = import();
    assert!(output.status.success(), "{output:?}");
    std::fs::File::create(&file).unwrap().set_len(2 << 30).unwrap();
    let output = import();
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("128"), "{output:?}");
}
