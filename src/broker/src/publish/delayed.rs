//! Delayed publishing: `$delayed/SECONDS/TOPIC`.
//!
//! The shard of the target topic stores the message, and its leader publishes it when it is due. On a standalone node, the
//! deliveries and the removal are one submission. In a cluster the removal follows the deliveries, which have a publication
//! ID. If a new leader repeats them, the shards that have them ignore them.

use crate::drop_reason::DropReason;
use crate::limits::overload::{self, Lasting};
use crate::limits::reached::LimitReached;
use crate::message::MessageView;
use crate::outbound::flush;
use crate::outbound::send_state::AckReason;
use crate::publish::admission;
use crate::publish::internal::{self, InternalPublish};
use crate::routes::route::Route;
use crate::sys_topics::is_reserved_topic;
use crate::topic_names::DelayError;
use crate::topics::BY_API;
use crate::{Broker, stats};
use nightjar_base::{ShardId, Wall, fnv1a};
use nightjar_mqtt::ReasonCode;
use nightjar_platform::task;
use nightjar_proposals::Publication;
use nightjar_shard::internal::Op;
use nightjar_shard::{DelayedId, DelayedMessage};
use nightjar_store::Durability;
use nightjar_telemetry::LogThrottle;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The number of due messages that share a sync.
const BATCH: usize = 256;
/// The approximate memory that a pending message keeps.
const INDEX_BYTES: usize = 64;

static UNREADABLE: LogThrottle = LogThrottle::new(Duration::from_secs(60));

#[derive(Default)]
pub(crate) struct DelayedMessages {
    /// Accepted messages that no shard counts yet. An entry dies when its operation is applied or dropped.
    in_transit: Mutex<VecDeque<Weak<DelayedMessage>>>,
    /// The shards whose due messages a task is publishing.
    publishing: Mutex<BTreeSet<ShardId>>,
}

/// The number of pending messages in all shards.
pub(crate) fn pending(broker: &Broker) -> u64 {
    (0..broker.store.shard_count()).map(|shard| broker.store.lock(ShardId(shard)).delayed_count() as u64).sum()
}

/// Whether only the broker may publish to this target topic, or would interpret a message there.
pub(crate) fn is_reserved(broker: &Broker, target: &str) -> bool {
    is_reserved_topic(target) || broker.events.reserves(target) || broker.dynsec.is_reserved(target)
}

/// Appends the operation that stores a message until `due`, unless it is refused. `route` is that of its target topic.
pub(crate) fn accept(
    broker: &Broker,
    source: &MessageView<'_>,
    route: &Route,
    due: Wall,
    client_id: Option<&Arc<str>>,
    ops: &mut Vec<(ShardId, Op)>,
) -> AckReason {
    if !broker.cluster.knows_delays_and_keys() {
        return DelayError::OlderNodes.into();
    }
    if source.expires().is_some_and(|expires| expires <= due) {
        return DelayError::ExpiresFirst.into();
    }
    // A due message is never refused. A full queue must therefore stop the publisher now, or it could grow without bound.
    if route.may_refuse {
        match admission::admit(broker, source, route) {
            Ok(admitted) => admission::withdraw(broker, admitted),
            Err(limit) => return limit.into(),
        }
    }
    let delayed = Arc::new(DelayedMessage::new(Arc::clone(source.message()), due, client_id.cloned()));
    if !admission::was_accepted(broker, source)
        && let Err(limit) = reserve(broker, &delayed)
    {
        limit.count_message();
        return limit.into();
    }
    let publication = source.publication.map(|Publication { id, digest, .. }| (id, digest));
    ops.push((broker.store.shard_of(&route.topic), Op::Delay { delayed, publication }));
    ReasonCode::Success.into()
}

