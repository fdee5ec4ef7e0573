//! The session of a bridge. It is persistent, exists before the remote is ever reached, and has a queue with its own
//! limits.

use crate::Broker;
use crate::bridging::loops::with_stamp;
use crate::bridging::{BridgingHandle, loops};
use crate::core::commit::{CommitError, Committer, commit};
use crate::core::consumer::Start;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::flush;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::refusal::ConnectError;
use crate::core::session::expiry::DEADLINE_CHECK_INTERVAL;
use crate::core::session::takeover::AttachRequest;
use crate::core::session::{stored, takeover};
use crate::core::{ids, retained, routes};
use nightjar_auth::Identity;
use nightjar_base::{ClientId, SessionId, ShardId, Wall};
use nightjar_flow::sequence_of;
use nightjar_mqtt::{Message, QoS, RetainHandling, SubscriptionOptions};
use nightjar_platform::task;
use nightjar_policy::{Published, Stamp, is_bridge};
use nightjar_shard::{BridgeOptions, NEVER, Op, QueueLimits, Session, StoredEntry, Subscription, Target};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The SUBSCRIBE user property with which a bridge requests only the messages retained in the last N seconds.
pub const RETAINED_WITHIN_PROPERTY: &str = "nightjar-retained-within";

/// The desired state of a bridge's session.
#[derive(Clone, Debug)]
pub struct BridgeSession {
    /// The client ID of the bridge's session.
    pub client_id: String,
    /// The identity that determines the session's rights.
    pub identity: Arc<Identity>,
    /// The filters to which the bridge subscribes, with their options.
    pub filters: Vec<(String, SubscriptionOptions)>,
    /// The queue limits.
    pub limits: QueueLimits,
    /// The age in milliseconds at which a queued message is dropped, or 0 for no limit.
    pub max_age: u64,
    /// Whether QoS 0 messages are queued too.
    pub queue_qos0: bool,
    /// Whether to remove an existing session first.
    pub clean: bool,
}

/// The state of a bridge's session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BridgeSessionState {
    /// The sequence number of the oldest queued message, or the next sequence number if the queue is empty.
    pub head: u64,
    /// The first sequence number that was certainly never sent.
    pub first_unsent: u64,
}

/// The queue of a bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BridgeQueue {
    /// The number of messages, including those in flight.
    pub messages: u64,
    /// The total size of the messages, in bytes.
    pub bytes: u64,
    /// The sequence number of the oldest message.
    pub head: u64,
    /// The sequence number that the next message will get.
    pub next: u64,
    /// The number of messages that this process has dropped because the queue was full.
    pub overflowed: u64,
}

/// A retained message of this broker.
#[derive(Clone, Debug)]
pub struct RetainedValue {
    /// The message.
    pub message: Arc<Message>,
    /// When this broker retained the message.
    pub at: Wall,
    /// When the message was originally published, at this broker or at another broker.
    pub published: Option<Published>,
}

impl BridgingHandle {
    /// The broker ID in the loop-detection stamps of this broker's messages.
    #[must_use]
    pub fn broker_id(&self) -> u64 {
        ids::broker_id(&self.broker)
    }

    /// Durably creates or updates a bridge's session before the bridge connects. Closes any existing connection.
    pub async fn prepare_bridge(&self, wanted: &BridgeSession) -> BridgeSessionState {
        if let Err(error) = self.store_bridge_session(wanted).await {
            // A fenced node loses its bridges, and their next owner prepares the session again.
            tracing::warn!(client = wanted.client_id, %error, "cannot store the bridge's session");
        }
        self.with_session(&wanted.client_id, |session| BridgeSessionState {
            head: session.first_unfinished(),
            first_unsent: stored::first_certainly_unsent(&self.broker, session),
        })
    }

