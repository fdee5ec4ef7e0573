//! Returns dead letters to the queue of one destination. They are never routed to other subscribers again.

use super::BACKGROUND_CHECK_INTERVAL;
use super::scan::{Cursor, Selection};
use crate::core::commit::commit;
use crate::core::consumer::{MAX_PAGE_ENTRIES, read_queue_page};
use crate::core::groups;
use crate::core::outbound::bridge_queue::{with_queue_age, without_queue_age};
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::request_error::RequestError;
use crate::history::HistoryHandle;
use crate::history::edits::readers;
use crate::{Broker, Handle};
use nightjar_base::{Owner, QueueId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS, topic};
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use nightjar_shard::{Op, QueueKey, QueueLimits, Reason, Session, StoredEntry, SubscriptionState, bytes_in_queue};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many milliseconds other nodes may need until they route messages to a new subscription.
const ROUTING_DELAY_MS: u64 = 2_000;
const CAUSE_ALREADY_RECEIVED: &str = "already_received";
pub(super) const CAUSE_QUEUE_FULL: &str = "queue_full";
pub(super) const CAUSE_EXPIRED: &str = "expired";
const CAUSE_NO_DESTINATION: &str = "no_destination";

/// A request to replay dead letters.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The dead letters to replay.
    pub selection: Selection,
    /// The client or shared subscription that gets the messages. `None` selects their original destination.
    pub to: Option<String>,
    /// Whether to replay expired messages too. All replayed messages then lose their expiry time.
    pub include_expired: bool,
}

/// The progress of a replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayOutcome {
    /// The number of dead letters that were returned to a queue.
    pub replayed: u64,
    /// The number of messages that remain dead letters, by cause.
    pub kept: BTreeMap<&'static str, u64>,
    /// The destinations whose queues were full. They get no further messages from this replay, which preserves the
    /// order.
    full_destinations: BTreeSet<String>,
}

/// The queue from which a page of messages is moved.
struct SourceQueue {
    queue: QueueId,
    has_dead_letters: bool,
    include_expired: bool,
    /// The user that must own the destination's session, if any.
    required_destination_owner: Option<Arc<str>>,
}

/// The destination queue for a page of dead letters or of stream messages.
pub(crate) struct DestinationQueue {
    shard: ShardId,
    queue_key: QueueKey,
    /// The destination session's subscriber, or the members of the destination shared subscription.
    receivers: Vec<Arc<Subscriber>>,
    subscriptions: Vec<Subscription>,
    limits: QueueLimits,
    /// The number of messages in the destination queue, and their total size in bytes.
    queued_messages_and_bytes: (u64, u64),
}

/// A subscription of a destination session.
struct Subscription {
    filter: Arc<str>,
    state: SubscriptionState,
    /// The stream's name and the topic filter, if the subscription reads a stream.
    stream: Option<(String, String)>,
}

impl Subscription {
    fn new((filter, state): (&Arc<str>, &SubscriptionState)) -> Self {
        let stream = state.stream_position().and_then(|_| readers::parse_subscription(filter));
        Self { filter: Arc::clone(filter), state: state.clone(), stream }
    }

    fn matches(&self, entry: &StoredEntry) -> bool {
        match &self.stream {
            Some((_, filter)) => topic::matches(filter, entry.message.topic()),
            None => filter_matches(&self.filter, entry),
        }
    }

    fn is_authorized(&self, receiver: &Subscriber, topic: &str) -> bool {
        match &self.stream {
            Some(stream) => may_read_from_stream(receiver, stream, topic),
            None => !receiver.is_subscription_suspended(&self.filter),
        }
    }
}

fn filter_matches(filter: &str, entry: &StoredEntry) -> bool {
    topic::parse_filter(filter).is_ok_and(|parsed| topic::matches(parsed.filter, entry.message.topic()))
}

/// Whether a stream reader would send this topic to its client. The send path checks only the topic's own permission.
fn may_read_from_stream(receiver: &Subscriber, (stream, filter): &(String, String), topic: &str) -> bool {
    let rights = receiver.rights();
    rights.is_open() || (rights.may_read_stream(stream) && readers::may_read(&rights, filter, topic))
}

