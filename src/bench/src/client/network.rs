//! The connections of a load, and the loop that serves them. A load gives its clients numbers from 0.

use super::connection::Connection;
use super::packet::{self, Packet};
use super::tls::{Certificate, Connector};
use crate::fault::Fault;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use rustix::time::{timerfd_create, timerfd_settime};
use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// A broker that owes an answer and sends nothing for so long will not send it.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long clients stay after their last message.
const LINGER: Duration = Duration::from_millis(100);
/// The longest that a turn waits, so that loads can look at the clock.
const LONGEST_TURN: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const TIMER: u64 = u64::MAX;
const EVENTS_AT_ONCE: usize = 1024;
const READ_SIZE: usize = 256 * 1024;

pub(crate) struct Network {
    /// The nodes of the broker, which get connections in turn. The first one is next.
    addresses: Vec<SocketAddr>,
    tls: Option<Connector>,
    epoll: OwnedFd,
    /// Wakes a turn more precisely than the milliseconds of epoll.
    timer: OwnedFd,
    connections: Vec<Option<Connection>>,
    /// Clients with output, which the next turn writes.
    unsent: Vec<u32>,
    events: Vec<Event>,
    buffer: Vec<u8>,
    /// Connections that have ended after a resumed TLS handshake.
    pub(crate) resumed: u32,
    /// Since when the load has neither sent nor been told anything.
    quiet_since: Option<Instant>,
    /// How long [`Self::wait`] tolerates silence.
    pub(crate) timeout: Duration,
}

impl Network {
    pub(crate) fn new(addresses: Vec<SocketAddr>, certificate: Option<&Certificate>) -> Result<Self, Fault> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        epoll::add(&epoll, &timer, EventData::new_u64(TIMER), EventFlags::IN | EventFlags::ET)?;
        Ok(Self {
            addresses,
            tls: certificate.map(Connector::new),
            epoll,
            timer,
            connections: Vec::new(),
            unsent: Vec::new(),
            events: Vec::with_capacity(EVENTS_AT_ONCE),
            buffer: vec![0; READ_SIZE],
            resumed: 0,
            quiet_since: None,
            timeout: RESPONSE_TIMEOUT,
        })
    }

    /// From now on each client resumes the TLS session of its last connection.
    pub(crate) fn resume_tls(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.remembering = Some(HashMap::new());
        }
    }

    /// Opens a connection for `client`, and returns its output.
    pub(crate) fn open(&mut self, client: u32) -> Result<&mut Vec<u8>, Fault> {
        let tls = self.tls.as_mut().map(|tls| tls.connect(client)).transpose()?;
        let connection = Connection::open(self.addresses[0], tls)?;
        self.addresses.rotate_left(1);
        let interest = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &connection.socket, EventData::new_u64(client.into()), interest)?;
        self.connections.resize_with(self.connections.len().max(client as usize + 1), || None);
        self.connections[client as usize] = Some(connection);
        Ok(self.output(client))
    }

    /// Where `client` writes its packets. The next turn sends them.
    pub(crate) fn output(&mut self, client: u32) -> &mut Vec<u8> {
        self.quiet_since = None;
        let connection = self.connections[client as usize].as_mut().expect("loads write to connected clients");
        // Output that is there already is in the list, or waits until the socket has room.
        if connection.output.is_empty() {
            self.unsent.push(client);
        }
        &mut connection.output
    }

    /// Sends DISCONNECT, and closes the connection.
    pub(crate) fn disconnect(&mut self, client: u32) -> Result<(), Fault> {
        let mut connection = self.connections[client as usize].take().expect("loads disconnect connected clients");
        self.resumed += u32::from(connection.is_resumed());
        connection.output.extend(packet::DISCONNECT);
        connection.finish()
    }

    /// Ends the next turn at this moment at the latest.
    pub(crate) fn wake_at(&self, moment: Instant) -> Result<(), Fault> {
        // Zero would stop the timer.
        let delay = moment.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
        let it_value = Timespec { tv_sec: delay.as_secs() as i64, tv_nsec: delay.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }

    /// A turn while the broker owes an answer.
    pub(crate) fn wait(
        &mut self,
        handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.turn(handler)?;
        if self.quiet_since.get_or_insert_with(Instant::now).elapsed() > self.timeout {
            Err(Fault::Silent)
        } else {
            Ok(())
        }
    }

    /// Turns for a while after all has arrived: a repetition of the last message comes after it.
    pub(crate) fn linger(
        &mut self,
        mut handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let end = Instant::now() + LINGER;
        while Instant::now() < end {
            self.turn(&mut handler)?;
        }
        Ok(())
    }

    /// Sends what was written, waits until something arrives, and tells `handler` of each packet: the client that got
    /// it, the packet, and the output of that client.
    pub(crate) fn turn(
        &mut self,
        mut handler: impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        for client in self.unsent.drain(..) {
            self.connections[client as usize].as_mut().map_or(Ok(()), Connection::flush)?;
        }
        let mut events = mem::take(&mut self.events);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&LONGEST_TURN)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for Event { flags, data, .. } in events.drain(..) {
            if data.u64() != TIMER {
                self.serve(data.u64() as u32, flags, &mut handler)?;
            }
        }
        self.events = events;
        Ok(())
    }

    fn serve(
        &mut self,
        client: u32,
        flags: EventFlags,
        handler: &mut impl FnMut(u32, Packet<'_>, &mut Vec<u8>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(connection) = &mut self.connections[client as usize] else { return Ok(()) };
        let mut readable = flags.contains(EventFlags::IN);
        while readable {
            // The end of the stream has no event of its own if it comes together with data.
            readable = connection.read(&mut self.buffer)? || flags.contains(EventFlags::RDHUP);
            let mut rest = connection.input.as_slice();
            while let Some((first, body)) = packet::cut(&mut rest)? {
                if let Some(packet) = packet::receive(first, body, &mut connection.output)? {
                    self.quiet_since = None;
                    handler(client, packet, &mut connection.output)?;
                }
            }
            connection.input.drain(..connection.input.len() - rest.len());
        }
        // There may be replies, a TLS handshake to continue, or room for what the socket did not take.
        self.unsent.push(client);
        Ok(())
    }
}