    async fn store_bridge_session(&self, wanted: &BridgeSession) -> Result<(), CommitError> {
        let broker = &*self.broker;
        let client_id: ClientId = wanted.client_id.as_str().into();
        let client_lock = broker.registry.lock_client(&client_id).await;
        if let Some(client) = client_lock.current_connection() {
            client.close(crate::core::outbound::client::CloseReason::TakenOver);
            client.wait_closed().await;
        }
        if let Err(ConnectError { message: why, .. }) =
            takeover::take_over_remote_session(broker, &client_id, false, |_, _| Ok(())).await
        {
            tracing::warn!(client = %client_id, why, "cannot take over the bridge's session");
        }
        let shard = broker.store.shard_of(&client_id);
        let epoch = broker.ids.new_connection_epoch();
        let attach = AttachRequest {
            client_id: Arc::clone(&client_id),
            user: wanted.identity.owner().cloned(),
            clean_start: wanted.clean,
            session_expiry_seconds: NEVER,
            connection_epoch: epoch,
            will: None,
            limits: wanted.limits,
            // The configuration determines the session's owner, so the bridge may take over another user's session.
            may_take_foreign_session: true,
        };
        let ops = vec![(shard, takeover::build_attach_op(broker, attach))];
        let committer = Committer::without_lease(broker);
        committer.commit(ops).await?;
        let Some(id) = broker.store.lock(shard).session_id_by_client(&client_id) else { return Ok(()) };
        let subscriber = routes::add_subscriber(broker, shard, id, &client_id, wanted.identity.owner());
        subscriber
            .set_owner(&wanted.identity, broker.access.load().rights_without_address(&client_id, &wanted.identity));
        let options = BridgeOptions {
            max_age: wanted.max_age,
            queue_qos0: wanted.queue_qos0,
            is_sink: subscriber.kind.get() == ClientKind::Sink,
        };
        subscriber.set_bridge_options(options);
        let mut ops = vec![(shard, Op::SetBridgeOptions { session: id, options })];
        ops.extend(replace_subscriptions(broker, shard, id, &subscriber, &wanted.filters));
        let now = broker.clock.now();
        ops.push((shard, Op::Detach { session: id, epoch, expiry: None, discard_will: true, first_unsent: 0, now }));
        broker.routes.invalidate();
        committer.commit(ops).await
    }

    /// Registers one of this broker's bridges, which may run on another node. The bridge's session gets the queue
    /// policy of `wanted`.
    pub fn expect_session(&self, wanted: &BridgeSession, is_sink: bool) {
        let client_id: ClientId = wanted.client_id.as_str().into();
        let bridge = BridgeOptions { max_age: wanted.max_age, queue_qos0: wanted.queue_qos0, is_sink };
        self.broker.expected_bridges.register(Arc::clone(&client_id), bridge);
        let shard = self.broker.store.shard_of(&client_id);
        let session = self.broker.store.lock(shard).session_id_by_client(&client_id);
        if let Some(subscriber) = session.and_then(|session| self.broker.routes.subscriber(shard, session)) {
            self.broker.expected_bridges.apply_queue_policy(&subscriber);
            self.broker.routes.invalidate();
        }
    }

    /// Sets the client IDs of the bridges that no node has in its configuration. Their queues cause no refusals.
    pub fn set_deleted_bridges(&self, client_ids: Vec<ClientId>) {
        self.broker.expected_bridges.deleted.store(Arc::new(client_ids));
        self.broker.routes.invalidate();
    }

    /// Sets the limits of the queue of a bridge's session.
    pub fn set_queue_limits(&self, client_id: &str, limits: QueueLimits) {
        let store = &self.broker.store;
        let shard = store.shard_of(client_id);
        let session = store.lock(shard).session_id_by_client(client_id);
        if let Some(session) = session {
            store.submit(&mut vec![(shard, Op::SetLimits { sessions: vec![session], limits })], None);
            flush::flush();
        }
    }

    /// Whether there is a session of `client_id`.
    #[must_use]
    pub fn has_session(&self, client_id: &str) -> bool {
        self.with_session(client_id, |_| true)
    }

    /// Configures loop detection: the number of this broker's bridges, the window in milliseconds for detecting
    /// duplicates by content (0 disables it), and the maximum number of bridges that a message may cross.
    pub fn guard_loops(&self, bridges: usize, window: u64, hops: u8) {
        self.broker.loop_detection.configure(bridges, window, hops);
    }

    /// The queue of a bridge's session. All fields are zero if there is no such session.
    #[must_use]
    pub fn bridge_queue(&self, client_id: &str) -> BridgeQueue {
        let (id, mut queue) = self.with_session(client_id, |session| {
            let queue = BridgeQueue {
                messages: session.queued(),
                bytes: session.queued_bytes(),
                head: session.first_unfinished(),
                next: session.next_sequence(),
                overflowed: 0,
            };
            (Some(session.id()), queue)
        });
        let subscriber = id.and_then(|id| self.broker.routes.subscriber(self.broker.store.shard_of(client_id), id));
        if let Some(policy) = subscriber.as_ref().and_then(|subscriber| subscriber.bridge_queue_policy()) {
            queue.overflowed = policy.overflow_count();
        }
        queue
    }

