//! Reads Prometheus metrics and readiness from a node's `$ADMIN_PORT`.

use crate::client::RESPONSE_TIMEOUT;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpStream};

/// The value of a metric without labels. `None` if the node does not answer or lacks the metric.
pub(super) fn read(port: u16, name: &str) -> Option<f64> {
    get(port, "/metrics")?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Whether the node answers `path` with status 200.
pub(super) fn is_ok(port: u16, path: &str) -> bool {
    get(port, path).is_some_and(|response| response.split(' ').nth(1) == Some("200"))
}

fn get(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
    // An HTTP/1.0 response is not chunked, and ends with the connection.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").as_bytes()).ok()?;
    io::read_to_string(stream).ok()
}
