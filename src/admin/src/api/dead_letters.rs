//! Endpoints to list, read, replay and discard dead letters.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, PageQuery, Query, encode_cursor_text};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Owner;
use nightjar_broker::inspect::{Page, Time};
use nightjar_broker::{Reason, Replay, ReplayOutcome, Selection, StoredEntry};
use nightjar_mqtt::topic;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The time limit of a request. After it, the response has a `next` cursor with which the caller continues.
const TIME_LIMIT_MS: u64 = 2_000;
/// A page ends when the total `Message::size` of its messages has reached this limit.
const MAX_PAGE_PAYLOAD_BYTES: usize = 1 << 20;

/// Selects the dead letters that meet all given conditions.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DeadLetterSelectionQuery {
    /// The ID of a dead-letter queue or of one message.
    id: Option<String>,
    /// The original destination: a client ID, `$bridge/NAME` or `$share/GROUP/FILTER`.
    destination: Option<String>,
    /// The reason, such as `rejected`.
    reason: Option<String>,
    /// A topic filter. The list of queues ignores it.
    filter: Option<String>,
    /// Must be `true` to replay or discard without any condition.
    all: Option<bool>,
}

impl DeadLetterSelectionQuery {
    fn parse(self, needs_condition: bool) -> Result<Selection, ApiError> {
        let id = self.id.map(|id| id.parse()).transpose();
        let id = id.map_err(|_| ApiError::invalid("id: expected an ID from the list, such as 0-7 or 0-7-1"))?;
        let reason = self.reason.as_deref().map(Reason::of_dead_letter).transpose().map_err(ApiError::invalid)?;
        self.filter
            .as_deref()
            .map_or(Ok(()), topic::validate_filter)
            .map_err(|error| ApiError::invalid(format!("filter: {error}")))?;
        let selection = Selection { id, destination: self.destination, reason, filter: self.filter };
        if needs_condition && selection == Selection::default() && self.all != Some(true) {
            return Err(ApiError::invalid("expected id, destination, reason, filter or all=true"));
        }
        Ok(selection)
    }
}

/// Where a replay or a deletion continues.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ContinuationQuery {
    /// Not supported: a request with this parameter is refused, because it would affect all selected messages.
    limit: Option<usize>,
    /// The `next` of the previous response.
    cursor: Option<String>,
}

impl ContinuationQuery {
    fn decode<T: Default + DeserializeOwned>(self) -> Result<T, ApiError> {
        if self.limit.is_some() {
            return Err(ApiError::invalid("limit: this request affects all selected messages: select one with id"));
        }
        decode_cursor(&PageQuery { limit: None, cursor: self.cursor })
    }
}

/// What a page of messages contains.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PayloadQuery {
    /// Whether to include the whole payloads.
    pub(crate) payloads: Option<bool>,
}

/// Where a replay goes, and what it includes.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReplayQuery {
    /// A destination to use instead of the original one.
    to: Option<String>,
    /// Whether to replay expired messages too. All replayed messages then lose their expiry time.
    include_expired: Option<bool>,
}

/// Dead letters with the same destination and reason.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DeadLetterQueue {
    /// The ID that selects these messages.
    id: String,
    /// The original destination.
    destination: String,
    /// Why the messages were not delivered.
    reason: &'static str,
    /// The number of messages.
    messages: u64,
    /// Their size, in bytes.
    bytes: u64,
    /// When the first one became a dead letter.
    since: Time,
    /// When the last one became a dead letter.
    latest: Time,
}

/// A message that was not delivered.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DeadLetter {
    /// The ID that selects this message.
    id: String,
    /// The original destination.
    destination: String,
    /// Why the message was not delivered.
    reason: &'static str,
    /// The receiver's error. `null` if there is none.
    detail: Option<String>,
    /// When the message reached the broker. `null` if an older release queued it.
    arrived_at: Option<Time>,
    /// The topic, including any mount point.
    topic: String,
    /// The QoS level: 0, 1 or 2.
    qos: u8,
    /// Whether the message had the retain flag.
    retain: bool,
    /// The payload size, in bytes.
    bytes: usize,
    /// Up to the first 120 bytes of the payload. `null` if they are not text.
    payload_preview: Option<String>,
    /// The payload in Base64. `null` without `payloads=true`.
    payload_base64: Option<String>,
}

