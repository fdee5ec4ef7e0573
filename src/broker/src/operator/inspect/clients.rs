//! Lists, inspects and disconnects connected clients.

use crate::core::names::mqtt_version_name;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::send_state::SendStats;
use crate::observe::incidents::address_without_port;
use crate::operator::OperatorHandle;
use crate::operator::inspect::order::columns;
use crate::operator::inspect::page::PageCollector;
use crate::operator::inspect::{Order, Page, Search, SortValue, Sorting, SubscriptionOfClient, Time, WillSummary};
use nightjar_auth::shown_user;
use nightjar_base::{ClientId, IncarnationId, SessionId, ShardId, Wall, millis};
use nightjar_config::AuthMethod;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// Selects clients. Every field that is set must match.
#[derive(Clone, Debug, Default)]
pub struct ClientFilter {
    /// Selects only the clients with this user name.
    pub user: Option<String>,
    /// Selects only the clients with this IP address, given without a port.
    pub address: Option<String>,
    /// Selects only the clients of the listener with this name.
    pub listener: Option<String>,
    /// Selects only the clients whose client ID contains this text.
    pub part: Option<String>,
}

/// The conditions of [`Handle::search_clients`]. A client must meet all of them.
#[derive(Clone, Debug, Default)]
pub struct ClientSearch {
    /// The conditions on the client's user, address, listener and client ID.
    pub filter: ClientFilter,
    /// The words that must occur in the client ID, user name or IP address.
    pub words: Search,
    /// Selects only the clients that have not published for longer than this. Before a client's first message, the time
    /// counts from its CONNECT.
    pub silent_for: Option<Duration>,
    /// Selects only the clients whose certificate expires within this time.
    pub certificate_expires_within: Option<Duration>,
}

/// A connected client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ClientSummary {
    /// The client ID.
    pub client_id: String,
    /// The client's user name. `null` if the client has none.
    pub user: Option<String>,
    /// The client's remote address.
    pub address: String,
    /// The name of the listener that accepted the connection.
    pub listener: String,
    /// The transport: `tcp`, `tls`, `ws`, `wss` or `unix`.
    pub transport: &'static str,
    /// The MQTT version: `3.1`, `3.1.1` or `5`.
    pub version: &'static str,
    /// When the client connected.
    pub connected_at: Time,
    /// The effective keep-alive interval, in seconds.
    pub keep_alive: u16,
    /// The Clean Start flag (Clean Session before MQTT 5) of the client's CONNECT packet.
    pub clean_start: bool,
    /// The number of subscriptions.
    pub subscriptions: usize,
    /// The number of messages queued for the client, excluding in-flight messages.
    pub queued: u64,
    /// The number of messages sent to the client and not yet acknowledged.
    pub inflight: usize,
    /// When the client's certificate, or an intermediate that it needs, expires. `null` if the broker has verified none.
    pub certificate_expires: Option<Time>,
    /// The name of the cluster node that the client is connected to. `null` on a standalone node.
    pub node: Option<String>,
    /// When the client last published. `null` if it has not published since it connected to this node.
    pub last_message_at: Option<Time>,
    /// The messages per second that the client publishes, averaged over up to two minutes or two of its intervals.
    pub message_rate: f64,
    /// The topic of the last message on this connection, including any mount point. `null` if there is none.
    pub last_topic: Option<String>,
}

/// The details of a connected client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ClientDetail {
    /// The fields that also appear in the list of clients.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(with = "super::subscriptions::WithoutSubscriptionCount<ClientSummary>"))]
    pub summary: ClientSummary,
    /// The authentication method, such as `password`, `certificate` or `anonymous`.
    pub method: &'static str,
    /// The TLS version. `null` if the connection does not use TLS.
    pub tls: Option<&'static str>,
    /// The client's session.
    pub session: SessionOfClient,
    /// The number of messages from the client whose acknowledgement flow is incomplete.
    pub inflight_in: usize,
    /// The number of messages to the client whose acknowledgement flow is incomplete.
    pub inflight_out: usize,
    /// The maximum number of in-flight messages to the client (the limit on `inflight_out`).
    pub window: usize,
    /// The number of bytes buffered for writing to the client's socket.
    pub outbox_bytes: usize,
    /// The limits that apply to the client.
    pub limits: ClientLimits,
    /// The number of messages that the client has published on this connection.
    pub received: u64,
    /// The number of messages sent to the client on this connection.
    pub sent: u64,
    /// The most recent drops of messages for the client, oldest first.
    pub drops: Vec<DroppedRun>,
    /// The client's subscriptions.
    pub subscriptions: Vec<SubscriptionOfClient>,
    /// The client's last will. `null` if it has none.
    pub will: Option<WillSummary>,
}

