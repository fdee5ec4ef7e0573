//! Reads Prometheus metrics and readiness from a node's `$ADMIN_PORT`.

use crate::client::RESPONSE_TIMEOUT;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpStream};

/// The admin API token that Nightjar's start script configures for `Setup::Streams`.
const ADMIN_API_READ_TOKEN: &str = "benchmark-read-token";

/// The value of a metric without labels. `None` if the node does not answer or lacks the metric.
pub(super) fn read_metric(port: u16, name: &str) -> Option<f64> {
    http_get(port, "/metrics")?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Whether the node answers `path` with status 200.
pub(super) fn responds_ok(port: u16, path: &str) -> bool {
    http_get_if_ok(port, path).is_some()
}

pub(super) fn http_get_if_ok(port: u16, path: &str) -> Option<String> {
    http_get(port, path).filter(|response| response.split(' ').nth(1) == Some("200"))
}

fn http_get(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
    // The request uses HTTP/1.0, so that the response is not chunked and ends with the connection.
    let token = if path.starts_with("/api/") {
        format!("Authorization: Bearer {ADMIN_API_READ_TOKEN}\r\n")
    } else {
        String::new()
    };
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n{token}\r\n").as_bytes()).ok()?;
    io::read_to_string(stream).ok()
}