    /// The message with this packet identifier in a bridge's queue, if it exists and can be read. This may read from
    /// disk.
    #[must_use]
    pub fn bridge_message(&self, client_id: &str, packet_id: u16) -> Option<Message> {
        self.bridge_entry(client_id, packet_id).ok()?.as_ref().map(message_as_delivered)
    }

    /// The client IDs of all stored bridge sessions, including those of bridges that are not configured.
    #[must_use]
    pub fn bridge_sessions(&self) -> Vec<ClientId> {
        self.broker.expected_bridges.client_ids_with_sessions().into_iter().filter(|id| self.has_session(id)).collect()
    }

    /// Durably removes a delivered message that [`Self::peek`] returned.
    ///
    /// # Errors
    /// When this node has lost contact with its cluster.
    pub async fn acknowledge_peeked(&self, client_id: &str, sequence: u64) -> Result<(), CommitError> {
        let remove = |(shard, session)| (shard, Op::RemoveEntries { session, sequences: vec![sequence] });
        commit(&self.broker, self.queue_id(client_id).map(remove).into_iter().collect()).await
    }

    /// Counts QoS 0 messages that a bridge has dropped because its connection ended.
    pub fn count_missed_qos0(&self, client_id: &str, messages: u64) {
        if let Some(subscriber) = subscriber_of(&self.broker, client_id) {
            subscriber.bridge_queue_policy_or_default().missed_qos0_count.fetch_add(messages, Ordering::Relaxed);
        }
    }

    /// Removes from a renamed bridge's old session the subscriptions that its new session also has, so that the old
    /// queue stops growing.
    ///
    /// # Errors
    /// When this node has lost contact with its cluster.
    pub async fn hand_over_subscriptions(&self, old: &str, new: &str) -> Result<(), CommitError> {
        let broker = &*self.broker;
        let (Some(subscriber), Some((shard, session))) = (subscriber_of(broker, old), self.queue_id(old)) else {
            return Ok(());
        };
        let mut filters: Vec<Arc<str>> =
            self.with_session(old, |session| session.subscriptions().map(|(filter, _)| Arc::clone(filter)).collect());
        filters.retain(|filter| self.has_subscription(new, filter));
        broker.cluster.subscription_barrier(&broker.store).await;
        filters.iter().for_each(|filter| routes::remove(broker, &subscriber, filter));
        commit(broker, vec![(shard, Op::Unsubscribe { session, filters })]).await?;
        broker.cluster.subscription_barrier(&broker.store).await;
        Ok(())
    }

    /// Whether the session of `client_id` is subscribed to `filter`.
    #[must_use]
    pub fn has_subscription(&self, client_id: &str, filter: &str) -> bool {
        self.with_session(client_id, |session| session.subscriptions().any(|(known, _)| **known == *filter))
    }

    /// Like [`Self::bridge_message`], but returns the whole entry.
    ///
    /// # Errors
    /// When the queue cannot be read.
    pub fn bridge_entry(&self, client_id: &str, packet_id: u16) -> Result<Option<StoredEntry>, String> {
        self.read_queue_entry(client_id, |session| {
            let (head, renamed) = (session.first_unfinished(), session.packet_ids().collect::<HashMap<u64, u16>>());
            let has_id = |sequence: &u64| {
                renamed.get(sequence).copied().unwrap_or_else(|| nightjar_flow::packet_id(*sequence)) == packet_id
            };
            let is_queued = |sequence: &u64| session.entries_from(*sequence).next() == Some(*sequence);
            // An overflow can leave a gap of any size after the head, so fall back to a search.
            let search = || session.entries_from(head).take(u16::MAX.into()).find(has_id);
            sequence_of(packet_id, head).filter(is_queued).filter(has_id).or_else(search)
        })
    }

    /// The ID of a bridge's session. A session that is deleted and created again gets a new ID.
    #[must_use]
    pub fn bridge_session_id(&self, client_id: &str) -> Option<SessionId> {
        self.with_session(client_id, |session| Some(session.id()))
    }

    pub(crate) fn read_queue_entry(
        &self,
        client_id: &str,
        sequence: impl Fn(&Session) -> Option<u64>,
    ) -> Result<Option<StoredEntry>, String> {
        let Some(sequence) = self.with_session(client_id, sequence) else { return Ok(None) };
        Ok(self.browse(client_id, Start::Sequence(sequence), 1)?.pop().filter(|entry| entry.sequence == sequence))
    }

