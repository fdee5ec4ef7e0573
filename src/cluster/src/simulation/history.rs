//! The history of a run: what clients sent and received, in order. The checks read it.
//!
//! Events are numbered as they happen; all of them happen on one thread.

use nightjar_base::{NodeId, millis};
use nightjar_mqtt::Message;
use nightjar_platform::simulation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Identifies a message by its publishing client and that client's sequence number.
pub(super) type Publication = (usize, u64);

/// The expiry interval of expiring messages.
pub(super) const MESSAGE_EXPIRY_SECONDS: u32 = 2;

/// The lowest sequence number that identifies a will. A will's number is this value plus its connection's number.
pub(super) const FIRST_WILL_NUMBER: u64 = 1 << 40;

/// The simulated time in milliseconds.
pub(super) fn elapsed_ms() -> u64 {
    millis(simulation::elapsed())
}

/// Returns a message's payload as text.
pub(super) fn payload_text(message: &Message) -> String {
    String::from_utf8_lossy(message.payload()).into_owned()
}

/// The topics of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// A topic that random clients subscribe to.
    Common(usize),
    /// A topic for retained messages, to which only the client with this number publishes.
    Own(usize),
    /// The topic of the shared subscription.
    Shared,
    /// The topic of all wills. Every client subscribes to it.
    Will,
    /// A topic whose messages expire quickly.
    Expiring,
}

impl Topic {
    pub(super) fn name(self) -> String {
        match self {
            Self::Common(number) => format!("common/{number}"),
            Self::Own(client) => format!("own/{client}"),
            Self::Shared => "shared".to_owned(),
            Self::Will => "will".to_owned(),
            Self::Expiring => "brief".to_owned(),
        }
    }

    pub(super) fn filter(self) -> String {
        if self == Self::Shared { format!("$share/all/{}", self.name()) } else { self.name() }
    }

    /// The expiry time of a message that a node accepts at the simulated time `taken_at`.
    fn expires_at(self, taken_at: u64) -> Option<u64> {
        (self == Self::Expiring).then_some(taken_at + u64::from(MESSAGE_EXPIRY_SECONDS) * 1_000)
    }
}

/// A published message.
#[derive(Clone, Debug)]
pub(super) struct PublishedMessage {
    pub(super) topic: Topic,
    pub(super) exactly_once: bool,
    /// The event number of the message's first PUBLISH.
    pub(super) first_sent: u64,
    pub(super) last_sent: u64,
    /// The event number of the acknowledgement, after which delivery is guaranteed. For a will, this is the event at
    /// which the will became due.
    pub(super) acknowledged: Option<u64>,
    /// The earliest time at which the message may expire, in simulated milliseconds. It is counted from the first
    /// PUBLISH.
    pub(super) may_expire_at: Option<u64>,
    /// The latest time at which the message may expire, in simulated milliseconds. It is counted from the
    /// acknowledgement.
    pub(super) expires_at: Option<u64>,
}

/// When and on which connection a client received a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    /// The simulated time of the arrival, in milliseconds.
    pub(super) at: u64,
    pub(super) connection: u64,
}

/// What a client received and subscribed to.
#[derive(Debug, Default)]
pub(super) struct ClientRecord {
    /// All received messages, in order of arrival. Duplicates at QoS 1 are included.
    pub(super) received: Vec<Publication>,
    /// When each message first arrived. Empty for a subscriber without a persistent session.
    pub(super) arrivals: BTreeMap<Publication, Arrival>,
    /// The number of the current connection.
    connection: u64,
    /// The client's confirmed subscriptions, each with the event numbers of its start and end.
    pub(super) subscribed: Vec<(Topic, u64, Option<u64>)>,
}

#[derive(Default)]
struct HistoryState {
    event_count: u64,
    published: BTreeMap<Publication, PublishedMessage>,
    clients: Vec<ClientRecord>,
    violations: Vec<String>,
    events: Vec<String>,
    counts: Counts,
}

/// Event counters for the summary of a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) acknowledged: u64,
    pub(super) published: u64,
    pub(super) connected: u64,
    pub(super) subscribed: u64,
    pub(super) received: u64,
    pub(super) wills: u64,
    pub(super) recorded: u64,
    /// The times that a node has lost or discarded data.
    pub(super) repairs: u64,
}

/// The history of one run.
pub(super) struct History(Mutex<HistoryState>);

impl HistoryState {
    fn push_event(&mut self, line: impl FnOnce() -> String) -> u64 {
        self.event_count += 1;
        self.events.push(format!("{:6} {:6} ms  {}", self.event_count, elapsed_ms(), line()));
        self.event_count
    }
}

impl History {
    pub(super) fn new(clients: usize) -> Self {
        let clients = (0..clients).map(|_| ClientRecord::default()).collect();
        Self(Mutex::new(HistoryState { clients, ..HistoryState::default() }))
    }

    /// Adds a line to the event log of the run.
    pub(super) fn record_event(&self, line: impl FnOnce() -> String) {
        self.0.lock().push_event(line);
    }

    pub(super) fn record_violation(&self, what: String) {
        let mut state = self.0.lock();
        state.push_event(|| format!("VIOLATION {what}"));
        state.violations.push(what);
    }

