//! Requests to the admin API over a plain socket, without an HTTP library, so that the tests see the exact bytes.

use crate::support::broker::free_port;
use crate::support::{Broker, WAIT_TIMEOUT, wait_until};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

pub(crate) const FULL_ACCESS_TOKEN: &str = "everything-0123456789";
pub(crate) const READ_ONLY_TOKEN: &str = "looking-0123456789";

/// A broker with its admin API.
pub(crate) struct AdminClient {
    pub(crate) broker: Broker,
    pub(crate) port: u16,
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Response {
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The value of a header field.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (field, value) = line.split_once(':')?;
            field.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

/// The settings of a cluster with one node.
pub(crate) fn single_node_cluster_settings() -> [String; 3] {
    let address = format!("127.0.0.1:{}", free_port());
    [format!("cluster.listen={address}"), format!("cluster.nodes={address}"), "cluster.insecure=true".to_owned()]
}

impl AdminClient {
    #[track_caller]
    pub(crate) fn open(settings: &[&str]) -> Self {
        Self::with_broker(settings, Broker::with)
    }

    /// Starts a broker with this config file.
    #[track_caller]
    pub(crate) fn start_with_config(config: &str) -> Self {
        let admin = Self::with_broker(&[], |settings| Broker::configured_with(config, &[], settings));
        // The admin API opens first, but rejects changes until the listeners are open. The config file may name no
        // listener to wait for.
        wait_until("the listeners are open", WAIT_TIMEOUT, || admin.get("/startupz").status == 200);
        admin
    }

    /// Prepares a broker without starting it.
    pub(crate) fn prepare(settings: &[&str]) -> Self {
        Self::with_broker(settings, Broker::prepare)
    }

    #[track_caller]
    fn with_broker(settings: &[&str], broker: impl FnOnce(&[&str]) -> Broker) -> Self {
        let port = free_port();
        let own = [
            format!("admin.address=127.0.0.1:{port}"),
            format!("admin.token={FULL_ACCESS_TOKEN}"),
            format!("admin.read_token={READ_ONLY_TOKEN}"),
        ];
        let all: Vec<&str> = own.iter().map(String::as_str).chain(settings.iter().copied()).collect();
        Self { broker: broker(&all), port }
    }

    /// Sends these bytes over TCP, and reads the response until the connection closes.
    #[track_caller]
    pub(crate) fn send_raw_request(&self, request: &[u8]) -> Response {
        let mut stream = connect_with_retry(|| TcpStream::connect(("127.0.0.1", self.port)));
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
        stream.write_all(request).expect("send");
        read_response(stream)
    }

    /// Sends a request over TCP with these header lines.
    #[track_caller]
    pub(crate) fn request(&self, method: &str, path: &str, head: &[String], body: Option<&Value>) -> Response {
        let host = if head.iter().any(|line| line.starts_with("Host:")) { "" } else { "Host: localhost\r\n" };
        self.send_raw_request(format_request(method, path, host, head, body).as_bytes())
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Response {
        self.request("GET", path, &[bearer_header(FULL_ACCESS_TOKEN)], None)
    }

    #[track_caller]
    pub(crate) fn delete(&self, path: &str) -> Response {
        self.request("DELETE", path, &[bearer_header(FULL_ACCESS_TOKEN)], None)
    }

    #[track_caller]
    pub(crate) fn send(&self, method: &str, path: &str, body: &Value) -> Response {
        self.request(method, path, &[bearer_header(FULL_ACCESS_TOKEN)], Some(body))
    }

    /// Sends a request over the Unix socket, without a token.
    #[track_caller]
    pub(crate) fn request_over_socket(&self, method: &str, path: &str) -> Response {
        let mut stream = connect_with_retry(|| UnixStream::connect(self.broker.data().join("admin.sock")));
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
        stream.write_all(format_request(method, path, "Host: localhost\r\n", &[], None).as_bytes()).expect("send");
        read_response(stream)
    }

    /// The items of all pages of a list.
    #[track_caller]
    pub(crate) fn list_all(&self, path: &str) -> Vec<Value> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let (mut items, mut page) = (Vec::new(), path.to_owned());
        loop {
            let response = self.get(&page).json();
            items.extend(response["items"].as_array().expect("a list has items").iter().cloned());
            match response["next"].as_str() {
                Some(next) => page = format!("{path}{separator}cursor={next}"),
                None => return items,
            }
        }
    }
}

/// Retries `connect`, because the admin API opens a moment after the listeners.
#[track_caller]
fn connect_with_retry<S>(connect: impl Fn() -> std::io::Result<S>) -> S {
    let mut found = None;
    wait_until("the admin API opens", WAIT_TIMEOUT, || {
        found = connect().ok();
        found.is_some()
    });
    found.expect("the condition held")
}

pub(crate) fn bearer_header(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

fn format_request(method: &str, path: &str, host: &str, head: &[String], body: Option<&Value>) -> String {
    let body = body.map(Value::to_string).unwrap_or_default();
    let head: String = head.iter().map(|line| format!("{line}\r\n")).collect();
    let kind = if body.is_empty() { "" } else { "Content-Type: application/json\r\n" };
    let length = body.len();
    format!("{method} {path} HTTP/1.1\r\n{host}{head}{kind}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}")
}

#[track_caller]
pub(crate) fn read_response(mut stream: impl Read) -> Response {
    let mut bytes = Vec::new();
    // The connection may be reset after the response. Only the response counts.
    let _ = stream.read_to_end(&mut bytes);
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").unwrap_or(bytes.len());
    let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
    let body = bytes.get(end + 4..).unwrap_or_default().to_vec();
    let body = if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        decode_chunked_body(&body)
    } else {
        body
    };
    Response { status, head, body }
}

fn decode_chunked_body(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = rest.windows(2).position(|window| window == b"\r\n") {
        let size = usize::from_str_radix(&String::from_utf8_lossy(&rest[..end]), 16).unwrap_or(0);
        if size == 0 {
            break;
        }
        body.extend_from_slice(&rest[end + 2..end + 2 + size]);
        rest = &rest[end + 4 + size..];
    }
    body
}
