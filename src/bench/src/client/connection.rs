//! One socket that never blocks, with or without TLS.

use crate::fault::Fault;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::{ClientConnection, HandshakeKind};
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

/// Connections from one address to one port are limited by the 28,000 ports that Linux gives to clients, and a closed
/// one keeps its port for a while. So clients on loopback use many of its addresses.
const SOURCE_ADDRESSES: u32 = 250;

pub(super) struct Connection {
    pub(super) socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// Read, but no whole packet yet.
    pub(super) input: Vec<u8>,
    /// Not yet taken by the socket.
    pub(super) output: Vec<u8>,
}

impl Connection {
    /// Begins to connect. `serial` counts the connections.
    pub(super) fn open(address: SocketAddr, serial: u32, tls: Option<ClientConnection>) -> Result<Self, Fault> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        socket.set_tcp_nodelay(true)?;
        if address.is_ipv4() && address.ip().is_loopback() {
            // Without this, each port that was bound is lost to all other programs of the machine for a minute.
            setsockopt(&socket, sockopt::IpBindAddressNoPort, &true).map_err(io::Error::from)?;
            let source = Ipv4Addr::new(127, 0, 0, 1 + (serial % SOURCE_ADDRESSES) as u8);
            socket.bind(&SocketAddr::from((source, 0)).into())?;
        }
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {
                Err(error.into())
            }
            _ => Ok(Self { socket: socket.into(), tls: tls.map(Box::new), input: Vec::new(), output: Vec::new() }),
        }
    }

    /// Adds to `input` what has arrived, by way of `buffer`. True if more may be waiting.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<bool, Fault> {
        let Some(length) = unless_blocked(self.socket.read(buffer))? else { return Ok(false) };
        let mut bytes = &buffer[..length];
        match &mut self.tls {
            _ if bytes.is_empty() => return Err(Fault::Closed),
            None => self.input.extend_from_slice(bytes),
            Some(tls) => {
                while !bytes.is_empty() {
                    if tls.read_tls(&mut bytes)? == 0 {
                        return Err(Fault::Closed);
                    }
                    tls.process_new_packets()?;
                    unless_blocked(tls.reader().read_to_end(&mut self.input))?;
                }
            }
        }
        Ok(length == buffer.len())
    }

    /// Writes as much as the socket takes.
    pub(super) fn flush(&mut self) -> Result<(), Fault> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.output)?;
            self.output.clear();
            while tls.wants_write() && unless_blocked(tls.write_tls(&mut self.socket))?.is_some() {}
        }
        while !self.output.is_empty()
            && let Some(written) = unless_blocked(self.socket.write(&self.output))?
        {
            self.output.drain(..written);
        }
        Ok(())
    }

    /// Says that nothing follows `output`. Without it, OpenSSL does not resume the session.
    pub(super) fn finish(&mut self) -> Result<(), Fault> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.output)?;
            self.output.clear();
            tls.send_close_notify();
        }
        self.flush()
    }

    pub(super) fn is_resumed(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.handshake_kind() == Some(HandshakeKind::Resumed))
    }
}

fn unless_blocked(result: io::Result<usize>) -> Result<Option<usize>, Fault> {
    match result {
        Ok(length) => Ok(Some(length)),
        Err(error) => match error.kind() {
            ErrorKind::WouldBlock => Ok(None),
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Err(Fault::Closed),
            _ => Err(error.into()),
        },
    }
}
