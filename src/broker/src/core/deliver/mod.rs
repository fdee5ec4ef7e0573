//! Delivers one message to one subscriber: to its outbox, to its queue, or to the node that it is connected to.
//!
//! | file | purpose |
//! | --- | --- |
//! | this one | chooses the delivery path for one subscriber |
//! | `queued` | collects the queues that get one message, and builds the store operations |
//! | `forward` | forwards live messages to other nodes |
//! | `backlog` | sends the backlog of a persistent session |
//! | `held` | sends a shared message to the member that holds it, or returns it to the group |

pub(crate) mod backlog;
pub(crate) mod forward;
pub(crate) mod held;
pub(crate) mod queued;

use crate::Broker;
use crate::bridging::slow_subscribers::WatchedQueue;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::drop_reason::DropReason;
use crate::core::limits::overload::{self, AllocationKind};
use crate::core::message::MessageView;
use crate::core::outbound::bridge_queue::{BridgeQueuePolicy, effective_total_limits};
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::send_state::DeliveryOptions;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::stats;
use crate::observe::reporting::{ClientEvent, report};
use nightjar_base::{SessionId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_router::{Recipient, Recipients};
use nightjar_shard::{QueueKey, QueueOwner, bytes_in_queue};
use nightjar_store::Durability;
use std::sync::Arc;

/// The approximate size of a queue entry that stays in memory.
pub(crate) const QUEUE_ENTRY_MEMORY_BYTES: usize = 64;

/// Delivers a message to one subscriber. Returns false if the subscriber is offline and the message is not queued for
/// it.
pub(crate) fn to_subscriber(
    broker: &Broker,
    source: &MessageView<'_>,
    receiver: &Recipient<Arc<Subscriber>>,
    share: Option<&Arc<str>>,
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) -> bool {
    let subscriber = &receiver.handle;
    // The retain flag is passed on as published [MQTT-3.3.1-13]. A bridge also gets it for a message that a topic
    // policy retains, because the bridge mirrors this broker's retained messages.
    let has_retain_flag = source.retain || (source.is_retained_by_policy && subscriber.kind.get().is_bridge());
    let qos = subscriber.delivery_qos(source.qos.min(receiver.qos), has_retain_flag);
    let identifiers = receiver.identifiers.as_slice();
    let retain = has_retain_flag && receiver.retain_as_published;
    if qos > QoS::AtMostOnce
        && let Some(session) = subscriber.session
    {
        if source.updates_retained()
            && let Some(client) = &*subscriber.client()
        {
            let mut state = client.lock();
            state.record_live_retained(source.message(), &broker.store);
            if state.close_reason.is_some() {
                drop(state);
                client.wake_to_close();
            }
        }
        queue_for_session(
            broker,
            source,
            receiver,
            session,
            DeliveryOptions { qos, retain, subscription_ids: identifiers, share, topic_prefix: None },
            queued,
        );
        return true;
    }
    if queued.queues_offline_qos0 && queued.reservation_token != 0 && has_older_qos0(broker, subscriber) {
        if let Some(session) = subscriber.session {
            let options = DeliveryOptions { qos, retain, subscription_ids: identifiers, share, topic_prefix: None };
            queue_for_session(broker, source, receiver, session, options, queued);
        }
        return true;
    }
    let current = subscriber.client();
    let Some(client) = &*current else {
        // Release the lock, because `queue_for_session` locks the connection again.
        drop(current);
        if let Some(incarnation) = subscriber.remote_incarnation() {
            queued.forward_targets.add(incarnation, share);
            return true;
        }
        // Queueing QoS 0 for an offline session is optional [MQTT-3.1.2-5]. A retained message is always queued for a
        // bridge that subscribed with Retain As Published, so that the other broker misses no update.
        let should_queue = queued.queues_offline_qos0
            || (retain && subscriber.kind.get().is_bridge())
            || subscriber.bridge_queue_policy().is_some_and(BridgeQueuePolicy::keeps_qos0);
        if let (Some(session), true) = (subscriber.session, should_queue) {
            let options = DeliveryOptions { qos, retain, subscription_ids: identifiers, share, topic_prefix: None };
            queue_for_session(broker, source, receiver, session, options, queued);
            return true;
        }
        if let Some(policy) = subscriber.bridge_queue_policy() {
            policy.missed_qos0_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
        return false;
    };
    queued.skips_live_subscribers
        || deliver_live(
            broker,
            subscriber,
            client,
            source,
            &DeliveryOptions { qos, retain, subscription_ids: identifiers, share, topic_prefix: None },
            by_reference,
        )
}

/// Adds a message to a session's queue if there is room. For a message that can be refused, admission has already
/// reserved the room.
fn queue_for_session(
    broker: &Broker,
    source: &MessageView<'_>,
    receiver: &Recipient<Arc<Subscriber>>,
    session: (ShardId, SessionId),
    options: DeliveryOptions<'_>,
    queued: &mut QueuedDeliveries,
) {
    let subscriber = &receiver.handle;
    let is_reserved = queued.was_admitted && receiver.qos > QoS::AtMostOnce;
    if queued.reservation_token == 0 || is_reserved || {
        let queue_key = QueueKey::Session(session.1);
        let identifiers = options.subscription_ids.len();
        reserve_queue_space(broker, source, session.0, &queue_key, subscriber.as_queue_owner(), identifiers)
    } {
        if options.qos == QoS::AtMostOnce {
            subscriber.mark_qos0_queued();
        }
        queued.add_session_queue(subscriber, session, options);
    } else {
        report(broker, ClientEvent::NotQueued { subscriber, topic: source.publish_parts().topic });
    }
}

/// Whether older QoS 0 messages are queued for a connected session. A new QoS 0 message must not overtake them
/// [MQTT-4.6.0-5].
fn has_older_qos0(broker: &Broker, subscriber: &Subscriber) -> bool {
    let Some((shard, session)) = subscriber.session else { return false };
    let Some(reached) = subscriber.client().as_ref().map(|client| client.lock().outbound.next()) else { return false };
    let shard = broker.store.lock(shard);
    subscriber.may_have_pending_qos0(shard.reserved_for(session) > 0)
        || shard.session(session).is_some_and(|stored| stored.may_have_qos0_from(reached))
}

/// Reserves queue space for one copy of a will or QoS 0 message, whose recipients are handled independently. Returns
/// false and counts a drop if there is no room.
pub(crate) fn reserve_queue_space(
    broker: &Broker,
    source: &MessageView<'_>,
    shard: ShardId,
    queue_key: &QueueKey,
    receiver: QueueOwner,
    identifiers: usize,
) -> bool {
    let bytes = size_in_queue(source, identifiers);
    // Check memory only for QoS 0. Any other message either passed the check when it was admitted, or is a will, which
    // is never held back.
    let lacks_memory = source.qos == QoS::AtMostOnce
        && stays_in_memory(broker, source)
        && !overload::has_memory_for(
            broker,
            AllocationKind::Subscription,
            source.publish_parts().payload.len() + QUEUE_ENTRY_MEMORY_BYTES,
        );
    let is_reserved = !lacks_memory
        && broker.store.reserve(shard, queue_key, receiver, bytes, &effective_total_limits(broker)).is_ok();
    if !is_reserved {
        stats::count_dropped(DropReason::QueueFull);
    }
    is_reserved
}

/// Whether a queued message keeps using significant memory after a checkpoint. Other messages need only two bytes per
/// queue.
#[inline]
pub(crate) fn stays_in_memory(broker: &Broker, source: &MessageView<'_>) -> bool {
    source.expires().is_some() || broker.store.durability() == Durability::Memory
}

pub(crate) fn size_in_queue(source: &MessageView<'_>, identifiers: usize) -> u64 {
    let parts = source.publish_parts();
    bytes_in_queue(parts.topic.len(), parts.properties.len(), parts.payload.len(), identifiers)
}

/// Appends a copy of the message to a connected client's outbox or in-memory queue.
fn deliver_live(
    broker: &Broker,
    subscriber: &Arc<Subscriber>,
    client: &Arc<ClientHandle>,
    source: &MessageView<'_>,
    options: &DeliveryOptions<'_>,
    by_reference: bool,
) -> bool {
    let mut state = client.lock();
    if state.is_closed() {
        return false;
    }
    if client.kind == ClientKind::Sink {
        state.deliver_to_consumer(subscriber.bridge_queue_policy_or_default(), source, options.retain);
        return true;
    }
    let sent = state.deliver_live_message(source, options, by_reference);
    // Record a retained message only if it was sent or queued. Otherwise a running replay of retained messages must
    // still send it.
    if source.updates_retained() && (sent || options.qos > QoS::AtMostOnce) {
        state.record_live_retained(source.message(), &broker.store);
    }
    if sent {
        client.schedule_flush(&mut state);
    } else if options.qos > QoS::AtMostOnce
        && !client.info.identity.is_operator()
        && subscriber.lag.hold_if_reached(state.transient_fill())
    {
        WatchedQueue::Client(Arc::clone(subscriber)).watch(broker, state.transient_fill());
    }
    if state.close_reason.is_some() {
        drop(state);
        client.wake_to_close();
    }
    true
}

/// Removes recipients without the right to receive messages on `topic`. A persistent session stays if the rules of another
/// node allow it, because the node that delivers a queued message authorizes it again.
pub(crate) fn remove_unauthorized_recipients(broker: &Broker, plan: &mut Recipients<Arc<Subscriber>>, topic: &str) {
    let is_allowed_elsewhere =
        |subscriber: &Subscriber| crate::access::rights::may_receive_on_other_node(broker, subscriber, topic);
    // A reload may correct this node's rules between the first two checks, and then forget the rules of the other
    // nodes, which no longer differ. The third check sees the correction.
    plan.receivers.retain(|Recipient { handle, .. }| {
        handle.should_route_topic(topic) || is_allowed_elsewhere(handle) || handle.should_route_topic(topic)
    });
    // A shared subscription has other members to choose from, so exclude a connected member that this node's rules
    // deny.
    let permitted = |member: &Recipient<Arc<Subscriber>>| {
        member.handle.should_route_topic(topic)
            || (is_allowed_elsewhere(&member.handle) && member.handle.client().is_none())
            || member.handle.should_route_topic(topic)
    };
    for group in &mut plan.groups {
        if !group.members.iter().all(permitted) {
            *group = group.only(permitted);
        }
    }
    plan.groups.retain(|group| !group.members.is_empty());
}
