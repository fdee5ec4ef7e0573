//! Sockets.

use crate::os;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

pub use tokio::io::Interest;
pub use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;

/// The kernel probes a silent peer after this time.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The interval between probes, until the kernel closes the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Keep-alive for client connections. It is less frequent, because many clients are idle and pay for their traffic.
const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
const CLIENT_KEEPALIVE_PROBES: u32 = 5;

/// The part of an address that rate limits apply to. For IPv6 this is the /64 network, because a site controls all
/// addresses within one (RFC 6177 section 2).
#[must_use]
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// The name of this host.
#[must_use]
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Whether this host has an IPv6 address.
#[must_use]
pub fn has_ipv6() -> bool {
    match os::proc_path("net/if_inet6") {
        Some(addresses) => std::fs::read(addresses).is_ok_and(|list| !list.is_empty()),
        None => std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok(),
    }
}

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

/// Starts listening on a bound socket. Until then, the kernel refuses connections.
pub fn listen(socket: &impl AsFd, backlog: i32) -> io::Result<()> {
    SockRef::from(socket).listen(backlog)
}

/// Fails if another process listens on `address`. With `SO_REUSEPORT` both processes could bind, and each would receive
/// some of the clients. Must be called once, before the first `bind` that shares the address.
pub fn ensure_free(address: SocketAddr) -> io::Result<()> {
    try_bind(address)?;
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
    match try_bind(SocketAddr::new(overlapping, address.port())) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        _ => Ok(()),
    }
}

fn try_bind(address: SocketAddr) -> io::Result<()> {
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
        // The kernel refuses a second listener itself.
        return Ok(());
    }
    let mut others = overlapping_listeners(address);
    for file in std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten() {
        if others.is_empty() {
            return Ok(());
        }
        let own = std::fs::read_link(file.path()).unwrap_or_default();
        others.retain(|socket| own.as_os_str() != socket.as_str());
    }
    // Check again, because a socket of this process may have closed during the scan.
    match overlapping_listeners(address).iter().any(|socket| others.contains(socket)) {
        true => Err(rustix::io::Errno::ADDRINUSE.into()),
        false => Ok(()),
    }
}

/// The listening sockets of all processes that overlap with `address`, as `/proc` link targets (`socket:[INODE]`).
fn overlapping_listeners(address: SocketAddr) -> Vec<String> {
    const LISTEN: &str = "0A";
    // The kernel prints an address as 32-bit words in native byte order.
    let hex = |octets: &[u8]| -> String {
        let word = |bytes: &[u8]| format!("{:08X}", u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        octets.chunks_exact(4).map(word).collect()
    };
    let (table, ip) = match address.ip() {
        IpAddr::V4(ip) => ("/proc/self/net/tcp", hex(&ip.octets())),
        IpAddr::V6(ip) => ("/proc/self/net/tcp6", hex(&ip.octets())),
    };
    let Ok(table) = std::fs::File::open(table) else { return Vec::new() };
    let mut found = Vec::new();
    for line in BufReader::new(table).lines().skip(1).map_while(Result::ok) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // The table lists all listening sockets before the connections.
        let [_, local, _, LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { break };
        let Some((theirs, port)) = local.split_once(':') else { continue };
        let overlaps = theirs == ip || address.ip().is_unspecified() || theirs.bytes().all(|digit| digit == b'0');
        if overlaps && u16::from_str_radix(port, 16) == Ok(address.port()) {
            found.push(format!("socket:[{inode}]"));
        }
    }
    found
}

/// Enables TCP keep-alive for a connection that this process has opened.
pub fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    let settings = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&settings)
}

/// Limits the unsent data that the kernel buffers, so that written data is almost on the wire even on a slow link. On
/// systems other than Linux, only the send buffer limits it.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn limit_unsent(stream: &TcpStream, bytes: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if os::is_linux() {
        SockRef::from(stream).set_tcp_notsent_lowat(bytes)?;
    }
    Ok(())
}

/// Resolves a host and port.
///
/// # Errors
/// When the name is unknown or the resolver cannot be reached.
pub async fn resolve(authority: &str) -> io::Result<Vec<SocketAddr>> {
    tokio::net::lookup_host(authority).await.map(Iterator::collect)
}

