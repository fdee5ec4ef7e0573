//! A live trace of clients or topics. Without subscribers, it costs one atomic load.

use crate::core::listener::ConnectionIngress;
use nightjar_auth::{Identity, shown_user};
use nightjar_base::Wall;
use nightjar_mqtt::{Frame, PacketType, PublishRef, ReasonCode, topic};
use nightjar_platform::supervisor::Scope;
use nightjar_transport::ClientAddress;
use parking_lot::RwLock;
use serde::Serialize;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The maximum number of trace events that are buffered for one subscriber. Further events are counted and dropped.
const MAX_WAITING_EVENTS: usize = 4096;

static SUBSCRIBER_COUNT: AtomicUsize = AtomicUsize::new(0);
static SUBSCRIBER_LIST: RwLock<Vec<Arc<TraceSubscriber>>> = RwLock::new(Vec::new());

/// Whether any trace is running.
#[inline]
pub(crate) fn is_enabled() -> bool {
    SUBSCRIBER_COUNT.load(Ordering::Relaxed) > 0
}

/// The events that a subscriber wants: all conditions that are set must match.
#[derive(Clone, Debug, Default)]
pub struct TraceFilter {
    /// Matches events of this client ID.
    pub client: Option<String>,
    /// Matches events whose topic matches this filter. Events without a topic never match.
    pub topic: Option<String>,
    /// Matches events of clients at this address.
    pub address: Option<IpAddr>,
}

/// A trace event. Fields that do not apply to the event are omitted.
#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "TraceEvent"))]
pub struct Event {
    /// When the event occurred, as Unix time in milliseconds.
    pub at: u64,
    /// The event type: `connected`, `refused`, `disconnected`, `received`, `routed`, `sent` or `dropped`.
    pub event: &'static str,
    /// The client ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<Arc<str>>,
    /// The client's remote address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The MQTT packet type, such as `PUBLISH`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet: Option<&'static str>,
    /// The topic name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The QoS level: 0, 1 or 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// The MQTT packet identifier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_id: Option<u16>,
    /// The size in bytes: of the whole packet for `received`, and of the payload for `routed` and `sent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<usize>,
    /// The number of subscribers that the message was routed to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receivers: Option<usize>,
    /// Additional information as text, such as the reason for a disconnect or a drop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The number of events skipped before this one because the trace was read too slowly. Omitted if 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub missed: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

struct TraceSubscriber {
    /// The node whose events the subscriber receives, or `None` for all nodes of the process. The value is only ever
    /// compared, so [`TraceStream`] stays unwind safe.
    node_scope: AssertUnwindSafe<Option<Scope>>,
    filter: TraceFilter,
    events: Sender<Event>,
    missed_event_count: AtomicU64,
}

/// A subscription to events, until it is dropped.
pub struct TraceStream {
    events: Receiver<Event>,
    subscriber: Arc<TraceSubscriber>,
}

/// Subscribes to the events that match `filter`. On a thread of a node, these are the events of that node only.
#[must_use]
pub fn subscribe(filter: TraceFilter) -> TraceStream {
    let (events, receiver) = channel(MAX_WAITING_EVENTS);
    let subscriber = Arc::new(TraceSubscriber {
        node_scope: AssertUnwindSafe(Scope::current()),
        filter,
        events,
        missed_event_count: AtomicU64::new(0),
    });
    SUBSCRIBER_LIST.write().push(Arc::clone(&subscriber));
    SUBSCRIBER_COUNT.fetch_add(1, Ordering::Relaxed);
    TraceStream { events: receiver, subscriber }
}

impl TraceStream {
    /// The next event.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Event>> {
        self.events.poll_recv(context)
    }
}

impl Drop for TraceStream {
    fn drop(&mut self) {
        SUBSCRIBER_COUNT.fetch_sub(1, Ordering::Relaxed);
        SUBSCRIBER_LIST.write().retain(|subscriber| !Arc::ptr_eq(subscriber, &self.subscriber));
    }
}

impl TraceSubscriber {
    fn matches(&self, client: Option<&str>, remote: Option<&ClientAddress>, topic: Option<&str>) -> bool {
        let filter = &self.filter;
        (self.node_scope.is_none() || *self.node_scope == Scope::current())
            && filter.client.as_deref().is_none_or(|wanted| client == Some(wanted))
            && filter.address.is_none_or(|wanted| remote.and_then(ClientAddress::ip) == Some(wanted))
            && filter.topic.as_deref().is_none_or(|pattern| topic.is_some_and(|topic| topic::matches(pattern, topic)))
    }

    fn send(&self, mut event: Event) {
        event.missed = self.missed_event_count.swap(0, Ordering::Relaxed);
        let missed = event.missed;
        if self.events.try_send(event).is_err() {
            self.missed_event_count.fetch_add(missed + 1, Ordering::Relaxed);
        }
    }
}

/// Sends an event to the matching subscribers. Check [`is_enabled`] first, to avoid building an unused event.
fn send_to_subscribers(at: Wall, client: Option<&Arc<str>>, remote: Option<&ClientAddress>, event: Event) {
    for subscriber in SUBSCRIBER_LIST.read().iter() {
        if subscriber.matches(client.map(|client| &**client), remote, event.topic.as_deref()) {
            subscriber.send(Event {
                at: at.0,
                client: client.cloned(),
                address: remote.map(ToString::to_string),
                ..event.clone()
            });
        }
    }
}

/// The details of a connected client that trace events include.
#[derive(Clone, Copy)]
pub(crate) struct TracedClient<'a> {
    pub(crate) client_id: &'a Arc<str>,
    pub(crate) identity: &'a Identity,
    pub(crate) ingress: &'a ConnectionIngress,
}

