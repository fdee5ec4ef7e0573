//! Persistent sessions, with and without a connection.

use crate::Handle;
use crate::inspect::order::columns;
use crate::inspect::page::Paging;
use crate::inspect::{Order, Page, SortValue, Sorting, SubscriptionOfClient, Time};
use crate::outbound::client::CloseReason;
use crate::outbound::subscriber::Subscriber;
use crate::session::previous;
use nightjar_auth::shown_user;
use nightjar_base::ClientId;
use nightjar_shard::{NEVER, Op, Will};
use serde::Serialize;
use std::sync::Arc;

/// A persistent session.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SessionSummary {
    /// The client identifier.
    pub client_id: String,
    /// Whose it is, if anybody's.
    pub user: Option<String>,
    /// Whether a connection has it.
    pub connected: bool,
    /// When it ends unless its client comes back; `null` while it is connected, or if it never ends.
    pub expires_at: Option<Time>,
    /// Messages in its queue, sent and not acknowledged ones included.
    pub queued: u64,
    /// Their bytes.
    pub queued_bytes: u64,
    /// How many subscriptions it has.
    pub subscriptions: usize,
    /// The node of the cluster that it is connected to, if it is; `null` on a standalone node.
    pub node: Option<String>,
}

/// Everything about a persistent session.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SessionDetail {
    /// What a list says of it.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(with = "super::subscriptions::Uncounted<SessionSummary>"))]
    pub summary: SessionSummary,
    /// For how many seconds it outlives a connection; `null` for ever.
    pub expiry_seconds: Option<u32>,
    /// How many messages may be in its queue.
    pub queue_messages: u64,
    /// How many bytes.
    pub queue_bytes: u64,
    /// QoS 2 messages of the client between PUBLISH and PUBREL.
    pub inflight_in: usize,
    /// What it has subscribed to.
    pub subscriptions: Vec<SubscriptionOfClient>,
    /// What is published if its client does not come back.
    pub will: Option<WillSummary>,
    /// When that is due.
    pub will_due: Option<Time>,
}

/// A will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WillSummary {
    /// Its topic.
    pub topic: String,
    /// Its quality of service.
    pub qos: u8,
    /// Whether it is retained.
    pub retain: bool,
    /// For how many seconds it is held back.
    pub delay_seconds: u32,
    /// Bytes of its payload.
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

// What the list is sorted by. The OpenAPI document lists these.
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

impl Handle {
    /// Persistent sessions, sorted by client identifier.
    #[must_use]
    pub fn sessions(&self, cursor: Option<&str>, limit: usize) -> Page<SessionSummary> {
        let mut paging = Paging::new(cursor, limit);
        for subscriber in self.broker.routes.persistent() {
            if paging.wants(&subscriber.client_id) {
                paging.offer(&Arc::clone(&subscriber.client_id), subscriber);
            }
        }
        let page = paging.page();
        // One that has ended since is left out.
        let next = page.next;
        let items = page.items.iter().filter_map(|of| self.session_detail(of)).map(|detail| detail.summary);
        Page { items: items.collect(), next }
    }

    /// The columns that [`Self::sessions_by`] sorts by.
    pub const SESSION_COLUMNS: &[&str] = Column::NAMES;

    /// Persistent sessions whose client identifiers contain `part`, sorted by a column.
    #[must_use]
    pub fn sessions_by(
        &self,
        order: &Order,
        part: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Page<SessionSummary> {
        let (column, mut sorting) = (Column::of(order), Sorting::new(order, cursor, limit));
        let all = self.broker.routes.persistent();
        for subscriber in all.filter(|of| part.is_none_or(|part| of.client_id.contains(part))) {
            let Some(value) = self.session_sort_value(&subscriber, column) else { continue };
            sorting.offer(value, subscriber.client_id.to_string(), || Arc::clone(&subscriber));
        }
        let page = sorting.page();
        let items = page.items.iter().filter_map(|of| self.session_detail(of)).map(|detail| detail.summary);
        Page { items: items.collect(), next: page.next }
    }

    fn session_sort_value(&self, subscriber: &Subscriber, column: Column) -> Option<SortValue> {
        // Before the lock of the shard is taken.
        let node = if column == Column::Node { self.node_of_subscriber(subscriber) } else { None };
        let (shard, id) = subscriber.session?;
        let store = self.broker.store.lock(shard);
        let session = store.session(id)?;
        Some(match column {
            Column::User => SortValue::Text(session.user().map(|user| shown_user(user).to_owned()).unwrap_or_default()),
            Column::Connected => SortValue::Number(session.attached().into()),
            // Those that do not end come last.
            Column::ExpiresAt => {
                let expires = session.expires().filter(|_| !session.attached());
                SortValue::Number(expires.map_or(u64::MAX, |at| at.0))
            }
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
            subscriptions: subscriptions.map(|(filter, of)| SubscriptionOfClient::new(filter, of.options)).collect(),
            will: session.will().map(WillSummary::new),
            will_due: session.will_due().map(Time),
        })
    }

    /// Ends a session with its queue and its subscriptions, for good; a connection of its client ends too. False if
    /// there is none. Returns when that is durable.
    pub async fn end_session(&self, client_id: &str) -> bool {
        let broker = &*self.broker;
        let client_id: ClientId = client_id.into();
        let client_lock = broker.registry.lock_client(&client_id).await;
        if let Some(client) = client_lock.current() {
            client.close(CloseReason::Kicked);
            client.wait_closed().await;
        }
        // The connection's last operations must be applied before its session can be finished.
        broker.store.wait(broker.store.submitted()).await;
        let shard = broker.store.shard_of(&client_id);
        let Some(session) = broker.store.lock(shard).session_id_by_client(&client_id) else { return false };
        let mut ops = Vec::new();
        while !previous::finish(broker, shard, session, false, &mut ops).await {}
        ops.push((shard, Op::End { session }));
        let position = broker.store.submit(&mut ops, None);
        crate::outbound::flush::flush();
        broker.store.wait(position).await;
        true
    }
}
