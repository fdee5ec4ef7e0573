//! Keeps the messages of a remote broker that a bridge's rules, filter or permissions no longer accept. They are dead
//! letters until the mistake is corrected.

use super::scan::{Cursor, Selection};
use crate::Broker;
use crate::access::rules::TopicPublishRights;
use crate::bridging::loops;
use crate::core::commit::{CommitError, Committer, POLL_INTERVAL, commit};
use crate::core::consumer::MAX_PAGE_ENTRIES;
use crate::core::message::MessageView;
use crate::core::publish;
use crate::core::publish::RoutingOutcome;
use crate::core::request_error::RequestError;
use crate::history::HistoryHandle;
use nightjar_base::{Owner, ShardId, fnv1a};
use nightjar_config::ControlCharacters;
use nightjar_mqtt::{Message, QoS, disallowed, topic};
use nightjar_platform::task;
use nightjar_shard::{Op, Reason};
use std::sync::Arc;

/// The destination name under which a bridge's incoming messages are stored as dead letters. No client may use this
/// name, and a replay of the bridge's outgoing messages does not select it.
fn incoming_dead_letter_destination(client_id: &str) -> String {
    Owner::BridgeIncoming(Owner::bridge_name(client_id).unwrap_or(client_id)).to_string()
}

impl HistoryHandle {
    /// Stores incoming messages of a bridge as dead letters, durably.
    ///
    /// # Errors
    /// When the disk is full, or this node has lost contact with its cluster. The caller must then not acknowledge them.
    pub async fn keep_unmatched(&self, client_id: &str, messages: Vec<Arc<Message>>) -> Result<(), CommitError> {
        let broker = &*self.broker;
        if broker.store.lacks_space() {
            return Err(CommitError::DiskFull);
        }
        let destination = incoming_dead_letter_destination(client_id);
        let shard = broker.store.shard_of(&destination);
        let op = Op::KeepUnmatched { destination: destination.into(), messages, now: broker.clock.now() };
        commit(broker, vec![(shard, op)]).await
    }

    /// Selects a bridge's incoming dead letters. Returns `None` if it has none, which saves a scan of all dead letters.
    fn select_incoming_dead_letters(&self, client_id: &str) -> Option<Selection> {
        let store = &self.broker.store;
        let destination = incoming_dead_letter_destination(client_id);
        store
            .lock(store.shard_of(&destination))
            .dead_letters_for(&destination.as_str().into(), Reason::Unmatched)
            .next()?;
        Some(Selection { destination: Some(destination), reason: Some(Reason::Unmatched), ..Selection::default() })
    }

