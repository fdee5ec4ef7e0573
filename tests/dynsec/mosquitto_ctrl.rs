//! Compatibility with Debian's `mosquitto_ctrl` and similar tools.

use crate::fixture::{Fixture, REQUEST_TOPIC, RESPONSE_TOPIC};
use crate::support::command::stdout_and_stderr;
use crate::support::{Broker, Connect, need, secs, wait_until};
use serde_json::{Value, json};
use std::process::{Command, Output};

/// Runs `mosquitto_ctrl … dynsec …` as an administrator.
fn run_mosquitto_ctrl(broker: &Broker, arguments: &[&str]) -> Output {
    let port = broker.port().to_string();
    let login = ["-h", "127.0.0.1", "-p", &port, "-u", "admin", "-P", "first", "dynsec"];
    Command::new("mosquitto_ctrl").args(login).args(arguments).output().unwrap()
}

/// The tool's output without its warning about missing encryption.
fn output_without_warning(output: &Output) -> String {
    let printed = stdout_and_stderr(output);
    let is_warning = |line: &&str| line.contains("without encryption") || line.contains("This means all of the");
    printed.lines().filter(|line| !is_warning(line)).collect::<Vec<_>>().join("\n")
}

#[test]
fn mosquitto_ctrl_works_as_with_mosquitto() {
    need("mosquitto_ctrl", Command::new("mosquitto_ctrl").arg("version").output().is_ok());
    let broker = Broker::start();
    broker.write("password", "first\n");
    let password = broker.scratch().join("password");
    broker.ctl(&["user", "init", "admin", "--password-file", password.to_str().unwrap()]);
    for (arguments, expected) in [
        (&["createRole", "device"][..], ""),
        (&["createRole", "device"], "Role already exists"),
        (&["addRoleACL", "device", "publishClientSend", "plant/#", "allow", "5"], ""),
        (&["addRoleACL", "device", "subscribePattern", "plant/#", "allow"], ""),
        (&["createGroup", "plant"], ""),
        (&["addGroupRole", "plant", "device"], ""),
        (&["createClient", "pump", "-p", "secret"], ""),
        (&["addGroupClient", "plant", "pump"], ""),
        (&["addClientRole", "pump", "device", "3"], ""),
        (&["getClient", "pump"], "device (priority: 3)"),
        (&["getGroup", "plant"], "pump"),
        (&["getRole", "device"], "plant/#"),
        (&["listClients"], "pump"),
        (&["listGroups"], "plant"),
        (&["listRoles"], "admin"),
        (&["setDefaultACLAccess", "subscribe", "allow"], ""),
        (&["getDefaultACLAccess"], "subscribe"),
        (&["setAnonymousGroup", "plant"], ""),
        (&["getAnonymousGroup"], "plant"),
        (&["removeGroupClient", "plant", "pump"], ""),
        (&["removeClientRole", "pump", "device"], ""),
        (&["removeRoleACL", "device", "publishClientSend", "plant/#"], ""),
        (&["disableClient", "pump"], ""),
        (&["enableClient", "pump"], ""),
        (&["setClientId", "pump", "c7"], ""),
        (&["getClient", "pump"], "c7"),
        (&["deleteRole", "device"], ""),
        (&["deleteClient", "pump"], ""),
        (&["getClient", "pump"], "Client not found"),
    ] {
        let printed = output_without_warning(&run_mosquitto_ctrl(&broker, arguments));
        let is_expected = if expected.is_empty() { printed.trim().is_empty() } else { printed.contains(expected) };
        assert!(is_expected, "{arguments:?}: {printed}");
    }
}

/// A user may publish the request in one terminal and subscribe to the response in another.
#[test]
fn responses_reach_other_subscribers_if_the_requester_is_not_subscribed() {
    let broker = Broker::start();
    broker.write("password", "first\n");
    let password = broker.scratch().join("password");
    broker.ctl(&["user", "init", "admin", "--password-file", password.to_str().unwrap()]);
    let open = |id: &str| Connect::v311(id).user("admin", Some(b"first")).open(&broker);
    let (mut listener, mut other, mut requester) = (open("listener"), open("other"), open("asker"));
    listener.subscribe(RESPONSE_TOPIC, 0);
    requester.publish(REQUEST_TOPIC, r#"{"commands":[{"command":"listRoles"}]}"#, 1);
    assert!(String::from_utf8(listener.expect_publish().payload).unwrap().contains("admin"));
    other.subscribe("$CONTROL/dynamic-security/#", 0);
    other.publish(REQUEST_TOPIC, r#"{"commands":[{"command":"listGroups","correlationData":"7"}]}"#, 0);
    assert!(String::from_utf8(other.expect_publish().payload).unwrap().contains("\"7\""));
    listener.expect_nothing();
    wait_until("the change is logged", secs(10), || broker.log().contains("users changed"));
}

/// Tools use `$CONTROL/broker/v1` to discover whether a broker supports dynamic security.
#[test]
fn the_broker_control_topic_lists_plugins_and_listeners() {
    let fixture = Fixture::start();
    fixture.broker.write("password", "p\n");
    let file = fixture.broker.scratch().join("password");
    fixture.broker.ctl(&["user", "add", "tool", "--password-file", file.to_str().unwrap()]);
    fixture.broker.ctl(&["role", "add", "asks"]);
    fixture.broker.ctl(&["role", "allow", "asks", "publish,subscribe,receive", "$CONTROL/broker/#"]);
    fixture.broker.ctl(&["user", "grant", "tool", "asks"]);
    let mut tool = Connect::v5("").user("tool", Some(b"p")).open(&fixture.broker);
    assert!(tool.subscribe("$CONTROL/broker/v1/response", 1) < 0x80);
    let request = json!({"commands": [{"command": "listPlugins"}, {"command": "listListeners"}]});
    assert_eq!(tool.publish("$CONTROL/broker/v1", request.to_string(), 1), 0);
    let answer: Value = serde_json::from_slice(&tool.expect_publish().payload).unwrap();
    assert_eq!(answer["responses"][0]["data"]["plugins"][0]["control-endpoints"], json!([REQUEST_TOPIC]));
    let listener =
        json!({"port": fixture.broker.port(), "protocol": "mqtt", "bind-address": "127.0.0.1", "tls": false});
    let listeners = answer["responses"][1]["data"]["listeners"].as_array().unwrap();
    assert!(listeners.contains(&listener), "{listeners:?}");
    // This user may query the broker, but not its users.
    assert_eq!(tool.publish(REQUEST_TOPIC, request.to_string(), 1), 0x87);
}
