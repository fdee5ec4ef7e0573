//! Collects the client events that `mqtt.client_events` selects. The module `event_topics` formats and publishes them.
//!
//! Recording an event only appends it to a bounded queue, so callers may hold any lock. All kinds share the queue, which
//! keeps the events of a client in order. While a kind is disabled, recording it costs one atomic load.

pub(crate) mod event;
mod repeats;

use crate::core::disconnect::DisconnectCause;
use crate::core::drop_reason::DropReason;
use crate::core::outbound::client::ClientHandle;
use crate::core::refusal::ConnectRefused;
use crate::observe::events::event::{
    EventClient, EventDetail, EventKind, EventKinds, QueuedEvent, RequestedAction, shortened_text,
};
use crate::observe::events::repeats::RepeatedEventLimiter;
use nightjar_base::Wall;
use nightjar_config::ListenAddress;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{ReasonCode, SubscriptionOptions};
use nightjar_policy::is_bridge;
use nightjar_transport::ClientAddress;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use tokio::sync::Notify;

/// The topic of the event for a request that the access rules have denied.
pub(crate) const DENIED_EVENT_TOPIC: &str = "$events/client_check_authz_complete";
/// The topic of the event for a published message that the broker has rejected for a reason other than authorisation.
pub(crate) const REJECTED_EVENT_TOPIC: &str = "$events/message_dropped";
/// The topic of the event for a message that was dropped instead of being delivered to a subscriber.
pub(crate) const DROPPED_EVENT_TOPIC: &str = "$events/delivery_dropped";

/// The capacity of the event queue. Its second half is reserved for connect and disconnect events, because one packet
/// can cause thousands of other events.
const MAX_QUEUED_EVENTS: usize = 100_000;

/// The events that are not published yet.
#[derive(Default)]
pub(crate) struct Events {
    enabled_kind_bits: AtomicU8,
    state: Mutex<PendingEvents>,
    on_change: Notify,
}

#[derive(Default)]
struct PendingEvents {
    queue: VecDeque<QueuedEvent>,
    repeat_limiter: RepeatedEventLimiter,
    /// The number of events that did not fit into the queue, and are not logged yet.
    discarded_event_count: u64,
    /// The clients and shared subscriptions that receive [`DROPPED_EVENT_TOPIC`].
    drop_event_subscribers: BTreeSet<Arc<str>>,
}

impl PendingEvents {
    fn push(&mut self, event: QueuedEvent) {
        let has_priority = matches!(event.detail.kind(), EventKind::Connected | EventKind::Disconnected);
        if self.queue.len() < if has_priority { MAX_QUEUED_EVENTS } else { MAX_QUEUED_EVENTS / 2 } {
            self.queue.push_back(event);
        } else {
            self.discarded_event_count += event.occurrence_count;
        }
    }
}

/// The methods that configure which events are recorded.
impl Events {
    /// Selects the kinds to record. Pending events of other kinds are discarded.
    pub(crate) fn select_kinds(&self, kinds: EventKinds) {
        if self.enabled_kind_bits.swap(kinds.0, Ordering::Relaxed) != kinds.0 {
            self.end_rate_limit_window();
            self.state.lock().queue.retain(|event| kinds.contains(event.detail.kind()));
            self.on_change.notify_one();
        }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled_kind_bits.load(Ordering::Relaxed) != 0
    }

    #[inline]
    pub(crate) fn is_recording(&self, kind: EventKind) -> bool {
        EventKinds(self.enabled_kind_bits.load(Ordering::Relaxed)).contains(kind)
    }

    /// Whether only the broker may publish to `topic`. While events are disabled, `$events` is an ordinary topic.
    #[inline]
    pub(crate) fn reserves_topic(&self, topic: &str) -> bool {
        self.is_enabled() && (topic == "$events" || topic.starts_with("$events/"))
    }
}

/// The methods that record events.
impl Events {
    pub(crate) fn record_connected(&self, client: &ClientHandle) {
        if self.is_recording(EventKind::Connected) {
            let info = &client.info;
            let detail = EventDetail::Connected {
                version: client.version,
                port: listener_port(client),
                keep_alive: info.keep_alive,
                clean_start: info.clean_start,
                expiry: info.session_expiry_seconds,
                session_present: info.session_present,
            };
            self.enqueue_client_event(client, "", detail, info.connected_at);
        }
    }