    /// Moves a bridge's incoming dead letters to its new name.
    ///
    /// # Errors
    /// When the disk is full, the messages cannot be read, or this node has lost contact with its cluster.
    pub async fn move_unmatched(&self, from: &str, to: &str) -> Result<(), RequestError> {
        let Some(selection) = self.select_incoming_dead_letters(from) else { return Ok(()) };
        let mut cursor = Cursor::default();
        while let Some((source, page)) = self.read_dead_letters(&selection, &mut cursor, MAX_PAGE_ENTRIES).await? {
            let (sequences, messages) = page.into_iter().map(|stored| (stored.sequence, stored.entry.message)).unzip();
            self.keep_unmatched(to, messages).await?;
            let remove = Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: None };
            commit(&self.broker, vec![(source.id.shard, remove)]).await?;
        }
        Ok(())
    }

    /// Publishes a connected bridge's incoming dead letters on its behalf, if `local_topic` maps them to a local topic.
    /// Refused messages remain dead letters.
    ///
    /// # Errors
    /// When the messages cannot be read, or this node has lost contact with its cluster.
    pub async fn publish_unmatched(
        &self,
        client_id: &str,
        local_topic: impl Fn(&Message) -> Option<String>,
    ) -> Result<(), RequestError> {
        let broker = &*self.broker;
        let Some(selection) = self.select_incoming_dead_letters(client_id) else { return Ok(()) };
        let mut cursor = Cursor::default();
        while let Some((source, page)) = self.read_dead_letters(&selection, &mut cursor, MAX_PAGE_ENTRIES).await? {
            while broker.store.congested() {
                if broker.store.lacks_space() {
                    // Skip publishing, but return no error. The bridge must keep running, because its outgoing queue
                    // may be filling the disk.
                    return Ok(());
                }
                task::sleep(POLL_INTERVAL).await;
            }
            // Without its lease, this node may not know all subscriptions.
            let committer = Committer::with_lease(broker).await?;
            let mut ops = Vec::new();
            let sequences: Vec<u64> = page
                .iter()
                .filter_map(|entry| {
                    let outcome =
                        self.publish_as_bridge(client_id, &local_topic(&entry.message)?, &entry.message, &mut ops)?;
                    (!matches!(outcome, RoutingOutcome::Refused(_))).then_some(entry.sequence)
                })
                .collect();
            if sequences.is_empty() {
                continue;
            }
            // The recipients may be in other shards, so their copies must be durable before the dead letters are
            // removed.
            committer.commit(ops).await?;
            let remove = Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: None };
            commit(broker, vec![(source.id.shard, remove)]).await?;
        }
        Ok(())
    }

    /// Whether a connected bridge may publish a message on the local topic `sent`.
    #[must_use]
    pub fn may_bridge_publish(&self, client_id: &str, sent: &str, message: &Message) -> bool {
        self.authorize_bridge_topic(client_id, sent, (message.qos, message.retain)).is_some()
    }

    /// Returns the topic on which a bridge publishes when it sends `sent`, and the bridge's subscriber ID.
    fn authorize_bridge_topic(&self, client_id: &str, sent: &str, (qos, retain): (QoS, bool)) -> Option<(String, u64)> {
        let client = self.broker.registry.find(client_id)?;
        let bridge = client.subscriber.upgrade()?;
        let limits = self.broker.limits.load();
        let name = limits.topic_resolver(client.info.mount_point.as_deref()).topic(sent);
        // Topics that start with `$` are reserved or are commands, which only a client's connection handles.
        let is_valid = !sent.starts_with('$')
            && topic::validate_name(name.topic().as_bytes()).is_ok()
            && name.topic().len() <= topic::MAX_LENGTH
            && limits.accepts_topic(name.topic())
            && !(limits.control_characters == ControlCharacters::Reject && disallowed::in_text(sent.as_bytes()));
        let is_allowed = is_valid && TopicPublishRights::for_topic(&bridge.rights(), &name).allows(qos, retain);
        is_allowed.then(|| (name.topic().to_owned(), bridge.id))
    }

    /// Publishes a message as the bridge. Returns `None` if the message has expired, or the bridge may not publish it.
    fn publish_as_bridge(
        &self,
        client_id: &str,
        sent: &str,
        original: &Message,
        ops: &mut Vec<(ShardId, Op)>,
    ) -> Option<RoutingOutcome> {
        let (topic, publisher) = self
            .authorize_bridge_topic(client_id, sent, (original.qos, false))
            .filter(|_| !original.is_expired(self.broker.clock.now()))?;
        Some(publish_for_bridge(&self.broker, (client_id, publisher), &topic, original, ops))
    }
}

/// Publishes a message without its retain flag, on behalf of the bridge with this client ID and subscriber ID.
pub(super) fn publish_for_bridge(
    broker: &Broker,
    (client_id, publisher): (&str, u64),
    topic: &str,
    original: &Message,
    ops: &mut Vec<(ShardId, Op)>,
) -> RoutingOutcome {
    let now = broker.clock.now();
    let mut message = Message::new(topic, original.properties(), original.payload());
    (message.qos, message.expires) = (original.qos, original.expires);
    let message = Arc::new(message);
    let message = if loops::stamp_of(&message).is_some() { message } else { loops::stamp_if_needed(broker, &message) };
    let route = publish::route_with_hashed_members(broker, topic, publisher, Some(fnv1a(client_id.as_bytes())));
    publish::accept(broker, &mut MessageView::from_message(&message, now), &route, publish::Origin::Publisher, ops, now)
}
