//! The queues of bridges that no node has in its configuration any more.
//!
//! 1. The deletion may be a mistake, so the queue keeps its backlog, and grows while there is plenty of room.
//! 2. The queue never causes a refusal. It takes no part in admission, and does not count towards the total limits.
//! 3. A message that finds no room is counted in the queue's ledger.

use crate::Broker;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::deliver::{size_in_queue, stays_in_memory};
use crate::core::limits::overload;
use crate::core::message::MessageView;
use crate::core::outbound::send_state::DeliveryOptions;
use crate::core::outbound::subscriber::Subscriber;
use crate::observe::reporting::{ClientEvent, report};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_router::Recipient;
use nightjar_shard::{Overflow, QueueKey, QueueLimits, QueueOwner, Stored};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The queue leaves a tenth of its own limits unused. Nodes reserve space independently, and a queue that overflowed
/// would drop its oldest messages.
const OWN_LIMIT_MARGIN_DIVISOR: u64 = 10;
/// The queue grows until half of a total limit is in use, so that restoring the bridge does not exhaust that limit.
const TOTAL_LIMIT_DIVISOR: u64 = 2;

/// Queues a message for a deleted bridge, or counts it as missed. `queued` must have a reservation token.
pub(super) fn queue_or_count(
    broker: &Broker,
    source: &MessageView<'_>,
    receiver: &Recipient<Arc<Subscriber>>,
    queued: &mut QueuedDeliveries,
) {
    let subscriber = &receiver.handle;
    let (Some(session), policy) = (subscriber.session, subscriber.bridge_queue_policy_or_default()) else { return };
    let retain = source.retain || source.is_retained_by_policy;
    let qos = subscriber.delivery_qos(source.qos.min(receiver.qos), retain);
    let bytes = size_in_queue(source, 0);
    let uses_memory = stays_in_memory(broker, source) || policy.age_deadline(queued.now()).is_some();
    if qos == QoS::AtMostOnce && !queued.queues_offline_qos0 {
        policy.missed_qos0_count.fetch_add(1, Ordering::Relaxed);
    } else if (!uses_memory || overload::has_spare_memory(broker, bytes as usize))
        && reserve_spare_room(broker, session, bytes)
    {
        queued.add_session_queue(
            subscriber,
            session,
            DeliveryOptions { qos, retain, subscription_ids: &[], share: None, topic_prefix: None },
        );
    } else {
        policy.count_overflow();
        policy.missed_while_deleted_count.fetch_add(1, Ordering::Relaxed);
        report(broker, ClientEvent::NotQueued { subscriber, topic: source.publish_parts().topic });
    }
}

/// Whether a deleted bridge would still queue a message of `bytes`.
pub(crate) fn has_spare_room(broker: &Broker, session: (ShardId, SessionId), bytes: u64) -> bool {
    let has_room = reserve_spare_room(broker, session, bytes);
    if has_room {
        broker.store.cancel(session.0, &QueueKey::Session(session.1), bytes);
    }
    has_room
}

fn reserve_spare_room(broker: &Broker, (shard, id): (ShardId, SessionId), bytes: u64) -> bool {
    let Some(own) = broker.store.lock(shard).session(id).map(|session| *session.limits()) else { return false };
    let [messages, own_bytes] = [own.messages, own.bytes].map(|limit| limit - limit / OWN_LIMIT_MARGIN_DIVISOR);
    // `Group` is the kind of owner whose limits replace the stored ones.
    let owner = QueueOwner::Group(QueueLimits { messages, bytes: own_bytes, policy: Overflow::Refuse });
    let totals = broker.limits.load().total_storage_limits();
    let [queued, queued_bytes] = [totals.queued, totals.queued_bytes].map(|limit| limit / TOTAL_LIMIT_DIVISOR);
    let totals = Stored { queued, queued_bytes, ..totals };
    overload::has_spare_disk(broker)
        && broker.store.reserve(shard, &QueueKey::Session(id), owner, bytes, &totals).is_ok()
}