    /// Records the end of a connection. The client's pending counts of repeated events are queued first.
    pub(crate) fn record_disconnected(&self, client: &ClientHandle, end: &DisconnectCause, now: Wall) {
        if !self.is_recording(EventKind::Disconnected) {
            return;
        }
        if let Some(source) = shortened_text(&client.client_id) {
            let mut state = self.state.lock();
            state.repeat_limiter.take_counted_repetitions(&source).into_iter().for_each(|event| state.push(event));
        }
        let description = end.describe().into();
        let connected_at = client.info.connected_at;
        let version = client.version;
        let port = listener_port(client);
        let reason = end.event_reason_name();
        self.enqueue_client_event(
            client,
            "",
            EventDetail::Disconnected { version, port, reason, description, connected_at },
            now,
        );
    }

    pub(crate) fn record_subscribed(
        &self,
        client: &ClientHandle,
        filter: &str,
        options: SubscriptionOptions,
        now: Wall,
    ) {
        if self.is_recording(EventKind::Subscribed) {
            self.enqueue_client_event(client, filter, EventDetail::Subscribed(options), now);
        }
    }

    pub(crate) fn record_unsubscribed(&self, client: &ClientHandle, filter: &str, now: Wall) {
        if self.is_recording(EventKind::Unsubscribed) {
            self.enqueue_client_event(client, filter, EventDetail::Unsubscribed, now);
        }
    }

    /// Records a request that the broker answered with the error `code`.
    pub(crate) fn record_request_refused(
        &self,
        client: &ClientHandle,
        action: RequestedAction,
        topic: &str,
        code: ReasonCode,
        now: Wall,
    ) {
        let detail = match (code, action) {
            (ReasonCode::NotAuthorized, _) => EventDetail::Denied(action),
            (_, RequestedAction::Publish) => EventDetail::PublishRejected(code),
            _ => return,
        };
        if self.is_recording(detail.kind())
            && is_ordinary_client(client)
            && !(action == RequestedAction::Publish && is_denial_or_drop_event_topic(topic))
        {
            let client = EventClient::from_client(client);
            let topic = shortened_text(topic);
            self.record_rate_limited(
                client.id.clone(),
                QueuedEvent { at: now, client, topic, detail, occurrence_count: 1 },
            );
        }
    }

    /// Records a refused connection. `user` is the name in its CONNECT.
    pub(crate) fn record_login_refused(
        &self,
        address: ClientAddress,
        refusal: &ConnectRefused,
        user: Option<&str>,
        at: Wall,
    ) {
        if !self.is_recording(EventKind::Denied) {
            return;
        }
        // Record no event for a peer that has not identified itself, has left, or was redirected to another node.
        let (Some(client_id), cause) = (refusal.client_id(), refusal.alert_category()) else { return };
        if matches!(cause, Cause::Other | Cause::Maintenance | Cause::Witness | Cause::NoQuorum) {
            return;
        }
        let client = EventClient::new(Some(client_id), refusal.user().or(user), Some(address));
        let detail =
            EventDetail::LoginDenied { cause, description: shortened_text(&refusal.reason_without_timestamp()) };
        // The client ID is not authenticated, so the rate limit for events applies to the address.
        let source = address.ip().map_or_else(|| address.to_string(), |ip| ip.to_string());
        self.record_rate_limited(
            Some(source.into()),
            QueuedEvent { at, client, topic: None, detail, occurrence_count: 1 },
        );
    }

    /// Records messages that were dropped for a receiver.
    pub(crate) fn record_dropped(
        &self,
        receiver: IntendedReceiver<'_>,
        topic: &str,
        reason: DropReason,
        count: u64,
        at: Wall,
    ) {
        if !self.is_recording(EventKind::Dropped) || is_denial_or_drop_event_topic(topic) {
            return;
        }
        let (id, client) = match receiver {
            IntendedReceiver::Connected(client) if !is_ordinary_client(client) => return,
            IntendedReceiver::Queue { name, .. } if is_bridge(name) => return,
            IntendedReceiver::Connected(client) => (&*client.client_id, EventClient::from_client(client)),
            IntendedReceiver::Queue { name, user } => (name, EventClient::new(Some(name), user, None)),
        };
        // If the receiver subscribes to drop events, this event would enter the same full queue and cause the next
        // drop, without end.
        if self.state.lock().drop_event_subscribers.contains(id) {
            return;
        }
        let topic = shortened_text(topic);
        let detail = EventDetail::Dropped(reason);
        self.record_rate_limited(client.id.clone(), QueuedEvent { at, client, topic, detail, occurrence_count: count });
    }

