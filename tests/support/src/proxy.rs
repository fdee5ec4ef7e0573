//! A TCP proxy whose connections can be closed, slowed, stalled and left half-open.

use super::broker::free_port;
use super::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, body, decode};
use std::collections::{HashMap, HashSet};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How often a stalled direction checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of the link.
#[derive(Debug, Default)]
struct LinkState {
    /// Whether new connections are closed immediately.
    is_down: AtomicBool,
    /// Whether forwarding is suspended in both directions. Connections stay open.
    is_stalled: AtomicBool,
    /// The delay before each chunk is forwarded, in milliseconds.
    delay_ms: AtomicU64,
    /// The bandwidth of each direction in bytes per second, or 0 for no limit.
    bytes_per_second: AtomicUsize,
    /// For each direction, when the link has transmitted the chunks that all connections have given it.
    busy_until: [Mutex<Option<Instant>>; 2],
    is_stopped: AtomicBool,
    accepted_count: AtomicUsize,
    open: Mutex<Vec<TcpStream>>,
    packet_log: Option<Mutex<PacketLog>>,
}

impl LinkState {
    /// The largest chunk to forward. A slow link forwards small chunks, so that the receiver sees steady progress.
    fn max_chunk_bytes(&self) -> usize {
        match self.bytes_per_second.load(Ordering::Relaxed) {
            0 => usize::MAX,
            rate => rate.div_ceil(20),
        }
    }

    fn wait_for_transmission(&self, bytes: usize, is_from_target: bool) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if let Some(micros) = (bytes * 1_000_000).checked_div(rate) {
            let mut busy_until =
                self.busy_until[usize::from(is_from_target)].lock().expect("the mutex is not poisoned");
            let now = Instant::now();
            let end = busy_until.unwrap_or(now).max(now) + Duration::from_micros(micros as u64);
            *busy_until = Some(end);
            drop(busy_until);
            std::thread::sleep(end - now);
        }
    }
}

/// A message, by topic and payload.
pub type MessageKey = (String, Vec<u8>);

/// The packets that one side has published.
#[derive(Debug, Default)]
struct PublishLog {
    /// For each packet identifier the last message, and whether its PUBREL was sent.
    published: HashMap<u16, (MessageKey, bool)>,
    /// QoS 2 messages that were published again after PUBREL or under another identifier, so the receiver has them
    /// twice.
    republished: HashSet<MessageKey>,
    /// The first packet identifier of each QoS 2 message.
    first_packet_ids: HashMap<MessageKey, u16>,
    /// Identifiers of QoS 2 messages without PUBCOMP.
    open: HashSet<u16>,
    /// Messages that reused a packet identifier in `open`. The sender had lost its state, and the receiver treats them
    /// as duplicates of the earlier message [MQTT-4.3.3-10].
    reused_identifiers: HashSet<MessageKey>,
    /// Messages that the other side has acknowledged.
    acknowledged: HashSet<MessageKey>,
}

impl PublishLog {
    /// Records a packet of the publishing side.
    fn record_sent(&mut self, packet: Packet) {
        match packet {
            Packet::Publish(message) if message.qos > 0 => {
                let key = (message.topic, message.payload);
                let is_same = self.published.get(&message.id).is_some_and(|(previous, _)| *previous == key);
                if message.qos == 2 && !self.open.insert(message.id) && !is_same {
                    self.reused_identifiers.insert(key.clone());
                }
                if message.qos == 2 && *self.first_packet_ids.entry(key.clone()).or_insert(message.id) != message.id {
                    self.republished.insert(key.clone());
                }
                match self.published.get(&message.id) {
                    Some((previous, true)) if *previous == key => drop(self.republished.insert(key)),
                    _ => drop(self.published.insert(message.id, (key, false))),
                }
            }
            Packet::Ack { kind: PUBREL, id, .. } => {
                if let Some((_, released)) = self.published.get_mut(&id) {
                    *released = true;
                }
            }
            _ => {}
        }
    }

    /// Records a packet of the receiving side.
    fn record_ack(&mut self, packet: &Packet) {
        match packet {
            Packet::Ack { kind: PUBACK | PUBREC, id, .. } => {
                let message = self.published.get(id).map(|(message, _)| message);
                self.acknowledged
                    .extend(message.filter(|message| !self.reused_identifiers.contains(*message)).cloned());
            }
            Packet::Ack { kind: PUBCOMP, id, .. } => drop(self.open.remove(id)),
            _ => {}
        }
    }
}

/// The recorded packets of both directions.
#[derive(Debug, Default)]
struct PacketLog {
    version: u8,
    from_target: PublishLog,
    to_target: PublishLog,
}

impl PacketLog {
    fn record(&mut self, packet: Packet, by_target: bool) {
        let (sender, other) = match by_target {
            true => (&mut self.from_target, &mut self.to_target),
            false => (&mut self.to_target, &mut self.from_target),
        };
        other.record_ack(&packet);
        sender.record_sent(packet);
    }
}

/// A proxy for a local port. It stops when dropped.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    state: Arc<LinkState>,
}

impl Proxy {
    /// Starts a proxy for the port `target`.
    pub fn to(target: u16) -> Self {
        Self::at(free_port(), target)
    }

    /// Starts a proxy on a given port, which refuses connections until this call.
    pub fn at(port: u16, target: u16) -> Self {
        Self::start(port, target, LinkState::default())
    }