/// Whether a delivery would drop this message now, because it has expired.
pub(crate) fn has_expired(broker: &Broker, message: &Message) -> bool {
    message.is_expired(broker.trusted_time.now_for_expiry(message.expires, broker.clock.now()))
}

pub(crate) fn without_expiry(mut message: Arc<Message>) -> Arc<Message> {
    if message.expires.is_some() {
        Arc::make_mut(&mut message).expires = None;
    }
    message
}

/// Prepares a dead letter for the queue of `owner`, so that the message cannot be lost by expiring there.
fn protect_from_expiry(message: Arc<Message>, owner: Owner<'_>, include_expired: bool) -> Arc<Message> {
    match (message.expires, owner) {
        // An age limit just before the expiry time makes the message a dead letter again. Only bridges have one.
        (Some(expires), Owner::Bridge(_)) if !include_expired => {
            with_queue_age(&message, Wall(expires.0.saturating_sub(1)))
        }
        _ => without_expiry(message),
    }
}

fn size_of_entry(entry: &StoredEntry) -> u64 {
    bytes_in_queue(entry.message.topic_bytes().len(), 0, entry.message.properties_and_payload().len(), 0)
}

impl DestinationQueue {
    /// Looks up the queue of `owner`. If that is a client, its session must belong to `user`, if any.
    pub(crate) fn find(broker: &Broker, owner: Owner<'_>, user: Option<&str>) -> Result<Self, &'static str> {
        if let Owner::BridgeIncoming(_) = owner {
            return Err("incoming");
        }
        let name = &owner.to_string();
        let shard = broker.store.shard_of(name);
        if let Owner::Group(name) = owner {
            let members = broker.routes.members_of(name).ok_or(CAUSE_NO_DESTINATION)?;
            let used = broker.store.lock(shard).group(name).map_or((0, 0), Session::waiting);
            let receivers = members.members.iter().map(|member| Arc::clone(&member.handle)).collect();
            let limits = groups::stored_queue_limits(broker, Some(&members));
            return Ok(Self {
                shard,
                queue_key: QueueKey::Group(name.into()),
                receivers,
                subscriptions: Vec::new(),
                limits,
                queued_messages_and_bytes: used,
            });
        }
        let state = broker.store.lock(shard);
        let session =
            state.session_by_client(name).filter(|session| session.expiry() > 0).ok_or(CAUSE_NO_DESTINATION)?;
        if !is_bridge(name) && user.is_some_and(|user| user != session.user().map_or("", |user| user)) {
            return Err("other_user");
        }
        let subscriptions = session.subscriptions().map(Subscription::new).collect();
        let id = session.id();
        let limits = *session.limits();
        let used = (session.queued(), session.queued_bytes());
        drop(state);
        let receivers = broker.routes.subscriber(shard, id).into_iter().collect();
        Ok(Self {
            shard,
            queue_key: QueueKey::Session(id),
            receivers,
            subscriptions,
            limits,
            queued_messages_and_bytes: used,
        })
    }

    /// Checks that the destination may receive a queue entry, and applies the subscription's options to the entry. If
    /// the destination is a session, returns the creation time of its earliest matching subscription.
    pub(crate) fn authorize_entry(&self, stored: &mut StoredEntry) -> Result<Option<Wall>, &'static str> {
        let mut matching: Vec<_> =
            self.subscriptions.iter().filter(|subscription| subscription.matches(stored)).collect();
        let is_for_group = matches!(&self.queue_key, QueueKey::Group(share) if filter_matches(share, stored));
        if matching.is_empty() && !is_for_group {
            return Err("not_subscribed");
        }
        let receiver = self
            .receivers
            .iter()
            .find(|receiver| receiver.should_route_topic(stored.message.topic()))
            .ok_or("denied")?;
        let entry = &mut stored.entry;
        if is_for_group {
            entry.qos = entry.qos.max(QoS::AtLeastOnce);
            entry.identifiers = None;
            return Ok(None);
        }
        matching.retain(|subscription| subscription.is_authorized(receiver, entry.message.topic()));
        let states = || matching.iter().map(|subscription| &subscription.state);
        let granted = states().map(|state| state.options.qos).max().ok_or("denied")?;
        entry.qos = receiver.delivery_qos(entry.qos.min(granted), true);
        let identifiers: Arc<[u32]> = states().filter_map(|state| state.options.identifier).collect();
        entry.identifiers = (!identifiers.is_empty()).then_some(identifiers);
        // A client that reads only through `$history/` has no callback for the original topic.
        let prefix = |subscription: &&Subscription| {
            subscription.stream.as_ref().and(readers::delivered_prefix(&subscription.filter))
        };
        entry.share = matching.iter().map(prefix).min().flatten();
        Ok(states().map(|state| state.replay_requested_at).min())
    }

