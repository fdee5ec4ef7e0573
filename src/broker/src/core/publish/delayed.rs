//! Delayed publishing: `$delayed/SECONDS/TOPIC`.
//!
//! The shard of the target topic stores the message, and its leader publishes it when it is due. On a standalone node, the
//! deliveries and the removal are one submission. In a cluster the removal follows the deliveries, which have a publication
//! ID. If a new leader repeats the deliveries, the shards ignore the duplicates.

use crate::Broker;
use crate::access::rights;
use crate::core::commit::Committer;
use crate::core::delays::DelayError;
use crate::core::drop_reason::DropReason;
use crate::core::limits::overload::{self, AllocationKind};
use crate::core::limits::reached::LimitReached;
use crate::core::message::MessageView;
use crate::core::outbound::bridge_queue::effective_total_limits;
use crate::core::outbound::flush;
use crate::core::outbound::send_state::AckReason;
use crate::core::publish::internal::{self, InternalPublishOptions};
use crate::core::publish::{Origin, admission};
use crate::core::routes::route::Route;
use crate::core::stats;
use crate::observe::sys_topics::is_reserved_topic;
use crate::observe::topics::API_CLIENT_ID;
use nightjar_base::{ShardId, Wall, fnv1a};
use nightjar_config::AuthMethod;
use nightjar_dynsec::LoginMethod;
use nightjar_mqtt::{QoS, ReasonCode};
use nightjar_platform::task;
use nightjar_policy::Name;
use nightjar_proposals::Publication;
use nightjar_shard::{DelayedId, DelayedMessage, Op, Publisher, Reason, Stored};
use nightjar_store::Durability;
use nightjar_telemetry::LogThrottle;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of due messages that are published with one disk sync.
const MAX_MESSAGES_PER_BATCH: usize = 256;
/// The approximate memory that a pending message uses.
const PENDING_MESSAGE_MEMORY_BYTES: usize = 64;

static READ_ERROR_LOG: LogThrottle = LogThrottle::new(Duration::from_secs(60));

#[derive(Default)]
pub(crate) struct DelayedMessages {
    unapplied_messages: Mutex<UnappliedDelayedMessages>,
    /// The shards whose due messages are currently being published by a task.
    publishing: Mutex<BTreeSet<ShardId>>,
}

/// The delayed messages that are accepted, but not yet counted by any shard. An entry becomes stale when the operation
/// that stores its message is applied or dropped.
#[derive(Default)]
struct UnappliedDelayedMessages {
    /// The messages and their sizes.
    messages: VecDeque<(Weak<DelayedMessage>, u64)>,
    total_bytes: u64,
}

/// The client on whose behalf the broker publishes a message.
#[derive(Clone, Copy)]
pub(crate) struct OriginalPublisher<'a> {
    pub(crate) client_id: &'a Arc<str>,
    /// The client's login, if known.
    pub(crate) publisher: Option<&'a Publisher>,
}

/// The store's totals without the delayed messages.
pub(crate) fn store_totals_without_delayed(broker: &Broker) -> Stored {
    let mut stored = broker.store.stored();
    for shard in (0..broker.store.shard_count()).map(|shard| broker.store.lock(ShardId(shard))) {
        stored.queued = stored.queued.saturating_sub(shard.delayed_count() as u64);
        stored.queued_bytes = stored.queued_bytes.saturating_sub(shard.delayed_bytes());
    }
    stored
}

/// The number of pending delayed messages in all shards.
pub(crate) fn pending_message_count(broker: &Broker) -> u64 {
    (0..broker.store.shard_count()).map(|shard| broker.store.lock(ShardId(shard)).delayed_count() as u64).sum()
}

/// Whether a delayed message must not have this target topic, because only the broker may publish there, or because a
/// message there would be a control request.
pub(crate) fn is_reserved_target_topic(broker: &Broker, target: &str) -> bool {
    is_reserved_topic(target)
        || broker.client_events.reserves_topic(target)
        || broker.dynsec.is_reserved_control_topic(target)
}