impl DeadLetter {
    fn new(queue: &nightjar_broker::DeadLetterQueue, entry: &StoredEntry, has_payload: bool) -> Self {
        let payload = entry.message.payload();
        Self {
            id: queue.id.of_message(entry.sequence).to_string(),
            destination: queue.destination.to_string(),
            reason: queue.info.reason.name(),
            detail: entry.history.as_ref().map(|history| history.detail.clone()).filter(|detail| !detail.is_empty()),
            arrived_at: entry.arrived.map(|arrived| Time(arrived.wall())),
            topic: entry.message.topic().to_owned(),
            qos: entry.qos as u8,
            retain: entry.retain,
            bytes: payload.len(),
            payload_preview: nightjar_broker::preview(payload),
            payload_base64: has_payload.then(|| STANDARD.encode(payload)),
        }
    }
}

/// The result of a replay.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Replayed {
    /// The number of messages that were queued.
    replayed: u64,
    /// The number of messages that were not moved, by cause.
    kept: BTreeMap<&'static str, u64>,
    /// If the request reached its time limit, the `cursor` with which to repeat it. Otherwise `null`.
    next: Option<String>,
}

/// The result of discarding dead letters.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Discarded {
    /// The number of deleted messages.
    discarded: u64,
    /// If the request reached its time limit, the `cursor` with which to repeat it. Otherwise `null`.
    next: Option<String>,
}

/// The size of the dead letters, and its limit.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DeadLetterBudget {
    /// The bytes that count towards the limit.
    bytes: u64,
    /// The value of `limits.dead_letter_bytes` that is in effect.
    max_bytes: u64,
    /// The size of the largest backlog that can become dead letters without an eviction.
    free_bytes: u64,
    /// The number of dead letters that have ever been evicted, by size or by age.
    evicted: u64,
}

pub(crate) fn decode_cursor<T: Default + DeserializeOwned>(page: &PageQuery) -> Result<T, ApiError> {
    let parsed = page.cursor()?.map_or(Ok(T::default()), |text| serde_json::from_str(&text));
    parsed.map_err(|_| ApiError::invalid("cursor: expected the value of next from the previous response"))
}

pub(crate) fn encode_cursor(cursor: impl Serialize) -> Option<String> {
    serde_json::to_string(&cursor).ok().map(encode_cursor_text)
}

/// Returns a function that says whether the request has reached its time limit.
fn time_limit_check(state: &AdminState) -> impl Fn() -> bool {
    let started = state.handle.operator().totals().0;
    move || state.handle.operator().totals().0.since(started) > TIME_LIMIT_MS
}

