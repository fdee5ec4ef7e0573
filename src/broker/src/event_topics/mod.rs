//! Publishes the collected client events under `$events`, or under `$SYS/brokers` in the format of EMQX.
//!
//! An event is an ordinary QoS 1 message, so access rules, queues, bridges and cluster routing need no special case. Each
//! node publishes only the events that it has recorded. Events wait in a bounded queue while the node cannot publish
//! them, so they never make a client wait for the store.

mod emqx;
mod format;

use crate::cluster::api::BoxFuture;
use crate::events::DROPPED_TOPIC;
use crate::events::event::EventKind;
use crate::limits::overload::Shortage;
use crate::publish::internal::{self, InternalPublish};
use crate::sys_topics::ALERT_PREFIX;
use crate::{Broker, Handle, loops, publish, reporting};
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
const BATCH_SIZE: usize = 128;
/// The maximum number of published events that the store has not applied yet. It keeps their size far below the default
/// of `store.pending_size`, at which publishers are held back.
const MAX_UNAPPLIED_EVENTS: usize = 2_048;
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The longest time that a closing connection waits for its events to reach the other nodes.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(500);

/// Allows one thread at a time to publish events, which keeps them in order. Take the lock before any other.
#[derive(Default)]
pub(crate) struct EventPublisher(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    /// The messages for the oldest event that are formatted but not published, in reverse order.
    formatted: Vec<Message>,
    /// The submissions of events that the store may not have applied yet.
    unapplied: VecDeque<Position>,
}

/// The state of the event queue after a batch of events was published.
enum QueueState {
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
            queue_summaries(&broker);
            window_end = now.plus_millis(SUMMARY_INTERVAL_MS);
        }
        match publish_batch(&broker) {
            QueueState::Ready => task::yield_now().await,
            QueueState::Blocked => task::sleep(RETRY_INTERVAL).await,
            QueueState::Empty if broker.events.is_enabled() => {
                // A timeout means that the counts of repeated events are due.
                let _ =
                    task::timeout(Duration::from_millis(window_end.since(now)), broker.events.wait_for_change()).await;
            }
            QueueState::Empty => broker.events.wait_for_change().await,
        }
    }
}

/// Publishes the remaining events of a closing connection. Call it before the session is detached, because
/// the client can then connect to another node, whose events must come later.
///
/// In a cluster, the returned future completes when the events have reached the other nodes, or after a short timeout.
pub(crate) fn publish_before_detach(broker: &Broker) -> Option<BoxFuture<()>> {
    if !broker.events.is_enabled() {
        return None;
    }
    publish_batch(broker);
    let forwarded = broker.cluster.wait_for_forwarded()?;
    // An unreachable subscriber must not delay the client's will or its next connection for long.
    Some(Box::pin(async { task::timeout(FORWARD_TIMEOUT, forwarded).await.unwrap_or_default() }))
}

/// Publishes all remaining events at shutdown, after the event loops have stopped.
pub(crate) fn publish_remaining(broker: &Broker) {
    queue_summaries(broker);
    let mut progress = broker.event_publisher.0.lock();
    while let Some(message) = next_message(broker, &mut progress) {
        publish(broker, &message);
    }
}

fn queue_summaries(broker: &Broker) {
    if broker.events.is_recording(EventKind::Dropped) {
        update_drop_subscribers(broker);
        reporting::report_connection_drops(broker);
    }
    broker.events.end_window();
    let discarded = broker.events.take_discarded();
    if discarded > 0 {
        tracing::warn!(
            discarded,
            "client events were discarded because this node cannot publish them fast enough; check the node with \
             `nightjar ctl status`, or select fewer kinds in mqtt.client_events"
        );
    }
}

fn update_drop_subscribers(broker: &Broker) {
    let route = publish::find_route(broker, DROPPED_TOPIC, 0);
    let groups = &route.plan.groups;
    let receivers = route.plan.receivers.iter().chain(groups.iter().flat_map(|group| group.members.iter()));
    let remote_shares = route.remote_routes.iter().flat_map(|routes| &routes.groups).map(|(share, _)| share);
    let shares = groups.iter().map(|group| &group.share).chain(remote_shares);
    let names = receivers.map(|receiver| &receiver.handle.client_id).chain(shares);
    broker.events.set_drop_subscribers(names.cloned().collect());
}

fn publish_batch(broker: &Broker) -> QueueState {
    let mut progress = broker.event_publisher.0.lock();
    if !broker.events.is_enabled() {
        progress.formatted.clear();
    }
    if progress.formatted.is_empty() && broker.events.is_empty() {
        return QueueState::Empty;
    }
    // Without a lease this node may not know every subscription.
    if !broker.cluster.may_acknowledge() || broker.cluster.is_forwarding_congested() {
        return QueueState::Blocked;
    }
    let applied = broker.store.applied();
    while progress.unapplied.pop_front_if(|position| *position <= applied).is_some() {}
    for _ in 0..BATCH_SIZE {
        let Some(message) = next_message(broker, &mut progress) else { return QueueState::Empty };
        if progress.unapplied.len() >= MAX_UNAPPLIED_EVENTS || lacks_storage_for(broker, &message) {
            progress.formatted.push(message);
            return QueueState::Blocked;
        }
        progress.unapplied.extend(publish(broker, &message));
    }
    QueueState::Ready
}

fn next_message(broker: &Broker, progress: &mut Progress) -> Option<Message> {
    if progress.formatted.is_empty() {
        let event = broker.events.pop()?;
        let node = broker.cluster.own_name();
        let format = broker.limits.load().client_event_format;
        if format != ClientEventFormat::Events {
            progress.formatted.extend(emqx::message(&event, node.as_deref()));
        }
        if format == ClientEventFormat::Both || progress.formatted.is_empty() {
            progress.formatted.push(format::message(&event, node.as_deref()));
        }
    }
    progress.formatted.pop()
}

/// Whether an event would have to be stored while the node refuses to store clients' messages.
fn lacks_storage_for(broker: &Broker, message: &Message) -> bool {
    let lacks_memory =
        broker.store.durability() == Durability::Memory && broker.pressure.shortage() >= Shortage::Subscriptions;
    (lacks_memory || broker.pressure.is_disk_low() || broker.store.is_full())
        && publish::find_route(broker, message.topic(), 0).has_queues()
}

/// Publishes an event. Returns the store position of its operations, if a queue receives it.
fn publish(broker: &Broker, message: &Message) -> Option<Position> {
    // Always add a loop-detection stamp: a bridge's queue can receive the event while no bridge runs, for example
    // during shutdown.
    let message = loops::with_new_stamp(broker, message);
    let options = InternalPublish { skip_full_queues: true, ..InternalPublish::default() };
    let mut ops = Vec::new();
    internal::publish_stamped(broker, &message, options, &mut ops, broker.clock.now());
    (!ops.is_empty()).then(|| broker.store.submit_ops(&mut ops, None))
}

impl Handle {
    /// Publishes an alert notification like a client event. Returns false if the node cannot do so at present.
    #[doc(hidden)]
    #[must_use]
    pub fn publish_alert(&self, kind: &str, payload: &str) -> bool {
        let mut message = Message::new(&format!("{ALERT_PREFIX}{kind}"), &[], payload.as_bytes());
        message.qos = QoS::AtLeastOnce;
        let is_possible = self.broker.cluster.may_acknowledge() && !lacks_storage_for(&self.broker, &message);
        if is_possible {
            publish(&self.broker, &message);
            crate::outbound::flush::flush();
        }
        is_possible
    }
}
