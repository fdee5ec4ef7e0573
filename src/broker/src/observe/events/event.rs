//! What a client event records, independent of the format in which it is published.

use crate::core::drop_reason::DropReason;
use crate::core::names::shorten;
use crate::core::outbound::client::ClientHandle;
use nightjar_auth::shown_user;
use nightjar_base::Wall;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{ReasonCode, SubscriptionOptions, Version};
use nightjar_transport::ClientAddress;

/// A value of `mqtt.client_events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Connected,
    Disconnected,
    Subscribed,
    Unsubscribed,
    Denied,
    Dropped,
}

/// A set of event kinds, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventKinds(pub(super) u8);

impl EventKinds {
    /// Parses the event kinds in `mqtt.client_events`. The configuration check has already rejected unknown names.
    pub(crate) fn from_names(names: &[String]) -> Self {
        let bit = |name: &String| match name.as_str() {
            "connected" => 1 << EventKind::Connected as u8,
            "disconnected" => 1 << EventKind::Disconnected as u8,
            "subscribed" => 1 << EventKind::Subscribed as u8,
            "unsubscribed" => 1 << EventKind::Unsubscribed as u8,
            "denied" => 1 << EventKind::Denied as u8,
            "dropped" => 1 << EventKind::Dropped as u8,
            "all" => u8::MAX,
            _ => 0,
        };
        Self(names.iter().map(bit).fold(0, |bits, bit| bits | bit))
    }

    pub(super) fn contains(self, kind: EventKind) -> bool {
        self.0 >> kind as u8 & 1 == 1
    }
}

/// The client that an event is about. A field is `None` if it is unknown, or if a summary covers several values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventClient {
    /// The client ID, or the filter of a shared subscription.
    pub(crate) id: Option<Box<str>>,
    pub(crate) user: Option<Box<str>>,
    pub(crate) address: Option<ClientAddress>,
}

impl EventClient {
    pub(super) fn new(id: Option<&str>, user: Option<&str>, address: Option<ClientAddress>) -> Self {
        Self { id: id.and_then(shortened_text), user: user.map(shown_user).and_then(shortened_text), address }
    }

    pub(super) fn from_client(client: &ClientHandle) -> Self {
        let info = &client.info;
        Self::new(Some(&client.client_id), info.identity.user.as_deref(), Some(info.ingress.client_address))
    }
}

/// Copies text that a client chose. Long text is shortened, so that the size of an event is bounded.
pub(super) fn shortened_text(text: &str) -> Option<Box<str>> {
    (!text.is_empty()).then(|| shorten(text).into())
}

/// A request that the access rules can deny.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestedAction {
    Publish,
    Subscribe,
    Unsubscribe,
}

/// The data that is specific to one kind of event. `port` is that of the listener, or 0 for a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EventDetail {
    Connected {
        version: Version,
        port: u16,
        keep_alive: u16,
        clean_start: bool,
        expiry: u32,
        session_present: bool,
    },
    Disconnected {
        version: Version,
        port: u16,
        reason: &'static str,
        description: Box<str>,
        connected_at: Wall,
    },
    Subscribed(SubscriptionOptions),
    Unsubscribed,
    LoginDenied {
        cause: Cause,
        description: Option<Box<str>>,
    },
    Denied(RequestedAction),
    /// The broker rejected the client's message for a reason other than authorization.
    PublishRejected(ReasonCode),
    /// A message for the client was dropped.
    Dropped(DropReason),
}

impl EventDetail {
    pub(super) fn kind(&self) -> EventKind {
        match self {
            Self::Connected { .. } => EventKind::Connected,
            Self::Disconnected { .. } => EventKind::Disconnected,
            Self::Subscribed(_) => EventKind::Subscribed,
            Self::Unsubscribed => EventKind::Unsubscribed,
            Self::LoginDenied { .. } | Self::Denied(_) => EventKind::Denied,
            Self::PublishRejected(_) | Self::Dropped(_) => EventKind::Dropped,
        }
    }
}

/// A client event that waits to be published. It may summarize `occurrence_count` similar events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueuedEvent {
    /// The time of the last occurrence.
    pub(crate) at: Wall,
    pub(crate) client: EventClient,
    /// The topic or filter, if the event has one.
    pub(crate) topic: Option<Box<str>>,
    pub(crate) detail: EventDetail,
    pub(crate) occurrence_count: u64,
}
