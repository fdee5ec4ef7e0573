//! TLS and WebSocket between a socket and MQTT.
//!
//! ```text
//! socket ─ bytes ─> TLS ─ bytes ─> WebSocket ─ payloads ─> MQTT
//!        <─ bytes ─     <─ frames ─          <─ payloads ─
//! ```
//! Both are optional. The layers do no I/O of their own and share buffers within a thread, so an idle connection has no
//! buffers except those that its layers need between reads.

use super::frames::Framer;
use super::socket::RawSocket;
use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

/// The size of each read from the socket.
const READ_CHUNK_BYTES: usize = 64 * 1024;
/// The number of socket reads that yield no MQTT bytes after which the connection lets other connections run.
const MAX_EMPTY_READS: usize = 4;
/// Maximum size of one write, which also limits the output that is buffered when the socket is full.
const MAX_WRITE_BYTES: usize = 64 * 1024;
/// The size of the WebSocket read buffer, which idle connections also keep. The library's default is 128 KiB.
const FRAME_BUFFER_BYTES: usize = 1024;
/// The minimum frame size limit after CONNECT. A frame may hold many packets [MQTT-6.0.0-2]: browsers batch pending
/// packets, and some libraries send megabytes at once. Partial frames count towards the shared memory limit for
/// incomplete packets.
const MULTI_PACKET_FRAME_BYTES: usize = 64 * 1024 * 1024;
/// The maximum size of the buffered output: one full write, plus the same amount for WebSocket pongs.
const MAX_BUFFERED_OUTPUT_BYTES: usize = MAX_WRITE_BYTES * 2;
/// Size of a control frame without its payload: header and mask (RFC 6455 section 5.2).
const CONTROL_HEADER_BYTES: usize = 6;
/// Extra room for WebSocket control frames.
const CONTROL_FRAMES_BYTES: usize = 4 * 1024;

thread_local! {
    static SOCKET_READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_CHUNK_BYTES]);
    static PLAINTEXT_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The layers of one connection.
pub(super) struct Layers {
    tls: Option<Box<Connection>>,
    websocket: Option<Box<WebSocketContext>>,
    /// Encodes outgoing frames.
    framer: Framer,
    /// Decoded MQTT bytes. The caller has read those before `inbox_read_offset`.
    inbox: Vec<u8>,
    inbox_read_offset: usize,
    /// Bytes that TLS, or the socket without TLS, has not accepted yet.
    outbox: Vec<u8>,
    /// Approximate size of an incomplete WebSocket message.
    partial_message_bytes: usize,
    /// Bytes of an incomplete TLS record.
    partial_record_bytes: usize,
    /// The number of bytes written to the socket. Wraps around on overflow.
    bytes_written: u32,
    end: Option<StreamEnd>,
}

/// Why no more MQTT bytes can be read from a connection.
#[derive(Clone, Copy)]
enum StreamEnd {
    /// The stream has ended.
    Ended,
    /// The peer has violated the protocol, as this text describes.
    Broken(&'static str),
}

impl Layers {
    pub(super) fn new(tls: Option<Box<Connection>>) -> Self {
        Self {
            tls,
            websocket: None,
            framer: Framer::default(),
            inbox: Vec::new(),
            inbox_read_offset: 0,
            outbox: Vec::new(),
            partial_message_bytes: 0,
            partial_record_bytes: 0,
            bytes_written: 0,
            end: None,
        }
    }

