//! Reads the messages of a sink as records, and acknowledges them.

use crate::queue::Queue;
use crate::sink::batches::PendingMessage;
use crate::sink::memory::{Reservation, Turn};
use crate::sink::stable_broker_id;
use nightjar_base::SessionId;
use nightjar_broker::{Consumer, ORIGINAL_EXPIRY_PROPERTY, Reason, STAMP_PROPERTY, Start, StoredEntry};
use nightjar_mqtt::Message;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_platform::{entropy, task};
use nightjar_policy::{Direction, Stamp};
use nightjar_sink::{Origin, Progress, Record};
use std::time::Duration;

/// Timeout for disconnecting from the bridge's session at this broker.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Messages that have bypassed the queue cannot be put back, so they are taken a few at a time.
const UNQUEUED_PER_STEP: usize = 32;

/// Reads and acknowledges the messages in a sink's session at this broker.
pub(super) struct Reader {
    consumer: Consumer,
    /// The IDs of this broker and of the bridge's session, which together identify the queue.
    queue_id: (u64, u64),
    /// The position up to which the sink has already stored this queue's messages. `None` unless the queue still has
    /// the message at that position.
    stored_progress: Option<Progress>,
}

impl Reader {
    /// Connects to the session at this broker. `progress` must have been read from the sink before this call. The queue
    /// is then at least as recent as the progress, even on a node that was frozen in between.
    pub(super) async fn open(queue: &Queue, progress: Option<Progress>) -> Result<Self, String> {
        // The last stored message is looked up both before and after connecting, because acknowledgements of an earlier
        // connection can remove it at either time.
        let was_confirmed = progress.as_ref().is_some_and(|progress| queue_has_last_stored_message(queue, progress));
        let consumer = queue.open_consumer().await?;
        let stored = progress.filter(|progress| was_confirmed || queue_has_last_stored_message(queue, progress));
        Ok(Self { queue_id: (stable_broker_id(queue), consumer.session().0), consumer, stored_progress: stored })
    }

    /// Waits until [`Self::read`] may have messages.
    pub(super) async fn wait_until_ready(&self) {
        self.consumer.ready().await;
    }

