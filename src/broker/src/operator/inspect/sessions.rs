//! Persistent sessions, with and without a connection.

use crate::core::commit::{CommitError, Committer};
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::session::previous;
use crate::operator::OperatorHandle;
use crate::operator::inspect::order::columns;
use crate::operator::inspect::page::PageCollector;
use crate::operator::inspect::{Order, Page, Search, SortValue, Sorting, SubscriptionOfClient, Time};
use nightjar_auth::shown_user;
use nightjar_base::ClientId;
use nightjar_shard::{NEVER, Reason, Will};
use serde::Serialize;
use std::sync::Arc;

/// A persistent session.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SessionSummary {
    /// The client ID.
    pub client_id: String,
    /// The name of the user that owns the session. `null` if it has no owner.
    pub user: Option<String>,
    /// Whether the client is connected.
    pub connected: bool,
    /// When the session expires unless the client reconnects. `null` if the client is connected or the session never
    /// expires.
    pub expires_at: Option<Time>,
    /// The number of queued messages, including in-flight messages.
    pub queued: u64,
    /// The total size of the queued messages, in bytes.
    pub queued_bytes: u64,
    /// The number of subscriptions.
    pub subscriptions: usize,
    /// The name of the cluster node that the client is connected to. `null` if the client is offline, and on a
    /// standalone node.
    pub node: Option<String>,
}

/// The details of a persistent session.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SessionDetail {
    /// The fields that also appear in the list of sessions.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(with = "super::subscriptions::WithoutSubscriptionCount<SessionSummary>"))]
    pub summary: SessionSummary,
    /// How long the session is kept after the client disconnects, in seconds. `null` if it never expires.
    pub expiry_seconds: Option<u32>,
    /// The maximum number of messages in the queue.
    pub queue_messages: u64,
    /// The maximum total size of the messages in the queue, in bytes.
    pub queue_bytes: u64,
    /// The number of QoS 2 messages from the client that are awaiting PUBREL.
    pub inflight_in: usize,
    /// The session's subscriptions.
    pub subscriptions: Vec<SubscriptionOfClient>,
    /// The last will, which is published unless the client reconnects in time. `null` if there is none.
    pub will: Option<WillSummary>,
    /// When the last will is due to be published. `null` if it is not scheduled.
    pub will_due: Option<Time>,
}

/// A last will message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WillSummary {
    /// The topic name.
    pub topic: String,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// Whether the will is published as a retained message.
    pub retain: bool,
    /// The delay between the loss of the connection and the publication of the will, in seconds.
    pub delay_seconds: u32,
    /// The payload size, in bytes.
    pub payload_bytes: usize,
}

impl WillSummary {
    pub(super) fn new(will: &Will) -> Self {
        Self {
            topic: will.message.topic().to_owned(),
            qos: will.message.qos as u8,
            retain: will.message.retain,
            delay_seconds: will.delay,
            payload_bytes: will.message.payload().len(),
        }
    }
}

// The sortable columns. The OpenAPI document lists them.
columns! {
    ClientId = "client_id",
    User = "user",
    Connected = "connected",
    ExpiresAt = "expires_at",
    Queued = "queued",
    QueuedBytes = "queued_bytes",
    Subscriptions = "subscriptions",
    Node = "node",
}

impl OperatorHandle {
    /// Persistent sessions, sorted by client identifier.
    #[must_use]
    pub fn sessions(&self, cursor: Option<&str>, limit: usize) -> Page<SessionSummary> {
        let mut paging = PageCollector::new(cursor, limit);
        for subscriber in self.broker.routes.persistent_subscribers() {
            if paging.may_include(&subscriber.client_id) {
                paging.offer(&Arc::clone(&subscriber.client_id), subscriber);
            }
        }
        let page = paging.into_page();
        // Sessions that have ended meanwhile are omitted.
        let next = page.next;
        let items =
            page.items.iter().filter_map(|subscriber| self.session_detail(subscriber)).map(|detail| detail.summary);
        Page { items: items.collect(), next }
    }

    /// The columns that [`Self::search_sessions`] sorts by.
    pub const SESSION_COLUMNS: &[&str] = Column::NAMES;

