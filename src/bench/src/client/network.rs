//! The client connections of a load (a benchmark workload), and their event loop. Clients are numbered from 0.

use super::connection::Connection;
use super::packet::{self, Packet};
use super::tls::{Certificate, Connector};
use crate::fault::Fault;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// How long a broker may stay silent while a response is outstanding.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long clients stay connected after their last message, to detect duplicates.
const DUPLICATE_DETECTION_TIME: Duration = Duration::from_millis(100);
/// The longest time that one iteration of the event loop blocks, so that loads can check their deadlines.
const MAX_POLL_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const TIMER_EPOLL_TOKEN: u64 = u64::MAX;
const MAX_EVENTS_PER_POLL: usize = 1024;
const READ_BUFFER_BYTES: usize = 256 * 1024;

pub(crate) struct Network {
    /// The addresses of the broker's nodes, used in round-robin order. The next connection goes to the first address.
    addresses: Vec<SocketAddr>,
    tls: Option<Connector>,
    epoll: OwnedFd,
    /// Wakes the event loop more precisely than epoll's millisecond timeout.
    wake_timer: OwnedFd,
    connections: Vec<Option<Connection>>,
    /// The clients whose output the next iteration of the event loop flushes.
    clients_to_flush: Vec<u32>,
    events: Vec<Event>,
    read_buffer: Vec<u8>,
    /// The number of closed connections that had resumed a TLS session.
    pub(crate) resumed_tls_count: u32,
    /// The start of the current period in which the load has neither sent nor received a packet.
    quiet_since: Option<Instant>,
    /// How long the broker may stay silent before [`Self::poll_with_silence_timeout`] fails.
    pub(crate) silence_timeout: Duration,
}

impl Network {
    pub(crate) fn new(addresses: Vec<SocketAddr>, certificate: Option<&Certificate>) -> Result<Self, Fault> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        epoll::add(&epoll, &timer, EventData::new_u64(TIMER_EPOLL_TOKEN), EventFlags::IN | EventFlags::ET)?;
        Ok(Self {
            addresses,
            tls: certificate.map(Connector::new),
            epoll,
            wake_timer: timer,
            connections: Vec::new(),
            clients_to_flush: Vec::new(),
            events: Vec::with_capacity(MAX_EVENTS_PER_POLL),
            read_buffer: vec![0; READ_BUFFER_BYTES],
            resumed_tls_count: 0,
            quiet_since: None,
            silence_timeout: RESPONSE_TIMEOUT,
        })
    }

    /// Makes each client resume the TLS session of its previous connection.
    pub(crate) fn enable_tls_resumption(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.resumption_configs = Some(HashMap::new());
        }
    }

    /// Opens a connection for `client`, and returns its output buffer.
    pub(crate) fn open(&mut self, client: u32) -> Result<&mut Vec<u8>, Fault> {
        let tls = self.tls.as_mut().map(|tls| tls.connect(client)).transpose()?;
        let connection = Connection::open(self.addresses[0], tls)?;
        self.addresses.rotate_left(1);
        let interest = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &connection.socket, EventData::new_u64(client.into()), interest)?;
        self.connections.resize_with(self.connections.len().max(client as usize + 1), || None);
        self.connections[client as usize] = Some(connection);
        Ok(self.output_buffer(client))
    }

    /// The output buffer of `client`. The next iteration of the event loop sends its contents.
    pub(crate) fn output_buffer(&mut self, client: u32) -> &mut Vec<u8> {
        self.quiet_since = None;
        let connection = self.connections[client as usize].as_mut().expect("loads write to connected clients");
        // With a non-empty buffer, the client is already in `clients_to_flush`, or its socket is not writable.
        if connection.output.is_empty() {
            self.clients_to_flush.push(client);
        }
        &mut connection.output
    }

    /// Sends DISCONNECT, and closes the connection.
    pub(crate) fn disconnect(&mut self, client: u32) -> Result<(), Fault> {
        let mut connection = self.connections[client as usize].take().expect("loads disconnect connected clients");
        self.resumed_tls_count += u32::from(connection.has_resumed_tls_session());
        connection.output.extend(packet::DISCONNECT);
        connection.flush_and_close_tls()
    }

    /// Makes the next [`Self::poll_once`] return by `deadline`.
    pub(crate) fn wake_at(&self, deadline: Instant) -> Result<(), Fault> {
        // A zero delay would disarm the timer.
        let delay = deadline.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
        let it_value = Timespec { tv_sec: delay.as_secs() as i64, tv_nsec: delay.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.wake_timer, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }

    /// Like [`Self::poll_once`], but fails if the broker has been silent for longer than `silence_timeout`.
    pub(crate) fn poll_with_silence_timeout(
        &mut self,
        handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.poll_once(handler)?;
        if self.quiet_since.get_or_insert_with(Instant::now).elapsed() > self.silence_timeout {
            Err(Fault::ResponseTimeout)
        } else {
            Ok(())
        }
    }

    /// Keeps the event loop running briefly after the last expected message, to detect a duplicate of it.
    pub(crate) fn poll_for_late_duplicates(
        &mut self,
        mut handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let end = Instant::now() + DUPLICATE_DETECTION_TIME;
        while Instant::now() < end {
            self.poll_once(&mut handler)?;
        }
        Ok(())
    }

    /// Runs one iteration of the event loop: flushes output, waits for input, and calls `handler` with the client, the
    /// packet and the client's output buffer for each received packet.
    pub(crate) fn poll_once(
        &mut self,
        mut handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        for client in self.clients_to_flush.drain(..) {
            self.connections[client as usize].as_mut().map_or(Ok(()), Connection::flush)?;
        }
        let mut events = mem::take(&mut self.events);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&MAX_POLL_WAIT)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for Event { flags, data, .. } in events.drain(..) {
            if data.u64() != TIMER_EPOLL_TOKEN {
                self.handle_socket_event(data.u64() as u32, flags, &mut handler)?;
            }
        }
        self.events = events;
        Ok(())
    }

    fn handle_socket_event(
        &mut self,
        client: u32,
        flags: EventFlags,
        handler: &mut impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(connection) = &mut self.connections[client as usize] else { return Ok(()) };
        let mut readable = flags.contains(EventFlags::IN);
        while readable {
            // After a hang-up, read until EOF, which gets no event of its own if it arrives together with data.
            readable = connection.read(&mut self.read_buffer)? || flags.contains(EventFlags::RDHUP);
            let mut rest = connection.input.as_slice();
            while let Some((first, body)) = packet::take_next_packet(&mut rest)? {
                if let Some(packet) = packet::decode_and_acknowledge(first, body, &mut connection.output)? {
                    self.quiet_since = None;
                    handler(client, packet, &mut connection.output)?;
                }
            }
            connection.input.drain(..connection.input.len() - rest.len());
        }
        // Flush again: there may be replies, TLS handshake data, or earlier output for which the socket now has room.
        self.clients_to_flush.push(client);
        Ok(())
    }
}
