//! Binds listening sockets, and detects other processes on the same address.

use crate::os;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;

/// The idle time before the first TCP keep-alive probe on a client connection. It is long, because many clients are
/// idle and pay for their traffic.
pub(super) const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
/// The interval between TCP keep-alive probes to a client that does not respond.
const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// The number of unanswered probes after which the kernel closes a client's connection.
const CLIENT_KEEPALIVE_PROBES: u32 = 5;

/// Whether the kernel spreads connections over several listeners on one address. macOS would give all of them to one
/// listener, so there the threads must accept from the same socket.
#[must_use]
pub fn can_reuse_port() -> bool {
    os::is_linux()
}

/// Opens a listener. With `reuse_port` several listeners may share one address, if the system [can](can_reuse_port).
///
/// Must be called within a tokio runtime, which the listener then belongs to.
pub fn bind(address: SocketAddr, reuse_port: bool, backlog: i32) -> io::Result<TcpListener> {
    let socket = bind_only(address, reuse_port)?;
    listen(&socket, backlog)?;
    TcpListener::from_std(socket)
}

/// Binds a TCP socket without listening. Call [`listen`] later. See also [`bind`].
pub fn bind_only(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Without `SO_REUSEADDR`, a restart would have to wait until the old connections have left TIME_WAIT.
    socket.set_reuse_address(true)?;
    if reuse_port && can_reuse_port() {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        // This allows separate listeners on `[::]` and `0.0.0.0`, regardless of the system default.
        socket.set_only_v6(true)?;
    }
    // Accepted sockets inherit these options, which saves system calls for each connection. Without TCP keep-alive, a
    // vanished client that has no MQTT keep alive would stay connected forever.
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(CLIENT_KEEPALIVE_IDLE).with_interval(CLIENT_KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive.with_retries(CLIENT_KEEPALIVE_PROBES))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Starts listening on a bound socket. Until then, the kernel refuses connections.
pub fn listen(socket: &impl AsFd, backlog: i32) -> io::Result<()> {
    SockRef::from(socket).listen(backlog)
}

/// Fails if another process listens on `address`. With `SO_REUSEPORT` both processes could bind, and each would receive
/// some of the clients. Must be called once, before the first `bind` that shares the address.
pub fn ensure_free(address: SocketAddr) -> io::Result<()> {
    check_bindable(address)?;
    if os::is_linux() {
        return Ok(());
    }
    // macOS lets one process listen on the wildcard address while another listens on a specific one.
    let overlapping: IpAddr = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    match check_bindable(SocketAddr::new(overlapping, address.port())) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        _ => Ok(()),
    }
}

fn check_bindable(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())
}

/// Fails if another process listens on an address that overlaps with `address`. Unlike [`ensure_free`], it may be
/// called while this process holds the port. Without `/proc`, it detects nothing.
pub fn ensure_alone(address: SocketAddr) -> io::Result<()> {
    if !can_reuse_port() {
        // Without `SO_REUSEPORT`, the kernel itself refuses a second listener on the address.
        return Ok(());
    }
    let mut others = overlapping_socket_links(address);
    for file in std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten() {
        if others.is_empty() {
            return Ok(());
        }
        let own = std::fs::read_link(file.path()).unwrap_or_default();
        others.retain(|socket| own.as_os_str() != socket.as_str());
    }
    // Check again, because a socket of this process may have closed during the scan.
    match overlapping_socket_links(address).iter().any(|socket| others.contains(socket)) {
        true => Err(rustix::io::Errno::ADDRINUSE.into()),
        false => Ok(()),
    }
}

/// The listening sockets of all processes that overlap with `address`, as `/proc` link targets (`socket:[INODE]`).
fn overlapping_socket_links(address: SocketAddr) -> Vec<String> {
    const TCP_STATE_LISTEN: &str = "0A";
    // The kernel prints an address as 32-bit words in native byte order.
    let hex = |octets: &[u8]| -> String {
        let word = |bytes: &[u8; 4]| format!("{:08X}", u32::from_ne_bytes(*bytes));
        octets.as_chunks().0.iter().map(word).collect()
    };
    let (table, ip) = match address.ip() {
        IpAddr::V4(ip) => ("/proc/self/net/tcp", hex(&ip.octets())),
        IpAddr::V6(ip) => ("/proc/self/net/tcp6", hex(&ip.octets())),
    };
    let Ok(table) = std::fs::File::open(table) else { return Vec::new() };
    let mut found = Vec::new();
    for line in BufReader::new(table).lines().skip(1).map_while(Result::ok) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // Stop at the first connection, because the kernel's table lists all listening sockets before the connections.
        let [_, local, _, TCP_STATE_LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { break };
        let Some((theirs, port)) = local.split_once(':') else { continue };
        let overlaps = theirs == ip || address.ip().is_unspecified() || theirs.bytes().all(|digit| digit == b'0');
        if overlaps && u16::from_str_radix(port, 16) == Ok(address.port()) {
            found.push(format!("socket:[{inode}]"));
        }
    }
    found
}

/// Binds a Unix socket, and sets the permissions of its file to `mode`. Removes a stale socket file on which no process
/// listens.
///
/// # Errors
/// When another process listens at `path`, when `path` is too long or not a socket, or when a system call fails.
pub fn bind_unix(path: &Path, mode: u32) -> io::Result<std::os::unix::net::UnixListener> {
    use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
    // The size of `sun_path`, less the terminating zero.
    let (length, limit) = (path.as_os_str().len(), if os::is_linux() { 107 } else { 103 });
    if length > limit {
        let text = format!("the path has {length} bytes, but a Unix socket allows {limit}: choose a shorter path");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    match std::fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the path exists and is not a socket"));
        }
        Ok(_) if std::os::unix::net::UnixStream::connect(path).is_ok() => {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(_) => std::fs::remove_file(path)?,
        Err(_) => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&socket2::SockAddr::unix(path)?)?;
    // The mode is set before the socket listens, so no client can connect under the default mode.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(socket.into())
}