/// How long a connection attempt may stay unanswered before the next address is tried in parallel (RFC 8305 section 8).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to a host and port. Tries all addresses of the host, alternating between IPv4 and IPv6, and uses the first
/// that answers (RFC 8305). The caller must apply a timeout.
///
/// # Errors
/// When the name cannot be resolved, or no address accepts the connection. The error lists each address.
pub async fn connect(authority: &str) -> io::Result<TcpStream> {
    let addresses = alternate_families(resolve(authority).await?);
    if let [address] = addresses[..] {
        return TcpStream::connect(address).await;
    }
    let (mut attempts, mut failures) = (JoinSet::new(), Vec::new());
    let mut untried = addresses.into_iter().peekable();
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(async move { TcpStream::connect(address).await.map_err(|error| (address, error)) });
        }
        let ended = if untried.peek().is_some() {
            // After the delay, the next address is tried while this attempt continues.
            let Ok(ended) = tokio::time::timeout(ATTEMPT_DELAY, attempts.join_next()).await else { continue };
            ended
        } else {
            attempts.join_next().await
        };
        match ended {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(failure))) => failures.push(failure),
            Some(Err(aborted)) => return Err(io::Error::other(aborted)),
            None => {
                let Some(kind) = failures.first().map(|(_, error)| error.kind()) else {
                    return Err(io::Error::new(
                        io::ErrorKind::NotFound,
                        "the host name does not resolve to any address",
                    ));
                };
                let each: Vec<String> = failures.iter().map(|(address, error)| format!("{address}: {error}")).collect();
                return Err(io::Error::new(kind, each.join(", ")));
            }
        }
    }
}

/// Interleaves IPv4 and IPv6 addresses and otherwise keeps the resolver's order. If one family is unreachable, the
/// second attempt uses the other.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|address| address.is_ipv6() == first_is_v6);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut all = Vec::new();
    loop {
        let before = all.len();
        all.extend(first.next());
        all.extend(second.next());
        if all.len() == before {
            return all;
        }
    }
}

/// Creates two connected sockets. The first is registered with this thread's runtime, and the second with no runtime.
pub fn socket_pair() -> io::Result<(UnixStream, std::os::unix::net::UnixStream)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    theirs.set_nonblocking(true)?;
    #[cfg(target_os = "macos")]
    for socket in [&ours, &theirs] {
        SockRef::from(socket).set_nosigpipe(true)?;
    }
    Ok((UnixStream::from_std(ours)?, theirs))
}

/// Connects to a Unix socket.
pub async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

/// A connected stream socket of either family.
pub trait Stream: AsFd {
    /// Runs `operation` if the socket is ready for `interest`. If the operation would block, the readiness is cleared
    /// until the kernel reports it again.
    fn attempt<R>(&self, interest: Interest, operation: impl FnMut() -> io::Result<R>) -> io::Result<R>;
}

impl Stream for TcpStream {
    fn attempt<R>(&self, interest: Interest, operation: impl FnMut() -> io::Result<R>) -> io::Result<R> {
        self.try_io(interest, operation)
    }
}

impl Stream for UnixStream {
    fn attempt<R>(&self, interest: Interest, operation: impl FnMut() -> io::Result<R>) -> io::Result<R> {
        self.try_io(interest, operation)
    }
}

/// Reads the available bytes without waiting, even if the runtime has not been notified of them yet.
pub fn receive_unannounced(stream: &impl Stream, buffer: &mut [u8]) -> io::Result<usize> {
    let (count, _) = rustix::net::recv(stream, &mut *buffer, rustix::net::RecvFlags::DONTWAIT)?;
    Ok(count)
}

/// Writes as many bytes as the kernel accepts, even if the runtime has not been notified that the socket is writable.
/// That notification comes only when a third of the send buffer is free.
pub fn send_unannounced(stream: &impl AsFd, bytes: &[u8]) -> io::Result<usize> {
    use rustix::net::SendFlags;
    #[cfg(not(target_os = "macos"))]
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    // On macOS, sockets are created with `SO_NOSIGPIPE` instead.
    #[cfg(target_os = "macos")]
    let flags = SendFlags::DONTWAIT;
    Ok(rustix::net::send(stream, bytes, flags)?)
}

