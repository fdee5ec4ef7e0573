//! Collects the client events that `mqtt.client_events` selects. The module `event_topics` formats and publishes them.
//!
//! Recording an event only appends it to a bounded queue, so callers may hold any lock. All kinds share the queue, which
//! keeps the events of a client in order. While a kind is disabled, recording it costs one atomic load.

pub(crate) mod event;
mod repeats;

use crate::disconnect::DisconnectCause;
use crate::drop_reason::DropReason;
use crate::events::event::{Action, Detail, EventClient, EventKind, EventKinds, QueuedEvent, shortened_text};
use crate::events::repeats::Repeats;
use crate::outbound::client::ClientHandle;
use crate::refusal::ConnectRefused;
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

/// The topics of the events that a denied or dropped message can cause.
pub(crate) const DENIED_TOPIC: &str = "$events/client_check_authz_complete";
pub(crate) const REJECTED_TOPIC: &str = "$events/message_dropped";
pub(crate) const DROPPED_TOPIC: &str = "$events/delivery_dropped";

/// The capacity of the queue. The second half is reserved for connects and disconnects, because one packet can cause
/// thousands of other events.
const MAX_QUEUED_EVENTS: usize = 100_000;

/// The events that are not published yet.
#[derive(Default)]
pub(crate) struct Events {
    kinds: AtomicU8,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<QueuedEvent>,
    repeats: Repeats,
    /// The number of events that did not fit into the queue, and are not logged yet.
    discarded: u64,
    /// The clients and shared subscriptions that receive [`DROPPED_TOPIC`].
    drop_subscribers: BTreeSet<Arc<str>>,
}

impl State {
    fn push(&mut self, event: QueuedEvent) {
        let has_priority = matches!(event.detail.kind(), EventKind::Connected | EventKind::Disconnected);
        if self.queue.len() < if has_priority { MAX_QUEUED_EVENTS } else { MAX_QUEUED_EVENTS / 2 } {
            self.queue.push_back(event);
        } else {
            self.discarded += event.count;
        }
    }
}

/// The methods that configure which events are recorded.
impl Events {
    /// Selects the kinds to record. Pending events of other kinds are discarded.
    pub(crate) fn select_kinds(&self, kinds: EventKinds) {
        if self.kinds.swap(kinds.0, Ordering::Relaxed) != kinds.0 {
            self.end_window();
            self.state.lock().queue.retain(|event| kinds.contains(event.detail.kind()));
            self.changed.notify_one();
        }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.kinds.load(Ordering::Relaxed) != 0
    }