    /// Passes up to `limit` queued messages to `add`, plus as many QoS 0 messages that have bypassed the queue. Stops
    /// early when `add` returns false, or at a message that must wait for its `turn`. Does not wait for new messages.
    pub(super) async fn read(
        &mut self,
        queue: &Queue,
        limit: usize,
        turn: &mut Turn,
        mut add: impl FnMut(PendingMessage) -> bool,
    ) -> Result<(), String> {
        let (mut skipped, mut unmatched, mut has_room) = (Vec::new(), Vec::new(), true);
        for entry in self.consumer.read(limit).await? {
            let origin = entry_origin(self.queue_id, &entry);
            // Skip the copies of retained messages that were queued while this was an MQTT bridge, because the sink may
            // have stored the originals.
            if entry.identifiers.is_some() || self.stored_progress.as_ref().is_some_and(|stored| stored.covers(&origin))
            {
                skipped.push(entry.sequence);
                continue;
            }
            let Some(reservation) = has_room.then(|| turn.reserve(&queue.node, entry.message.size())).flatten() else {
                self.consumer.rewind(entry.sequence);
                break;
            };
            match pending_message(queue, &entry.message, Some(&entry), origin) {
                Some(item) => has_room = add(PendingMessage { reservation, ..item }),
                None => unmatched.push((entry, Reason::Unmatched, String::new())),
            }
        }
        turn.release_unused();
        self.consumer.acknowledge(skipped);
        if !unmatched.is_empty() {
            queue
                .node
                .handle
                .history()
                .set_aside(&queue.client_id, unmatched)
                .await
                .map_err(|error| error.to_string())?;
        }
        for first in (0..limit).step_by(UNQUEUED_PER_STEP) {
            let messages = self.consumer.read_unqueued(UNQUEUED_PER_STEP.min(limit - first));
            let is_last_step = messages.len() < UNQUEUED_PER_STEP;
            for (message, retain) in messages {
                let mut origin = Origin::new(self.queue_id, None, find_stamp(message.properties()));
                origin.nonce = entropy::u64();
                let mut received = Message::new(message.topic(), message.properties(), message.payload());
                received.retain = retain;
                has_room &= pending_message(queue, &received, None, origin).is_none_or(&mut add);
            }
            if is_last_step || !has_room {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn session(&self) -> SessionId {
        self.consumer.session()
    }

    pub(super) fn first_unread_sequence(&self) -> u64 {
        self.consumer.first_unread()
    }

    /// Converts a queue entry that is sent ahead of its turn to test the sink. `None` if no rule matches it.
    pub(super) fn control_message(&self, queue: &Queue, entry: &StoredEntry) -> Option<PendingMessage> {
        pending_message(queue, &entry.message, Some(entry), entry_origin(self.queue_id, entry))
    }

    /// Removes the messages from the queue. Returns how many of them were queued.
    pub(super) fn acknowledge(&self, batch: &[PendingMessage]) -> usize {
        let sequences: Vec<u64> = batch.iter().filter_map(PendingMessage::sequence).collect();
        let count = sequences.len();
        self.consumer.acknowledge(sequences);
        count
    }

    pub(super) fn discard(&self, reason: Reason, sequences: Vec<u64>) {
        self.consumer.discard(reason, sequences);
    }

    /// Disconnects from the session at this broker.
    pub(super) async fn close(self) {
        let _ = task::timeout(DISCONNECT_TIMEOUT, self.consumer.close()).await;
    }
}

/// Converts a message for the sink. Returns `None` if no rule matches it.
fn pending_message(
    queue: &Queue,
    source: &Message,
    entry: Option<&StoredEntry>,
    origin: Origin,
) -> Option<PendingMessage> {
    let (name, rules) = (source.topic(), &queue.config.rules);
    let Some((rule, topic)) = rules.map(Direction::Out, name) else {
        queue.status.counts().unmatched.add(1);
        return None;
    };
    let mut properties = Vec::new();
    forwarded_in(source.properties())
        .filter(|property| !matches!(property, Forwarded::User(STAMP_PROPERTY | ORIGINAL_EXPIRY_PROPERTY, _)))
        .for_each(|property| property.encode(&mut properties));
    let mut message = Message::new(name, &properties, source.payload());
    message.qos = entry.map_or(source.qos, |entry| entry.qos);
    message.retain = entry.map_or(source.retain, |entry| entry.retain) && !rules.rules()[rule].drops_retain();
    let bridge = &queue.config.bridge;
    // Only a queued message can be held, because only the queue delivers it again. A dead letter is not held, because
    // its rejection says nothing new about the endpoint.
    let may_hold_if_rejected = entry.is_some()
        && bridge.sink.as_ref().is_some_and(|sink| sink.hold_rejected)
        && !bridge.dead_letter.as_ref().is_some_and(|prefix| name.starts_with(prefix.as_str()));
    let record = Record::new(message, topic, origin, queue.node.clock.now());
    Some(PendingMessage {
        record,
        entry: entry.cloned(),
        rule_index: rule,
        may_hold_if_rejected,
        is_last_attempt: false,
        has_failed_alone: false,
        is_too_large: false,
        reservation: Reservation::default(),
    })
}

/// The record with which to test a bridge's settings. A queued message gets the ID and time that the bridge will send.
pub(crate) fn sample_record(queue: &Queue, message: &Message, entry: Option<&StoredEntry>) -> Option<Record> {
    let mut unqueued = Origin::new(queue_id(queue), None, None);
    unqueued.nonce = entropy::u64();
    let origin = entry.map_or(unqueued, |entry| entry_origin(unqueued.queue, entry));
    pending_message(queue, message, entry, origin).map(|item| item.record)
}

fn queue_id(queue: &Queue) -> (u64, u64) {
    (
        stable_broker_id(queue),
        queue.node.handle.bridging().bridge_session_id(&queue.client_id).map_or(0, |session| session.0),
    )
}

fn entry_origin(queue_id: (u64, u64), entry: &StoredEntry) -> Origin {
    let mut origin = Origin::new(queue_id, Some(entry.sequence), find_stamp(entry.message.properties()));
    origin.arrived = entry.arrived.map(|arrived| arrived.0.get());
    origin.first_position = entry.history.as_ref().map(|first| (first.queue.0, first.sequence));
    origin
}

/// Whether the queue still has the message that `progress` names. Messages are acknowledged in order, so there is
/// nothing to skip once that message is gone.
fn queue_has_last_stored_message(queue: &Queue, progress: &Progress) -> bool {
    let handle = &queue.node.handle;
    let queue_id = queue_id(queue);
    let page = handle.browse(&queue.client_id, Start::Sequence(progress.upto), 1).unwrap_or_default();
    page.iter().any(|entry| {
        entry.sequence == progress.upto && entry_origin(queue_id, entry).id(&entry.message) == progress.message_id
    })
}

pub(crate) fn find_stamp(properties: &[u8]) -> Option<Stamp> {
    forwarded_in(properties).find_map(|property| match property {
        Forwarded::User(STAMP_PROPERTY, text) => text.parse().ok(),
        _ => None,
    })
}
