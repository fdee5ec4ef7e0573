//! Publishes the collected client events under `$events`, or under `$SYS/brokers` in the format of EMQX.
//!
//! An event is an ordinary QoS 1 message, so access rules, queues, bridges and cluster routing need no special case. Each
//! node publishes only the events that it has recorded. Events wait in a bounded queue while the node cannot publish
//! them, so they never make a client wait for the store.

mod emqx;
mod format;

use crate::Broker;
use crate::bridging::loops;
use crate::core::cluster::api::BoxFuture;
use crate::core::limits::overload::Shortage;
use crate::core::publish;
use crate::core::publish::Origin;
use crate::core::publish::internal::{self, InternalPublishOptions};
use crate::observe::events::DROPPED_EVENT_TOPIC;
use crate::observe::events::event::EventKind;
use crate::observe::sys_topics::ALERT_TOPIC_PREFIX;
use crate::observe::{ObserveHandle, reporting};
use nightjar_base::Position;
use nightjar_config::ClientEventFormat;
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::task;
use nightjar_store::Durability;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The interval, in milliseconds, at which the counts of repeated events and of dropped messages are published.
const SUMMARY_INTERVAL_MS: u64 = 1_000;
/// The number of events that a thread publishes before it serves its connections again.
const MAX_EVENTS_PER_BATCH: usize = 128;
/// The maximum number of published events that the store has not applied yet. It keeps their size far below the default
/// of `store.pending_size`, at which publishers are held back.
const MAX_UNAPPLIED_EVENTS: usize = 2_048;
const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The longest time that a closing connection waits for its events to reach the other nodes.
const EVENT_FORWARDING_TIMEOUT: Duration = Duration::from_millis(500);

/// A lock that lets only one thread at a time publish events, which keeps the events in order. Take it before any other
/// lock.
#[derive(Default)]
pub(crate) struct EventPublisher(Mutex<PublishingProgress>);

#[derive(Default)]
struct PublishingProgress {
    /// The messages for the oldest event that are formatted but not published, in reverse order.
    formatted_messages: Vec<Message>,
    /// The store positions of the published events that the store may not have applied yet.
    unapplied_positions: VecDeque<Position>,
}

/// The state of the event queue after a batch of events was published.
enum EventQueueState {
    Empty,
    Ready,
    Blocked,
}

/// The task that publishes events. It has no timer while events are disabled.
pub(crate) async fn run(broker: Arc<Broker>) {
    let mut window_end = broker.clock.tick();
    loop {
        let now = broker.clock.tick();
        if now >= window_end {
            enqueue_summary_events(&broker);
            window_end = now.plus_millis(SUMMARY_INTERVAL_MS);
        }
        match publish_event_batch(&broker) {
            EventQueueState::Ready => task::yield_now().await,
            EventQueueState::Blocked => task::sleep(PUBLISH_RETRY_INTERVAL).await,
            EventQueueState::Empty if broker.client_events.is_enabled() => {
                // A timeout is not an error. It means that the counts of repeated events must be published.
                let _ =
                    task::timeout(Duration::from_millis(window_end.since(now)), broker.client_events.wait_for_change())
                        .await;
            }
            EventQueueState::Empty => broker.client_events.wait_for_change().await,
        }
    }
}

/// Publishes the remaining events of a closing connection. Call it before the session is detached, because
/// the client can then connect to another node, whose events must come later.
///
/// In a cluster, the returned future completes when the events have reached the other nodes, or after a short timeout.
pub(crate) fn publish_before_detach(broker: &Broker) -> Option<BoxFuture<()>> {
    if !broker.client_events.is_enabled() {
        return None;
    }
    publish_event_batch(broker);
    let forwarded = broker.cluster.wait_for_forwarded()?;
    // An unreachable subscriber must not delay the client's will or its next connection for long.
    Some(Box::pin(async { task::timeout(EVENT_FORWARDING_TIMEOUT, forwarded).await.unwrap_or_default() }))
}

/// Publishes all remaining events at shutdown, after the event loops have stopped.
pub(crate) fn publish_remaining_events(broker: &Broker) {
    enqueue_summary_events(broker);
    let mut progress = broker.event_publisher.0.lock();
    while let Some(message) = take_next_event_message(broker, &mut progress) {
        publish_event_message(broker, &message);
    }
}

fn enqueue_summary_events(broker: &Broker) {
    if broker.client_events.is_recording(EventKind::Dropped) {
        update_drop_subscribers(broker);
        reporting::report_connection_drops(broker);
    }
    broker.client_events.end_rate_limit_window();
    let discarded = broker.client_events.take_discarded_count();
    if discarded > 0 {
        tracing::warn!(
            discarded,
            "client events were discarded because this node cannot publish them fast enough; check the node with \
             `nightjar ctl status`, or select fewer kinds in mqtt.client_events"
        );
    }
}

