//! TLS and WebSocket between a socket and MQTT.
//!
//! ```text
//! socket ─ bytes ─> TLS ─ bytes ─> WebSocket ─ payloads ─> MQTT
//!        <─ bytes ─     <─ frames ─          <─ payloads ─
//! ```
//! Both are optional. The layers do no I/O of their own and share buffers within a thread, so an idle connection has no
//! buffers except those that its layers need between reads.

use super::frames::Framer;
use super::socket::Raw;
use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

/// Bytes read at a time.
const READ_BYTES: usize = 64 * 1024;
/// Reads without MQTT bytes after which other connections get their turn.
const MAX_EMPTY_READS: usize = 4;
/// Maximum size of one write, which also limits what is held back when the socket is full.
const MAX_WRITE_BYTES: usize = 64 * 1024;
/// Read buffer of the WebSocket layer, which exists while idle too. The library's default is 128 KiB.
const FRAME_BUFFER: usize = 1024;
/// A frame may hold many packets [MQTT-6.0.0-2]: browsers join what waits, and some libraries send megabytes at once. What has
/// arrived of frames counts among the unfinished packets of all clients.
const MAX_FRAME_OF_PACKETS: usize = 64 * 1024 * 1024;
/// Limit for held back output: one write, and as much again for answers to pings.
const MAX_HELD_BYTES: usize = MAX_WRITE_BYTES * 2;
/// Size of a control frame without its payload: header and mask (RFC 6455 section 5.2).
const CONTROL_HEADER: usize = 6;
/// Extra room for WebSocket control frames.
const CONTROL_FRAMES_BYTES: usize = 4 * 1024;

