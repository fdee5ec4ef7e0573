//! A non-blocking client connection, with or without TLS.

use super::socket;
use crate::fault::Fault;
use rustls::{ClientConnection, HandshakeKind};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

pub(super) struct Connection {
    pub(super) socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// Received bytes that do not form a complete packet yet.
    pub(super) input: Vec<u8>,
    /// Bytes that are not yet written to the socket.
    pub(super) output: Vec<u8>,
}

impl Connection {
    pub(super) fn open(address: SocketAddr, tls: Option<ClientConnection>) -> io::Result<Self> {
        Ok(Self { socket: socket::connect(address)?, tls: tls.map(Box::new), input: Vec::new(), output: Vec::new() })
    }

    /// Appends received bytes to `input`, using `buffer` as scratch space. Returns true if more may be readable.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<bool, Fault> {
        let Some(length) = ignore_would_block(self.socket.read(buffer))? else { return Ok(false) };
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
                    ignore_would_block(tls.reader().read_to_end(&mut self.input))?;
                }
            }
        }
        Ok(length == buffer.len())
    }

    /// Writes as much of `output` as the socket accepts.
    pub(super) fn flush(&mut self) -> Result<(), Fault> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.output)?;
            self.output.clear();
            while tls.wants_write() && ignore_would_block(tls.write_tls(&mut self.socket))?.is_some() {}
        }
        while !self.output.is_empty()
            && let Some(written) = ignore_would_block(self.socket.write(&self.output))?
        {
            self.output.drain(..written);
        }
        Ok(())
    }

    /// Flushes `output`, followed by the TLS `close_notify` alert. Without the alert, OpenSSL does not resume the
    /// session.
    pub(super) fn flush_and_close_tls(&mut self) -> Result<(), Fault> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.output)?;
            self.output.clear();
            tls.send_close_notify();
        }
        self.flush()
    }

    pub(super) fn has_resumed_tls_session(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.handshake_kind() == Some(HandshakeKind::Resumed))
    }
}

fn ignore_would_block(result: io::Result<usize>) -> Result<Option<usize>, Fault> {
    match result {
        Ok(length) => Ok(Some(length)),
        Err(error) => match error.kind() {
            ErrorKind::WouldBlock => Ok(None),
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Err(Fault::Closed),
            _ => Err(error.into()),
        },
    }
}
