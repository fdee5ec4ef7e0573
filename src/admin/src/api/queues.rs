//! Endpoints that list the messages in a queue, and count its delivered, dead-lettered and discarded messages.

use crate::api::dead_letters::{PayloadQuery, decode_cursor, encode_cursor};
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query};
use crate::state::AdminState;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_broker::inspect::Time;
use nightjar_broker::{StoredEntry, preview};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The durable message counts of a queue. `accepted` is the sum of `delivered`, `queued`, `dead` and `discarded`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct QueueAccount {
    /// The messages that were routed or replayed to the queue.
    accepted: u64,
    /// The messages that the receiver acknowledged or did not need, or that moved to another member of a group.
    delivered: u64,
    /// The messages that are waiting or in flight.
    queued: u64,
    /// The messages that became dead letters, by reason. A replay does not reduce these counts.
    dead: BTreeMap<&'static str, u64>,
    /// The messages that were dropped, by reason.
    discarded: BTreeMap<&'static str, u64>,
}

impl QueueAccount {
    pub(crate) fn of(state: &AdminState, name: &str) -> Option<Self> {
        let account = state.handle.operator().account(name)?;
        let counts = |is_dead| {
            account
                .undelivered
                .iter()
                .filter(|(reason, _)| reason.keeps_message() == is_dead)
                .map(|(reason, count)| (reason.name(), *count))
                .collect()
        };
        Some(Self {
            accepted: account.accepted,
            delivered: account.delivered,
            queued: account.queued,
            dead: counts(true),
            discarded: counts(false),
        })
    }
}

/// Returns the message counts for the queue of a session, a bridge or a shared subscription.
pub(crate) async fn message_counts(State(state): State<Arc<AdminState>>, Name(name): Name) -> ApiResult<QueueAccount> {
    QueueAccount::of(&state, &name).map(Json).ok_or_else(|| ApiError::not_found("queue"))
}

/// A message that is waiting or in flight.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct QueuedMessage {
    /// The message's position in the queue. It increases with each message.
    sequence: u64,
    /// When the message reached the broker. `null` if an older release queued it.
    arrived_at: Option<Time>,
    /// The topic, including any mount point.
    topic: String,
    /// The QoS level of the delivery: 0, 1 or 2.
    qos: u8,
    /// Whether the message is delivered with the retain flag.
    retain: bool,
    /// The payload size, in bytes.
    bytes: usize,
    /// Up to the first 120 bytes of the payload. `null` if they are not text.
    payload_preview: Option<String>,
    /// The payload in Base64. `null` without `payloads=true`.
    payload_base64: Option<String>,
}

/// A page of a queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct QueuedMessages {
    /// The messages, oldest first.
    items: Vec<QueuedMessage>,
    /// The `cursor` of the next page. `null` on the last page.
    next: Option<String>,
    /// The number of messages in the whole queue.
    total: u64,
}

/// Reads a page of a queue without consuming it.
pub(crate) async fn list_messages(
    State(state): State<Arc<AdminState>>,
    Name(name): Name,
    Query(PayloadQuery { payloads }): Query<PayloadQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<QueuedMessages> {
    let read = state.handle.queue_page(&name, decode_cursor(&page)?, page.limit()).await?;
    let missing = "queue: expected the client ID of a persistent session, $bridge/NAME or $share/GROUP/FILTER";
    let read = read.ok_or_else(|| ApiError::not_found(missing))?;
    let view = |entry: &StoredEntry| QueuedMessage {
        sequence: entry.sequence,
        arrived_at: entry.arrived.map(|arrived| Time(arrived.wall())),
        topic: entry.message.topic().to_owned(),
        qos: entry.qos as u8,
        retain: entry.retain,
        bytes: entry.message.payload().len(),
        payload_preview: preview(entry.message.payload()),
        payload_base64: (payloads == Some(true)).then(|| STANDARD.encode(entry.message.payload())),
    };
    let items = read.entries.iter().map(view).collect();
    Ok(Json(QueuedMessages { items, next: read.next.and_then(encode_cursor), total: read.total }))
}
