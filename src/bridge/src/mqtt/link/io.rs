//! The inputs and outputs of a link.

use crate::mqtt::memory::VALUE_RECORD_COUNT;
use crate::mqtt::progress::StreamPosition;
use crate::mqtt::splice::{DeadLetterReason, LocalLimits, PerBrokerBuffers};
use crate::status::BridgeState;
use nightjar_base::{Tick, Wall};
use nightjar_broker::{BridgeQueue, OtherWay, RetainedValue, StoredEntry};
use nightjar_mqtt::{Message, QoS};
use nightjar_policy::Stamp;
use std::collections::VecDeque;

/// An empty input buffer with more capacity than this is freed.
const MAX_IDLE_BUFFER_BYTES: usize = 256 * 1024;

/// The current time, on both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Now {
    pub(crate) tick: Tick,
    pub(crate) wall: Wall,
}

/// The bytes and actions that a link exchanges with its driver.
#[derive(Debug, Default)]
pub(crate) struct LinkIo {
    pub(crate) input: PerBrokerBuffers,
    pub(crate) output: PerBrokerBuffers,
    pub(crate) actions: VecDeque<DriverAction>,
    /// Bytes that the driver has written to the remote on this connection.
    pub(crate) written_bytes: u64,
    /// Bytes that the driver has taken from `output.remote`.
    taken_remote_bytes: u64,
}

impl LinkIo {
    /// Moves the output for the remote to the end of `out`.
    pub(crate) fn take_remote_output(&mut self, out: &mut Vec<u8>) {
        self.taken_remote_bytes += self.output.remote.len() as u64;
        out.append(&mut self.output.remote);
    }

    pub(super) fn stream_position(&self) -> StreamPosition {
        StreamPosition {
            written_bytes: self.written_bytes,
            queued_bytes: self.taken_remote_bytes + self.output.remote.len() as u64,
        }
    }

    pub(super) fn save_value_records(&mut self, records: Vec<(usize, Vec<u8>)>) {
        self.actions.extend(
            records.into_iter().map(|(number, payload)| DriverAction::Save(StateRecord::Values(number), payload)),
        );
    }
}

/// Removes `count` handled bytes from an input buffer.
pub(super) fn consume_input(input: &mut Vec<u8>, count: usize) {
    input.drain(..count);
    if input.is_empty() && input.capacity() > MAX_IDLE_BUFFER_BYTES {
        *input = Vec::new();
    }
}

/// Identifies one record of the link's saved state. Each record is stored as a retained message at this broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StateRecord {
    Session,
    Subscriptions,
    /// One of the records with the hashes of the remote's retained messages. The driver need not wait until it is
    /// durable.
    Values(usize),
}

impl StateRecord {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [Self::Session, Self::Subscriptions].into_iter().chain((0..VALUE_RECORD_COUNT).map(Self::Values))
    }
}

/// An operation that the driver must perform at this broker.
#[derive(Debug)]
pub(crate) enum DriverAction {
    /// Create the bridge's session if it is missing, then call [`Link::resume`](super::Link::resume).
    PrepareSession,
    /// Connect to this broker, which may then have `window` messages in flight to the bridge.
    Attach { window: u16, nightjar: Option<String> },
    /// Durably remove a message from the queue, after it was sent out of order as a test and the remote has accepted
    /// it.
    Acknowledge { sequence: u64 },
    /// Store a record of the link's state. An empty payload deletes the record.
    Save(StateRecord, Vec<u8>),
    /// Set the bridge's state, and publish on its state topic that the bridge is connected.
    Announce(BridgeState),
    /// Store a dead letter, then call [`Link::on_dead_letter_stored`](super::Link::on_dead_letter_stored).
    DeadLetter { packet_id: u16, qos: QoS, why: DeadLetterReason, message: Option<Message> },
    /// Store an incoming message that matches no rule, then call
    /// [`Link::on_unmatched_stored`](super::Link::on_unmatched_stored).
    KeepUnmatched { packet_id: u16, message: Message },
    /// Queue the retained message of `topic` again, or its deletion. `older` is the origin stamp of the outdated
    /// retained message at the remote.
    ResendRetained { topic: String, qos: QoS, older: Option<Stamp> },
    /// Advance this broker's logical clock to that of the remote.
    ObserveClock(String),
    /// Record a round trip time in milliseconds, for loop detection.
    RecordRoundTrip(u64),
    /// Record that the remote has dropped this many messages, which may slow a catch-up.
    RecordRemoteDrops(u64),
    /// Record the state of one of the remote's own bridges. If that bridge leads here, call
    /// [`Link::watch_reverse_bridge`](super::Link::watch_reverse_bridge).
    RecordReverseBridge { client_id: String, is_connected: bool },
}

/// The identity of this broker.
#[derive(Clone, Debug)]
pub(crate) struct BrokerIdentity {
    /// The broker ID in the origin stamps that this broker adds to messages for loop detection.
    pub(crate) id: u64,
    /// The broker ID in hexadecimal, as other Nightjar brokers see it in CONNECT and CONNACK.
    pub(crate) id_hex: String,
    /// The part of the broker ID that survives a restore from backup. The default client ID contains it.
    pub(crate) stable_id: String,
    /// Distinguishes the data directory from its copies, see [`BridgeHost::place`](crate::BridgeHost::place).
    pub(crate) data_directory_id: Option<u32>,
}

/// Read access to this broker, and to the bridge's session there.
pub(crate) trait LocalBroker: Send + Sync {
    fn identity(&self) -> BrokerIdentity;

    fn limits(&self) -> LocalLimits;

    fn queue(&self) -> BridgeQueue;

    /// The queued message with this packet identifier.
    fn queued_message(&self, packet_id: u16) -> Option<Message>;

    /// Returns a page of the queue's deliverable messages, starting at the sequence number `from`. Also returns the
    /// sequence number at which the next page starts.
    fn peek_queue(&self, from: u64) -> Option<(Vec<StoredEntry>, u64)>;
    /// The packet identifiers of incoming QoS 2 messages that await PUBREL.
    fn unreleased_packet_ids(&self) -> Vec<u16>;

    /// The topic filters for which this broker has not yet queued all matching retained messages.
    fn pending_replay_filters(&self) -> Vec<String>;

    fn retained(&self, topic: &str) -> Option<RetainedValue>;

    /// One page of the retained topics that match `filter`, and the cursor of the next page.
    fn retained_topics(&self, filter: &str, cursor: Option<&str>, limit: usize) -> (Vec<String>, Option<String>);

    /// Whether this broker has several bridges, so that a message can arrive over more than one path.
    fn has_several_bridges(&self) -> bool;

    /// Whether the remote's own bridge to this broker carries the message with this topic and payload.
    fn check_reverse_bridge(&self, content: (&str, &[u8]), timeout_ms: Option<u64>) -> OtherWay;
}