/// The session of a connected client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SessionOfClient {
    /// Whether the client resumed an existing session when it connected (the Session Present flag).
    pub present: bool,
    /// Whether the session is kept after the client disconnects.
    pub persistent: bool,
    /// How long the session is kept after the client disconnects, in seconds. 4294967295 means that it never expires.
    pub expiry_seconds: u32,
    /// When the session expires. `null` while the client is connected.
    pub expires_at: Option<Time>,
    /// The total size of the queued messages, in bytes.
    pub queued_bytes: u64,
}

/// The limits that apply to a client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ClientLimits {
    /// The maximum number of unacknowledged messages from the client (the broker's Receive Maximum).
    pub receive_maximum: u16,
    /// The largest packet that the broker accepts from the client, in bytes.
    pub max_packet_size: usize,
    /// The largest packet that the client accepts, in bytes. `null` if the client did not specify a limit.
    pub client_max_packet_size: Option<usize>,
    /// The maximum number of subscriptions.
    pub max_subscriptions: usize,
    /// The maximum number of messages in the client's queue.
    pub queue_messages: u64,
    /// The maximum total size of the messages in the client's queue, in bytes.
    pub queue_bytes: u64,
}

/// Consecutive messages that were dropped on the same topic for the same reason.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DroppedRun {
    /// When the first message was dropped.
    pub at: Time,
    /// The topic of the messages. `null` if it is no longer known.
    pub topic: Option<String>,
    /// The reason, as a value of the `reason` label of the `nightjar_messages_dropped_total` metric.
    pub reason: &'static str,
    /// The number of dropped messages.
    pub count: u64,
}

/// The stored state of a client.
#[derive(Default)]
struct StoredSessionState {
    persistent: bool,
    queued_messages: u64,
    queued_bytes: u64,
    inbound_qos2_count: usize,
    subscription_count: usize,
    will: Option<WillSummary>,
    max_messages_and_bytes: Option<(u64, u64)>,
}

// The sortable columns. The OpenAPI document lists them.
columns! {
    ClientId = "client_id",
    User = "user",
    Address = "address",
    Listener = "listener",
    Version = "version",
    ConnectedAt = "connected_at",
    Subscriptions = "subscriptions",
    Queued = "queued",
    Inflight = "inflight",
    Node = "node",
    LastMessageAt = "last_message_at",
    MessageRate = "message_rate",
}

impl OperatorHandle {
    /// The columns that [`Self::search_clients`] sorts by.
    pub const CLIENT_COLUMNS: &[&str] = Column::NAMES;