fn update_drop_subscribers(broker: &Broker) {
    let route = publish::find_route(broker, DROPPED_EVENT_TOPIC, 0);
    let groups = &route.recipients.groups;
    let receivers = route
        .recipients
        .receivers
        .iter()
        .chain(&route.deleted_bridges)
        .chain(groups.iter().flat_map(|group| group.members.iter()));
    let remote_shares = route.remote_routes.iter().flat_map(|routes| &routes.members_by_share).map(|(share, _)| share);
    let shares = groups.iter().map(|group| &group.share).chain(remote_shares);
    let names = receivers.map(|receiver| &receiver.handle.client_id).chain(shares);
    broker.client_events.set_drop_subscribers(names.cloned().collect());
}

fn publish_event_batch(broker: &Broker) -> EventQueueState {
    let mut progress = broker.event_publisher.0.lock();
    if !broker.client_events.is_enabled() {
        progress.formatted_messages.clear();
    }
    if progress.formatted_messages.is_empty() && broker.client_events.is_empty() {
        return EventQueueState::Empty;
    }
    // Without a lease this node may not know every subscription.
    if !broker.cluster.may_acknowledge() || broker.cluster.is_forwarding_congested() {
        return EventQueueState::Blocked;
    }
    let applied = broker.store.applied();
    while progress.unapplied_positions.pop_front_if(|position| *position <= applied).is_some() {}
    for _ in 0..MAX_EVENTS_PER_BATCH {
        let Some(message) = take_next_event_message(broker, &mut progress) else { return EventQueueState::Empty };
        if progress.unapplied_positions.len() >= MAX_UNAPPLIED_EVENTS || lacks_storage_for(broker, &message) {
            progress.formatted_messages.push(message);
            return EventQueueState::Blocked;
        }
        progress.unapplied_positions.extend(publish_event_message(broker, &message));
    }
    EventQueueState::Ready
}

fn take_next_event_message(broker: &Broker, progress: &mut PublishingProgress) -> Option<Message> {
    if progress.formatted_messages.is_empty() {
        let event = broker.client_events.pop()?;
        let node = broker.cluster.own_node_name();
        let format = broker.limits.load().client_event_format;
        if format != ClientEventFormat::Events {
            progress.formatted_messages.extend(emqx::emqx_event_message(&event, node.as_deref()));
        }
        if format == ClientEventFormat::Both || progress.formatted_messages.is_empty() {
            progress.formatted_messages.push(format::event_message(&event, node.as_deref()));
        }
    }
    progress.formatted_messages.pop()
}

/// Whether an event would have to be stored while the node refuses to store clients' messages.
fn lacks_storage_for(broker: &Broker, message: &Message) -> bool {
    let lacks_memory = broker.store.durability() == Durability::Memory
        && broker.resource_pressure.shortage() >= Shortage::Subscriptions;
    (lacks_memory || broker.resource_pressure.is_disk_low() || broker.store.is_full())
        && publish::find_route(broker, message.topic(), 0).has_stored_queues()
}

/// Publishes an event. Returns the store position of its operations, if a queue receives it.
fn publish_event_message(broker: &Broker, message: &Message) -> Option<Position> {
    // Always add a loop-detection stamp. `loops::stamp_if_needed` may omit the stamp while no bridge runs, for example
    // during shutdown, but a bridge's queue can still receive the event then.
    let message = loops::with_new_stamp(broker, message);
    let options = InternalPublishOptions { origin: Origin::Broker, ..InternalPublishOptions::default() };
    let mut ops = Vec::new();
    internal::publish_without_stamping(broker, &message, options, &mut ops, broker.clock.now());
    (!ops.is_empty()).then(|| broker.store.submit(&mut ops, None))
}

impl ObserveHandle {
    /// Publishes an alert notification like a client event. Returns false if the node cannot do so at present.
    #[must_use]
    pub fn publish_alert(&self, kind: &str, payload: &str) -> bool {
        let mut message = Message::new(&format!("{ALERT_TOPIC_PREFIX}{kind}"), &[], payload.as_bytes());
        message.qos = QoS::AtLeastOnce;
        let is_possible = self.broker.cluster.may_acknowledge() && !lacks_storage_for(&self.broker, &message);
        if is_possible {
            publish_event_message(&self.broker, &message);
            crate::core::outbound::flush::flush();
        }
        is_possible
    }
}
