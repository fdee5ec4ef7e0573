//! Publishers and subscribers with persistent sessions, which keep their state over reconnects like a good client
//! library. Payloads are `name:sequence`, so every delivery shows its origin.

use super::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, Publish};
use super::{Client, Connect, Read, WAIT_TIMEOUT, ms, secs};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A message that is not completely acknowledged.
#[derive(Clone, Debug)]
struct InflightMessage {
    id: u16,
    seq: u64,
    /// Whether PUBREC was received. If so, a retransmission sends PUBREL instead of PUBLISH [MQTT-4.3.3-7].
    received: bool,
}

/// A publisher of one topic at QoS 1 or 2, with a session.
#[derive(Debug)]
pub struct Publisher {
    connect: Connect,
    name: String,
    topic: String,
    qos: u8,
    /// Whether messages have the retain flag.
    pub retain: bool,
    /// The maximum number of unacknowledged messages.
    pub window: usize,
    inflight: VecDeque<InflightMessage>,
    next_packet_id: u16,
    /// The highest sequence number that was sent.
    pub attempted: u64,
    /// The acknowledged numbers, in the order of their PUBACK or PUBREC.
    pub acked: Vec<u64>,
    has_session: bool,
    /// The number of CONNACKs without session present for an existing session.
    pub session_losses: u64,
    /// The number of CONNACKs.
    pub connects: u64,
    /// The number of refused messages (reason code 0x80 or higher).
    pub refused: u64,
    /// The pause after each round of reading acknowledgements.
    pub pause: Duration,
    /// Whether the connection stays open after a run, so that the next run causes a takeover.
    pub takeover: bool,
    open_client: Option<Client>,
    /// Progress that other threads can read.
    pub progress: Arc<Progress>,
}

/// The progress of a publisher.
#[derive(Debug, Default)]
pub struct Progress {
    /// The highest acknowledged sequence number.
    pub acked: AtomicU64,
    /// The highest sequence number that was sent.
    pub attempted: AtomicU64,
}

impl Publisher {
    /// A publisher that has not connected yet. `connect` must have a persistent session.
    pub fn new(connect: Connect, name: &str, topic: &str, qos: u8) -> Self {
        Self {
            connect,
            name: name.into(),
            topic: topic.into(),
            qos,
            retain: false,
            window: 20,
            inflight: VecDeque::new(),
            next_packet_id: 0,
            attempted: 0,
            acked: Vec::new(),
            has_session: false,
            session_losses: 0,
            connects: 0,
            refused: 0,
            pause: Duration::ZERO,
            takeover: false,
            open_client: None,
            progress: Arc::default(),
        }
    }

    /// The publisher's name, which is part of every payload.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The QoS of all messages.
    pub fn qos(&self) -> u8 {
        self.qos
    }

    /// Connects, resumes unacknowledged messages, and publishes until the connection ends or `enough` returns true.
    /// Returns false if it could not connect.
    pub fn run(&mut self, port: u16, enough: &dyn Fn(&Self) -> bool) -> bool {
        let Some(mut client) = self.open(port) else { return false };
        while !enough(self) {
            while self.inflight.len() < self.window {
                self.attempted += 1;
                self.progress.attempted.store(self.attempted, Ordering::SeqCst);
                let next = InflightMessage { id: self.fresh_id(), seq: self.attempted, received: false };
                let bytes = self.message(&next).encode(client.version());
                self.inflight.push_back(next);
                if !client.try_send(&bytes) {
                    return true;
                }
            }
            if !self.read_acks(&mut client, ms(20)) {
                return true;
            }
            std::thread::sleep(self.pause);
        }
        if self.takeover {
            self.open_client = Some(client);
        } else {
            client.fin();
        }
        true
    }

    /// Connects and waits until everything is acknowledged.
    #[track_caller]
    pub fn finish(&mut self, port: u16) {
        let start = Instant::now();
        while !self.inflight.is_empty() {
            assert!(start.elapsed() < secs(60), "{} has {} unacknowledged", self.name, self.inflight.len());
            let Some(mut client) = self.open(port) else { continue };
            while !self.inflight.is_empty() && start.elapsed() < secs(60) && self.read_acks(&mut client, ms(100)) {}
            client.fin();
        }
    }