/// Appends the operation that stores a message until `due`, unless the message is refused. `route` is the route of the
/// target topic.
pub(crate) fn accept_delayed_message(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    due: Wall,
    author: Option<OriginalPublisher<'_>>,
    ops: &mut Vec<(ShardId, Op)>,
) -> AckReason {
    if source.expires().is_some_and(|expires| expires <= due) {
        return DelayError::ExpiresFirst.into();
    }
    // A delayed message is never refused once it is due. A full queue must therefore refuse the publisher now, or the
    // queue could grow without bound.
    if route.may_refuse_messages {
        match admission::admit(broker, source, route) {
            Ok(admitted) => admission::release_reservations(broker, admitted),
            Err(limit) => return limit.into(),
        }
    }
    let delayed = Arc::new(DelayedMessage::new(
        Arc::clone(source.message()),
        due,
        author.map(|author| Arc::clone(author.client_id)),
    ));
    if !admission::is_accepted_retransmission(broker, source)
        && let Err(limit) = reserve_delayed_message_space(broker, &delayed)
    {
        limit.count_refused_message();
        return limit.into();
    }
    let publication = source.publication.map(|Publication { id, digest, .. }| (id, digest));
    let shard = broker.store.shard_of(&route.topic);
    match author.and_then(|author| author.publisher) {
        Some(publisher) => {
            ops.push((shard, Op::DelayFor { delayed, publisher: Box::new(publisher.clone()), publication }));
        }
        None => ops.push((shard, Op::Delay { delayed, publication })),
    }
    ReasonCode::Success.into()
}

fn reserve_delayed_message_space(broker: &Broker, delayed: &Arc<DelayedMessage>) -> Result<(), LimitReached> {
    if broker.resource_pressure.is_disk_low() {
        return Err(LimitReached::Disk);
    }
    let in_memory = if broker.store.durability() == Durability::Memory { delayed.message.size() } else { 0 };
    if !overload::has_memory_for(broker, AllocationKind::RetainedTopic, PENDING_MESSAGE_MEMORY_BYTES + in_memory) {
        return Err(LimitReached::Memory);
    }
    let mut in_transit = broker.delayed_messages.unapplied_messages.lock();
    while let Some((_, bytes)) = in_transit.messages.pop_front_if(|(message, _)| message.strong_count() == 0) {
        in_transit.total_bytes -= bytes;
    }
    let limits = broker.limits.load();
    let count = in_transit.messages.len() as u64;
    let bytes = delayed.message.size() as u64;
    if count + pending_message_count(broker) >= limits.max_delayed_messages {
        return Err(LimitReached::DelayedMessages);
    }
    let (stored, totals) = (broker.store.stored(), effective_total_limits(broker));
    if stored.queued + count >= totals.queued {
        return Err(LimitReached::QueuedMessagesTotal);
    }
    if stored.queued_bytes + in_transit.total_bytes + bytes > totals.queued_bytes {
        return Err(LimitReached::QueuedBytesTotal);
    }
    in_transit.messages.push_back((Arc::downgrade(delayed), bytes));
    in_transit.total_bytes += bytes;
    Ok(())
}

/// Starts a task for the due messages of a shard that this node leads, unless one is running.
pub(crate) fn start_publishing_due_messages(broker: &Arc<Broker>, shard: ShardId) {
    let first = broker.store.lock(shard).delayed_ids(None).next();
    let is_due = first.is_some_and(|id| id.due <= broker.clock.now());
    if is_due && broker.cluster.leads_shard(shard) && broker.delayed_messages.publishing.lock().insert(shard) {
        let broker = Arc::clone(broker);
        task::spawn(async move {
            while publish_due_batch(&broker, shard).await {}
            broker.delayed_messages.publishing.lock().remove(&shard);
        });
    }
}

/// Publishes the oldest due messages and removes them. Returns whether more may be due.
async fn publish_due_batch(broker: &Broker, shard: ShardId) -> bool {
    let cluster = &broker.cluster;
    let Ok(committer) = Committer::with_lease(broker).await else { return false };
    // After the read barrier, this node knows which messages an earlier leader has removed. Nothing is published during
    // a shutdown, because subscribers are being disconnected.
    if !cluster.leads_shard(shard)
        || cluster.is_forwarding_congested()
        || broker.drain.is_stopping()
        || !cluster.read_barrier(shard).await
    {
        return false;
    }
    let mut due = read_due_messages(broker, shard).await;
    {
        // Messages may have been cancelled during the disk read.
        let state = broker.store.lock(shard);
        due.retain(|(id, _)| state.has_delayed(*id));
    }
    postpone_while_over_limit(broker, &mut due);
    if due.is_empty() {
        return false;
    }
    let mut ops = Vec::new();
    let now = broker.clock.now();
    due.iter().for_each(|(id, delayed)| publish_due_message(broker, shard, *id, delayed, &mut ops, now));
    flush::flush();
    if !cluster.is_standalone() {
        let position = broker.store.submit(&mut ops, None);
        if let Some(forwarded) = cluster.wait_for_forwarded() {
            forwarded.await;
        }
        if committer.confirm(position).await.is_err() {
            return false;
        }
    }
    ops.push((shard, Op::RemoveDelayed { ids: due.into_iter().map(|(id, _)| id).collect() }));
    committer.commit(ops).await.is_ok()
}

