//! Listening sockets, TCP or Unix.

use super::ClientAddress;
use nightjar_platform::net::{self, TcpListener, TcpStream, UnixListener, UnixStream};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// An upper bound for the pending connections of a socket, whose backlog is a 16-bit number.
const MAX_PENDING_CONNECTIONS: usize = 1 << 16;

/// A listening socket that is not yet registered with a runtime.
#[derive(Debug)]
pub enum Bound {
    /// A bound TCP socket.
    Tcp(std::net::TcpListener),
    /// A Unix socket.
    Unix(std::os::unix::net::UnixListener),
}

impl Bound {
    /// Binds a TCP address without listening. On Linux, other sockets may share the address through `SO_REUSEPORT`.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub fn tcp(address: SocketAddr) -> io::Result<Self> {
        net::bind_only(address, true).map(Self::Tcp)
    }

    /// Binds a Unix socket, whose file gets the permissions `mode`.
    ///
    /// # Errors
    /// When another process listens at `path`, the path is not a socket, or a system call fails.
    pub fn unix(path: &Path, mode: u32) -> io::Result<Self> {
        net::bind_unix(path, mode).map(Self::Unix)
    }

    /// Starts listening. Until then, connections are refused, so that clients try another node.
    ///
    /// # Errors
    /// When the system call fails.
    pub fn listen(&self, backlog: u16) -> io::Result<()> {
        match self {
            Self::Tcp(socket) => net::listen(socket, backlog.into()),
            Self::Unix(socket) => net::listen(socket, backlog.into()),
        }
    }

    /// The bound address, `None` for a Unix socket. The system chooses the port if it was 0.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(socket) => socket.local_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    /// Duplicates the socket handle, for addresses that cannot be shared with `SO_REUSEPORT`.
    ///
    /// # Errors
    /// When the file descriptor cannot be duplicated.
    pub fn try_clone(&self) -> io::Result<Self> {
        match self {
            Self::Tcp(socket) => socket.try_clone().map(Self::Tcp),
            Self::Unix(socket) => socket.try_clone().map(Self::Unix),
        }
    }

    /// Accepts a pending connection without blocking, and registers it with this thread's runtime.
    fn accept_pending(&self) -> io::Result<NewSocket> {
        match self {
            Self::Tcp(socket) => {
                let (stream, address) = socket.accept()?;
                stream.set_nonblocking(true)?;
                Ok(NewSocket::Tcp(TcpStream::from_std(stream)?, address))
            }
            Self::Unix(socket) => {
                let (stream, _) = socket.accept()?;
                stream.set_nonblocking(true)?;
                UnixStream::from_std(stream).map(NewSocket::Unix)
            }
        }
    }

    /// Registers the socket with this thread's runtime.
    ///
    /// # Errors
    /// When the registration fails.
    pub fn start(self) -> io::Result<Acceptor> {
        match self {
            Self::Tcp(socket) => TcpListener::from_std(socket).map(Acceptor::Tcp),
            Self::Unix(socket) => UnixListener::from_std(socket).map(Acceptor::Unix),
        }
    }
}

/// A listening socket on one thread's runtime.
#[derive(Debug)]
pub enum Acceptor {
    /// A listening TCP socket.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

/// A newly accepted connection, from which no MQTT bytes have been read yet.
#[derive(Debug)]
pub enum NewSocket {
    /// A TCP connection, with the peer's address.
    Tcp(TcpStream, SocketAddr),
    /// A Unix socket.
    Unix(UnixStream),
    /// A connection that the admin API has upgraded to a WebSocket, with the peer's address and bytes already read.
    WebSocket(TcpStream, SocketAddr, Vec<u8>),
}

impl Acceptor {
    /// Accepts the next connection.
    ///
    /// # Errors
    /// When the system call fails, for example because no file descriptor is free.
    pub async fn accept(&self) -> io::Result<NewSocket> {
        match self {
            Self::Tcp(socket) => socket.accept().await.map(|(stream, address)| NewSocket::Tcp(stream, address)),
            Self::Unix(socket) => socket.accept().await.map(|(stream, _)| NewSocket::Unix(stream)),
        }
    }

    /// Closes the socket. Returns the pending connections, which the kernel would otherwise reset.
    #[must_use]
    pub fn close(self) -> Vec<NewSocket> {
        // Accept directly from the kernel, because the runtime may not have been notified of the latest connections.
        let bound = match self {
            Self::Tcp(socket) => socket.into_std().map(Bound::Tcp),
            Self::Unix(socket) => socket.into_std().map(Bound::Unix),
        };
        let Ok(bound) = bound else { return Vec::new() };
        std::iter::from_fn(|| bound.accept_pending().ok()).take(MAX_PENDING_CONNECTIONS).collect()
    }
}

impl NewSocket {
    /// Whether the local end of the connection is a loopback address or a Unix socket.
    #[must_use]
    pub fn has_local_end(&self) -> bool {
        match self {
            Self::Tcp(stream, _) | Self::WebSocket(stream, ..) => {
                stream.local_addr().is_ok_and(|address| ClientAddress::Ip(address).is_local())
            }
            Self::Unix(_) => true,
        }
    }

    /// The peer's address.
    #[must_use]
    pub fn remote(&self) -> ClientAddress {
        match self {
            Self::Tcp(_, address) | Self::WebSocket(_, address, _) => ClientAddress::Ip(*address),
            Self::Unix(_) => ClientAddress::Unix,
        }
    }
}
