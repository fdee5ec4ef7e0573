//! The recent messages of one topic, from all nodes.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query, encode_cursor_text};
use crate::model::Missing;
use crate::model::sparkplug::{self, Birth, Definition};
use crate::state::AdminState;
use crate::state::peers::{Peer, parse_responses};
use axum::Extension;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_broker::inspect::{Time, TopicMessage};
use nightjar_mqtt::topic;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sequence number of the last message that the reader has received from each node.
type SequenceByNode = BTreeMap<String, u64>;

/// A cursor maps node names to sequence numbers. Under this key, which is not a valid node name, it also stores the
/// time at which it was issued.
const RESPONSE_TIME_KEY: &str = "\0";
/// Tolerance for clock differences between nodes, in milliseconds. No gap is reported if a node began recording the
/// topic within this time after the previous response.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// The reader's position in the history.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct HistoryPosition {
    /// The `cursor` of the previous response. Only later messages are returned.
    cursor: Option<String>,
}

/// The recent messages of a topic.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TopicHistory {
    /// The recorded messages, oldest first.
    messages: Vec<DecodedMessage>,
    /// The topic's retained message. `null` if it has none.
    retained: Option<DecodedMessage>,
    /// The `cursor` value that requests the messages after these.
    cursor: String,
    /// A period since the previous response in which messages may not have been recorded. `null` if there is none.
    gap: Option<Unrecorded>,
    /// The nodes that did not respond. Their messages are missing.
    missing: Vec<Missing>,
}

/// A period without a complete recording.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Unrecorded {
    /// The time of the previous response.
    from: Time,
    /// When the recording is complete again.
    until: Time,
}

/// A message, with its decoded payload if the topic defines the format.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct DecodedMessage {
    #[serde(flatten)]
    message: TopicMessage,
    /// The Sparkplug B payload as JSON text. `null` outside the `spBv1.0` namespace, or if the payload is malformed.
    sparkplug: Option<String>,
}

impl DecodedMessage {
    fn new(name: &str, message: TopicMessage, birth: &Birth<'_>) -> Self {
        let payload = sparkplug::is_sparkplug(name).then(|| STANDARD.decode(&message.payload_base64).ok()).flatten();
        let whole = payload.filter(|payload| payload.len() == message.bytes);
        Self { sparkplug: whole.and_then(|payload| sparkplug::decode(&payload, birth)), message }
    }
}

/// Another node's query for the messages that this node has recorded after a sequence number.
#[derive(Debug, Deserialize)]
pub(crate) struct MessagesAfterQuery {
    after: u64,
    /// The time of the previous response, in Unix milliseconds.
    since: Option<u64>,
}

/// What one node knows about a topic besides its messages: the end of any gap in the node's recording, and the topic's
/// last Sparkplug BIRTH message.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopicContext {
    end_of_gap: Option<Wall>,
    birth: Option<(Time, Vec<Definition>)>,
}

/// Returns this node's [`TopicContext`] for a topic. Called by other nodes.
pub(crate) async fn local_topic_context(
    State(state): State<Arc<AdminState>>,
    Query(MessagesAfterQuery { after, since }): Query<MessagesAfterQuery>,
    Json(name): Json<String>,
) -> Json<TopicContext> {
    let since = since.map(|since| Wall(since.saturating_add(CLOCK_TOLERANCE_MS)));
    let birth = sparkplug::birth_topic(&name).and_then(|topic| state.handle.operator().last_birth(&topic));
    Json(TopicContext {
        end_of_gap: since.and_then(|since| state.handle.operator().end_of_gap(&name, after, since)),
        birth: birth.map(|(at, payload)| (Time(at), sparkplug::parse_birth_definitions(&payload))),
    })
}

/// Returns the arrival time and the metric definitions of the latest Sparkplug BIRTH that any node has for a topic.
pub(crate) async fn last_sparkplug_birth(state: &Arc<AdminState>, name: &str) -> Option<(Time, Vec<Definition>)> {
    sparkplug::birth_topic(name)?;
    let answers = state.query_each_node(|_| Some("/peer/topic-context?after=0".to_owned()), Some(&json!(name))).await;
    parse_responses::<TopicContext>(answers)
        .0
        .into_iter()
        .filter_map(|(_, context)| context.birth)
        .max_by_key(|(at, _)| *at)
}

/// Returns this node's recorded messages of a topic. Called by other nodes. The topic is in the request body, because
/// it can be long.
pub(crate) async fn local_topic_messages(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<MessagesAfterQuery>,
    Json(name): Json<String>,
) -> Json<Vec<(u64, TopicMessage)>> {
    Json(state.handle.operator().watch_topic(&name, query.after))
}

/// Returns the recorded messages of a topic. A peer node receives only this node's messages.
pub(crate) async fn show_topic_history(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Name(name): Name,
    Query(position): Query<HistoryPosition>,
) -> ApiResult<TopicHistory> {
    topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    let cursor = PageQuery { cursor: position.cursor, limit: None }.cursor()?;
    let mut positions: SequenceByNode = cursor.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let since = positions.get(RESPONSE_TIME_KEY).copied();
    let ask = async |resource: &str| {
        let path = |node: Peer<'_>| {
            let after = positions.get(node.name).copied().unwrap_or_default();
            let since = since.map(|since| format!("&since={since}")).unwrap_or_default();
            (node.this || !caller.is_peer()).then(|| format!("/peer/{resource}?after={after}{since}"))
        };
        state.query_each_node(path, Some(&json!(name))).await
    };
    let (answers, missing) = parse_responses::<Vec<(u64, TopicMessage)>>(ask("topic-history").await);
    let (contexts, _) = parse_responses::<TopicContext>(ask("topic-context").await);
    let end_of_gap = contexts.iter().filter_map(|(_, context)| context.end_of_gap).max();
    let gap = since
        .zip(end_of_gap)
        .map(|(from, until)| Unrecorded { from: Time(Wall(from)), until: Time(until.max(Wall(from))) });
    let last_birth = contexts.iter().filter_map(|(_, context)| context.birth.as_ref()).max_by_key(|(at, _)| *at);
    let last_birth = last_birth.map(|(at, definitions)| (*at, Birth::new(definitions)));
    let no_birth = Birth::default();
    let decode = |message: TopicMessage| {
        // Apply the last Sparkplug BIRTH only to messages that follow it. Earlier messages may use other metric
        // aliases.
        let birth = last_birth.as_ref().filter(|(at, _)| *at <= message.at).map_or(&no_birth, |(_, birth)| birth);
        DecodedMessage::new(&name, message, birth)
    };
    let mut messages = Vec::new();
    for (node, recorded) in answers {
        positions.extend(recorded.last().map(|(sequence, _)| (node.unwrap_or_default(), *sequence)));
        messages.extend(recorded.into_iter().map(|(_, message)| decode(message)));
    }
    messages.sort_by_key(|decoded| decoded.message.at);
    let retained =
        state.handle.operator().retained_topic_message(&name).map_err(|error| ApiError::internal(&error))?.map(decode);
    positions.insert(RESPONSE_TIME_KEY.to_owned(), state.handle.now().0.0);
    Ok(Json(TopicHistory {
        messages,
        retained,
        cursor: encode_cursor_text(json!(positions).to_string()),
        gap,
        missing,
    }))
}