    /// Adds the WebSocket layer, which accepts frames of at most `bytes` bytes. `rest` is the input that followed the
    /// handshake.
    pub(super) fn upgrade_to_websocket(&mut self, role: Role, bytes: usize, rest: &[u8]) {
        if role == Role::Client {
            self.framer = Framer::for_client();
        }
        let config = WebSocketConfig::default()
            .read_buffer_size(FRAME_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(MAX_WRITE_BYTES * 2)
            .max_message_size(Some(bytes))
            .max_frame_size(Some(bytes));
        self.websocket = Some(Box::new(WebSocketContext::new(role, Some(config))));
        self.decode_frames(rest);
    }

    /// Raises the WebSocket frame size limit, so that a frame can hold an MQTT packet of `bytes` bytes.
    pub(super) fn raise_frame_limit(&mut self, bytes: usize) {
        let bytes = bytes.max(MULTI_PACKET_FRAME_BYTES);
        if let Some(websocket) = &mut self.websocket {
            websocket.set_config(|config| {
                config.max_message_size = Some(bytes);
                config.max_frame_size = Some(bytes);
            });
        }
    }

    /// Whether a read would return data, an error or the end of the stream without using the socket.
    pub(super) fn has_input(&self) -> bool {
        self.inbox_read_offset < self.inbox.len() || self.end.is_some()
    }

    /// The approximate size of an incomplete WebSocket message.
    pub(super) fn partial_message_bytes(&self) -> usize {
        self.partial_message_bytes
    }

    /// The approximate number of bytes buffered for incomplete TLS records and WebSocket messages.
    pub(super) fn partial_input_bytes(&self) -> usize {
        self.partial_message_bytes + self.partial_record_bytes
    }

    /// The number of bytes written to the socket. Wraps around on overflow.
    pub(super) fn bytes_written(&self) -> u32 {
        self.bytes_written
    }

    /// Whether output is pending.
    pub(super) fn has_pending_output(&self) -> bool {
        !self.outbox.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Reads MQTT bytes into `buffer`; `receive` reads from the socket.
    pub(super) fn read(
        &mut self,
        raw: &RawSocket,
        buffer: &mut [u8],
        receive: impl Fn(&RawSocket, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut reads = 0;
        while !self.has_input() {
            if reads == MAX_EMPTY_READS {
                // Only control frames or incomplete input have arrived.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            reads += 1;
            let received = SOCKET_READ_BUFFER.with_borrow_mut(|input| {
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
        let available = &self.inbox[self.inbox_read_offset..];
        let count = available.len().min(buffer.len());
        buffer[..count].copy_from_slice(&available[..count]);
        self.inbox_read_offset += count;
        if self.inbox_read_offset == self.inbox.len() {
            // Free the buffer, so that an idle connection has none.
            self.inbox = Vec::new();
            self.inbox_read_offset = 0;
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
            self.process_plaintext(bytes);
            return Ok(());
        };
        let result = PLAINTEXT_BUFFER.with_borrow_mut(|plain| {
            self.partial_record_bytes += bytes.len();
            while !bytes.is_empty() {
                tls.read_tls(&mut bytes)?;
                let state =
                    tls.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                let count = state.plaintext_bytes_to_read();
                plain.resize(count, 0);
                tls.reader().read_exact(plain)?;
                if count > 0 {
                    self.partial_record_bytes = bytes.len();
                }
                self.process_plaintext(plain);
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
    fn process_plaintext(&mut self, bytes: &[u8]) {
        if self.websocket.is_some() { self.decode_frames(bytes) } else { self.inbox.extend_from_slice(bytes) }
    }

    /// Extracts the payloads of WebSocket frames. Packets may be split anywhere [MQTT-6.0.0-2].
    fn decode_frames(&mut self, bytes: &[u8]) {
        let Some(websocket) = &mut self.websocket else { return };
        if self.end.is_some() {
            return;
        }
        self.partial_message_bytes += bytes.len();
        let mut pipe = MemoryStream { input: bytes, output: self.framer.control_frame_buffer(&mut self.outbox) };
        self.end = loop {
            match websocket.read(&mut pipe) {
                Ok(Message::Binary(payload)) => {
                    self.partial_message_bytes = 0;
                    self.inbox.extend_from_slice(&payload);
                }
                Ok(Message::Ping(payload) | Message::Pong(payload)) => {
                    // Control frames may come between the parts of a message and do not belong to it.
                    self.partial_message_bytes =
                        self.partial_message_bytes.saturating_sub(CONTROL_HEADER_BYTES + payload.len());
                    if pipe.output.len() > MAX_BUFFERED_OUTPUT_BYTES {
                        break Some(StreamEnd::Broken(
                            "the peer sends WebSocket pings but does not read the responses",
                        ));
                    }
                }
                Ok(Message::Text(_)) => {
                    // MQTT must be sent in binary frames, and any other data frame closes the connection
                    // [MQTT-6.0.0-1].
                    let frame =
                        CloseFrame { code: CloseCode::Unsupported, reason: "MQTT requires binary frames".into() };
                    let _ = websocket.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket text frame is not allowed [MQTT-6.0.0-1]"));
                }
                Ok(_) => {}
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => break None,
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => break Some(StreamEnd::Ended),
                Err(Error::Capacity(_)) => {
                    let frame = CloseFrame { code: CloseCode::Size, reason: "frame too large".into() };
                    let _ = websocket.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket frame exceeds the maximum packet size"));
                }
                Err(_) => {
                    let frame = CloseFrame { code: CloseCode::Protocol, reason: "protocol error".into() };
                    let _ = websocket.close(&mut pipe, Some(frame));
                    break Some(StreamEnd::Broken("a WebSocket protocol error"));
                }
            }
        };
    }

    /// Writes MQTT bytes after any buffered output. Returns the number of bytes accepted.
    pub(super) fn write(&mut self, raw: &RawSocket, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write_with(raw, slices, RawSocket::send)
    }

    /// Like [`Self::write`], but writes to the socket with `send`.
    pub(super) fn write_with(&mut self, raw: &RawSocket, slices: &[IoSlice<'_>], send: SendFn) -> io::Result<usize> {
        self.flush_with(raw, send)?;
        let mut count = 0;
        let mut payload = Vec::new();
        for slice in slices {
            let part = &slice[..slice.len().min(MAX_WRITE_BYTES - count)];
            count += part.len();
            if self.websocket.is_some() { payload.extend_from_slice(part) } else { self.queue_output(part)? }
        }
        if let Some(websocket) = &self.websocket {
            if !websocket.can_write() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            let mut frames = Vec::with_capacity(payload.len() + payload.len() / 8 + 16);
            count = self.framer.frame_payload(&payload, &mut frames);
            self.queue_output(&frames)?;
        }
        match self.flush_with(raw, send) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(count),
        }
    }

    /// Queues `bytes` for sending, through TLS if the connection uses it.
    pub(super) fn queue_output(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.writer().write_all(bytes),
            None => {
                self.outbox.extend_from_slice(bytes);
                Ok(())
            }
        }
    }

    /// Writes the buffered output. Returns `WouldBlock` if not everything could be sent.
    pub(super) fn flush(&mut self, raw: &RawSocket) -> io::Result<()> {
        self.flush_with(raw, RawSocket::send)
    }

    fn flush_with(&mut self, raw: &RawSocket, send: SendFn) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            // Give TLS more plaintext only after all its pending output is sent, which bounds its buffer.
            loop {
                while tls.wants_write() {
                    let count = tls.write_tls(&mut RawSocketWriter(raw, send))?;
                    self.bytes_written = self.bytes_written.wrapping_add(count as u32);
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
        self.bytes_written = self.bytes_written.wrapping_add(sent as u32);
        if sent == self.outbox.len() {
            self.outbox = Vec::new();
        } else {
            self.outbox.drain(..sent);
        }
        result
    }

    /// Sends the WebSocket close frame and the TLS `close_notify` alert, as far as the socket accepts them without
    /// blocking.
    pub(super) fn close(&mut self, raw: &RawSocket) {
        if let Some(websocket) = self.websocket.as_mut().filter(|_| !self.framer.is_within_frame()) {
            let mut pipe = MemoryStream { input: &[], output: &mut self.outbox };
            let _ = websocket.close(&mut pipe, Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }));
        }
        let _ = self.flush(raw);
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            let _ = self.flush(raw);
        }
    }

    /// The TLS connection, if there is a TLS layer.
    pub(super) fn tls(&mut self) -> Option<&mut Connection> {
        self.tls.as_deref_mut()
    }

    /// Takes all decoded bytes. It ignores `inbox_read_offset`, so it must be called before the first `read`.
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
struct MemoryStream<'a> {
    input: &'a [u8],
    output: &'a mut Vec<u8>,
}

impl Read for MemoryStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.input.read(buffer) }
    }
}

impl Write for MemoryStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Limit the buffered pongs of a client that sends pings but does not read.
        if self.output.len() > MAX_BUFFERED_OUTPUT_BYTES + CONTROL_FRAMES_BYTES {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.output.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts a socket and a send function to `Write`, so that rustls can write its output to the socket.
struct RawSocketWriter<'a>(&'a RawSocket, SendFn);

/// Copying more than this costs about as much as another system call.
const MAX_JOINED_BYTES: usize = 16 << 10;

/// A function that writes to the socket.
type SendFn = fn(&RawSocket, &[u8]) -> io::Result<usize>;

impl Write for RawSocketWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.1)(self.0, bytes)
    }

    /// Joins small TLS records, such as those of a handshake, so that they take one system call and one segment.
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut bytes = 0;
        let fits = |slice: &&IoSlice<'_>| {
            bytes += slice.len();
            bytes <= MAX_JOINED_BYTES
        };
        match slices.iter().take_while(fits).count() {
            0 | 1 => self.write(slices.iter().find(|slice| !slice.is_empty()).map_or(&[], |slice| slice)),
            count => self.write(&slices[..count].iter().map(|slice| &**slice).collect::<Vec<_>>().concat()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Size of the layers of an idle WebSocket, without its read buffer.
#[cfg(test)]
pub(super) fn idle_websocket_size() -> usize {
    size_of::<Layers>() + size_of::<WebSocketContext>()
}