    fn open(&mut self, port: u16) -> Option<Client> {
        let mut client = self.connect.clone().manual().try_open(port, secs(5))?;
        self.open_client = None;
        self.connects += 1;
        if self.has_session && !client.resumed() {
            self.session_losses += 1;
        }
        self.has_session = true;
        // Retransmit in the original order, with the original packet identifiers [MQTT-4.4.0-1] [MQTT-4.6.0-1].
        for m in &self.inflight {
            let bytes = if m.received {
                super::client::ack_bytes(PUBREL, m.id)
            } else {
                self.message(m).dup().encode(client.version())
            };
            if !client.try_send(&bytes) {
                break;
            }
        }
        Some(client)
    }

    /// Reads acknowledgements until none arrives for `wait`. Returns false if the connection has ended.
    fn read_acks(&mut self, client: &mut Client, wait: Duration) -> bool {
        loop {
            match client.read_packet(wait) {
                Read::Packet(Packet::Ack { kind, id, code, .. }) => self.handle_ack(client, kind, id, code),
                Read::Packet(Packet::Disconnect { .. }) | Read::Closed => return false,
                Read::Packet(other) => panic!("{}: {other:?}", self.name),
                Read::Timeout => return true,
            }
            if self.inflight.len() < self.window / 2 {
                return true;
            }
        }
    }

    fn handle_ack(&mut self, client: &mut Client, kind: u8, id: u16, code: u8) {
        let Some(at) = self.inflight.iter().position(|m| m.id == id) else { return };
        let refused = kind != PUBCOMP && code >= 0x80;
        if refused {
            self.refused += 1;
            self.inflight.remove(at);
            return;
        }
        if kind == PUBREC && !self.inflight[at].received {
            self.inflight[at].received = true;
            self.record_acked(self.inflight[at].seq);
        }
        match kind {
            PUBACK => {
                self.record_acked(self.inflight[at].seq);
                self.inflight.remove(at);
            }
            PUBREC => client.ack(PUBREL, id),
            PUBCOMP => {
                self.inflight.remove(at);
            }
            _ => panic!("{}: acknowledgement of type {kind}", self.name),
        }
    }

    fn record_acked(&mut self, seq: u64) {
        self.acked.push(seq);
        self.progress.acked.fetch_max(seq, Ordering::SeqCst);
    }

    fn message(&self, m: &InflightMessage) -> Publish {
        let text = format!("{}:{}", self.name, m.seq);
        let message = Publish::new(&self.topic, text).qos(self.qos).id(m.id);
        if self.retain { message.retain() } else { message }
    }

    fn fresh_id(&mut self) -> u16 {
        loop {
            self.next_packet_id = self.next_packet_id % 65_535 + 1;
            if !self.inflight.iter().any(|m| m.id == self.next_packet_id) {
                return self.next_packet_id;
            }
        }
    }
}

/// A message as the application receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The publisher's name in the payload.
    pub publisher: String,
    /// The sequence number in the payload; 0 for other payloads.
    pub seq: u64,
    /// The QoS of the delivery.
    pub qos: u8,
}

impl Delivered {
    fn from_publish(m: &Publish) -> Self {
        let text = m.text();
        let (publisher, seq) = text.split_once(':').unwrap_or((&text, ""));
        Self { publisher: publisher.into(), seq: seq.parse().unwrap_or(0), qos: m.qos }
    }
}

/// A subscriber with a persistent session. It keeps the identifiers of QoS 2 messages until PUBREL, also over
/// reconnects.
#[derive(Debug)]
pub struct Subscriber {
    connect: Connect,
    /// The subscriber's name in reports.
    pub name: String,
    filters: Vec<String>,
    /// The QoS of the subscriptions.
    pub qos: u8,
    /// The delay before each acknowledgement.
    pub pace: Duration,
    /// Whether the connection stays open after a run, so that the next run causes a takeover.
    pub takeover: bool,
    open_client: Option<Client>,
    unreleased_packet_ids: BTreeSet<u16>,
    has_subscribed: bool,
    /// The QoS 2 packets that were read, with the number of their connection, to explain duplicates.
    pub trace: Vec<(u64, String)>,
    /// The number of retained messages received after a SUBSCRIBE, in addition to the live deliveries.
    pub retained_copies: u64,
    /// All delivered messages, in order.
    pub delivered: Vec<Delivered>,
    /// The number of CONNACKs without session present for an existing session.
    pub session_losses: u64,
    /// The number of CONNACKs.
    pub connects: u64,
}

impl Subscriber {
    /// A subscriber that has not connected yet. `connect` must have a persistent session.
    pub fn new(connect: Connect, name: &str, filters: &[&str], qos: u8) -> Self {
        Self {
            connect,
            name: name.into(),
            filters: filters.iter().map(|f| (*f).into()).collect(),
            qos,
            pace: Duration::ZERO,
            takeover: false,
            open_client: None,
            unreleased_packet_ids: BTreeSet::new(),
            has_subscribed: false,
            trace: Vec::new(),
            retained_copies: 0,
            delivered: Vec::new(),
            session_losses: 0,
            connects: 0,
        }
    }

