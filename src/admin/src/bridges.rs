//! Bridges: status, topic mapping and configuration changes.

use super::access::Caller;
use super::routes::AdminState;
use crate::peers::split;
use crate::response::{ApiError, ApiResult, Json, Query};
use crate::sorting::NodesQuery;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use nightjar_broker::inspect::Time;
use nightjar_cluster::CommandError;
use nightjar_mqtt::topic;
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// All values of [`BridgeStatus::state`].
pub const BRIDGE_STATES: [&str; 9] =
    ["connecting", "connected", "waiting", "idle", "paused", "draining", "drained", "ended", "elsewhere"];

/// The status of a bridge.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeStatus {
    /// Its name in the configuration.
    pub name: String,
    /// `connecting`, `connected`, `waiting` (for the next attempt), `idle` (lazy, nothing to do), `paused`, `draining`,
    /// `drained`, `ended` (was to connect only once) or `elsewhere` (another node of the cluster runs it).
    pub state: &'static str,
    /// When it entered that state.
    pub since: Time,
    /// The configured mode: `running`, `paused` or `draining`.
    pub mode: &'static str,
    /// The address that it is connected to, or tried last.
    pub address: Option<String>,
    /// All addresses, in order.
    pub addresses: Vec<String>,
    /// The protocol version in use, while connected.
    pub speaks: Option<String>,
    /// When the certificate expires by which it says who it is.
    pub certificate_expires: Option<Time>,
    /// Why the last connection failed or was lost.
    pub last_error: Option<String>,
    /// When that was.
    pub last_error_at: Option<Time>,
    /// When it will connect again.
    pub retry_at: Option<Time>,
    /// Its queue at this broker.
    pub queue: BridgeQueue,
    /// Messages that the remote will never accept (dead letters).
    pub set_aside: SetAside,
    /// Messages of the remote that this broker did not accept.
    pub not_taken: NotTaken,
    /// Messages of QoS 1 and 2 that the remote has acknowledged.
    pub acknowledged: u64,
    /// Messages that match no rule any more.
    pub unmatched: u64,
    /// Messages that the remote sent back.
    pub echoes: u64,
    /// Messages of the remote that had come by another way before, and were dropped.
    pub loops: u64,
    /// The topic of the last one.
    pub loop_topic: Option<String>,
    /// The topic of the message at which connections have failed more than once.
    pub suspect: Option<String>,
    /// Connections that the remote accepted.
    pub connects: u64,
    /// Connections that were lost or could not be established.
    pub failures: u64,
    /// Filters that the remote has refused.
    pub refused_filters: Vec<String>,
    /// What the remote cannot do, or does not allow, and the bridge does without.
    pub limitations: Vec<String>,
    /// Its rules, in order.
    pub rules: Vec<BridgeRule>,
    /// Settings that were changed at run time.
    pub changed: Vec<String>,
}

impl BridgeStatus {
    pub(super) fn is_connected(&self) -> bool {
        matches!(self.state, "connected" | "draining")
    }

    /// Whether it should be connected and is not. One that connects for the first time has the time to.
    pub(super) fn is_late(&self) -> bool {
        matches!(self.state, "waiting" | "ended") || (self.state == "connecting" && self.last_error.is_some())
    }

    /// Whether the bridge does what its mode says.
    fn follows_mode(&self) -> bool {
        match self.mode {
            "paused" => matches!(self.state, "paused" | "elsewhere"),
            "running" => !matches!(self.state, "paused" | "draining" | "drained"),
            _ => true,
        }
    }
}

/// The queue of a bridge.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeQueue {
    /// Messages, including those in flight.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Age of the oldest message in milliseconds, accurate to a second. Counts from when the bridge started at this
    /// node. Null if the queue is empty.
    pub oldest_ms: Option<u64>,
    /// What the messages wait for. Null if the queue is empty.
    pub waits_for: Option<String>,
    /// Messages that the remote has not acknowledged.
    pub under_way: usize,
    /// Messages that were dropped because the queue was full.
    pub dropped: u64,
}

