//! Replays recorded cases of permissions, changes and sessions, and compares the results with those of mosquitto.

use crate::fixture::{Admin, Fixture, connect_of_case, recorded_cases};
use crate::support::{Client, Publish, Will};
use serde_json::{Value, json};
use std::collections::HashMap;

/// Deliberate differences from mosquitto: the scenario, the step, the expected result and the reason.
const DIFFERENCES_FROM_MOSQUITTO: &[(&str, usize, &str, &str)] = &[
    (
        "scenario/away-keeps-subscriptions-that-are-not-allowed-any-more",
        9,
        r#"{"topics":[]}"#,
        "offline clients lose the same subscriptions as connected ones",
    ),
    (
        "scenario/default-subscribe-taken-away-subscriptions-stay",
        6,
        r#"{"topics":[]}"#,
        "default access also applies to existing subscriptions",
    ),
    (
        "scenario/deleted-and-created-again",
        8,
        r#"{"session_present":false}"#,
        "removing a user deletes its sessions, because a new user of that name may be someone else",
    ),
    (
        "scenario/role-given-in-createClient-does-not-reach-who-is-connected",
        4,
        r#"{"connected":false,"reason":152}"#,
        "a role has the same effect whichever command assigns it",
    ),
];

/// Resets the users to the initial file, reconnects the administrator, and applies the case's setup.
fn reset_users(fixture: &mut Fixture, setup: &Value) {
    let file = fixture.broker.scratch().join("start.json");
    fixture.broker.ctl(&["user", "import", file.to_str().unwrap()]);
    fixture.admin = Admin::connect(&fixture.broker);
    fixture.admin.apply_commands(setup);
}

/// The definition of a user that may publish to every topic.
fn helper_user() -> Value {
    json!([
        {"command": "createRole", "rolename": "everything", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "helper", "password": "h", "roles": [{"rolename": "everything"}]},
    ])
}

fn is_allowed(fixture: &Fixture, client: &Value, check: &Value) -> bool {
    let topic = check["topic"].as_str().unwrap_or_default();
    if check["action"] == "connect" {
        let mut login = check.clone();
        login["clientid"] = check.get("clientid").cloned().unwrap_or_else(|| "c1".into());
        let mut login = connect_of_case(&login);
        if let Some(topic) = check["will"].as_str() {
            login = login.will(Will::new(topic, "x"));
        }
        return login.open_any(&fixture.broker).1 == 0;
    }
    let mut client = connect_of_case(client).open(&fixture.broker);
    match check["action"].as_str().unwrap() {
        "publish" => client.publish(topic, "x", 1) < 0x80,
        "subscribe" => client.subscribe(topic, 0) < 0x80,
        "unsubscribe" => client.unsubscribe(topic) < 0x80,
        _ => {
            assert!(client.subscribe(check["via"].as_str().unwrap(), 0) < 0x80);
            let mut helper_user =
                connect_of_case(&json!({"clientid": "h", "username": "helper", "password": "h"})).open(&fixture.broker);
            helper_user.publish(topic, "x", 1);
            // A delivery would arrive before the PINGRESP or shortly after it.
            client.ping();
            matches!(client.read_packet(crate::support::SILENCE_TIMEOUT), crate::support::Read::Packet(_))
        }
    }
}

#[test]
fn access_decisions_match_mosquitto() {
    let mut fixture = Fixture::start();
    for case in recorded_cases("access") {
        reset_users(&mut fixture, &case["setup"]);
        fixture.admin.apply_commands(&helper_user());
        for check in case["checks"].as_array().unwrap() {
            let allowed = is_allowed(&fixture, &case["client"], check);
            assert_eq!(allowed, check["expected"] == "allow", "{}: {check}", case["id"]);
        }
    }
}