/// Lists the dead-letter queues.
pub(crate) async fn list_dead_letter_queues(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<DeadLetterSelectionQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Page<DeadLetterQueue>> {
    let selection = query.parse(false)?;
    let mut cursor = decode_cursor(&page)?;
    let mut items = Vec::new();
    while let Some(queue) = state.handle.history().seek_dead_letters(&selection, &mut cursor) {
        if items.len() >= page.limit() {
            return Ok(Json(Page { items, next: encode_cursor(cursor) }));
        }
        items.push(DeadLetterQueue {
            id: queue.id.to_string(),
            destination: queue.destination.to_string(),
            reason: queue.info.reason.name(),
            messages: queue.messages,
            bytes: queue.bytes,
            since: Time(queue.info.since),
            latest: Time(queue.info.latest),
        });
        cursor.finish_queue();
    }
    Ok(Json(Page { items, next: None }))
}

/// Returns the size of the dead letters, and its limit.
pub(crate) async fn show_budget(State(state): State<Arc<AdminState>>) -> Json<DeadLetterBudget> {
    let nightjar_broker::DeadLetterBudget { bytes, max_bytes, free_bytes, evicted } =
        state.handle.history().dead_letter_budget();
    Json(DeadLetterBudget { bytes, max_bytes, free_bytes, evicted })
}

/// Lists dead letters.
pub(crate) async fn list_dead_letters(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<DeadLetterSelectionQuery>,
    Query(PayloadQuery { payloads }): Query<PayloadQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Page<DeadLetter>> {
    let selection = query.parse(false)?;
    let mut cursor = decode_cursor(&page)?;
    let is_out_of_time = time_limit_check(&state);
    let mut items = Vec::new();
    let mut bytes = 0;
    while items.len() < page.limit() && bytes < MAX_PAGE_PAYLOAD_BYTES && !is_out_of_time() {
        let read = state.handle.history().read_dead_letters(&selection, &mut cursor, page.limit() - items.len()).await;
        let Some((queue, entries)) = read? else { break };
        bytes += entries.iter().map(|entry| entry.message.size()).sum::<usize>();
        items.extend(entries.iter().map(|entry| DeadLetter::new(&queue, entry, payloads == Some(true))));
    }
    let next = state.handle.history().seek_dead_letters(&selection, &mut cursor).and_then(|_| encode_cursor(cursor));
    Ok(Json(Page { items, next }))
}

/// Returns dead letters to a queue.
pub(crate) async fn replay_dead_letters(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DeadLetterSelectionQuery>,
    Query(ReplayQuery { to, include_expired }): Query<ReplayQuery>,
    Query(continuation): Query<ContinuationQuery>,
    uri: Uri,
) -> ApiResult<Replayed> {
    let replay = Replay { selection: query.parse(true)?, to, include_expired: include_expired == Some(true) };
    let mut cursor = continuation.decode()?;
    caller.audit_target(uri.query().unwrap_or_default());
    state.handle.catch_up().await?;
    let is_out_of_time = time_limit_check(&state);
    let mut outcome = ReplayOutcome::default();
    let mut next = None;
    while next.is_none() && state.handle.history().replay_dead_letters(&replay, &mut cursor, &mut outcome).await? {
        next = encode_cursor(cursor).filter(|_| is_out_of_time());
    }
    Ok(Json(Replayed { replayed: outcome.replayed, kept: outcome.kept, next }))
}

/// Deletes dead letters permanently.
pub(crate) async fn discard_dead_letters(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DeadLetterSelectionQuery>,
    Query(continuation): Query<ContinuationQuery>,
    uri: Uri,
) -> ApiResult<Discarded> {
    let selection = query.parse(true)?;
    let mut cursor = continuation.decode()?;
    caller.audit_target(uri.query().unwrap_or_default());
    state.handle.catch_up().await?;
    let is_out_of_time = time_limit_check(&state);
    let mut result = Discarded { discarded: 0, next: None };
    while result.next.is_none()
        && let Some(count) = state.handle.history().erase_dead_letters(&selection, &mut cursor).await?
    {
        result.discarded += count;
        result.next = encode_cursor(cursor).filter(|_| is_out_of_time());
    }
    Ok(Json(result))
}

/// The new name of a bridge.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct RenameQuery {
    /// The name of the bridge that gets the backlog.
    to: String,
}

/// Renames a bridge and moves its queued messages to the new name. If the configuration already has the new name, only
/// moves the messages.
pub(crate) async fn rename_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Query(RenameQuery { to }): Query<RenameQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Replayed> {
    state.handle.catch_up().await?;
    let conflict = |why| Err(ApiError::new(StatusCode::CONFLICT, why));
    if !state.handle.bridging().has_session(&Owner::Bridge(&name).client_id()) {
        return Err(ApiError::not_found("bridge"));
    }
    caller.audit_detail(format!("to {to}"));
    let is_renamed_now = state.node.bridge(&name).is_some();
    if is_renamed_now {
        state.node.rename_bridge(&name, &to).await.map_err(|error| super::bridges::change_error(&state, error))?;
    }
    if !state.node.missing_bridges().contains_key(&name) {
        let why = "another node still has the old bridge: reload that node, and repeat the command";
        return Err(ApiError::new(StatusCode::CONFLICT, why).with_outcome_unknown(is_renamed_now));
    }
    if state.node.bridge(&to).is_none() {
        return conflict("neither name is configured: restore the bridge's configuration first");
    }
    let [from, to] = [name, to].map(|name| Owner::Bridge(&name).client_id());
    state.handle.bridging().hand_over_subscriptions(&from, &to).await?;
    state.handle.history().move_unmatched(&from, &to).await?;
    let mut sequence = decode_cursor(&page)?;
    let is_out_of_time = time_limit_check(&state);
    let mut outcome = ReplayOutcome::default();
    let mut next = None;
    while next.is_none() && state.handle.history().move_backlog(&from, &to, &mut sequence, &mut outcome).await? {
        next = encode_cursor(sequence).filter(|_| is_out_of_time());
    }
    Ok(Json(Replayed { replayed: outcome.replayed, kept: outcome.kept, next }))
}