/// Messages that the remote will never accept, by reason.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SetAside {
    /// The packet was larger, or the topic longer or deeper, than the remote accepts.
    pub too_large: u64,
    /// Refused with a reason code.
    pub refused: u64,
    /// The remote closed the connection at them repeatedly.
    pub closed_at: u64,
}

/// Messages of the remote that this broker did not accept, by reason.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NotTaken {
    /// Larger than this broker accepts.
    pub too_large: u64,
    /// Refused.
    pub refused: u64,
}

/// A rule of a bridge, with counters since the start or since the rules were changed.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeRule {
    /// The rule as written in the configuration.
    pub line: String,
    /// Sent to the remote, duplicates included.
    pub sent: Carried,
    /// Received from the remote, duplicates included.
    pub received: Carried,
}

/// Messages, and bytes of their payloads.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Carried {
    /// Messages.
    pub messages: u64,
    /// Bytes of their payloads.
    pub bytes: u64,
}

/// How the rules of a bridge map a topic.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MappedTopic {
    /// The topic.
    pub topic: String,
    /// The remote's name for a topic of this broker; null if no rule sends it there.
    pub out: Option<Mapped>,
    /// This broker's name for a topic of the remote; null if no rule brings it in.
    #[serde(rename = "in")]
    pub inward: Option<Mapped>,
}

/// The name on the other side.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Mapped {
    /// The name.
    pub topic: String,
    /// The number of the rule, counted from 1.
    pub rule: usize,
    /// The rule.
    pub line: String,
}

/// A change of a bridge's configuration. It is stored in the data folder and overrides the config file.
#[derive(Clone, Debug)]
pub enum BridgeChange {
    /// Add a bridge with these settings.
    Add(Map<String, Value>),
    /// Change these settings; `null` restores the value of the config file.
    Set(Map<String, Value>),
    /// Restore this setting, or all settings, from the config file.
    Reset(Option<String>),
    /// Remove the bridge with its queue.
    Remove,
}

/// Why a bridge was not changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BridgeChangeError {
    /// There is no bridge of that name.
    #[error("no such bridge")]
    Unknown,
    /// The change conflicts with the current configuration.
    #[error("{0}")]
    Conflict(String),
    /// The resulting configuration would be invalid.
    #[error("the resulting configuration is invalid")]
    InvalidConfig(Vec<String>),
    /// The cluster did not commit the change.
    #[error(transparent)]
    Cluster(#[from] CommandError),
    /// The change could not be stored or applied.
    #[error("{0}")]
    Failed(String),
}

impl From<BridgeChangeError> for ApiError {
    fn from(refused: BridgeChangeError) -> Self {
        match refused {
            BridgeChangeError::Unknown => Self::not_found("bridge"),
            BridgeChangeError::Conflict(why) => Self::new(StatusCode::CONFLICT, why),
            BridgeChangeError::InvalidConfig(mistakes) => Self::invalid_config(mistakes),
            BridgeChangeError::Cluster(refused) => refused.into(),
            failed @ BridgeChangeError::Failed(_) => Self::internal(&failed),
        }
    }
}

/// Settings of a bridge with the types of the config file: strings, numbers, booleans, lists.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(super) struct BridgeSettings(Map<String, Value>);

#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct TopicQuery {
    /// The topic.
    topic: String,
}

/// All bridges, by name. Each runs at one node of a cluster: with `nodes=all` that node tells how it is.
pub(super) async fn bridges(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(nodes): Query<NodesQuery>,
) -> Result<Response, ApiError> {
    if !nodes.is_of_all()? || caller.is_peer() {
        return Ok(Json(state.node.bridges()).into_response());
    }
    let (answers, _) = split(state.ask_all("/api/v1/bridges").await);
    let mut found: BTreeMap<String, Value> = BTreeMap::new();
    for (node, answer) in answers {
        for mut bridge in answer.as_array().cloned().unwrap_or_default() {
            let name = bridge["name"].as_str().unwrap_or_default().to_owned();
            let is_here = bridge["state"] != "elsewhere";
            if is_here || !found.contains_key(&name) {
                bridge["node"] = Value::from(node.clone().filter(|_| is_here));
                found.insert(name, bridge);
            }
        }
    }
    Ok(Json(found.into_values().collect::<Vec<_>>()).into_response())
}