    /// The retained payload of `topic`, and when it was retained.
    #[must_use]
    pub fn retained_payload(&self, topic: &str) -> Option<(Vec<u8>, Wall)> {
        retained::read_retained_message(&self.broker, topic).map(|(message, at)| (message.payload().to_vec(), at))
    }

    /// The retained message of `topic`.
    #[must_use]
    pub fn retained_value(&self, topic: &str) -> Option<RetainedValue> {
        let (message, at) = retained::read_retained_message(&self.broker, topic)?;
        let published =
            loops::publication_time(&self.broker, topic, loops::stamp_of(&message), at, self.broker.clock.now());
        Some(RetainedValue { message, at, published })
    }

    /// Queues the retained message of `topic` again for the bridge `client_id`, at `qos`. Queues a deletion if there is
    /// no retained message. `older` is the stamp of the remote's value.
    pub fn send_retained_again(&self, client_id: &str, topic: &str, qos: QoS, older: Option<Stamp>) {
        let store = &self.broker.store;
        let now = self.broker.clock.now();
        let message = match retained::read_retained_message(&self.broker, topic) {
            Some((message, at)) => loops::stamp_retained_for_bridge(&self.broker, &message, at),
            None => {
                let mut deletion = Message::new(topic, &[], &[]);
                (deletion.qos, deletion.retain) = (qos, true);
                match older.filter(|older| older.published(now).is_some()) {
                    Some(older) => with_stamp(&deletion, &older.of_deletion(self.broker_id())),
                    None => loops::stamp_if_needed(&self.broker, &Arc::new(deletion)),
                }
            }
        };
        let shard = store.shard_of(client_id);
        let session = store.lock(shard).session_id_by_client(client_id);
        if let Some(session) = session {
            let qos = message.qos.min(qos).max(QoS::AtLeastOnce);
            let target = Target { session, qos, retain: true, identifiers: Vec::new(), share: None };
            store.submit(&mut vec![(shard, Op::Enqueue { message, targets: vec![target], now })], None);
            flush::flush();
        }
    }

    /// Retains a bridge's bookkeeping data on one of its own topics, without waiting for durability.
    pub fn note(&self, topic: &str, payload: &[u8]) {
        let mut message = Message::new(topic, &[], payload);
        (message.qos, message.retain) = (QoS::AtLeastOnce, true);
        let op = Op::Retain { message: Arc::new(message), now: self.broker.clock.now() };
        self.broker.store.submit(&mut vec![(self.broker.store.shard_of(topic), op)], None);
        flush::flush();
    }

    /// The filters of a bridge's session whose retained messages have not been sent yet.
    #[must_use]
    pub fn bridge_replays(&self, client_id: &str) -> Vec<String> {
        self.with_session(client_id, |session| {
            let unsent = session.subscriptions().filter(|(_, state)| state.replay.is_some());
            unsent.map(|(filter, _)| filter.to_string()).collect()
        })
    }

    /// The packet identifiers of the QoS 2 messages that a bridge has published, and for which it has not sent PUBREL
    /// yet.
    #[must_use]
    pub fn bridge_inbound(&self, client_id: &str) -> Vec<u16> {
        self.with_session(client_id, |session| session.inbound().to_vec())
    }

    /// Applies `read` to the session of `client_id`. Returns the default value if there is no such session.
    pub(crate) fn with_session<T: Default>(&self, client_id: &str, read: impl FnOnce(&Session) -> T) -> T {
        let store = &self.broker.store;
        store.lock(store.shard_of(client_id)).session_by_client(client_id).map(read).unwrap_or_default()
    }
}

fn subscriber_of(broker: &Broker, client_id: &str) -> Option<Arc<Subscriber>> {
    let shard = broker.store.shard_of(client_id);
    let session = broker.store.lock(shard).session_id_by_client(client_id)?;
    broker.routes.subscriber(shard, session)
}

/// Applies a bridge's stored options, so that this node queues the same messages as the node that runs the bridge.
pub(crate) fn apply_stored_options(broker: &Broker, subscriber: &Subscriber) {
    let Some((shard, id)) = subscriber.session.filter(|_| is_bridge(&subscriber.client_id)) else { return };
    let stored = broker.store.lock(shard).session(id).and_then(Session::bridge_options);
    if broker.expected_bridges.apply_stored_options(subscriber, stored) {
        broker.routes.invalidate();
    }
}

/// The task that keeps the bridges' options and counts current.
pub(super) async fn run(broker: Arc<Broker>) {
    let mut interval = task::interval(DEADLINE_CHECK_INTERVAL);
    loop {
        interval.tick().await;
        sync_options_and_drop_counts(&broker);
    }
}