/// Sends an event about a connected client.
fn publish_for_client(at: Wall, client: TracedClient<'_>, event: Event) {
    send_to_subscribers(at, Some(client.client_id), Some(&client.ingress.client_address), event);
}

/// Traces an accepted connection.
pub(crate) fn record_connected(at: Wall, client: TracedClient<'_>, session_present: bool) {
    let user = client.identity.user.as_deref().map_or("-", shown_user);
    let listener = &client.ingress.listener.name;
    let kind = client.ingress.transport.name();
    let detail = format!("user {user}, listener {listener}, {kind}, session present {session_present}");
    publish_for_client(at, client, Event { event: "connected", detail: Some(detail), ..Event::default() });
}

/// Traces a refused connection.
pub(crate) fn record_refused_connection(at: Wall, remote: &ClientAddress, reason: String) {
    send_to_subscribers(at, None, Some(remote), Event { event: "refused", detail: Some(reason), ..Event::default() });
}

/// Traces the end of a connection.
pub(crate) fn record_disconnected(at: Wall, client: TracedClient<'_>, reason: String) {
    publish_for_client(at, client, Event { event: "disconnected", detail: Some(reason), ..Event::default() });
}

/// Traces a received packet. The topic of a PUBLISH is reported when it is routed.
pub(crate) fn record_received_packet(at: Wall, client: TracedClient<'_>, frame: &Frame<'_>) {
    let event =
        Event { event: "received", packet: Some(packet_name(frame.kind)), bytes: Some(frame.size), ..Event::default() };
    publish_for_client(at, client, event);
}

/// Traces the result of routing a client's message.
pub(crate) fn record_routed_message(
    at: Wall,
    client: TracedClient<'_>,
    topic: &str,
    publish: &PublishRef<'_>,
    reason: ReasonCode,
    receivers: usize,
) {
    let event = Event {
        event: "routed",
        packet: Some("PUBLISH"),
        topic: Some(topic.to_owned()),
        qos: Some(publish.qos as u8),
        packet_id: (publish.packet_id != 0).then_some(publish.packet_id),
        bytes: Some(publish.payload.len()),
        receivers: Some(receivers),
        detail: Some(reason.to_string()),
        ..Event::default()
    };
    publish_for_client(at, client, event);
}

/// Traces a message that was sent to a client.
pub(crate) fn record_sent_message(
    at: Wall,
    client: TracedClient<'_>,
    topic: &[u8],
    qos: u8,
    packet_id: u16,
    bytes: usize,
) {
    let event = Event {
        event: "sent",
        packet: Some("PUBLISH"),
        topic: Some(String::from_utf8_lossy(topic).into_owned()),
        qos: Some(qos),
        packet_id: (packet_id != 0).then_some(packet_id),
        bytes: Some(bytes),
        ..Event::default()
    };
    publish_for_client(at, client, event);
}

/// Traces a message that was dropped for a client.
pub(crate) fn record_dropped_message(at: Wall, client: TracedClient<'_>, topic: &[u8], reason: &'static str) {
    let event = Event {
        event: "dropped",
        topic: Some(String::from_utf8_lossy(topic).into_owned()),
        detail: Some(reason.to_owned()),
        ..Event::default()
    };
    publish_for_client(at, client, event);
}

fn packet_name(kind: PacketType) -> &'static str {
    match kind {
        PacketType::Connect => "CONNECT",
        PacketType::ConnAck => "CONNACK",
        PacketType::Publish => "PUBLISH",
        PacketType::PubAck => "PUBACK",
        PacketType::PubRec => "PUBREC",
        PacketType::PubRel => "PUBREL",
        PacketType::PubComp => "PUBCOMP",
        PacketType::Subscribe => "SUBSCRIBE",
        PacketType::SubAck => "SUBACK",
        PacketType::Unsubscribe => "UNSUBSCRIBE",
        PacketType::UnsubAck => "UNSUBACK",
        PacketType::PingReq => "PINGREQ",
        PacketType::PingResp => "PINGRESP",
        PacketType::Disconnect => "DISCONNECT",
        PacketType::Auth => "AUTH",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_subscriber_gets_only_matching_events() {
        let here = ClientAddress::Ip(([10, 0, 0, 1], 1).into());
        let ann: Arc<str> = "trace-ann".into();
        let trace = |filter| subscribe(filter);
        let mut by_client = trace(TraceFilter { client: Some("trace-ann".into()), ..TraceFilter::default() });
        let mut by_topic = trace(TraceFilter { topic: Some("trace/#".into()), ..TraceFilter::default() });
        let mut by_address = trace(TraceFilter { address: Some([10, 0, 0, 2].into()), ..TraceFilter::default() });
        assert!(is_enabled());
        let event = Event { event: "sent", topic: Some("trace/x".into()), ..Event::default() };
        send_to_subscribers(Wall(1), Some(&ann), Some(&here), event.clone());
        send_to_subscribers(Wall(2), None, None, Event { event: "connected", ..Event::default() });
        assert_eq!(by_client.events.recv().await.map(|event| event.at), Some(1));
        assert_eq!(by_topic.events.recv().await.and_then(|event| event.client), Some(ann.clone()));
        assert!(by_address.events.try_recv().is_err() && by_topic.events.try_recv().is_err());
        for _ in 0..MAX_WAITING_EVENTS + 5 {
            send_to_subscribers(Wall(3), Some(&ann), Some(&here), event.clone());
        }
        let mut last = 0;
        for _ in 0..MAX_WAITING_EVENTS {
            last = by_client.events.recv().await.map_or(0, |event| event.missed);
        }
        assert_eq!(last, 0);
        send_to_subscribers(Wall(4), Some(&ann), Some(&here), event);
        assert_eq!(by_client.events.recv().await.map(|event| event.missed), Some(5));
    }
}
