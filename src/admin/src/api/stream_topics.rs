//! Lists the last recorded message of each topic.

use crate::api::dead_letters::{decode_cursor, encode_cursor};
use crate::api::stream_messages::{Period, StreamMessage, TIME_LIMIT_MS};
use crate::http::response::{ApiError, PageQuery, Query};
use crate::http::streamed;
use crate::state::AdminState;
use axum::extract::State;
use axum::response::Response;
use nightjar_base::parse_time;
use nightjar_broker::{Scan, TopicCursor};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of topics that are examined together, if only the silent ones are listed.
const SILENT_TOPICS_PER_STEP: usize = 1_000;

/// Selects topics.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TopicsQuery {
    /// A topic filter, including any mount point. The default is `#`.
    filter: Option<String>,
    /// Lists only the topics without a message for this long, such as `90m` or `2d`.
    silent_for: Option<String>,
}

/// A page of recorded topics.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LastMessages {
    /// The stream that was read.
    stream: String,
    /// The last message of each topic in the period, sorted by topic.
    items: Vec<StreamMessage>,
    /// The `cursor` of the next page, which remembers the selection. `null` on the last page.
    next: Option<String>,
}

async fn begin_list(state: &AdminState, query: &TopicsQuery, period: &Period) -> Result<(Scan, TopicCursor), ApiError> {
    let parse = |duration: &String| {
        let time = parse_time(&format!("-{duration}"), state.handle.now().0);
        time.ok_or_else(|| ApiError::invalid("silent_for: expected a number and a unit, such as 90m, 12h or 2d"))
    };
    let silent_since = query.silent_for.as_ref().map(parse).transpose()?;
    let scan = period.begin_scan(state, query.filter.as_deref().unwrap_or("#")).await?.scan;
    let cursor = state.handle.history().begin_topic_list(&scan, silent_since).await?;
    Ok((scan, cursor))
}

/// Returns the last messages of a page of topics.
pub(crate) async fn list_last_messages(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<TopicsQuery>,
    Query(period): Query<Period>,
    Query(page): Query<PageQuery>,
) -> Result<Response, ApiError> {
    let began = state.handle.tick();
    let (scan, mut cursor) = match decode_cursor(&page)? {
        Some(progress) => progress,
        None => begin_list(&state, &query, &period).await?,
    };
    let step = if query.silent_for.is_some() { SILENT_TOPICS_PER_STEP } else { page.limit() };
    let mut entries = Vec::new();
    while entries.is_empty() && !cursor.is_finished {
        entries = state.handle.history().last_messages(&scan, &mut cursor, step, page.limit()).await?;
        if state.handle.tick().since(began) >= TIME_LIMIT_MS {
            break;
        }
    }
    let next = (!cursor.is_finished).then(|| encode_cursor((&scan, cursor))).flatten();
    let items = entries.iter().map(StreamMessage::new).collect();
    let bytes = entries.iter().map(|entry| entry.message.size()).sum();
    Ok(streamed::json_page(LastMessages { stream: scan.stream, items, next }, bytes))
}