/// One bridge.
pub(super) async fn bridge(State(state): State<Arc<AdminState>>, Path(name): Path<String>) -> ApiResult<BridgeStatus> {
    state.node.bridge(&name).map(Json).ok_or_else(|| BridgeChangeError::Unknown.into())
}

/// How the rules map a topic.
pub(super) async fn map_topic(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
    Query(query): Query<TopicQuery>,
) -> ApiResult<MappedTopic> {
    topic::validate_name(query.topic.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    state.node.map_topic(&name, &query.topic).map(Json).ok_or_else(|| BridgeChangeError::Unknown.into())
}

/// How often, and how many times at most, an answer looks whether the bridge has followed a change.
const SETTLE_INTERVAL: Duration = Duration::from_millis(20);
const SETTLE_ROUNDS: u32 = 150;

/// Applies a change and returns the bridge's new status. The audit log shows `summary`, without values, which may be
/// secrets.
async fn apply_change(
    state: &AdminState,
    caller: Caller,
    name: &str,
    summary: &str,
    change: BridgeChange,
) -> ApiResult<BridgeStatus> {
    state.node.change_bridge(name, change).await?;
    caller.audit("change bridge", &format!("{name}: {summary}"));
    state.mark(format!("bridge {name}: {summary}"));
    let mut status = state.node.bridge(name);
    for _ in 0..SETTLE_ROUNDS {
        if status.as_ref().is_none_or(BridgeStatus::follows_mode) {
            break;
        }
        task::sleep(SETTLE_INTERVAL).await;
        status = state.node.bridge(name);
    }
    status.map(Json).ok_or_else(|| BridgeChangeError::Unknown.into())
}

/// Adds a bridge. It is stored in the data folder and overrides the config file.
pub(super) async fn add(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(BridgeSettings(settings)): Json<BridgeSettings>,
) -> ApiResult<BridgeStatus> {
    apply_change(&state, caller, &name, "added", BridgeChange::Add(settings)).await
}

/// Changes settings of a bridge and keeps the others. `null` restores the value of the config file.
pub(super) async fn set(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(BridgeSettings(settings)): Json<BridgeSettings>,
) -> ApiResult<BridgeStatus> {
    let keys: Vec<&str> = settings.keys().map(String::as_str).collect();
    let summary = format!("set {}", keys.join(" "));
    apply_change(&state, caller, &name, &summary, BridgeChange::Set(settings)).await
}

/// Removes a bridge with its queue. A bridge of the config file stays removed until it is reset.
pub(super) async fn remove(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    state.node.change_bridge(&name, BridgeChange::Remove).await?;
    caller.audit("change bridge", &format!("{name}: removed"));
    state.mark(format!("bridge {name}: removed"));
    Ok(StatusCode::NO_CONTENT)
}

/// Undoes all run-time changes of a bridge, including its removal.
pub(super) async fn reset(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    apply_change(&state, caller, &name, "reset", BridgeChange::Reset(None)).await
}

/// Restores one setting of a bridge from the config file.
pub(super) async fn reset_setting(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path((name, setting)): Path<(String, String)>,
) -> ApiResult<BridgeStatus> {
    let summary = format!("reset {setting}");
    apply_change(&state, caller, &name, &summary, BridgeChange::Reset(Some(setting))).await
}

/// Sets the mode of a bridge.
async fn set_mode(state: &AdminState, caller: Caller, name: &str, mode: &'static str) -> ApiResult<BridgeStatus> {
    let settings = Map::from_iter([("mode".to_owned(), Value::from(mode))]);
    apply_change(state, caller, name, mode, BridgeChange::Set(settings)).await
}

/// Disconnects a bridge. Messages are queued meanwhile.
pub(super) async fn pause(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_mode(&state, caller, &name, "paused").await
}

/// Reconnects a paused or draining bridge.
pub(super) async fn resume(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_mode(&state, caller, &name, "running").await
}

/// Sends the queue of a bridge without accepting new messages, then disconnects.
pub(super) async fn drain(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_mode(&state, caller, &name, "draining").await
}