/// Reads the available bytes without waiting; `Ok(0)` is the end of the stream.
///
/// A short read clears the socket's readiness at once, which saves another read that would find nothing.
#[inline]
pub fn receive(stream: &impl Stream, buffer: &mut [u8]) -> io::Result<usize> {
    let mut short = None;
    let result = stream.attempt(Interest::READABLE, || {
        let (count, _) = rustix::net::recv(stream, &mut *buffer, rustix::net::RecvFlags::empty())?;
        if count == 0 || count == buffer.len() {
            return Ok(count);
        }
        short = Some(count);
        Err(io::ErrorKind::WouldBlock.into())
    });
    short.map_or(result, Ok)
}

/// Reads the available bytes but leaves them in the socket; `Ok(0)` is the end of the stream.
pub fn peek(stream: &impl Stream, buffer: &mut [u8]) -> io::Result<usize> {
    stream.attempt(Interest::READABLE, || {
        let (count, _) = rustix::net::recv(stream, &mut *buffer, rustix::net::RecvFlags::PEEK)?;
        Ok(count)
    })
}

/// Whether the peer has closed its sending direction. Its data may still be unread. Systems other than Linux may report
/// the end only after all data was read.
#[must_use]
pub fn has_ended(stream: &impl AsFd) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::net::{RecvFlags, recv};
    let reports = |event| {
        poll(&mut [PollFd::new(stream, event)], Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|found| found > 0)
    };
    #[cfg(target_os = "linux")]
    if os::is_linux() {
        return reports(PollFlags::RDHUP);
    }
    reports(PollFlags::HUP) || matches!(recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((0, _)))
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

/// The user ID of the process at the other end of a Unix socket.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(stream.peer_cred()?.uid())
}

/// The effective user ID of this process.
#[must_use]
pub fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Binds a TCP socket without listening. Call [`listen`] later. See also [`bind`].
pub fn bind_only(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Without this a restart would have to wait until the old connections have left TIME_WAIT.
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

/// Shuts down the write direction. The peer reads the remaining bytes and then the end of the stream.
pub fn shutdown_write(stream: &impl Stream) {
    let _ = SockRef::from(stream).shutdown(std::net::Shutdown::Write);
}

/// Shuts down both directions of the connection, even if other handles to the socket exist. Errors are ignored.
pub fn shutdown(stream: &impl Stream) {
    let _ = SockRef::from(stream).shutdown(std::net::Shutdown::Both);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn two_listeners_share_a_port_only_if_both_set_reuse_port() {
        let first = bind(([127, 0, 0, 1], 0).into(), true, 16).unwrap();
        let address = first.local_addr().unwrap();
        assert!(bind(address, false, 16).is_err());
        assert_eq!(bind(address, true, 16).is_ok(), can_reuse_port());
    }

    #[test]
    fn address_families_alternate() {
        let all = |list: &str| list.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let mixed = all("[::1]:1 [::2]:1 [::3]:1 1.1.1.1:1 1.1.1.2:1");
        assert_eq!(alternate_families(mixed), all("[::1]:1 1.1.1.1:1 [::2]:1 1.1.1.2:1 [::3]:1"));
        assert_eq!(alternate_families(all("1.1.1.1:1 [::1]:1")), all("1.1.1.1:1 [::1]:1"));
    }

    #[tokio::test]
    async fn an_address_is_free_if_nothing_listens_on_it() {
        let listener = bind(([127, 0, 0, 1], 0).into(), true, 16).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(ensure_free(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        // Connections in TIME_WAIT do not count.
        let (ours, theirs) = tokio::join!(listener.accept(), TcpStream::connect(address));
        drop((ours, listener));
        drop(theirs);
        ensure_free(address).unwrap();
    }

    #[tokio::test]
    async fn accepted_sockets_inherit_nodelay_and_keepalive() {
        let listener = bind(([127, 0, 0, 1], 0).into(), false, 16).unwrap();
        let address = listener.local_addr().unwrap();
        let (ours, theirs) = tokio::join!(listener.accept(), TcpStream::connect(address));
        let (stream, _) = ours.unwrap();
        assert!(stream.nodelay().unwrap());
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), CLIENT_KEEPALIVE_IDLE);
        enable_keepalive(&stream).unwrap();
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        drop(theirs);
    }
}