    /// Starts a proxy for `target` that records the packets of this MQTT version.
    pub fn recording(target: u16, version: u8) -> Self {
        let packet_log = Some(Mutex::new(PacketLog { version, ..PacketLog::default() }));
        Self::start(free_port(), target, LinkState { packet_log, ..LinkState::default() })
    }

    fn start(port: u16, target: u16, state: LinkState) -> Self {
        let state = Arc::new(state);
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port");
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let Ok(stream) = stream else { continue };
                shared.accepted_count.fetch_add(1, Ordering::Relaxed);
                if shared.is_down.load(Ordering::Relaxed) {
                    continue;
                }
                if let Ok(other) = TcpStream::connect(("127.0.0.1", target)) {
                    relay_both_directions(&shared, stream, other);
                }
            }
        });
        Self { port, state }
    }

    /// The proxy's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The QoS 2 messages to the target and from it that their sender published twice, which violates [MQTT-4.3.3-6]
    /// (3.1.1: [MQTT-4.3.3-1]).
    pub fn republished(&self) -> [HashSet<MessageKey>; 2] {
        self.read_log(|packet_log| {
            [packet_log.to_target.republished.clone(), packet_log.from_target.republished.clone()]
        })
    }

    /// The acknowledged messages to the target and from it, except those that reused the packet identifier of an
    /// unfinished QoS 2 exchange.
    pub fn acknowledged(&self) -> [HashSet<MessageKey>; 2] {
        self.read_log(|packet_log| {
            [packet_log.to_target.acknowledged.clone(), packet_log.from_target.acknowledged.clone()]
        })
    }

    fn read_log<T>(&self, read_fields: impl FnOnce(&PacketLog) -> T) -> T {
        read_fields(
            &self.state.packet_log.as_ref().expect("a proxy that listens").lock().expect("the mutex is not poisoned"),
        )
    }

    /// The number of accepted connections.
    pub fn accepted(&self) -> usize {
        self.state.accepted_count.load(Ordering::Relaxed)
    }

    /// Closes all connections and rejects new ones until [`Self::up`].
    pub fn down(&self) {
        self.state.is_down.store(true, Ordering::Relaxed);
        self.cut();
    }

    /// Accepts connections and forwards everything.
    pub fn up(&self) {
        self.state.is_down.store(false, Ordering::Relaxed);
        self.state.is_stalled.store(false, Ordering::Relaxed);
    }

    /// Closes all connections but accepts new ones.
    pub fn cut(&self) {
        for stream in self.state.open.lock().expect("the mutex is not poisoned").drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Forwards nothing and leaves the connections open, until [`Self::up`].
    pub fn stall(&self) {
        self.state.is_stalled.store(true, Ordering::Relaxed);
    }

    /// Limits each direction to this many bytes per second, which all connections share. 0 removes the limit.
    pub fn limit_bandwidth(&self, bytes_per_second: usize) {
        self.state.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Delays each forwarded chunk by this time.
    pub fn delay(&self, time: Duration) {
        self.state.delay_ms.store(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

fn relay_both_directions(state: &Arc<LinkState>, one: TcpStream, other: TcpStream) {
    let duplicate = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
    for stream in [&one, &other] {
        let _ = stream.set_nodelay(true);
        state.open.lock().expect("the mutex is not poisoned").push(duplicate(stream));
    }
    let directions = [(duplicate(&one), duplicate(&other), false), (other, one, true)];
    for (from, to, is_from_target) in directions {
        let state = Arc::clone(state);
        std::thread::spawn(move || forward_bytes(&state, from, to, is_from_target));
    }
}

fn forward_bytes(state: &LinkState, mut from: TcpStream, mut to: TcpStream, is_from_target: bool) {
    let mut buffer = [0; 16 * 1024];
    let mut received = Vec::new();
    let _ = from.set_read_timeout(Some(Duration::from_millis(200)));
    loop {
        while state.is_stalled.load(Ordering::Relaxed) && !state.is_stopped.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let size = buffer.len().min(state.max_chunk_bytes());
        match from.read(&mut buffer[..size]) {
            Ok(0) => break,
            Ok(count) => {
                state.wait_for_transmission(count, is_from_target);
                std::thread::sleep(Duration::from_millis(state.delay_ms.load(Ordering::Relaxed)));
                if state.is_stalled.load(Ordering::Relaxed) {
                    // Bytes in transit when the link was stalled are lost if it is cut later.
                    while state.is_stalled.load(Ordering::Relaxed) && !state.is_stopped.load(Ordering::Relaxed) {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                }
                if let Some(packet_log) = &state.packet_log {
                    let mut packet_log = packet_log.lock().expect("the mutex is not poisoned");
                    received.extend_from_slice(&buffer[..count]);
                    while let Some(body) = body(&received) {
                        // Only PUBLISH and its acknowledgements are recorded.
                        if (3..=7).contains(&(received[0] >> 4))
                            && let Some((packet, _)) = decode(&received, packet_log.version)
                        {
                            packet_log.record(packet, is_from_target);
                        }
                        received.drain(..body.end);
                    }
                }
                if to.write_all(&buffer[..count]).is_err() {
                    break;
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
        if state.is_stopped.load(Ordering::Relaxed) {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
    let _ = from.shutdown(Shutdown::Read);
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
        self.cut();
        // Wakes the accept thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}
