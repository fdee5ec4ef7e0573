//! The inputs and outputs of a link.

use crate::mqtt::memory::VALUE_NOTES;
use crate::mqtt::progress::Position;
use crate::mqtt::splice::{Buffers, DeadLetterReason, LocalLimits};
use crate::status::BridgeState;
use nightjar_base::{Tick, Wall};
use nightjar_broker::internal::StoredEntry;
use nightjar_broker::{BridgeQueue, OtherWay, RetainedValue};
use nightjar_mqtt::{Message, QoS};
use nightjar_policy::Stamp;
use std::collections::VecDeque;

/// An empty input buffer with more capacity than this is freed.
const MAX_IDLE_CAPACITY: usize = 256 * 1024;

/// The current time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Now {
    pub(crate) tick: Tick,
    pub(crate) wall: Wall,
}

/// The bytes and actions that a link exchanges with its driver.
#[derive(Debug, Default)]
pub(crate) struct Io {
    pub(crate) input: Buffers,
    pub(crate) output: Buffers,
    pub(crate) actions: VecDeque<Action>,
    /// Bytes that the driver has written to the remote on this connection.
    pub(crate) written: u64,
    /// Bytes that the driver has taken from `output.remote`.
    taken: u64,
}

impl Io {
    /// Moves the output for the remote to the end of `out`.
    pub(crate) fn take_remote_output(&mut self, out: &mut Vec<u8>) {
        self.taken += self.output.remote.len() as u64;
        out.append(&mut self.output.remote);
    }

    pub(super) fn position(&self) -> Position {
        Position { written: self.written, queued: self.taken + self.output.remote.len() as u64 }
    }

    pub(super) fn save_values(&mut self, notes: Vec<(usize, Vec<u8>)>) {
        self.actions.extend(notes.into_iter().map(|(number, payload)| Action::Save(Note::Values(number), payload)));
    }
}

/// Removes `count` handled bytes from an input buffer.
pub(super) fn consume(input: &mut Vec<u8>, count: usize) {
    input.drain(..count);
    if input.is_empty() && input.capacity() > MAX_IDLE_CAPACITY {
        *input = Vec::new();
    }
}

/// A piece of the link's state that is saved durably.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Note {
    Session,
    Subscriptions,
    /// A part of the remote's retained values. The driver need not wait until this note is durable.
    Values(usize),
}

impl Note {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [Self::Session, Self::Subscriptions].into_iter().chain((0..VALUE_NOTES).map(Self::Values))
    }
}

/// An operation that the driver must perform at this broker.
#[derive(Debug)]
pub(crate) enum Action {
    /// Create the bridge's session if it is missing, then call [`Link::resume`](super::Link::resume).
    PrepareSession,
    /// Connect to this broker, which may then have `window` messages in flight.
    Attach { window: u16, nightjar: Option<String> },
    /// Remove a delivered control message from the queue, durably.
    Acknowledge { sequence: u64 },
    /// Store a note. An empty payload deletes it.
    Save(Note, Vec<u8>),
    /// Set the bridge's state, and publish that it is connected.
    Announce(BridgeState),
    /// Store a dead letter, then call [`Link::dead_letter_stored`](super::Link::dead_letter_stored).
    DeadLetter { packet_id: u16, qos: QoS, why: DeadLetterReason, message: Option<Message> },
    /// Store an incoming message, then call [`Link::unmatched_stored`](super::Link::unmatched_stored).
    KeepUnmatched { packet_id: u16, message: Message },
    /// Queue the retained message of `topic` again, or its deletion. `older` is the stamp of the remote's value.
    ResendRetained { topic: String, qos: QoS, older: Option<Stamp> },
    /// Advance this broker's logical clock to that of the remote.
    ObserveClock(String),
    /// Record a round trip time in milliseconds, for loop detection.
    RecordRoundTrip(u64),
    /// Record the state of one of the remote's own bridges. If that bridge leads here, call
    /// [`Link::watch_reverse_bridge`](super::Link::watch_reverse_bridge).
    RecordReverseBridge { client_id: String, is_connected: bool },
}

/// The identity of this broker.
#[derive(Clone, Debug)]
pub(crate) struct BrokerIdentity {
    /// The ID in this broker's stamps.
    pub(crate) id: u64,
    /// That ID as other Nightjar brokers see it.
    pub(crate) name: String,
    /// The part of the ID that survives a restore, for the automatic client ID.
    pub(crate) stable_name: String,
    /// See [`BridgeHost::place`](crate::BridgeHost::place).
    pub(crate) place: Option<u32>,
}

/// Read access to this broker, and to the bridge's session there.
pub(crate) trait LocalBroker: Send + Sync {
    fn identity(&self) -> BrokerIdentity;

    fn limits(&self) -> LocalLimits;

    fn queue(&self) -> BridgeQueue;

    /// The queued message with this packet identifier.
    fn message(&self, packet_id: u16) -> Option<Message>;

    /// A page of deliverable messages from the sequence `from` on, and the sequence after that page.
    fn peek(&self, from: u64) -> Option<(Vec<StoredEntry>, u64)>;
    /// The packet identifiers of incoming QoS 2 messages that await PUBREL.
    fn unreleased(&self) -> Vec<u16>;

    /// The filters whose retained messages are not all queued yet.
    fn pending_replays(&self) -> Vec<String>;

    fn retained(&self, topic: &str) -> Option<RetainedValue>;

    /// One page of the retained topics that match `filter`, and the cursor of the next page.
    fn retained_topics(&self, filter: &str, cursor: Option<&str>, limit: usize) -> (Vec<String>, Option<String>);

    /// Whether a message can have more than one path.
    fn has_several_bridges(&self) -> bool;

    /// Whether the remote's own bridge forwards the message with this topic and payload.
    fn other_way(&self, content: (&str, &[u8]), timeout_ms: Option<u64>) -> OtherWay;
}
