//! The cases of rights, changes and sessions, each with the answer that mosquitto gives.

use crate::fixture::{Admin, Bench, cases, connect, told};
use crate::support::{Client, Publish, Will};
use serde_json::{Value, json};
use std::collections::HashMap;

/// Where a step of a scenario ends otherwise than with mosquitto, and why.
const DIFFERENCES: &[(&str, usize, &str, &str)] = &[
    (
        "scenario/away-keeps-subscriptions-that-are-not-allowed-any-more",
        9,
        r#"{"topics":[]}"#,
        "who is away loses what who is connected loses",
    ),
    (
        "scenario/default-subscribe-taken-away-subscriptions-stay",
        6,
        r#"{"topics":[]}"#,
        "default access counts for the subscriptions that there are",
    ),
    (
        "scenario/deleted-and-created-again",
        8,
        r#"{"session_present":false}"#,
        "the sessions of a user end with it: the next one of that name is somebody else",
    ),
    (
        "scenario/role-given-in-createClient-does-not-reach-who-is-connected",
        4,
        r#"{"connected":false,"reason":152}"#,
        "a role counts in the same way whichever command gave it",
    ),
];

/// Puts the users of the cases in place, with whatever the case adds. The administrator comes back.
fn start_again(bench: &mut Bench, setup: &Value) {
    let file = bench.broker.scratch().join("start.json");
    told(&bench.broker, &["user", "import", file.to_str().unwrap()]);
    bench.admin = Admin::connect(&bench.broker);
    bench.admin.change(setup);
}

/// A user that may publish everything.
fn helper() -> Value {
    json!([
        {"command": "createRole", "rolename": "everything", "acls": [{"acltype": "publishClientSend", "topic": "#", "allow": true}]},
        {"command": "createClient", "username": "helper", "password": "h", "roles": [{"rolename": "everything"}]},
    ])
}

fn is_allowed(bench: &Bench, client: &Value, check: &Value) -> bool {
    let topic = check["topic"].as_str().unwrap_or_default();
    if check["action"] == "connect" {
        let mut login = check.clone();
        login["clientid"] = check.get("clientid").cloned().unwrap_or_else(|| "c1".into());
        let mut login = connect(&login);
        if let Some(topic) = check["will"].as_str() {
            login = login.will(Will::new(topic, "x"));
        }
        return login.open_any(&bench.broker).1 == 0;
    }
    let mut client = connect(client).open(&bench.broker);
    match check["action"].as_str().unwrap() {
        "publish" => client.publish(topic, "x", 1) < 0x80,
        "subscribe" => client.subscribe(topic, 0) < 0x80,
        "unsubscribe" => client.unsubscribe(topic) < 0x80,
        _ => {
            assert!(client.subscribe(check["via"].as_str().unwrap(), 0) < 0x80);
            let mut helper =
                connect(&json!({"clientid": "h", "username": "helper", "password": "h"})).open(&bench.broker);
            helper.publish(topic, "x", 1);
            // What comes behind it says that it has not come.
            client.ping();
            matches!(client.read_packet(crate::support::ABSENCE_TIME), crate::support::Read::Packet(_))
        }
    }
}

#[test]
fn clients_may_do_what_mosquitto_lets_them() {
    let mut bench = Bench::start();
    for case in cases("access") {
        start_again(&mut bench, &case["setup"]);
        bench.admin.change(&helper());
        for check in case["checks"].as_array().unwrap() {
            let allowed = is_allowed(&bench, &case["client"], check);
            assert_eq!(allowed, check["expected"] == "allow", "{}: {check}", case["id"]);
        }
    }
}

#[test]
fn a_change_ends_the_connections_that_it_concerns_and_no_others() {
    let mut bench = Bench::start();
    let base = cases("about").into_iter().find(|case| case["id"] == "change-base").unwrap();
    for case in cases("change") {
        start_again(&mut bench, &base["setup"]);
        let clients = base["change_clients"].as_array().unwrap().iter();
        let clients: Vec<(&Value, Client)> =
            clients.map(|client| (&client["name"], connect(client).open(&bench.broker))).collect();
        let answer = bench.admin.send(&json!({"commands": [case["command"]]}).to_string());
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
struct Clients {
    present: HashMap<String, Client>,
    messages: usize,
}

impl Clients {
    /// Does one step. Returns false if the rest does not go with what has come of it.
    fn step(&mut self, bench: &mut Bench, step: &Value, expected: &Value, at: &str) -> bool {
        let who = step["who"].as_str().unwrap_or_default().to_owned();
        let text = |field: &str| step[field].as_str().unwrap_or_default();
        match text("do") {
            "command" => drop(bench.admin.change(&step["commands"])),
            "connect" => {
                let mut login = connect(step);
                if step["keep_session"] == true {
                    login = login.persistent();
                }
                if let Some(topic) = step["will"].as_str() {
                    login = login.will(Will::new(topic, "gone"));
                }
                let client = login.open(&bench.broker);
                assert_eq!(client.resumed(), expected["session_present"] == true, "{at}");
                self.present.insert(who, client);
            }
            "disconnect" => self.present.remove(&who).unwrap().disconnect(),
            "lose_connection" => self.present.remove(&who).unwrap().fin(),
            "subscribe" => {
                let code = self.client(&who).subscribe(text("filter"), 1);
                assert_eq!(code < 0x80, expected["allowed"] == true, "{at}");
            }
            "publish" => {
                self.messages += 1;
                let mut message = Publish::new(text("topic"), format!("{}", self.messages)).qos(1);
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
                self.present.remove(&who).unwrap().expect_disconnect(&[reason]);
                return expected == &step["expect"];
            }
            other => panic!("{at}: {other}"),
        }
        true
    }

    fn client(&mut self, who: &str) -> &mut Client {
        self.present.get_mut(who).unwrap()
    }
}

#[test]
fn sessions_queues_and_wills_follow_the_rights() {
    let mut differences = DIFFERENCES.to_vec();
    for case in cases("scenario") {
        let (id, mut bench, mut clients) = (case["id"].as_str().unwrap(), Bench::start(), Clients::default());
        for (number, step) in case["steps"].as_array().unwrap().iter().enumerate() {
            let differs = differences.iter().position(|(of, at, ..)| (*of, *at) == (id, number));
            let expected = match differs.map(|at| differences.remove(at)) {
                Some((_, _, expected, _)) => serde_json::from_str(expected).unwrap(),
                None => step["expect"].clone(),
            };
            if !clients.step(&mut bench, step, &expected, &format!("{id}, step {number}: {step}")) {
                break;
            }
        }
    }
    assert_eq!(differences, [], "differences that are none");
}