    /// Connected clients with their activity, sorted by a column or by client ID.
    #[must_use]
    pub fn search_clients(
        &self,
        order: Option<&Order>,
        search: &ClientSearch,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<ClientSummary> {
        let node = self.own_node();
        let now = self.broker.clock.now();
        let page = if let Some(order) = order {
            let column = Column::for_order(order);
            let mut sorting = Sorting::new(order, cursor, limit);
            for client in self.broker.registry.clients().into_iter().filter(|client| search.matches(client, now)) {
                let value = self.sort_value(&client, column, node.as_deref(), now);
                sorting.offer(value, client.client_id.to_string(), || Arc::clone(&client));
            }
            sorting.page()
        } else {
            let mut paging = PageCollector::new(cursor, limit);
            self.broker.registry.for_each(|client| {
                if paging.may_include(&client.client_id) && search.matches(client, now) {
                    paging.offer(&client.client_id, Arc::clone(client));
                }
            });
            paging.into_page()
        };
        page.map(|client| ClientSummary { node: node.clone(), ..self.summarize_client(&client).0 })
    }

    /// The number of clients that [`Self::search_clients`] lists.
    #[must_use]
    pub fn count_clients(&self, search: &ClientSearch) -> usize {
        let now = self.broker.clock.now();
        let mut count = 0;
        self.broker.registry.for_each(|client| count += usize::from(search.matches(client, now)));
        count
    }

    /// The connected clients whose certificates have a validity period that `is_wanted`, each with its end, in the
    /// order in which they expire.
    pub fn clients_with_certificates(&self, is_wanted: impl Fn(Wall, Wall) -> bool) -> Vec<(Wall, ClientId)> {
        let mut found = Vec::new();
        self.broker.registry.for_each(|client| {
            let validity = client.info.tls.as_ref().and_then(|tls| tls.validity());
            let wanted = validity.filter(|(from, until)| is_wanted(*from, *until));
            found.extend(wanted.map(|(_, until)| (until, Arc::clone(&client.client_id))));
        });
        found.sort_unstable();
        found
    }

    /// A client's value in one column, computed without building its whole summary.
    fn sort_value(&self, client: &Arc<ClientHandle>, column: Column, node: Option<&str>, now: Wall) -> SortValue {
        let info = &client.info;
        let text = |text: &str| SortValue::Text(text.to_owned());
        match column {
            Column::User => text(info.identity.user.as_deref().map(shown_user).unwrap_or_default()),
            Column::Address => SortValue::Text(info.ingress.client_address.to_string()),
            Column::Listener => text(&info.ingress.listener.name),
            Column::Version => text(mqtt_version_name(client.version)),
            Column::ConnectedAt => SortValue::Number(info.connected_at.0),
            Column::Subscriptions | Column::Queued | Column::Inflight => {
                SortValue::Number(self.count_for_column(client, column))
            }
            Column::ClientId => text(&client.client_id),
            Column::Node => text(node.unwrap_or_default()),
            Column::LastMessageAt => SortValue::of_time(client.activity.last_message_time()),
            Column::MessageRate => SortValue::of_rate(client.activity.messages_per_second(now)),
        }
    }

    /// A client's value in a column that counts subscriptions or messages.
    fn count_for_column(&self, client: &Arc<ClientHandle>, column: Column) -> u64 {
        let (session, send_stats) = {
            let state = client.lock();
            (state.session, state.send_stats())
        };
        let in_flight = send_stats.in_flight_messages as u64;
        if column == Column::Inflight {
            return in_flight;
        }
        if let Some((shard, session)) = session {
            let store = self.broker.store.lock(shard);
            return store.session(session).map_or(0, |session| match column {
                Column::Queued => session.queued().saturating_sub(in_flight),
                _ => session.subscription_count() as u64,
            });
        }
        match column {
            Column::Queued => send_stats.waiting_messages as u64,
            _ => client.subscriber.upgrade().map_or(0, |subscriber| subscriber.filters().len() as u64),
        }
    }

    /// The name of this node in its cluster.
    #[must_use]
    pub fn own_node(&self) -> Option<String> {
        self.broker.cluster.own_node_name().map(|name| name.to_string())
    }

    /// The name of the node that a session is connected to.
    pub(super) fn node_of_subscriber(
        &self,
        subscriber: &crate::core::outbound::subscriber::Subscriber,
    ) -> Option<String> {
        let cluster = &self.broker.cluster;
        if cluster.is_standalone() {
            return None;
        }
        let here = || subscriber.client().is_some().then(|| IncarnationId(cluster.incarnation()));
        cluster.node_name(subscriber.remote_incarnation().or_else(here)?).map(|name| name.to_string())
    }

    /// One client, if it is connected.
    #[must_use]
    pub fn client(&self, client_id: &str) -> Option<ClientDetail> {
        let client = self.broker.registry.find(client_id)?;
        let (mut summary, stored, send_stats) = self.summarize_client(&client);
        summary.node = self.own_node();
        let subscriptions = client.subscriber.upgrade().map(|subscriber| self.subscriptions_of(&subscriber));
        let limits = client.info.ingress.listener.limits();
        let queue =
            stored.max_messages_and_bytes.unwrap_or((limits.transient_queue.messages, limits.transient_queue.bytes));
        let queued_bytes = if stored.persistent { stored.queued_bytes } else { send_stats.waiting_bytes };
        let (sent, drops) = {
            let state = client.lock();
            (state.sent_publishes, state.drops.recent_runs())
        };
        let run = |run: crate::core::outbound::drops::DropRun| DroppedRun {
            at: Time(run.first_dropped_at),
            topic: Some(run.topic).filter(|topic| !topic.is_empty()),
            reason: run.reason.name(),
            count: run.count,
        };
        Some(ClientDetail {
            summary,
            method: client.info.identity.method,
            tls: client.info.tls.as_ref().map(|tls| tls.version),
            session: SessionOfClient {
                present: client.info.session_present,
                persistent: stored.persistent,
                expiry_seconds: client.info.session_expiry_seconds,
                expires_at: None,
                queued_bytes,
            },
            inflight_in: stored.inbound_qos2_count + send_stats.pending_puback_count,
            inflight_out: send_stats.in_flight_messages,
            window: send_stats.send_window_size,
            outbox_bytes: send_stats.outbox_bytes,
            limits: ClientLimits {
                receive_maximum: limits.receive_maximum,
                max_packet_size: limits.max_packet_bytes,
                client_max_packet_size: send_stats.max_packet_bytes,
                max_subscriptions: limits.max_subscriptions,
                queue_messages: queue.0,
                queue_bytes: queue.1,
            },
            received: client.activity.publish_count(),
            sent,
            drops: drops.into_iter().map(run).collect(),
            subscriptions: subscriptions.unwrap_or_default(),
            will: stored.will,
        })
    }

    /// The name of the other cluster node that a client is connected to, if any.
    #[must_use]
    pub fn node_of(&self, client_id: &str) -> Option<Arc<str>> {
        let (cluster, store) = (&self.broker.cluster, &self.broker.store);
        if cluster.is_standalone() {
            return None;
        }
        let incarnation =
            cluster.remote_incarnation(store.lock(store.shard_of(client_id)).session_by_client(client_id)?)?;
        cluster.node_name(incarnation)
    }

    /// Disconnects a client, keeps its session and publishes its will. An MQTT 5 client gets reason code 0x98
    /// (administrative action). Returns false if the client is not connected. The client's cached login is dropped in
    /// either case.
    #[must_use]
    pub fn kick(&self, client_id: &str) -> bool {
        self.forget_login(client_id);
        let client = self.broker.registry.find(client_id);
        if let Some(client) = &client {
            client.close(CloseReason::Kicked);
        }
        client.is_some()
    }

    /// Drops this node's cached login for a client. Returns false if no configured authentication method caches logins.
    pub fn forget_login(&self, client_id: &str) -> bool {
        let auth = &self.broker.access.load().auth;
        auth.forget_login(client_id);
        AuthMethod::SERVICES.into_iter().any(|method| auth.offers_method(method, None))
    }

    /// The number of messages that were sent or are waiting on a clean session's connection to this node, and the
    /// number that were dropped.
    #[must_use]
    pub fn accepted_and_dropped(&self, client_id: &str) -> (u64, u64) {
        self.broker.registry.find(client_id).map_or((0, 0), |client| {
            let state = client.lock();
            (state.sent_publishes + state.send_stats().waiting_messages as u64, state.drops.total())
        })
    }

    /// Disconnects the dashboard console with this address, because its credential was revoked.
    pub fn close_console(&self, address: std::net::SocketAddr) {
        let address = nightjar_transport::ClientAddress::Ip(address);
        let has_address = |client: &Arc<ClientHandle>| client.info.ingress.client_address == address;
        self.dashboard_console_clients().filter(has_address).for_each(|client| client.close(CloseReason::Revoked));
    }

    pub(crate) fn dashboard_console_clients(&self) -> impl Iterator<Item = Arc<ClientHandle>> {
        self.broker.registry.clients().into_iter().filter(|client| client.kind == ClientKind::Console)
    }

    fn summarize_client(&self, client: &Arc<ClientHandle>) -> (ClientSummary, StoredSessionState, SendStats) {
        let (session, send_stats) = {
            let state = client.lock();
            (state.session, state.send_stats())
        };
        let mut stored = self.stored_session_state(client, session);
        if !stored.persistent {
            stored.queued_messages = send_stats.waiting_messages as u64;
            stored.subscription_count = client.subscriber.upgrade().map_or(0, |subscriber| subscriber.filters().len());
        }
        // The stored queue also counts the messages in flight, so subtract them.
        let waiting = stored.queued_messages.saturating_sub(if stored.persistent {
            send_stats.in_flight_messages as u64
        } else {
            0
        });
        let info = &client.info;
        let summary = ClientSummary {
            client_id: client.client_id.to_string(),
            user: info.identity.user.as_ref().map(|user| shown_user(user).to_owned()),
            address: info.ingress.client_address.to_string(),
            listener: info.ingress.listener.name.to_string(),
            transport: info.ingress.transport.name(),
            version: mqtt_version_name(client.version),
            connected_at: Time(info.connected_at),
            keep_alive: info.keep_alive,
            clean_start: info.clean_start,
            subscriptions: stored.subscription_count,
            queued: waiting,
            inflight: send_stats.in_flight_messages,
            certificate_expires: info.tls.as_ref().and_then(|tls| tls.expires()).map(Time),
            node: None,
            last_message_at: client.activity.last_message_time().map(Time),
            message_rate: client.activity.messages_per_second(self.broker.clock.now()),
            last_topic: client.activity.last_topic().map(|topic| crate::core::names::shorten(&topic).into_owned()),
        };
        (summary, stored, send_stats)
    }

    fn stored_session_state(
        &self,
        client: &Arc<ClientHandle>,
        session: Option<(ShardId, SessionId)>,
    ) -> StoredSessionState {
        let store = self.broker.store.lock(self.broker.store.shard_of(&client.client_id));
        let Some(stored) = store.session_by_client(&client.client_id) else { return StoredSessionState::default() };
        // A transient session stores only its will.
        let will = stored.will().map(WillSummary::new);
        if session.is_none() {
            return StoredSessionState { will, ..StoredSessionState::default() };
        }
        StoredSessionState {
            persistent: true,
            queued_messages: stored.queued(),
            queued_bytes: stored.queued_bytes(),
            inbound_qos2_count: stored.inbound().len(),
            subscription_count: stored.subscription_count(),
            will,
            max_messages_and_bytes: Some((stored.limits().messages, stored.limits().bytes)),
        }
    }
}

impl ClientSearch {
    fn matches(&self, client: &ClientHandle, now: Wall) -> bool {
        let info = &client.info;
        // A bridge's connection is not a device, and publishes nothing unless it has incoming rules.
        let is_silent = |time| {
            !nightjar_policy::is_bridge(&client.client_id)
                && client.activity.last_message_time().unwrap_or(info.connected_at).0.saturating_add(millis(time))
                    < now.0
        };
        let has_words = || {
            let user = info.identity.user.as_deref().map(shown_user).unwrap_or_default();
            self.words.matches(&[&client.client_id, user, &address_without_port(&info.ingress.client_address)])
        };
        let expires_within = |time| {
            info.tls.as_ref().and_then(|tls| tls.expires()).is_some_and(|at| at.0 <= now.0.saturating_add(millis(time)))
        };
        self.filter.matches(client)
            && self.certificate_expires_within.is_none_or(expires_within)
            && self.silent_for.is_none_or(is_silent)
            && (self.words.is_empty() || has_words())
    }
}

impl ClientFilter {
    fn matches(&self, client: &ClientHandle) -> bool {
        let info = &client.info;
        self.user.as_deref().is_none_or(|user| info.identity.user.as_deref() == Some(user))
            && self.listener.as_deref().is_none_or(|listener| *info.ingress.listener.name == *listener)
            && self.part.as_deref().is_none_or(|part| client.client_id.contains(part))
            && self.address.as_deref().is_none_or(|address| match info.ingress.client_address.ip() {
                Some(ip) => address.parse() == Ok(ip),
                None => address == "unix",
            })
    }
}
