//! Mosquitto's own tool, as Debian has it.

use crate::fixture::{Bench, REQUEST, RESPONSE, told};
use crate::support::{Broker, Connect, need, secs, wait_until};
use serde_json::{Value, json};
use std::process::{Command, Output};

/// Runs `mosquitto_ctrl … dynsec …` as an administrator.
fn dynsec(broker: &Broker, arguments: &[&str]) -> Output {
    let port = broker.port().to_string();
    let login = ["-h", "127.0.0.1", "-p", &port, "-u", "admin", "-P", "first", "dynsec"];
    Command::new("mosquitto_ctrl").args(login).args(arguments).output().unwrap()
}

/// What the tool said, but for the warning that it has no encryption.
fn text(output: &Output) -> String {
    let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let is_warning = |line: &&str| line.contains("without encryption") || line.contains("This means all of the");
    said.lines().filter(|line| !is_warning(line)).collect::<Vec<_>>().join("\n")
}

#[test]
fn mosquitto_ctrl_works_as_with_mosquitto() {
    need("mosquitto_ctrl", Command::new("mosquitto_ctrl").arg("version").output().is_ok());
    let broker = Broker::start();
    broker.write("password", "first\n");
    let password = broker.scratch().join("password");
    told(&broker, &["user", "init", "admin", "--password-file", password.to_str().unwrap()]);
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
        let said = text(&dynsec(&broker, arguments));
        let is_right = if expected.is_empty() { said.trim().is_empty() } else { said.contains(expected) };
        assert!(is_right, "{arguments:?}: {said}");
    }
}

/// One window asks, and another one listens.
#[test]
fn answers_reach_another_connection_if_the_asker_does_not_listen() {
    let broker = Broker::start();
    broker.write("password", "first\n");
    let password = broker.scratch().join("password");
    told(&broker, &["user", "init", "admin", "--password-file", password.to_str().unwrap()]);
    let open = |id: &str| Connect::v311(id).user("admin", Some(b"first")).open(&broker);
    let (mut listener, mut other, mut asker) = (open("listener"), open("other"), open("asker"));
    listener.subscribe(RESPONSE, 0);
    asker.publish(REQUEST, r#"{"commands":[{"command":"listRoles"}]}"#, 1);
    assert!(String::from_utf8(listener.expect_publish().payload).unwrap().contains("admin"));
    other.subscribe("$CONTROL/dynamic-security/#", 0);
    other.publish(REQUEST, r#"{"commands":[{"command":"listGroups","correlationData":"7"}]}"#, 0);
    assert!(String::from_utf8(other.expect_publish().payload).unwrap().contains("\"7\""));
    listener.expect_nothing();
    wait_until("the change is logged", secs(10), || broker.log().contains("users changed"));
}

/// Tools ask there whether a broker has users that they can change.
#[test]
fn the_broker_tells_what_it_has() {
    let bench = Bench::start();
    bench.broker.write("password", "p\n");
    let file = bench.broker.scratch().join("password");
    told(&bench.broker, &["user", "add", "tool", "--password-file", file.to_str().unwrap()]);
    told(&bench.broker, &["role", "add", "asks"]);
    told(&bench.broker, &["role", "allow", "asks", "publish,subscribe,receive", "$CONTROL/broker/#"]);
    told(&bench.broker, &["user", "grant", "tool", "asks"]);
    let mut tool = Connect::v5("").user("tool", Some(b"p")).open(&bench.broker);
    assert!(tool.subscribe("$CONTROL/broker/v1/response", 1) < 0x80);
    let request = json!({"commands": [{"command": "listPlugins"}, {"command": "listListeners"}]});
    assert_eq!(tool.publish("$CONTROL/broker/v1", request.to_string(), 1), 0);
    let answer: Value = serde_json::from_slice(&tool.expect_publish().payload).unwrap();
    assert_eq!(answer["responses"][0]["data"]["plugins"][0]["control-endpoints"], json!([REQUEST]));
    let listener = json!({"port": bench.broker.port(), "protocol": "mqtt", "bind-address": "127.0.0.1", "tls": false});
    let told = answer["responses"][1]["data"]["listeners"].as_array().unwrap();
    assert!(told.contains(&listener), "{told:?}");
    // It may ask about the broker, not about its users.
    assert_eq!(tool.publish(REQUEST, request.to_string(), 1), 0x87);
}