    /// Connects, and subscribes the first time.
    pub fn open(&mut self, port: u16, limit: Duration) -> Option<Client> {
        let mut client = self.connect.clone().manual().try_open(port, limit)?;
        self.open_client = None;
        self.connects += 1;
        if self.has_subscribed && !client.resumed() {
            self.session_losses += 1;
        }
        if !self.has_subscribed {
            for filter in self.filters.clone() {
                assert_eq!(client.subscribe(&filter, self.qos), self.qos, "{filter}");
            }
            self.has_subscribed = true;
        }
        Some(client)
    }

    /// Connects and reads messages until the connection ends or `enough` returns true.
    pub fn run(&mut self, port: u16, enough: &dyn Fn(&Self) -> bool) -> bool {
        let Some(mut client) = self.open(port, secs(5)) else { return false };
        while !enough(self) {
            match client.read_packet(ms(20)) {
                Read::Packet(packet) => {
                    if !self.handle_packet(&mut client, packet) {
                        return true;
                    }
                }
                Read::Closed => return true,
                Read::Timeout => {}
            }
        }
        if self.takeover {
            self.open_client = Some(client);
        } else {
            client.fin();
        }
        true
    }

    /// Reads the remaining messages until none arrives for `quiet`.
    #[track_caller]
    pub fn drain(&mut self, port: u16, quiet: Duration) {
        let mut client = self.open(port, WAIT_TIMEOUT).expect("the broker is up");
        let pace = std::mem::take(&mut self.pace);
        loop {
            match client.read_packet(quiet) {
                Read::Packet(packet) => {
                    assert!(self.handle_packet(&mut client, packet), "{} was cut while draining", self.name)
                }
                Read::Closed => panic!("{} was closed while draining", self.name),
                Read::Timeout => break,
            }
        }
        self.pace = pace;
        client.disconnect();
    }

    /// Returns the traced packets that surround each delivery of this payload and have the same packet identifier.
    pub fn explain(&self, payload: &str) -> Vec<String> {
        let of_payload = |line: &str| line.ends_with(&format!(" {payload}"));
        let ids: BTreeSet<&str> =
            self.trace.iter().filter(|t| of_payload(&t.1)).filter_map(|t| t.1.split(' ').nth(1)).collect();
        let indexes: Vec<usize> = (0..self.trace.len()).filter(|i| of_payload(&self.trace[*i].1)).collect();
        let near = |i: usize| indexes.iter().any(|p| i.abs_diff(*p) < 60);
        let of_ids = |line: &str| line.split(' ').nth(1).is_some_and(|id| ids.contains(id));
        let shown = self.trace.iter().enumerate().filter(|(i, t)| near(*i) && of_ids(&t.1));
        shown.map(|(i, t)| format!("{i}: connection {}: {}", t.0, t.1)).collect()
    }

    /// Handles one packet. Returns false if it ends the connection.
    fn handle_packet(&mut self, client: &mut Client, packet: Packet) -> bool {
        match &packet {
            Packet::Publish(m) if m.qos == 2 => {
                self.trace.push((
                    self.connects,
                    format!("PUBLISH {} dup {} retain {} {}", m.id, u8::from(m.dup), u8::from(m.retain), m.text()),
                ));
            }
            Packet::Ack { kind: PUBREL, id, .. } => self.trace.push((self.connects, format!("PUBREL {id}"))),
            _ => {}
        }
        match packet {
            Packet::Publish(m) => {
                // The same QoS 2 identifier before PUBREL is the same message [MQTT-4.3.3-10].
                let new = m.qos < 2 || self.unreleased_packet_ids.insert(m.id);
                if new && m.retain {
                    self.retained_copies += 1;
                } else if new {
                    self.delivered.push(Delivered::from_publish(&m));
                }
                if !self.pace.is_zero() {
                    std::thread::sleep(self.pace);
                }
                match m.qos {
                    0 => {}
                    1 => client.ack(PUBACK, m.id),
                    _ => client.ack(PUBREC, m.id),
                }
            }
            Packet::Ack { kind: PUBREL, id, .. } => {
                self.unreleased_packet_ids.remove(&id);
                client.ack(PUBCOMP, id);
            }
            Packet::Disconnect { .. } => return false,
            Packet::Pingresp | Packet::Suback { .. } => {}
            other => panic!("{}: {other:?}", self.name),
        }
        true
    }
}