/// Leaves due messages pending while the queues exceed a total limit. Publishing the messages could exceed that limit
/// further, because a pending message counts only once, but may be queued for many recipients.
fn postpone_while_over_limit(broker: &Broker, due: &mut Vec<(DelayedId, DelayedMessage)>) {
    let limit = effective_total_limits(broker);
    if (limit.queued, limit.queued_bytes) == (u64::MAX, u64::MAX) {
        return;
    }
    let mut stored = store_totals_without_delayed(broker);
    due.retain(|(_, DelayedMessage { message, .. })| {
        let route = crate::core::publish::find_route(broker, message.topic(), 0);
        if message.qos == QoS::AtMostOnce || !route.has_stored_queues() {
            return true;
        }
        let has_room = stored.queued <= limit.queued && stored.queued_bytes <= limit.queued_bytes;
        // All shards may be publishing due messages at the same time, so each batch takes only its share of the
        // remaining queue space.
        let copies = route.receiver_count() as u64 * u64::from(broker.store.shard_count());
        stored.queued += copies;
        stored.queued_bytes += copies * message.size() as u64;
        has_room
    });
}

/// The operation that makes a dead letter of a pending message.
pub(crate) fn dead_letter_op(id: DelayedId, delayed: &DelayedMessage, reason: Reason, now: Wall) -> Op {
    Op::SetDelayedAside { id, user: delayed.user().cloned(), reason, delayed: Arc::new(delayed.clone()), now }
}

/// Returns the reason why a due message must not be published, if any. A message without a stored login is not
/// authorized again.
fn reason_to_withhold(broker: &Broker, delayed: &DelayedMessage) -> Option<Reason> {
    let publisher = delayed.publisher.as_deref()?;
    let access = broker.access.load();
    // Check here too whether the user was removed. The module `former_users` misses messages that were not applied yet,
    // and users that were removed while the broker was stopped.
    let is_removed = |user: &Arc<str>| match LoginMethod::from_name(&publisher.method) {
        // In a cluster, this node may have an older password file than the node that accepted the message.
        Some(LoginMethod::Password) => broker.cluster.is_standalone() && access.lacks_password_user(user),
        _ => {
            &*publisher.method == AuthMethod::Dynsec.name()
                && access.auth.directory().is_some()
                && !access.is_dynsec_user(user)
        }
    };
    if delayed.user().is_some_and(is_removed) {
        return Some(Reason::UserRemoved);
    }
    let name = Name::routed(delayed.message.topic());
    let client_id = delayed.client_id.as_deref().unwrap_or_default();
    let is_allowed = !is_reserved_target_topic(broker, name.topic())
        && rights::may_still_publish(broker, client_id, publisher, &delayed.message, &name);
    (!is_allowed).then_some(Reason::Denied)
}

async fn read_due_messages(broker: &Broker, shard: ShardId) -> Vec<(DelayedId, DelayedMessage)> {
    let now = broker.clock.now();
    let read = broker.store.read_in_task(shard, move |state, tables| {
        state.read_delayed(tables, state.delayed_ids(None).take_while(|id| id.due <= now).take(MAX_MESSAGES_PER_BATCH))
    });
    read.await.unwrap_or_else(|error| {
        if READ_ERROR_LOG.admit(broker.clock.tick()).is_some() {
            tracing::error!(%error, %shard, "cannot read delayed messages; they stay pending");
        }
        Vec::new()
    })
}

fn publish_due_message(
    broker: &Broker,
    shard: ShardId,
    id: DelayedId,
    delayed: &DelayedMessage,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) {
    if let Some(reason) = reason_to_withhold(broker, delayed) {
        return ops.push((shard, dead_letter_op(id, delayed, reason, now)));
    }
    let DelayedMessage { message, client_id, .. } = delayed;
    // The topic may have become reserved since the message was accepted.
    if is_reserved_target_topic(broker, message.topic()) {
        return stats::count_dropped(DropReason::Denied);
    }
    if message.is_expired(broker.trusted_time.now_for_expiry(message.expires, now)) {
        if message.expires.is_some_and(|at| broker.trusted_time.bounds().was_skipped(at)) {
            ops.push((shard, dead_letter_op(id, delayed, Reason::QueueAge, now)));
        }
        return stats::count_dropped(DropReason::Expired);
    }
    let is_repeatable = !broker.cluster.is_standalone();
    let options = InternalPublishOptions {
        publication: is_repeatable.then(|| Publication::new((shard, id.publisher()), id.number, message, true)),
        client_id_hash: client_id.as_ref().map(|client_id| fnv1a(client_id.as_bytes())),
        origin: Origin::Acknowledged,
    };
    broker.topic_activity.record_internal_message(message, client_id.as_deref().unwrap_or(API_CLIENT_ID), now);
    internal::publish(broker, message, options, ops, now);
}
