//! Sockets.

mod connect;
mod listen;

pub use connect::{connect, connect_unix, resolve};
pub use listen::{bind, bind_only, bind_unix, can_reuse_port, ensure_alone, ensure_free, listen};

use crate::os;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;
use std::time::Duration;

pub(crate) use tokio::io::Interest;
pub use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// The idle time after which the kernel starts to send TCP keep-alive probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The interval between TCP keep-alive probes to a peer that does not respond.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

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

/// A connected TCP or Unix stream socket.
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
/// The kernel sends that notification only when a third of the send buffer is free.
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

/// The user ID of the process at the other end of a Unix socket.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(stream.peer_cred()?.uid())
}

/// The effective user ID of this process.
#[must_use]
pub fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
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

    #[tokio::test]
    async fn an_address_is_free_if_nothing_listens_on_it() {
        let listener = bind(([127, 0, 0, 1], 0).into(), true, 16).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(ensure_free(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        // Connections in TIME_WAIT must not make the address count as being in use.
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
        assert_eq!(socket.tcp_keepalive_time().unwrap(), listen::CLIENT_KEEPALIVE_IDLE);
        enable_keepalive(&stream).unwrap();
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        drop(theirs);
    }
}