    /// Lists persistent sessions, sorted by a column. A session is listed if its client ID contains `part`, and its
    /// client ID or user name matches `words`.
    #[must_use]
    pub fn search_sessions(
        &self,
        order: &Order,
        part: Option<&str>,
        words: &Search,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<SessionSummary> {
        let column = Column::for_order(order);
        let mut sorting = Sorting::new(order, cursor, limit);
        for subscriber in self.matching_sessions(part, words) {
            let Some(value) = self.session_sort_value(&subscriber, column) else { continue };
            sorting.offer(value, subscriber.client_id.to_string(), || Arc::clone(&subscriber));
        }
        let page = sorting.page();
        let items =
            page.items.iter().filter_map(|subscriber| self.session_detail(subscriber)).map(|detail| detail.summary);
        Page { items: items.collect(), next: page.next }
    }

    /// The number of sessions that [`Self::search_sessions`] lists.
    #[must_use]
    pub fn count_sessions(&self, part: Option<&str>, words: &Search) -> usize {
        if part.is_none() && words.is_empty() {
            return self.broker.routes.persistent_subscriber_count();
        }
        self.matching_sessions(part, words).count()
    }

    fn matching_sessions(&self, part: Option<&str>, words: &Search) -> impl Iterator<Item = Arc<Subscriber>> {
        self.broker.routes.persistent_subscribers().filter(move |subscriber| {
            let client_id = &*subscriber.client_id;
            let has_words = || words.matches(&[client_id, subscriber.user().as_deref().map_or("", shown_user)]);
            part.is_none_or(|part| client_id.contains(part)) && (words.is_empty() || has_words())
        })
    }

    fn session_sort_value(&self, subscriber: &Subscriber, column: Column) -> Option<SortValue> {
        // Look up the node before locking the shard.
        let node = if column == Column::Node { self.node_of_subscriber(subscriber) } else { None };
        let (shard, id) = subscriber.session?;
        let store = self.broker.store.lock(shard);
        let session = store.session(id)?;
        Some(match column {
            Column::User => SortValue::Text(session.user().map(|user| shown_user(user).to_owned()).unwrap_or_default()),
            Column::Connected => SortValue::Number(session.attached().into()),
            Column::ExpiresAt => SortValue::of_time(session.expires().filter(|_| !session.attached())),
            Column::Queued => SortValue::Number(session.queued()),
            Column::QueuedBytes => SortValue::Number(session.queued_bytes()),
            Column::Subscriptions => SortValue::Number(session.subscription_count() as u64),
            Column::ClientId => SortValue::Text(session.client_id().to_string()),
            Column::Node => SortValue::Text(node.unwrap_or_default()),
        })
    }

    /// One persistent session.
    #[must_use]
    pub fn session(&self, client_id: &str) -> Option<SessionDetail> {
        let shard = self.broker.store.shard_of(client_id);
        let id = self.broker.store.lock(shard).session_id_by_client(client_id)?;
        self.session_detail(&*self.broker.routes.subscriber(shard, id)?)
    }

    fn session_detail(&self, subscriber: &Subscriber) -> Option<SessionDetail> {
        let node = self.node_of_subscriber(subscriber);
        let (shard, id) = subscriber.session?;
        let store = self.broker.store.lock(shard);
        let session = store.session(id)?;
        let subscriptions = session.subscriptions();
        Some(SessionDetail {
            summary: SessionSummary {
                client_id: session.client_id().to_string(),
                user: session.user().map(|user| shown_user(user).to_owned()),
                connected: session.attached(),
                expires_at: session.expires().filter(|_| !session.attached()).map(Time),
                queued: session.queued(),
                queued_bytes: session.queued_bytes(),
                subscriptions: session.subscription_count(),
                node,
            },
            expiry_seconds: Some(session.expiry()).filter(|expiry| *expiry != NEVER),
            queue_messages: session.limits().messages,
            queue_bytes: session.limits().bytes,
            inflight_in: session.inbound().len(),
            subscriptions: subscriptions
                .map(|(filter, state)| SubscriptionOfClient::new(filter, state.options))
                .collect(),
            will: session.will().map(WillSummary::new),
            will_due: session.will_due().map(Time),
        })
    }

    /// Ends a session and its connection, and returns when that is durable. The queued messages become dead letters.
    /// Returns false if there is no such session.
    ///
    /// # Errors
    /// When the commit fails.
    pub async fn end_session(&self, client_id: &str) -> Result<bool, CommitError> {
        let broker = &*self.broker;
        let client_id: ClientId = client_id.into();
        let shard = broker.store.shard_of(&client_id);
        let committer = Committer::with_latest_state(broker, shard).await;
        let client_lock = broker.registry.lock_client(&client_id).await;
        if let Some(client) = client_lock.current_connection() {
            client.close(CloseReason::Kicked);
            client.wait_closed().await;
        }
        // The connection's last operations must be applied before its session can be finished.
        committer.confirm(broker.store.submitted()).await?;
        let Some(session) = broker.store.lock(shard).session_id_by_client(&client_id) else { return Ok(false) };
        let mut ops = Vec::new();
        if !previous::clean_up_previous_connection(broker, shard, session, false, &mut ops).await {
            return Err(CommitError::NoQuorum);
        }
        let reason =
            if nightjar_policy::is_bridge(&client_id) { Reason::BridgeRemoved } else { Reason::SessionDeleted };
        crate::history::dead_letters::end_session_keeping_messages(broker, (shard, session), reason, &mut ops);
        committer.commit(ops).await.map(|()| true)
    }
}