    pub(crate) fn queue_key(&self) -> &QueueKey {
        &self.queue_key
    }

    /// The kind of the destination's client. For a shared subscription, it is that of a member that is a bridge, if
    /// any.
    pub(crate) fn kind(&self) -> ClientKind {
        let kind = |receiver: &Arc<Subscriber>| match receiver.kind.get() {
            // This node may not know the bridge's configuration.
            ClientKind::Ordinary if is_bridge(&receiver.client_id) => ClientKind::Bridge,
            kind => kind,
        };
        self.receivers.iter().map(kind).find(|kind| kind.is_bridge()).unwrap_or(ClientKind::Ordinary)
    }

    pub(crate) fn has_subscriptions(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// Whether the queue is below a quarter of its limits, and below the given message count and size.
    pub(crate) fn is_below_fill_limit(&self, (messages, bytes): (u64, u64)) -> bool {
        self.queued_messages_and_bytes.0 < self.limits.messages.div_ceil(4).min(messages)
            && self.queued_messages_and_bytes.1 < self.limits.bytes.div_ceil(4).min(bytes)
    }

    /// Whether the entry fits into the empty queue.
    pub(crate) fn fits_in_empty_queue(&self, entry: &StoredEntry) -> bool {
        self.limits.reached(0, 0, size_of_entry(entry)).is_none()
    }

    pub(crate) fn try_reserve_space(&mut self, entry: &StoredEntry) -> bool {
        let bytes = size_of_entry(entry);
        let has_room =
            self.limits.reached(self.queued_messages_and_bytes.0, self.queued_messages_and_bytes.1, bytes).is_none();
        self.queued_messages_and_bytes =
            (self.queued_messages_and_bytes.0 + 1, self.queued_messages_and_bytes.1 + bytes);
        has_room
    }

    /// Moves the entries into this queue. Returns false if the session has ended meanwhile.
    async fn move_entries(
        self,
        broker: &Broker,
        from: &SourceQueue,
        entries: Vec<StoredEntry>,
    ) -> Result<bool, RequestError> {
        let (shard, queue) = from.queue;
        let sequences = entries.iter().map(|entry| entry.sequence).collect();
        let source = (self.shard == shard && from.has_dead_letters).then_some(queue);
        commit(broker, vec![(self.shard, Op::Requeue { source, target: self.queue_key.clone(), entries })]).await?;
        if matches!(self.queue_key, QueueKey::Session(id) if broker.store.lock(self.shard).session(id).is_none()) {
            return Ok(false);
        }
        if source.is_none() {
            let remove = match from.has_dead_letters {
                true => Op::RemoveDeadLetters { queue, sequences, reason: None },
                false => Op::RemoveEntries { session: queue, sequences },
            };
            commit(broker, vec![(shard, remove)]).await?;
        }
        Ok(true)
    }
}

impl HistoryHandle {
    /// Durably replays the next page of dead letters. Returns false when no dead letters are left.
    ///
    /// # Errors
    /// When the messages cannot be read, or this node has lost contact with its cluster.
    pub async fn replay_dead_letters(
        &self,
        replay: &Replay,
        cursor: &mut Cursor,
        outcome: &mut ReplayOutcome,
    ) -> Result<bool, RequestError> {
        let Some((source, mut page)) = self.read_dead_letters(&replay.selection, cursor, MAX_PAGE_ENTRIES).await?
        else {
            return Ok(false);
        };
        if source.info.reason == Reason::Duplicate && replay.selection.id.is_none() && replay.selection.reason.is_none()
        {
            cursor.finish_queue();
            return Ok(true);
        }
        // The removed user's name may belong to someone else now, so these messages are replayed only when explicitly
        // selected.
        let is_selected = replay.selection.id.is_some() || replay.selection.reason.is_some() || replay.to.is_some();
        if source.info.reason == Reason::UserRemoved && !is_selected {
            *outcome.kept.entry("user_removed").or_default() += page.len() as u64;
            return Ok(true);
        }
        if replay.to.is_none() && source.info.reason == Reason::PublishDenied {
            super::republish::republish_denied_messages(&self.broker, &source, replay, page, outcome).await?;
            return Ok(true);
        }
        if replay.to.is_none() {
            super::reschedule::reschedule_delayed_messages(&self.broker, &source, replay, &mut page, outcome).await?;
        }
        let owner = match replay.to.as_deref().map(Owner::of_name) {
            Some(Owner::Group(name)) if self.broker.routes.members_of(name).is_none() => Owner::Client(name),
            named => named.unwrap_or_else(|| source.owner()),
        };
        let from = SourceQueue {
            queue: (source.id.shard, source.id.queue),
            has_dead_letters: true,
            include_expired: replay.include_expired,
            required_destination_owner: source.user.clone().filter(|_| replay.to.is_none()),
        };
        self.move_page_to_destination(&from, page, owner, outcome).await.map(|()| true)
    }