    fn enqueue_client_event(&self, client: &ClientHandle, topic: &str, detail: EventDetail, at: Wall) {
        if is_ordinary_client(client) {
            let event = QueuedEvent {
                at,
                client: EventClient::from_client(client),
                topic: shortened_text(topic),
                detail,
                occurrence_count: 1,
            };
            self.state.lock().push(event);
            self.on_change.notify_one();
        }
    }

    fn record_rate_limited(&self, source: Option<Box<str>>, event: QueuedEvent) {
        let mut state = self.state.lock();
        if let Some(event) = state.repeat_limiter.admit_or_count_event(source.as_deref().unwrap_or_default(), event) {
            state.push(event);
            drop(state);
            self.on_change.notify_one();
        }
    }
}

/// The methods for the task that publishes the events.
impl Events {
    /// Waits for a new event or a change of the setting.
    pub(crate) async fn wait_for_change(&self) {
        self.on_change.notified().await;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// Removes the oldest event.
    pub(crate) fn pop(&self) -> Option<QueuedEvent> {
        let queue = &mut self.state.lock().queue;
        if queue.is_empty() {
            // Frees the memory of a backlog.
            queue.shrink_to(64);
        }
        queue.pop_front()
    }

    /// Ends a rate-limit window, and queues one event with a count for each event that was repeated during it.
    pub(crate) fn end_rate_limit_window(&self) {
        let mut state = self.state.lock();
        state.repeat_limiter.end_rate_limit_window().into_iter().for_each(|event| state.push(event));
    }

    /// The number of events that were discarded since the previous call, because the queue was full.
    pub(crate) fn take_discarded_count(&self) -> u64 {
        std::mem::take(&mut self.state.lock().discarded_event_count)
    }

    pub(crate) fn set_drop_subscribers(&self, names: BTreeSet<Arc<str>>) {
        self.state.lock().drop_event_subscribers = names;
    }
}

/// The intended receiver of a dropped message.
#[derive(Clone, Copy)]
pub(crate) enum IntendedReceiver<'a> {
    Connected(&'a ClientHandle),
    /// A shared subscription, or a session without a connection to this node.
    Queue {
        name: &'a str,
        user: Option<&'a str>,
    },
}

fn listener_port(client: &ClientHandle) -> u16 {
    match client.info.ingress.listener.settings().address {
        ListenAddress::Ip(address) => address.port(),
        ListenAddress::Unix(_) => 0,
    }
}

/// The broker's own bridges and the dashboard's consoles are not clients.
fn is_ordinary_client(client: &ClientHandle) -> bool {
    !is_bridge(&client.client_id) && !client.info.identity.is_operator()
}

/// Whether a message is itself an event about a denied or dropped message, possibly under a bridge's prefix. Two brokers
/// that reject each other's events would otherwise report that to each other without end.
fn is_denial_or_drop_event_topic(topic: &str) -> bool {
    [DENIED_EVENT_TOPIC, REJECTED_EVENT_TOPIC, DROPPED_EVENT_TOPIC].iter().any(|report| topic.ends_with(report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_keeps_room_for_disconnects() {
        let event = |detail| QueuedEvent {
            at: Wall(1),
            client: EventClient::default(),
            topic: None,
            detail,
            occurrence_count: 1,
        };
        let (version, port) = (nightjar_mqtt::Version::V5, 1883);
        let end = EventDetail::Disconnected {
            version,
            port,
            reason: "normal",
            description: "".into(),
            connected_at: Wall(0),
        };
        let mut state = PendingEvents::default();
        (0..MAX_QUEUED_EVENTS).for_each(|_| state.push(event(EventDetail::Unsubscribed)));
        assert_eq!(state.queue.len(), MAX_QUEUED_EVENTS / 2);
        (0..MAX_QUEUED_EVENTS).for_each(|_| state.push(event(end.clone())));
        assert_eq!((state.queue.len(), state.discarded_event_count), (MAX_QUEUED_EVENTS, MAX_QUEUED_EVENTS as u64));
    }
}
