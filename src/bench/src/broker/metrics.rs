//! Reads Prometheus metrics from a node's `$ADMIN_PORT`.

use crate::client::RESPONSE_TIMEOUT;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpStream};

/// The value of a metric without labels. `None` if the node does not answer or lacks the metric.
pub(super) fn read(port: u16, name: &str) -> Option<f64> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
    // An HTTP/1.0 response is not chunked, and ends with the connection.
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").ok()?;
    io::read_to_string(stream).ok()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