fn reserve(broker: &Broker, delayed: &Arc<DelayedMessage>) -> Result<(), LimitReached> {
    if broker.pressure.disk() {
        return Err(LimitReached::Disk);
    }
    let in_memory = if broker.store.durability() == Durability::Memory { delayed.message.size() } else { 0 };
    if !overload::has_memory_for(broker, Lasting::RetainedTopic, INDEX_BYTES + in_memory) {
        return Err(LimitReached::Memory);
    }
    let mut in_transit = broker.delayed.in_transit.lock();
    while in_transit.pop_front_if(|message| message.strong_count() == 0).is_some() {}
    if in_transit.len() as u64 + pending(broker) >= broker.limits.load().delayed_messages {
        return Err(LimitReached::DelayedMessages);
    }
    in_transit.push_back(Arc::downgrade(delayed));
    Ok(())
}

/// Starts a task for the due messages of a shard that this node leads, unless one is running.
pub(crate) fn publish_due(broker: &Arc<Broker>, shard: ShardId) {
    let first = broker.store.lock(shard).delayed_ids(None).next();
    let is_due = first.is_some_and(|id| id.due <= broker.clock.now());
    if is_due && broker.cluster.leads(shard) && broker.delayed.publishing.lock().insert(shard) {
        let broker = Arc::clone(broker);
        task::spawn(async move {
            while publish_batch(&broker, shard).await {}
            broker.delayed.publishing.lock().remove(&shard);
        });
    }
}

/// Publishes the oldest due messages and removes them. Returns whether more may be due.
async fn publish_batch(broker: &Broker, shard: ShardId) -> bool {
    let cluster = &broker.cluster;
    let Some(incarnation) = cluster.leased_incarnation().await else { return false };
    // The barrier shows which messages an earlier leader has removed. Subscribers are disconnected during a shutdown.
    if !cluster.leads(shard) || cluster.is_behind() || broker.drain.is_stopping() || !cluster.read_barrier(shard).await
    {
        return false;
    }
    let mut due = read_due(broker, shard).await;
    {
        // Some may have been cancelled while the disk was read.
        let state = broker.store.lock(shard);
        due.retain(|(id, _)| state.has_delayed(*id));
    }
    if due.is_empty() {
        return false;
    }
    let (mut ops, now) = (Vec::new(), broker.clock.now());
    due.iter().for_each(|(id, delayed)| publish(broker, shard, *id, delayed, &mut ops, now));
    flush::flush();
    if !cluster.is_standalone() {
        let (position, forwarded) = (broker.store.submit_ops(&mut ops, None), cluster.forwarded());
        broker.store.wait(position).await;
        if let Some(forwarded) = forwarded {
            forwarded.await;
        }
        if incarnation != cluster.incarnation() {
            return false;
        }
    }
    ops.push((shard, Op::RemoveDelayed { ids: due.into_iter().map(|(id, _)| id).collect() }));
    let position = broker.store.submit_ops(&mut ops, None);
    broker.store.wait(position).await;
    true
}

async fn read_due(broker: &Broker, shard: ShardId) -> Vec<(DelayedId, DelayedMessage)> {
    let now = broker.clock.now();
    let read = broker.store.read_in_task(shard, move |state, tables| {
        state.read_delayed(tables, state.delayed_ids(None).take_while(|id| id.due <= now).take(BATCH))
    });
    read.await.unwrap_or_else(|error| {
        if UNREADABLE.admit(broker.clock.tick()).is_some() {
            tracing::error!(%error, %shard, "cannot read delayed messages; they stay pending");
        }
        Vec::new()
    })
}

fn publish(
    broker: &Broker,
    shard: ShardId,
    id: DelayedId,
    DelayedMessage { message, client_id, .. }: &DelayedMessage,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) {
    // The topic may have become reserved since the message was accepted.
    if is_reserved(broker, message.topic()) {
        return;
    }
    if message.is_expired(broker.time.now_for(message.expires, now)) {
        return stats::dropped(DropReason::Expired);
    }
    let is_repeatable = !broker.cluster.is_standalone();
    let options = InternalPublish {
        publication: is_repeatable.then(|| Publication::new((shard, id.publisher()), id.number, message, true)),
        publisher_key: client_id.as_ref().map(|client_id| fnv1a(client_id.as_bytes())),
        is_accepted: true,
        skip_full_queues: false,
    };
    broker.topics.published_inside(message, client_id.as_deref().unwrap_or(BY_API), now);
    internal::publish(broker, message, options, ops, now);
}
