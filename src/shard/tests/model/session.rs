//! A session, or the queue of a shared subscription, as plain collections.

use nightjar_base::Wall;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Holder, NEVER, QueueLimits, STANDALONE, Will};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq)]
pub struct NaiveEntry {
    pub message: Arc<Message>,
    pub qos: QoS,
    pub retain: bool,
    pub identifiers: Vec<u32>,
    pub share: Option<Arc<str>>,
}

#[derive(Clone, Debug)]
pub struct NaiveSession {
    pub client_id: Arc<str>,
    pub epoch: u64,
    pub attached: bool,
    pub incarnation: u64,
    pub expiry: u32,
    pub expires: Option<Wall>,
    pub will: Option<Will>,
    pub will_due: Option<Wall>,
    pub first_unsent: u64,
    pub is_sent_exact: bool,
    pub limits: QueueLimits,
    /// The subscribed filters. The value is `Some` while retained messages are being replayed, and holds the replay's
    /// cursor.
    pub subscriptions: BTreeMap<Arc<str>, Option<Option<Arc<str>>>>,
    pub next_sequence: u64,
    pub queue: BTreeMap<u64, NaiveEntry>,
    /// The connection's send window, in messages.
    pub window: usize,
    pub in_flight: BTreeSet<u64>,
    /// The group member that holds each entry, by sequence number. Set only for the queue of a shared subscription.
    pub group: Option<BTreeMap<u64, Holder>>,
    pub received: BTreeSet<u64>,
    /// The digests of the client's QoS 2 messages that await PUBREL, by packet identifier.
    pub inbound: BTreeMap<u16, u64>,
    pub packet_ids: BTreeMap<u64, u16>,
}

/// The exact size of an entry in bytes. The shard rounds sizes from 2048 bytes on, so the two agree only for small
/// messages.
pub fn entry_size_bytes(entry: &NaiveEntry) -> u64 {
    let message = &entry.message;
    (64 + message.topic().len() + message.properties().len() + message.payload().len() + 4 * entry.identifiers.len())
        as u64
}

impl NaiveSession {
    pub fn new(client_id: Arc<str>, limits: QueueLimits) -> Self {
        Self {
            client_id,
            epoch: 0,
            attached: false,
            incarnation: STANDALONE,
            expiry: NEVER,
            expires: None,
            will: None,
            will_due: None,
            first_unsent: 0,
            is_sent_exact: false,
            limits,
            subscriptions: BTreeMap::new(),
            next_sequence: 1,
            queue: BTreeMap::new(),
            window: 0,
            in_flight: BTreeSet::new(),
            group: None,
            received: BTreeSet::new(),
            inbound: BTreeMap::new(),
            packet_ids: BTreeMap::new(),
        }
    }

    pub fn waiting_sequences(&self) -> Vec<u64> {
        let is_held = |at: &u64| self.group.as_ref().is_some_and(|held| held.contains_key(at));
        self.queue.keys().copied().filter(|at| !self.in_flight.contains(at) && !is_held(at)).collect()
    }

    /// Forgets the packet identifiers of entries that are complete.
    pub fn prune_packet_ids(&mut self) {
        let Self { queue, received, next_sequence, .. } = self;
        self.packet_ids.retain(|at, _| at >= next_sequence || queue.contains_key(at) || received.contains(at));
    }

    pub fn can_send_immediately(&self) -> bool {
        self.in_flight.len() + self.received.len() < self.window && self.waiting_sequences().is_empty()
    }

    pub fn fill_window(&mut self) {
        self.in_flight.retain(|at| self.queue.contains_key(at));
        let room = self.window.saturating_sub(self.in_flight.len() + self.received.len());
        self.in_flight.extend(self.waiting_sequences().into_iter().take(room));
    }
}
