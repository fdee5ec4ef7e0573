//! Erases a topic filter from streams, dead letters and retained messages, or counts what that would erase.

use crate::api::dead_letters::{decode_cursor, encode_cursor};
use crate::api::publish::check_not_reserved;
use crate::api::retained::delete_retained_on_topic;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, PageQuery, Query};
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use futures_util::future::join_all;
use nightjar_broker::{Erased, ErasureCursor};
use nightjar_mqtt::topic;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The time limit of a request. After it, the response has a `next` cursor with which the caller continues.
const TIME_LIMIT_MS: u64 = 5_000;
const RETAINED_BATCH_SIZE: usize = 256;

/// The topics to erase.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ErasureQuery {
    /// A topic filter, including any mount point.
    filter: String,
    /// The `next` of the previous response.
    cursor: Option<String>,
}

/// The messages that one request has erased or counted. Add up the responses until `next` is `null`.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Erasure {
    /// The number of recorded messages, by stream. Streams without a match are omitted.
    streams: BTreeMap<String, u64>,
    /// The number of dead letters.
    dead_letters: u64,
    /// The number of retained messages.
    retained: u64,
    /// The `cursor` with which to repeat the request. `null` when all messages have been examined.
    next: Option<String>,
}

/// The progress of an erasure. This is the format of its cursors.
#[derive(Serialize, Deserialize)]
struct Progress {
    filter: String,
    is_preview: bool,
    /// The position in the streams and dead letters. `None` once the retained messages are examined.
    history: Option<ErasureCursor>,
    retained: Option<String>,
}

impl Progress {
    /// Erases or counts the next messages. Returns whether any remain.
    async fn step(&mut self, state: &AdminState, counts: &mut Erasure) -> Result<bool, ApiError> {
        if let Some(cursor) = &mut self.history {
            match state.handle.history().continue_erasure(&self.filter, cursor, self.is_preview).await? {
                Some(Erased::Stream(_, 0)) => {}
                Some(Erased::Stream(name, count)) => *counts.streams.entry(name).or_default() += count,
                Some(Erased::DeadLetters(count)) => counts.dead_letters += count,
                None => self.history = None,
            }
            return Ok(true);
        }
        let page = state.handle.operator().retained(&self.filter, self.retained.as_deref(), RETAINED_BATCH_SIZE);
        let page = page.map_err(|error| ApiError::internal(&error))?;
        if self.is_preview {
            counts.retained += page.items.len() as u64;
        } else {
            let deletions = page.items.iter().map(|message| delete_retained_on_topic(state, &message.topic, false));
            for is_deleted in join_all(deletions).await {
                counts.retained += u64::from(is_deleted?);
            }
        }
        self.retained = page.next;
        Ok(self.retained.is_some())
    }
}

async fn run(state: &AdminState, query: ErasureQuery, is_preview: bool, counts: &mut Erasure) -> Result<(), ApiError> {
    let (ErasureQuery { filter, cursor }, began) = (query, state.handle.tick());
    topic::validate_filter(&filter).map_err(|error| ApiError::invalid(format!("filter: {error}")))?;
    check_not_reserved(state, &filter)?;
    let mut progress = match decode_cursor::<Option<Progress>>(&PageQuery { limit: None, cursor })? {
        Some(progress) if (&progress.filter, progress.is_preview) == (&filter, is_preview) => progress,
        Some(_) => return Err(ApiError::invalid("cursor: it belongs to a request with another filter or method")),
        None => Progress {
            history: Some(state.handle.history().begin_erasure(is_preview).await?),
            filter,
            is_preview,
            retained: None,
        },
    };
    while progress.step(state, counts).await? {
        if state.handle.tick().since(began) >= TIME_LIMIT_MS {
            counts.next = encode_cursor(progress);
            return Ok(());
        }
    }
    if !is_preview {
        state.handle.history().finish_erasure().await;
    }
    Ok(())
}

/// Counts the messages that an erasure would delete.
pub(crate) async fn preview_erasure(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<ErasureQuery>,
) -> ApiResult<Erasure> {
    let mut counts = Erasure::default();
    run(&state, query, true, &mut counts).await?;
    Ok(Json(counts))
}

/// Erases the messages that match a filter.
pub(crate) async fn erase(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ErasureQuery>,
) -> ApiResult<Erasure> {
    caller.audit_target(&query.filter);
    let mut counts = Erasure::default();
    let result = run(&state, query, false, &mut counts).await;
    // A request that fails may already have erased messages.
    let Erasure { streams, dead_letters, retained, .. } = &counts;
    let recorded: u64 = streams.values().sum();
    caller.audit_detail(format!("recorded: {recorded}, dead letters: {dead_letters}, retained: {retained}"));
    result.map(|()| Json(counts))
}