/// Applies the stored options of all bridges, and stores their counts of missed messages without a sync.
pub(crate) fn sync_options_and_drop_counts(broker: &Broker) {
    for subscriber in
        broker.expected_bridges.client_ids_with_sessions().iter().filter_map(|id| subscriber_of(broker, id))
    {
        apply_stored_options(broker, &subscriber);
        if let (Some((shard, session)), Some(policy)) = (subscriber.session, subscriber.bridge_queue_policy())
            && broker.cluster.may_acknowledge()
            && broker.store.is_writable()
        {
            if let messages @ 1.. = policy.missed_qos0_count.swap(0, Ordering::Relaxed) {
                broker.store.submit_unsynced(&mut vec![(shard, Op::CountMissed { session, messages })]);
            }
            if let messages @ 1.. = policy.missed_while_deleted_count.swap(0, Ordering::Relaxed) {
                record_missed_while_deleted(broker, &subscriber, (shard, session), messages);
            }
        }
    }
}

/// Counts the messages that a deleted bridge has missed. Some may have been retained, so this also makes the bridge
/// send its retained messages again if it is restored.
fn record_missed_while_deleted(
    broker: &Broker,
    subscriber: &Subscriber,
    (shard, session): (ShardId, SessionId),
    messages: u64,
) {
    let mut ops = vec![(shard, Op::CountOverflow { session, messages })];
    if subscriber.kind.get() != ClientKind::Sink
        && broker.expected_bridges.deleted.load().contains(&subscriber.client_id)
        && let Some(stored) = broker.store.lock(shard).session(session)
    {
        // A pending replay is renewed too, because it omits the messages that were retained after its request.
        for (filter, state) in stored.subscriptions() {
            let subscriptions = vec![Subscription { filter: Arc::clone(filter), options: state.options, replay: true }];
            ops.push((shard, Op::Subscribe { session, subscriptions, now: broker.clock.now() }));
        }
    }
    broker.store.submit_unsynced(&mut ops);
}

/// Changes the subscriptions of an offline session to `wanted`, and returns the operations. The retained messages of a
/// new filter are sent when the bridge connects.
fn replace_subscriptions(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    subscriber: &Arc<Subscriber>,
    wanted: &[(String, SubscriptionOptions)],
) -> Vec<(ShardId, Op)> {
    let mut known: HashMap<Arc<str>, SubscriptionOptions> = {
        let store = broker.store.lock(shard);
        let subscriptions = store.session(session).into_iter().flat_map(|session| session.subscriptions());
        subscriptions.map(|(filter, state)| (Arc::clone(filter), state.options)).collect()
    };
    let mut subscriptions = Vec::new();
    for (filter, options) in wanted {
        let options = SubscriptionOptions { retain_handling: RetainHandling::Never, ..*options };
        let previous = known.remove(filter.as_str());
        // Add the route even for an existing subscription, because the session may have been removed and recreated.
        let filter: Arc<str> = filter.as_str().into();
        routes::add(broker, subscriber, &filter, options);
        let has_same_options = |known: SubscriptionOptions| {
            let known = SubscriptionOptions { retain_handling: options.retain_handling, ..known };
            known == options
        };
        if !previous.is_some_and(has_same_options) {
            subscriptions.push(Subscription { filter, options, replay: previous.is_none() });
        }
    }
    let mut ops = Vec::new();
    if !subscriptions.is_empty() {
        ops.push((shard, Op::Subscribe { session, subscriptions, now: broker.clock.now() }));
    }
    if subscriber.kind.get() == ClientKind::Sink {
        // A sink stores only new messages, so mark its replays of retained messages as finished at once.
        let finish =
            |filter: &str| Op::QueueRetained { session, filter: filter.into(), entries: Vec::new(), after: None };
        ops.extend(wanted.iter().map(|(filter, _)| (shard, finish(filter))));
    }
    let removed: Vec<Arc<str>> = known.into_keys().collect();
    removed.iter().for_each(|filter| routes::remove(broker, subscriber, filter));
    if !removed.is_empty() {
        ops.push((shard, Op::Unsubscribe { session, filters: removed }));
    }
    ops
}

/// The message of an entry, with the QoS and retain flag of its delivery.
pub(crate) fn message_as_delivered(entry: &StoredEntry) -> Message {
    let mut message = Message::clone(&entry.message);
    (message.qos, message.retain) = (entry.qos, entry.retain);
    message
}