thread_local! {
    static INPUT: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
    static PLAIN: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The layers of one connection.
pub(super) struct Layers {
    tls: Option<Box<Connection>>,
    web: Option<Box<WebSocketContext>>,
    /// Encodes outgoing frames.
    framer: Framer,
    /// Decoded MQTT bytes, not read yet from `consumed` on.
    inbox: Vec<u8>,
    consumed: usize,
    /// Bytes that TLS, or the socket without TLS, has not accepted yet.
    outbox: Vec<u8>,
    /// Approximate size of an incomplete WebSocket message.
    unfinished: usize,
    /// Bytes of an incomplete TLS record.
    undecrypted: usize,
    /// Bytes that the socket has taken, from 0 again after the largest number.
    written: u32,
    end: Option<StreamEnd>,
}

/// Why nothing more can be read.
#[derive(Clone, Copy)]
enum StreamEnd {
    /// The stream has ended.
    Ended,
    /// A protocol error.
    Broken(&'static str),
}

impl Layers {
    pub(super) fn new(tls: Option<Box<Connection>>) -> Self {
        Self {
            tls,
            web: None,
            framer: Framer::default(),
            inbox: Vec::new(),
            consumed: 0,
            outbox: Vec::new(),
            unfinished: 0,
            undecrypted: 0,
            written: 0,
            end: None,
        }
    }

    /// Switches to WebSocket frames of at most `bytes`. `rest` was received already.
    pub(super) fn upgrade(&mut self, role: Role, bytes: usize, rest: &[u8]) {
        if role == Role::Client {
            self.framer = Framer::for_client();
        }
        let config = WebSocketConfig::default()
            .read_buffer_size(FRAME_BUFFER)
            .write_buffer_size(0)
            .max_write_buffer_size(MAX_WRITE_BYTES * 2)
            .max_message_size(Some(bytes))
            .max_frame_size(Some(bytes));
        self.web = Some(Box::new(WebSocketContext::new(role, Some(config))));
        self.decode_frames(rest);
    }

    /// Allows frames that hold packets of at most `bytes`.
    pub(super) fn allow_frames(&mut self, bytes: usize) {
        let bytes = bytes.max(MAX_FRAME_OF_PACKETS);
        if let Some(web) = &mut self.web {
            web.set_config(|config| {
                config.max_message_size = Some(bytes);
                config.max_frame_size = Some(bytes);
            });
        }
    }

    /// Whether a read would return data without using the socket.
    pub(super) fn has_input(&self) -> bool {
        self.consumed < self.inbox.len() || self.end.is_some()
    }

    /// The approximate size of an incomplete WebSocket message.
    pub(super) fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// Approximately what the layers keep of input that is not whole.
    pub(super) fn held(&self) -> usize {
        self.unfinished + self.undecrypted
    }

    /// Bytes that the socket has taken, from 0 again after the largest number.
    pub(super) fn written(&self) -> u32 {
        self.written
    }

    /// Whether output is pending.
    pub(super) fn holds_back(&self) -> bool {
        !self.outbox.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Reads MQTT bytes into `buffer`; `receive` reads from the socket.
    pub(super) fn read(
        &mut self,
        raw: &Raw,
        buffer: &mut [u8],
        receive: impl Fn(&Raw, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut reads = 0;
        while !self.has_input() {
            if reads == MAX_EMPTY_READS {
                // Only pings and the like have arrived.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            reads += 1;
            let received = INPUT.with_borrow_mut(|input| {
                let count = receive(raw, input)?;
                self.receive(&input[..count])?;
                Ok::<_, io::Error>(count)
            });
            // Input may cause output, such as alerts and pongs. If the socket is full, the next write sends it.
            match self.flush(raw) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock && received.is_ok() => return Err(error),
                _ => {}
            }
            received?;
        }
        let available = &self.inbox[self.consumed..];
        let count = available.len().min(buffer.len());
        buffer[..count].copy_from_slice(&available[..count]);
        self.consumed += count;
        if self.consumed == self.inbox.len() {
            // Free the buffer, so that an idle connection has none.
            self.inbox = Vec::new();
            self.consumed = 0;
        }
        match self.end {
            Some(StreamEnd::Broken(why)) if count == 0 => Err(io::Error::new(io::ErrorKind::InvalidData, why)),
            _ => Ok(count),
        }
    }

    /// Handles bytes from the socket. An empty slice means the end of the stream.
    pub(super) fn receive(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            self.end = Some(StreamEnd::Ended);
            return Ok(());
        }
        let Some(mut tls) = self.tls.take() else {
            self.pass_up(bytes);
            return Ok(());
        };
        let result = PLAIN.with_borrow_mut(|plain| {
            self.undecrypted += bytes.len();
            while !bytes.is_empty() {
                tls.read_tls(&mut bytes)?;
                let state =
                    tls.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                let count = state.plaintext_bytes_to_read();
                plain.resize(count, 0);
                tls.reader().read_exact(plain)?;
                if count > 0 {
                    self.undecrypted = bytes.len();
                }
                self.pass_up(plain);
                if state.peer_has_closed() {
                    self.end.get_or_insert(StreamEnd::Ended);
                    break;
                }
            }
            Ok(())
        });
        self.tls = Some(tls);
        result
    }

    /// Passes decrypted bytes to the WebSocket layer or to MQTT.
    fn pass_up(&mut self, bytes: &[u8]) {
        if self.web.is_some() { self.decode_frames(bytes) } else { self.inbox.extend_from_slice(bytes) }
    }

    /// Extracts the payloads of WebSocket frames. Packets may be split anywhere [MQTT-6.0.0-2].
    fn decode_frames(&mut self, bytes: &[u8]) {
        let Some(web) = &mut self.web else { return };
        if self.end.is_some() {
            return;
        }
        self.unfinished += bytes.len();
        let mut pipe = Pipe { input: bytes, output: self.framer.control_output(&mut self.outbox) };
        self.end = loop {
            match web.read(&mut pipe) {
                Ok(Message::Binary(payload)) => {
                    self.unfinished = 0;
                    self.inbox.extend_from_slice(&payload);
                }
                Ok(Message::Ping(payload) | Message::Pong(payload)) => {
                    // Control frames may come between the parts of a message and do not belong to it.
                    self.unfinished = self.unfinished.saturating_sub(CONTROL_HEADER + payload.len());
                    if pipe.output.len() > MAX_HELD_BYTES {
                        break Some(StreamEnd::Broken(
                            "the peer sends WebSocket pings but does not read the responses",
                        ));
                    }
                }
                Ok(Message::Text(_)) => {
                    // [MQTT-6.0.0-1]
                    let frame =
                        CloseFrame { code: CloseCode::Unsupported, reason: "MQTT requires binary frames".into() };
                    let _ = web.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket text frame is not allowed [MQTT-6.0.0-1]"));
                }
                Ok(_) => {}
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => break None,
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => break Some(StreamEnd::Ended),
                Err(Error::Capacity(_)) => {
                    let frame = CloseFrame { code: CloseCode::Size, reason: "frame too large".into() };
                    let _ = web.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket frame exceeds the maximum packet size"));
                }
                Err(_) => {
                    let frame = CloseFrame { code: CloseCode::Protocol, reason: "protocol error".into() };
                    let _ = web.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket protocol error"));
                }
            }
        };
    }

    /// Writes MQTT bytes after everything held back before. Returns how many were accepted.
    pub(super) fn write(&mut self, raw: &Raw, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write_by(raw, slices, Raw::send)
    }

    /// The same with another way to write to the socket.
    pub(super) fn write_by(&mut self, raw: &Raw, slices: &[IoSlice<'_>], send: Send) -> io::Result<usize> {
        self.flush_by(raw, send)?;
        let mut count = 0;
        let mut payload = Vec::new();
        for slice in slices {
            let part = &slice[..slice.len().min(MAX_WRITE_BYTES - count)];
            count += part.len();
            if self.web.is_some() { payload.extend_from_slice(part) } else { self.pass_down(part)? }
        }
        if let Some(web) = &self.web {
            if !web.can_write() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            let mut frames = Vec::with_capacity(payload.len() + payload.len() / 8 + 16);
            count = self.framer.frame_payload(&payload, &mut frames);
            self.pass_down(&frames)?;
        }
        match self.flush_by(raw, send) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(count),
        }
    }

    /// Writes bytes to TLS or to the socket.
    pub(super) fn pass_down(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.writer().write_all(bytes),
            None => {
                self.outbox.extend_from_slice(bytes);
                Ok(())
            }
        }
    }

    /// Writes what is held back. `WouldBlock` if not everything could be sent.
    pub(super) fn flush(&mut self, raw: &Raw) -> io::Result<()> {
        self.flush_by(raw, Raw::send)
    }

    fn flush_by(&mut self, raw: &Raw, send: Send) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            // TLS gets more data only after it has written everything, which limits its buffer.
            loop {
                while tls.wants_write() {
                    let count = tls.write_tls(&mut RawWriter(raw, send))?;
                    self.written = self.written.wrapping_add(count as u32);
                }
                if self.outbox.is_empty() {
                    return Ok(());
                }
                tls.writer().write_all(&std::mem::take(&mut self.outbox))?;
            }
        }
        let mut sent = 0;
        let result = loop {
            if sent == self.outbox.len() {
                break Ok(());
            }
            match send(raw, &self.outbox[sent..]) {
                Ok(count) => sent += count,
                Err(error) => break Err(error),
            }
        };
        self.written = self.written.wrapping_add(sent as u32);
        if sent == self.outbox.len() {
            self.outbox = Vec::new();
        } else {
            self.outbox.drain(..sent);
        }
        result
    }

    /// Sends the closing messages of the layers as far as the socket accepts them.
    pub(super) fn close(&mut self, raw: &Raw) {
        if let Some(web) = self.web.as_mut().filter(|_| !self.framer.is_within_frame()) {
            let mut pipe = Pipe { input: &[], output: &mut self.outbox };
            let _ = web.close(&mut pipe, Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }));
        }
        let _ = self.flush(raw);
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            let _ = self.flush(raw);
        }
    }

    /// The TLS connection, during the handshake.
    pub(super) fn tls(&mut self) -> Option<&mut Connection> {
        self.tls.as_deref_mut()
    }

    /// Takes the decoded bytes that were not read yet.
    pub(super) fn take_inbox(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.inbox)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn inbox(&self) -> &[u8] {
        &self.inbox
    }
}

/// A stream for the WebSocket library: input that was received, and a buffer for output.
struct Pipe<'a> {
    input: &'a [u8],
    output: &'a mut Vec<u8>,
}

impl Read for Pipe<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.input.read(buffer) }
    }
}

impl Write for Pipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A client that sends pings without reading the pongs gets a limited number of them.
        if self.output.len() > MAX_HELD_BYTES + CONTROL_FRAMES_BYTES {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.output.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the output of TLS to the socket.
struct RawWriter<'a>(&'a Raw, Send);

/// A way to write to the socket.
type Send = fn(&Raw, &[u8]) -> io::Result<usize>;

impl Write for RawWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.1)(self.0, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Size of the layers of an idle WebSocket, without its read buffer.
#[cfg(test)]
pub(super) fn size() -> usize {
    size_of::<Layers>() + size_of::<WebSocketContext>()
}
