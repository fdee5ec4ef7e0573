//! Opens client sockets, spreading loopback connections over many source addresses.
//!
//! Linux has about 28,000 ephemeral ports for connections from one address to one port, and a closed connection keeps
//! its port for a while. That is too few for the benchmarks, so loopback clients choose their source address. They also
//! choose their port, because a port that the kernel assigns to a bound socket is unavailable to other programs for a
//! minute.

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};

const SOURCE_ADDRESS_COUNT: u32 = 250;
/// The first source port, above the ephemeral port range of Linux.
const FIRST_SOURCE_PORT: u32 = 61_000;
const SOURCE_ENDPOINT_COUNT: u32 = SOURCE_ADDRESS_COUNT * (65_536 - FIRST_SOURCE_PORT);

/// Starts a non-blocking TCP connection to `address`.
pub(super) fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    if !(address.is_ipv4() && address.ip().is_loopback()) {
        return connect_from(None, address);
    }
    let is_taken = |error: &io::Error| matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable);
    let mut attempts = (0..SOURCE_ENDPOINT_COUNT).map(|_| connect_from(Some(next_source_address()), address));
    attempts.find(|attempt| !attempt.as_ref().is_err_and(is_taken)).unwrap_or(Err(ErrorKind::AddrNotAvailable.into()))
}

fn next_source_address() -> SocketAddr {
    static USED_SOURCE_COUNT: AtomicU32 = AtomicU32::new(0);
    let number = USED_SOURCE_COUNT.fetch_add(1, Ordering::Relaxed) % SOURCE_ENDPOINT_COUNT;
    (
        Ipv4Addr::new(127, 0, 0, 1 + (number % SOURCE_ADDRESS_COUNT) as u8),
        (FIRST_SOURCE_PORT + number / SOURCE_ADDRESS_COUNT) as u16,
    )
        .into()
}

fn connect_from(source: Option<SocketAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_tcp_nodelay(true)?;
    if let Some(source) = source {
        socket.set_reuse_address(true)?;
        socket.bind(&source.into())?;
    }
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}
