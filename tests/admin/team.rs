//! Helpers for the tests of accounts, the audit log and notifications.

use crate::http::{AdminClient, Response, bearer_header};
use crate::support::broker::free_port;
use crate::support::{Client, Connect, Stream, WAIT_TIMEOUT, secs, wait_until};
use nightjar_cluster::PROTOCOL;
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

pub(crate) const ACCOUNT_PASSWORD: &str = "a long password";
/// Long enough for an election, or for an alert to begin, on a busy machine.
pub(crate) const SLOW_TIMEOUT: Duration = secs(90);

/// The header line that authenticates a request.
pub(crate) type Credential = [String; 1];

/// Two long-lived connections, a trace and an MQTT console, which stay open until their credential is revoked.
pub(crate) struct TraceAndConsole {
    trace: TcpStream,
    console: Client,
}

impl TraceAndConsole {
    #[track_caller]
    pub(crate) fn expect_open(&mut self) {
        self.console.ping();
    }

    #[track_caller]
    pub(crate) fn expect_closed(mut self) {
        self.console.expect_disconnect(&[0x87]);
        self.trace.read_to_end(&mut Vec::new()).expect("the trace ends");
    }
}

#[track_caller]
pub(crate) fn expect_success(response: Response) -> Response {
    assert!(response.status < 300, "{}: {}", response.status, response.text());
    response
}

#[track_caller]
pub(crate) fn session_cookie_of(response: &Response) -> Credential {
    [format!("Cookie: {}", response.header("set-cookie").unwrap().split(';').next().unwrap())]
}

impl AdminClient {
    #[track_caller]
    pub(crate) fn add_account(&self, name: &str, role: &str) {
        expect_success(self.send(
            "POST",
            "/api/v1/accounts",
            &json!({"name": name, "role": role, "password": ACCOUNT_PASSWORD}),
        ));
    }

    #[track_caller]
    pub(crate) fn add_api_key(&self, name: &str, role: &str) -> Credential {
        let created = expect_success(self.send("POST", "/api/v1/api-keys", &json!({"name": name, "role": role})));
        [bearer_header(created.json()["key"].as_str().unwrap())]
    }

    pub(crate) fn try_log_in(&self, name: &str, password: &str) -> Response {
        self.request("POST", "/api/v1/login", &[], Some(&json!({"username": name, "password": password})))
    }

    #[track_caller]
    pub(crate) fn log_in(&self, name: &str) -> Credential {
        session_cookie_of(&expect_success(self.try_log_in(name, ACCOUNT_PASSWORD)))
    }

    /// Sends a request that every role may send, and returns the HTTP status.
    pub(crate) fn http_status_for(&self, credential: &Credential) -> u16 {
        self.request("GET", "/api/v1/listeners", credential, None).status
    }

    #[track_caller]
    pub(crate) fn open_trace_and_console(&self, [header]: &Credential) -> TraceAndConsole {
        let (stream, head) =
            Stream::tcp(self.port).upgrade("/mqtt", &format!("{header}\r\nSec-WebSocket-Protocol: mqtt\r\n"));
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        let mut trace = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        trace.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let head = format!("Host: localhost\r\nConnection: close\r\n{header}");
        write!(trace, "GET /api/v1/trace?client=c&seconds=600 HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
        let mut status = [0; 12];
        trace.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        TraceAndConsole { trace, console: Connect::v5("").open_over(stream) }
    }

    /// The whole audit log, oldest entry first.
    #[track_caller]
    pub(crate) fn audit_entries(&self) -> Vec<Value> {
        self.list_all("/api/v1/audit").into_iter().rev().collect()
    }

    /// Each entry of the audit log as `ACCOUNT: ACTION TARGET: RESULT`.
    #[track_caller]
    pub(crate) fn audit_lines(&self) -> Vec<String> {
        let line = |entry: &Value| {
            let [account, action, target, result] =
                ["account", "action", "target", "result"].map(|field| entry[field].as_str().unwrap());
            format!("{account}: {}: {result}", format!("{action} {target}").trim_end())
        };
        self.audit_entries().iter().map(line).collect()
    }

    /// Runs `nightjar ctl` over the Unix socket, and returns its standard output.
    #[track_caller]
    pub(crate) fn ctl(&self, arguments: &[&str]) -> String {
        assert_eq!(self.get("/livez").status, 200);
        self.broker.ctl(arguments)
    }

    #[track_caller]
    pub(crate) fn wait_for_readiness(&self, is_ready: bool) {
        wait_until("the readiness changes", SLOW_TIMEOUT, || (self.get("/readyz").status == 200) == is_ready);
    }
}

/// Starts a cluster of three nodes. Only the last one gets the settings `different`.
#[track_caller]
pub(crate) fn start_three_nodes(different: &[&str]) -> [AdminClient; 3] {
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut nodes = [0, 1, 2].map(|index| {
        let own = [
            format!("cluster.listen={}", addresses[index]),
            format!("cluster.nodes={}", addresses.join(",")),
            format!("cluster.name=n{index}"),
            "cluster.insecure=true".to_owned(),
            "store.segment_size=8MiB".to_owned(),
        ];
        let different = different.iter().copied().filter(|_| index == 2);
        AdminClient::prepare(&own.iter().map(String::as_str).chain(different).collect::<Vec<_>>())
    });
    nodes.iter_mut().for_each(|node| node.broker.launch());
    nodes.iter_mut().for_each(|node| node.broker.wait_ready());
    for node in &nodes {
        let cluster = || node.request_over_socket("GET", "/api/v1/cluster").json();
        wait_until("the cluster uses the newest protocol", SLOW_TIMEOUT, || cluster()["protocol"] == PROTOCOL);
    }
    nodes
}
