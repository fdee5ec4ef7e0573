//! A broker with dynamic security, and its administrator.

use crate::support::command::{run_with_code, stdout_and_stderr};
use crate::support::{Broker, Client, Connect, V5};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

pub(crate) const REQUEST_TOPIC: &str = "$CONTROL/dynamic-security/v1";
pub(crate) const RESPONSE_TOPIC: &str = "$CONTROL/dynamic-security/v1/response";

const RECORDED_CASES_JSONL: &str = include_str!("../../src/dynsec/tests/cases.jsonl");

/// All test cases of this kind that were recorded with mosquitto.
pub(crate) fn recorded_cases(kind: &str) -> Vec<Value> {
    let all = RECORDED_CASES_JSONL.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let found: Vec<Value> = all.filter(|case| case["kind"] == kind).collect();
    assert!(!found.is_empty(), "no case of the kind {kind}");
    found
}

/// Standard output and standard error of a `nightjar ctl` command that must exit with `code`.
#[track_caller]
pub(crate) fn ctl_output_with_code(broker: &Broker, command: &str, code: i32) -> String {
    stdout_and_stderr(&run_with_code(&mut broker.ctl_command(&command.split(' ').collect::<Vec<_>>()), code))
}

/// A broker with the initial users of the recorded cases, and its administrator.
pub(crate) struct Fixture {
    pub(crate) broker: Broker,
    pub(crate) admin: Admin,
}

impl Fixture {
    #[track_caller]
    pub(crate) fn start() -> Self {
        Self::with_broker(Broker::start())
    }

    #[track_caller]
    pub(crate) fn with_broker(broker: Broker) -> Self {
        broker.write("start.json", &recorded_cases("about")[0]["start_file"].to_string());
        broker.ctl(&["user", "import", broker.scratch().join("start.json").to_str().unwrap()]);
        let admin = Admin::connect(&broker);
        Self { broker, admin }
    }
}

/// A connected administrator.
pub(crate) struct Admin(pub(crate) Client);

impl Admin {
    #[track_caller]
    pub(crate) fn connect(broker: &Broker) -> Self {
        let mut client = Connect::v5("").user("admin", Some(b"admin")).open(broker);
        assert!(client.subscribe(RESPONSE_TOPIC, 1) < 0x80);
        Self(client)
    }

    /// Sends a request. Returns the answer.
    #[track_caller]
    pub(crate) fn send_request(&mut self, payload: &str) -> Value {
        assert_eq!(self.0.publish(REQUEST_TOPIC, payload, 1), 0);
        let answer = self.0.expect_publish();
        assert_eq!((answer.topic.as_str(), answer.qos, answer.retain), (RESPONSE_TOPIC, 0, false));
        serde_json::from_slice(&answer.payload).unwrap()
    }

    /// Sends commands, all of which must succeed.
    #[track_caller]
    pub(crate) fn apply_commands(&mut self, commands: &Value) -> Value {
        let answer = self.send_request(&json!({"commands": commands}).to_string());
        assert!(!answer.to_string().contains("\"error\""), "{commands}: {answer}");
        answer
    }
}

/// The CONNECT of a client in a recorded case.
pub(crate) fn connect_of_case(client: &Value) -> Connect {
    let connect = Connect::of(V5, client["clientid"].as_str().unwrap_or_default());
    let password = client["password"].as_str().map(str::as_bytes);
    match client.get("username").or(client.get("user")).and_then(Value::as_str) {
        Some(name) => connect.user(name, password),
        None => connect,
    }
}

/// A role that allows one action, `publishClientSend` for example, on a topic.
pub(crate) fn create_role_command(name: &str, kind: &str, topic: &str) -> Value {
    json!({"command": "createRole", "rolename": name, "acls": [{"acltype": kind, "topic": topic, "allow": true}]})
}

/// A user with one role, and the password `p`.
pub(crate) fn create_user_command(name: &str, role: &str) -> Value {
    json!({"command": "createClient", "username": name, "password": "p", "roles": [{"rolename": role}]})
}

/// The CONNECT of a user that [`create_user_command`] created. The client identifier is the user name.
pub(crate) fn password_login(name: &str) -> Connect {
    Connect::v5(name).user(name, Some(b"p"))
}

/// Sends a request to the admin API, and leaves the answer unread.
pub(crate) fn send_http(broker: &Broker, method: &str, path: &str, body: &str) -> UnixStream {
    let mut stream = UnixStream::connect(broker.data().join("admin.sock")).unwrap();
    let head = "Host: localhost\r\nConnection: close\r\nContent-Type: application/json";
    write!(stream, "{method} /api/v1/{path} HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    stream
}

/// Sends a request to the admin API. Returns the status and the body of the response.
pub(crate) fn http_request(broker: &Broker, method: &str, path: &str, body: &Value) -> (u16, String) {
    let mut answer = Vec::new();
    // The broker does not read a rejected body to its end, so the connection may be reset after the response.
    let _ = send_http(broker, method, path, &body.to_string()).read_to_end(&mut answer);
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}