    #[inline]
    pub(crate) fn is_recording(&self, kind: EventKind) -> bool {
        EventKinds(self.kinds.load(Ordering::Relaxed)).contains(kind)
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
            let detail = Detail::Connected {
                version: client.version,
                port: listener_port(client),
                keep_alive: info.keep_alive,
                clean_start: info.clean_start,
                expiry: info.expiry,
                session_present: info.session_present,
            };
            self.record(client, "", detail, info.connected_at);
        }
    }

    /// Records the end of a connection. The client's pending counts of repeated events are queued first.
    pub(crate) fn record_disconnected(&self, client: &ClientHandle, end: &DisconnectCause, now: Wall) {
        if !self.is_recording(EventKind::Disconnected) {
            return;
        }
        if let Some(source) = shortened_text(&client.client_id) {
            let mut state = self.state.lock();
            state.repeats.take_counts(&source).into_iter().for_each(|event| state.push(event));
        }
        let description = end.describe().into();
        let connected_at = client.info.connected_at;
        let version = client.version;
        let port = listener_port(client);
        let reason = end.event_reason_name();
        self.record(client, "", Detail::Disconnected { version, port, reason, description, connected_at }, now);
    }

    pub(crate) fn record_subscribed(
        &self,
        client: &ClientHandle,
        filter: &str,
        options: SubscriptionOptions,
        now: Wall,
    ) {
        if self.is_recording(EventKind::Subscribed) {
            self.record(client, filter, Detail::Subscribed(options), now);
        }
    }

    pub(crate) fn record_unsubscribed(&self, client: &ClientHandle, filter: &str, now: Wall) {
        if self.is_recording(EventKind::Unsubscribed) {
            self.record(client, filter, Detail::Unsubscribed, now);
        }
    }

    /// Records a request that the broker answered with the error `code`.
    pub(crate) fn record_refused(
        &self,
        client: &ClientHandle,
        action: Action,
        topic: &str,
        code: ReasonCode,
        now: Wall,
    ) {
        let detail = match (code, action) {
            (ReasonCode::NotAuthorized, _) => Detail::Denied(action),
            (_, Action::Publish) => Detail::PublishRejected(code),
            _ => return,
        };
        if self.is_recording(detail.kind())
            && is_client(client)
            && !(action == Action::Publish && is_denial_or_drop_event_topic(topic))
        {
            let client = EventClient::from_client(client);
            let topic = shortened_text(topic);
            self.record_rate_limited(client.id.clone(), QueuedEvent { at: now, client, topic, detail, count: 1 });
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
        // A peer that has not identified itself, has left, or should use another node was not denied.
        let (Some(client_id), cause) = (refusal.client_id(), refusal.cause()) else { return };
        if matches!(cause, Cause::Other | Cause::Maintenance | Cause::Witness | Cause::NoQuorum) {
            return;
        }
        let client = EventClient::new(Some(client_id), refusal.user().or(user), Some(address));
        let detail = Detail::LoginDenied { cause, description: shortened_text(&refusal.stable_reason()) };
        // The client ID is not authenticated, so the rate limit for events applies to the address.
        let source = address.ip().map_or_else(|| address.to_string(), |ip| ip.to_string());
        self.record_rate_limited(Some(source.into()), QueuedEvent { at, client, topic: None, detail, count: 1 });
    }

    /// Records messages that were dropped for a receiver.
    pub(crate) fn record_dropped(&self, receiver: Receiver<'_>, topic: &str, reason: DropReason, count: u64, at: Wall) {
        if !self.is_recording(EventKind::Dropped) || is_denial_or_drop_event_topic(topic) {
            return;
        }
        let (id, client) = match receiver {
            Receiver::Connected(client) if !is_client(client) => return,
            Receiver::Queue { name, .. } if is_bridge(name) => return,
            Receiver::Connected(client) => (&*client.client_id, EventClient::from_client(client)),
            Receiver::Queue { name, user } => (name, EventClient::new(Some(name), user, None)),
        };
        // If the receiver subscribes to drop events, this event would enter the same full queue and cause the next
        // drop, without end.
        if self.state.lock().drop_subscribers.contains(id) {
            return;
        }
        let topic = shortened_text(topic);
        let detail = Detail::Dropped(reason);
        self.record_rate_limited(client.id.clone(), QueuedEvent { at, client, topic, detail, count });
    }

    fn record(&self, client: &ClientHandle, topic: &str, detail: Detail, at: Wall) {
        if is_client(client) {
            let event = QueuedEvent {
                at,
                client: EventClient::from_client(client),
                topic: shortened_text(topic),
                detail,
                count: 1,
            };
            self.state.lock().push(event);
            self.changed.notify_one();
        }
    }

    fn record_rate_limited(&self, source: Option<Box<str>>, event: QueuedEvent) {
        let mut state = self.state.lock();
        if let Some(event) = state.repeats.admit(source.as_deref().unwrap_or_default(), event) {
            state.push(event);
            drop(state);
            self.changed.notify_one();
        }
    }
}

/// The methods for the task that publishes the events.
impl Events {
    /// Waits for a new event or a change of the setting.
    pub(crate) async fn wait_for_change(&self) {
        self.changed.notified().await;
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
    pub(crate) fn end_window(&self) {
        let mut state = self.state.lock();
        state.repeats.end_window().into_iter().for_each(|event| state.push(event));
    }

    /// The number of events that were discarded since the previous call, because the queue was full.
    pub(crate) fn take_discarded(&self) -> u64 {
        std::mem::take(&mut self.state.lock().discarded)
    }

    pub(crate) fn set_drop_subscribers(&self, names: BTreeSet<Arc<str>>) {
        self.state.lock().drop_subscribers = names;
    }
}

/// The intended receiver of a dropped message.
#[derive(Clone, Copy)]
pub(crate) enum Receiver<'a> {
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
fn is_client(client: &ClientHandle) -> bool {
    !is_bridge(&client.client_id) && !client.info.identity.is_operator()
}

/// Whether a message is itself an event about a denied or dropped message, possibly under a bridge's prefix. Two brokers
/// that reject each other's events would otherwise report that to each other without end.
fn is_denial_or_drop_event_topic(topic: &str) -> bool {
    [DENIED_TOPIC, REJECTED_TOPIC, DROPPED_TOPIC].iter().any(|report| topic.ends_with(report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_keeps_room_for_disconnects() {
        let event = |detail| QueuedEvent { at: Wall(1), client: EventClient::default(), topic: None, detail, count: 1 };
        let (version, port) = (nightjar_mqtt::Version::V5, 1883);
        let end =
            Detail::Disconnected { version, port, reason: "normal", description: "".into(), connected_at: Wall(0) };
        let mut state = State::default();
        (0..MAX_QUEUED_EVENTS).for_each(|_| state.push(event(Detail::Unsubscribed)));
        assert_eq!(state.queue.len(), MAX_QUEUED_EVENTS / 2);
        (0..MAX_QUEUED_EVENTS).for_each(|_| state.push(event(end.clone())));
        assert_eq!((state.queue.len(), state.discarded), (MAX_QUEUED_EVENTS, MAX_QUEUED_EVENTS as u64));
    }
}