#[test]
fn a_change_disconnects_exactly_the_affected_clients() {
    let mut fixture = Fixture::start();
    let base = recorded_cases("about").into_iter().find(|case| case["id"] == "change-base").unwrap();
    for case in recorded_cases("change") {
        reset_users(&mut fixture, &base["setup"]);
        let clients = base["change_clients"].as_array().unwrap().iter();
        let clients: Vec<(&Value, Client)> =
            clients.map(|client| (&client["name"], connect_of_case(client).open(&fixture.broker))).collect();
        let answer = fixture.admin.send_request(&json!({"commands": [case["command"]]}).to_string());
        assert_eq!(answer["responses"][0].get("error").unwrap_or(&Value::Null), &case["error"], "{}", case["id"]);
        let ended = case.get("better").unwrap_or(&case["disconnected"]).as_array().unwrap();
        for (name, mut client) in clients {
            match ended.contains(name) {
                true => client.expect_disconnect(&[0x98]),
                false => client.ping(),
            }
        }
    }
}

/// The clients of a scenario, by name.
#[derive(Default)]
struct ScenarioClients {
    connected: HashMap<String, Client>,
    published_count: usize,
}

impl ScenarioClients {
    /// Runs one step. Returns false if its result differs from mosquitto's so that the remaining steps do not apply.
    fn run_step(&mut self, fixture: &mut Fixture, step: &Value, expected: &Value, at: &str) -> bool {
        let who = step["who"].as_str().unwrap_or_default().to_owned();
        let text = |field: &str| step[field].as_str().unwrap_or_default();
        match text("do") {
            "command" => drop(fixture.admin.apply_commands(&step["commands"])),
            "connect" => {
                let mut login = connect_of_case(step);
                if step["keep_session"] == true {
                    login = login.persistent();
                }
                if let Some(topic) = step["will"].as_str() {
                    login = login.will(Will::new(topic, "gone"));
                }
                let client = login.open(&fixture.broker);
                assert_eq!(client.resumed(), expected["session_present"] == true, "{at}");
                self.connected.insert(who, client);
            }
            "disconnect" => self.connected.remove(&who).unwrap().disconnect(),
            "lose_connection" => self.connected.remove(&who).unwrap().fin(),
            "subscribe" => {
                let code = self.client(&who).subscribe(text("filter"), 1);
                assert_eq!(code < 0x80, expected["allowed"] == true, "{at}");
            }
            "publish" => {
                self.published_count += 1;
                let mut message = Publish::new(text("topic"), format!("{}", self.published_count)).qos(1);
                message.retain = step["retain"] == true;
                let code = self.client(&who).publish_as(message);
                assert_eq!(code < 0x80, expected["allowed"] == true, "{at}");
            }
            "receive" => {
                let client = self.client(&who);
                for topic in expected["topics"].as_array().unwrap() {
                    assert_eq!(Value::from(client.expect_publish().topic), *topic, "{at}");
                }
                client.expect_nothing();
            }
            "state" if expected["connected"] == true => self.client(&who).ping(),
            "state" => {
                let reason = u8::try_from(expected["reason"].as_u64().unwrap()).unwrap();
                self.connected.remove(&who).unwrap().expect_disconnect(&[reason]);
                return expected == &step["expect"];
            }
            other => panic!("{at}: {other}"),
        }
        true
    }

    fn client(&mut self, who: &str) -> &mut Client {
        self.connected.get_mut(who).unwrap()
    }
}

#[test]
fn sessions_queues_and_wills_follow_permission_changes() {
    let mut differences = DIFFERENCES_FROM_MOSQUITTO.to_vec();
    for case in recorded_cases("scenario") {
        let (id, mut fixture, mut clients) =
            (case["id"].as_str().unwrap(), Fixture::start(), ScenarioClients::default());
        for (number, step) in case["steps"].as_array().unwrap().iter().enumerate() {
            let differs = differences.iter().position(|(scenario, at, ..)| (*scenario, *at) == (id, number));
            let expected = match differs.map(|at| differences.remove(at)) {
                Some((_, _, expected, _)) => serde_json::from_str(expected).unwrap(),
                None => step["expect"].clone(),
            };
            if !clients.run_step(&mut fixture, step, &expected, &format!("{id}, step {number}: {step}")) {
                break;
            }
        }
    }
    assert_eq!(differences, [], "listed differences that were never reached");
}