    /// Durably moves the next page of messages from a queue without a consumer to another destination. Returns false
    /// when no messages are left.
    ///
    /// # Errors
    /// When the messages cannot be read, or this node has lost contact with its cluster.
    pub async fn move_backlog(
        &self,
        from: &str,
        to: &str,
        sequence: &mut u64,
        outcome: &mut ReplayOutcome,
    ) -> Result<bool, RequestError> {
        let Some(queue) = self.queue_id(from) else { return Ok(false) };
        let (page, next) = read_queue_page(&self.broker, queue, *sequence, MAX_PAGE_ENTRIES).await?;
        let has_more = !page.is_empty();
        *sequence = next;
        let source =
            SourceQueue { queue, has_dead_letters: false, include_expired: false, required_destination_owner: None };
        self.move_page_to_destination(&source, page, Owner::of_client_id(to), outcome).await.map(|()| has_more)
    }

    /// Whether an entry matches the topic's current retained value. An empty entry matches a topic without one.
    fn is_current_value(&self, entry: &StoredEntry) -> bool {
        self.bridging().retained_payload(entry.message.topic()).unwrap_or_default().0 == entry.message.payload()
    }

    async fn move_page_to_destination(
        &self,
        source: &SourceQueue,
        page: Vec<StoredEntry>,
        owner: Owner<'_>,
        outcome: &mut ReplayOutcome,
    ) -> Result<(), RequestError> {
        let delay = if self.broker.cluster.is_standalone() { 0 } else { ROUTING_DELAY_MS };
        let mut target = DestinationQueue::find(&self.broker, owner, source.required_destination_owner.as_deref());
        let stored_id = owner.client_id();
        let mut admit = |stored: StoredEntry| {
            let target = target.as_mut().map_err(|cause| *cause)?;
            let mut stored = stored.leaving(source.queue.1, "");
            let times = target.authorize_entry(&mut stored)?.zip(stored.arrived);
            // A message that arrived after the renamed bridge had subscribed is in both its old and its new queue.
            if !source.has_dead_letters
                && times.is_some_and(|(subscribed, arrived)| arrived.wall().0 > subscribed.0 + delay)
            {
                return Err(CAUSE_ALREADY_RECEIVED);
            }
            stored.entry.message = without_queue_age(&stored.message).unwrap_or(stored.entry.message);
            if source.has_dead_letters {
                if !source.include_expired && has_expired(&self.broker, &stored.message) {
                    return Err(CAUSE_EXPIRED);
                }
                stored.entry.message = protect_from_expiry(stored.entry.message, owner, source.include_expired);
            }
            if outcome.full_destinations.contains(&stored_id) || !target.try_reserve_space(&stored) {
                outcome.full_destinations.insert(stored_id.clone());
                return Err(CAUSE_QUEUE_FULL);
            }
            // Keep the retain flag only on the topic's current value. An old value would replace the current one at a
            // bridge's remote broker.
            stored.entry.retain = stored.retain && self.is_current_value(&stored);
            Ok(stored)
        };
        let mut entries = Vec::new();
        let mut duplicates = Vec::new();
        for stored in page {
            match admit(stored.clone()) {
                Ok(entry) => entries.push(entry),
                Err(cause) => {
                    *outcome.kept.entry(cause).or_default() += 1;
                    duplicates.extend((cause == CAUSE_ALREADY_RECEIVED).then_some(stored));
                }
            }
        }
        if !duplicates.is_empty() {
            // Keep the presumed duplicates as dead letters. They were identified only by their arrival times, and a
            // clock may have been wrong.
            let mut ops = Vec::new();
            super::set_aside::remove(&self.broker, source.queue, duplicates, Reason::Duplicate, "", &mut ops);
            commit(&self.broker, ops).await?;
        }
        let count = entries.len() as u64;
        if let Ok(target) = target
            && count > 0
        {
            match target.move_entries(&self.broker, source, entries).await? {
                true => outcome.replayed += count,
                false => *outcome.kept.entry(CAUSE_NO_DESTINATION).or_default() += count,
            }
        }
        Ok(())
    }
}

/// The task that replays a bridge's dead letters that matched no rule, whenever the bridge's subscriptions have
/// changed. Only the shard's leader does this.
pub(super) async fn replay_unmatched_on_rule_change(broker: Arc<Broker>) {
    let handle = Handle::new(Arc::clone(&broker));
    let mut tried = BTreeMap::new();
    loop {
        task::sleep(BACKGROUND_CHECK_INTERVAL).await;
        for client_id in broker.expected_bridges.client_ids_with_sessions() {
            let Some(rules) = rules_with_unmatched(&broker, &client_id) else {
                tried.remove(&client_id);
                continue;
            };
            if tried.get(&client_id) != Some(&rules) && replay_unmatched_dead_letters(&handle, &client_id).await {
                tried.insert(client_id, rules);
            }
        }
    }
}

/// Returns a bridge's filters with their creation times, if this node should replay the bridge's dead letters that
/// matched no rule.
fn rules_with_unmatched(broker: &Broker, client_id: &Arc<str>) -> Option<Vec<(Arc<str>, Wall)>> {
    // A deleted bridge has no rules, but the times of its subscriptions change whenever it misses messages.
    if broker.expected_bridges.deleted.load().contains(client_id) {
        return None;
    }
    let shard = Some(broker.store.shard_of(client_id)).filter(|shard| broker.cluster.leads_shard(*shard))?;
    let state = broker.store.lock(shard);
    state.dead_letters_for(client_id, Reason::Unmatched).next()?;
    let subscriptions = state.session_by_client(client_id)?.subscriptions();
    Some(subscriptions.map(|(filter, state)| (Arc::clone(filter), state.replay_requested_at)).collect())
}

/// Replays a bridge's dead letters that matched no rule. Returns false if the replay must be repeated.
async fn replay_unmatched_dead_letters(handle: &Handle, client_id: &str) -> bool {
    let selection =
        Selection { destination: Some(client_id.to_owned()), reason: Some(Reason::Unmatched), ..Selection::default() };
    let replay = Replay { selection, ..Replay::default() };
    let mut cursor = Cursor::default();
    let mut outcome = ReplayOutcome::default();
    let mut has_more = Ok(true);
    while has_more == Ok(true) && outcome.full_destinations.is_empty() {
        has_more = handle.history().replay_dead_letters(&replay, &mut cursor, &mut outcome).await;
    }
    if outcome.replayed > 0 {
        tracing::info!(
            client = client_id,
            messages = outcome.replayed,
            "dead letters match a rule again and were queued"
        );
    }
    has_more == Ok(false)
}