    pub(super) fn has_violations(&self) -> bool {
        !self.0.lock().violations.is_empty()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.0.lock().violations.clone()
    }

    pub(super) fn events(&self) -> Vec<String> {
        self.0.lock().events.clone()
    }

    pub(super) fn count_repair(&self) {
        self.0.lock().counts.repairs += 1;
    }

    pub(super) fn counts(&self) -> Counts {
        self.0.lock().counts
    }

    /// Records that a client has sent or resent a PUBLISH, or has sent a CONNECT with this will.
    pub(super) fn record_publish(&self, publication: Publication, topic: Topic, exactly_once: bool) {
        let mut state = self.0.lock();
        let now = state.push_event(|| format!("{publication:?} to {topic:?}, QoS {}", 1 + u8::from(exactly_once)));
        state.counts.published += 1;
        let fresh = PublishedMessage {
            topic,
            exactly_once,
            first_sent: now,
            last_sent: now,
            acknowledged: None,
            may_expire_at: topic.expires_at(elapsed_ms()),
            expires_at: None,
        };
        state.published.entry(publication).or_insert(fresh).last_sent = now;
    }

    /// Records that a PUBACK or PUBREC arrived at the simulated time `at`.
    pub(super) fn record_ack(&self, publication: Publication, at: u64) {
        let mut state = self.0.lock();
        let now = state.push_event(|| format!("{publication:?} acknowledged"));
        state.counts.acknowledged += 1;
        if let Some(published) = state.published.get_mut(&publication) {
            published.acknowledged.get_or_insert(now);
            published.expires_at = published.topic.expires_at(at);
        }
    }

    /// The time since the message expired, in milliseconds. Returns 0 unless the message has certainly expired.
    pub(super) fn ms_since_expiry(&self, publication: Publication, now: u64) -> u64 {
        let until = self.0.lock().published.get(&publication).and_then(|published| published.expires_at);
        until.map_or(0, |until| now.saturating_sub(until))
    }

    /// Records the end of a connection without DISCONNECT, after which its will must be published.
    pub(super) fn record_will_due(&self, will: Option<Publication>) {
        let Some(will) = will else { return };
        let mut state = self.0.lock();
        let now = state.push_event(|| format!("{will:?} is owed"));
        state.counts.wills += 1;
        if let Some(published) = state.published.get_mut(&will) {
            published.acknowledged.get_or_insert(now);
        }
    }

    /// Records a CONNACK.
    pub(super) fn record_connack(&self, client: usize, node: NodeId, connection: u64) {
        let mut state = self.0.lock();
        state.push_event(|| format!("client {client} is connected to {node}, connection {connection}"));
        state.counts.connected += 1;
        state.clients[client].connection = connection;
    }

    /// Records a SUBACK.
    pub(super) fn record_suback(&self, client: usize, topic: Topic) {
        let mut state = self.0.lock();
        let now = state.push_event(|| format!("client {client} is subscribed to {topic:?}"));
        state.counts.subscribed += 1;
        let known = &mut state.clients[client].subscribed;
        if !known.iter().any(|(subscribed_topic, _, until)| *subscribed_topic == topic && until.is_none()) {
            known.push((topic, now, None));
        }
    }

    /// Records an UNSUBSCRIBE. From here on, the client may not be subscribed any more.
    pub(super) fn record_unsubscribe(&self, client: usize, topic: Topic) {
        let mut state = self.0.lock();
        let now = state.push_event(|| format!("client {client} unsubscribes from {topic:?}"));
        for (subscribed_topic, _, until) in &mut state.clients[client].subscribed {
            if *subscribed_topic == topic && until.is_none() {
                *until = Some(now);
            }
        }
    }

    /// Records that a client has received a message. The caller omits QoS 2 duplicates that it recognizes.
    pub(super) fn record_delivery(&self, client: usize, publication: Publication, packet_id: u16) {
        let mut state = self.0.lock();
        state.push_event(|| format!("client {client} gets {publication:?} as {packet_id}"));
        state.counts.received += 1;
        let record = &mut state.clients[client];
        record.arrivals.entry(publication).or_insert(Arrival { at: elapsed_ms(), connection: record.connection });
        record.received.push(publication);
    }

    /// Records the messages that a live subscriber received during one connection.
    pub(super) fn record_live_messages(&self, at: NodeId, received: Vec<Publication>) {
        let mut state = self.0.lock();
        state.push_event(|| format!("a live subscriber at {at} is gone, and got {received:?}"));
        state.clients.push(ClientRecord { received, ..ClientRecord::default() });
    }

    /// Records the length of the stream at the end of the run.
    pub(super) fn record_stream_length(&self, count: usize) {
        let mut state = self.0.lock();
        state.push_event(|| format!("the stream has {count} messages"));
        state.counts.recorded = count as u64;
    }

    /// Calls `work` with all published messages and the records of all clients.
    pub(super) fn with_records<T>(
        &self,
        work: impl FnOnce(&BTreeMap<Publication, PublishedMessage>, &[ClientRecord]) -> T,
    ) -> T {
        let state = self.0.lock();
        work(&state.published, &state.clients)
    }
}
