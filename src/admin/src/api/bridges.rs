//! Bridges: status, topic mapping and configuration changes.

use crate::api::queues::QueueAccount;
use crate::api::sorting::NodesQuery;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::model::catch_up::CatchUpReport;
use crate::model::{BridgeChange, BridgeChangeError, BridgeStatus, MappedTopic};
use crate::state::AdminState;
use crate::state::peers::split_responses_from_missing;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use nightjar_base::Owner;
use nightjar_broker::inspect::Page;
use nightjar_config::ShownSetting;
use nightjar_mqtt::topic;
use nightjar_platform::task;
use nightjar_policy::bridge_filter_warnings;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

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

/// The response to a failed change. In a cluster, a node can fail to apply a change that is already committed.
pub(super) fn change_error(state: &AdminState, error: BridgeChangeError) -> ApiError {
    let may_be_committed = matches!(error, BridgeChangeError::Failed(_)) && state.node.cluster().is_some();
    ApiError::from(error).with_outcome_unknown(may_be_committed)
}

/// Bridge settings, with the same value types as in the configuration file: strings, numbers, booleans and lists.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct BridgeSettings(Map<String, Value>);

#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TopicQuery {
    /// The topic name to map.
    topic: String,
}

/// Lists all bridges, sorted by name. With `nodes=all`, each status comes from the node that runs the bridge.
pub(crate) async fn list_bridges(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(nodes): Query<NodesQuery>,
) -> Result<Response, ApiError> {
    if !nodes.covers_all_nodes()? || caller.is_peer() {
        let bridges = state.node.bridges().into_iter().map(|status| ListedBridge::new(&state, status));
        return Ok(Json(bridges.collect::<Vec<_>>()).into_response());
    }
    let (answers, _) = split_responses_from_missing(state.query_all_nodes("/api/v1/bridges").await);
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

/// The status of a bridge with its message counts.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ListedBridge {
    #[serde(flatten)]
    status: BridgeStatus,
    /// What has become of the outgoing messages. `null` until the bridge has a queue.
    account: Option<QueueAccount>,
    #[serde(flatten)]
    progress: CatchUpReport,
}

impl ListedBridge {
    fn new(state: &AdminState, mut status: BridgeStatus) -> Self {
        let account = QueueAccount::of(state, &Owner::Bridge(&status.name).client_id());
        let progress = CatchUpReport::new(&state.handle, &*state.node, &status);
        if progress.catch_up.as_ref().is_some_and(|catch_up| catch_up.advice.is_some()) {
            status.queue.waits_for = Some("the catch-up rate".to_owned());
        }
        Self { status, account, progress }
    }
}

/// The status of a bridge with its message counts and warnings.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct BridgeDetail {
    #[serde(flatten)]
    listed: ListedBridge,
    /// Names the rules that queue nothing because they have no QoS. `null` if there are none.
    rule_warning: Option<String>,
    /// The messages that `exclude` or `filter` has removed in either direction, since this node began to run the bridge.
    filtered: u64,
    /// Names a field of `filter` that is probably misspelled. `null` if there is none.
    filter_warning: Option<String>,
}

/// Returns the status of one bridge.
pub(crate) async fn show_bridge(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> ApiResult<BridgeDetail> {
    let status = state.node.bridge(&name).ok_or(BridgeChangeError::Unknown)?;
    let filtered = state.node.filtered_by_bridge().remove(&name).unwrap_or(0);
    let filter_warning = state.node.filter_warnings().remove(&name);
    let rule_warning = state.node.bridge_rule_warning(&name);
    Ok(Json(BridgeDetail { listed: ListedBridge::new(&state, status), rule_warning, filtered, filter_warning }))
}

/// One setting of a bridge.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct BridgeSetting {
    /// The name of the setting.
    key: String,
    /// The value as in the configuration file, with secrets masked.
    value: Value,
    /// Whether the whole value is a secret.
    is_secret: bool,
    /// Whether the value is the default.
    is_default: bool,
    /// The possible values.
    expected: String,
}

/// Lists the settings of a bridge.
pub(crate) async fn list_bridge_settings(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<Page<BridgeSetting>> {
    let settings = state.node.bridge_settings(&name).ok_or(BridgeChangeError::Unknown)?;
    let view = |ShownSetting { key, value, editable_value, is_secret, is_default, expected }| BridgeSetting {
        key,
        value: if caller.is_administrator() { editable_value } else { value },
        is_secret,
        is_default,
        expected,
    };
    Ok(Json(Page { items: settings.into_iter().map(view).collect(), next: None }))
}

/// Shows how a bridge's rules map a topic.
pub(crate) async fn map_topic(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
    Query(query): Query<TopicQuery>,
) -> ApiResult<MappedTopic> {
    topic::validate_name(query.topic.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    state.node.map_topic(&name, &query.topic).map(Json).ok_or_else(|| BridgeChangeError::Unknown.into())
}

/// How often a request checks whether the bridge has applied a change.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CHANGE_POLLS: u32 = 150;

/// Describes the changed settings with their old and new values, so that a mistake can be undone from the audit log.
/// Secrets are omitted, because viewers can read that log.
fn describe_setting_changes(old: &[ShownSetting], new: &[ShownSetting]) -> String {
    let describe = |new: &ShownSetting| {
        let old = old.iter().find(|old| old.key == new.key && old.value != new.value)?;
        Some(format!("; {} was {}, is now {}", new.key, old.value, new.value))
    };
    new.iter().filter(|setting| !setting.is_secret).filter_map(describe).collect()
}

/// Applies a change and returns the bridge's new status. `summary` goes to the audit log, so it must not contain the
/// values of settings, which may be secrets.
async fn apply_bridge_change(
    state: &AdminState,
    caller: &Caller,
    name: &str,
    summary: &str,
    change: BridgeChange,
) -> ApiResult<BridgeStatus> {
    caller.audit_detail(summary);
    let settings = || state.node.bridge_settings(name).unwrap_or_default();
    let old = settings();
    state.node.change_bridge(name, change).await.map_err(|error| change_error(state, error))?;
    let new = settings();
    caller.audit_detail(format!("{summary}{}", describe_setting_changes(&old, &new)));
    let list = |key: &str| -> Vec<String> {
        let is_changed = |setting: &&ShownSetting| !old.iter().any(|old| old.key == key && old.value == setting.value);
        let setting = new.iter().find(|setting| setting.key == key).filter(is_changed);
        setting.and_then(|setting| serde_json::from_value(setting.editable_value.clone()).ok()).unwrap_or_default()
    };
    caller.warn(bridge_filter_warnings(&list("topics"), &list("exclude")));
    state.add_chart_event(format!("bridge {name}: {summary}"));
    let mut status = state.node.bridge(name);
    for _ in 0..MAX_CHANGE_POLLS {
        if status.as_ref().is_none_or(|status| status.state_matches_mode() && !status.shows_old_address()) {
            break;
        }
        task::sleep(CHANGE_POLL_INTERVAL).await;
        status = state.node.bridge(name);
    }
    status.map(Json).ok_or_else(|| BridgeChangeError::Unknown.into())
}

/// Adds a bridge. It is stored in the data directory and overrides the configuration file.
pub(crate) async fn add_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(BridgeSettings(settings)): Json<BridgeSettings>,
) -> ApiResult<BridgeStatus> {
    apply_bridge_change(&state, &caller, &name, "added", BridgeChange::Add(settings)).await
}

/// Changes settings of a bridge and keeps the others. `null` restores the value of the config file.
pub(crate) async fn update_settings(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(BridgeSettings(settings)): Json<BridgeSettings>,
) -> ApiResult<BridgeStatus> {
    let keys: Vec<&str> = settings.keys().map(String::as_str).collect();
    let summary = format!("set {}", keys.join(" "));
    apply_bridge_change(&state, &caller, &name, &summary, BridgeChange::Set(settings)).await
}

/// Removes a bridge. A bridge of the config file stays removed until it is reset.
pub(crate) async fn remove_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    caller.audit_detail("removed");
    state.node.change_bridge(&name, BridgeChange::Remove).await.map_err(|error| change_error(&state, error))?;
    state.add_chart_event(format!("bridge {name}: removed"));
    Ok(StatusCode::NO_CONTENT)
}

/// Undoes all run-time changes to a bridge. This also restores a bridge that was removed at run time.
pub(crate) async fn reset_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    apply_bridge_change(&state, &caller, &name, "reset", BridgeChange::Reset(None)).await
}

/// Restores one setting of a bridge from the config file.
pub(crate) async fn reset_setting(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path((name, setting)): Path<(String, String)>,
) -> ApiResult<BridgeStatus> {
    let summary = format!("reset {setting}");
    apply_bridge_change(&state, &caller, &name, &summary, BridgeChange::Reset(Some(setting))).await
}

/// Sets a bridge's mode to `running`, `paused` or `draining`.
async fn set_bridge_mode(
    state: &AdminState,
    caller: &Caller,
    name: &str,
    mode: &'static str,
) -> ApiResult<BridgeStatus> {
    let settings = Map::from_iter([("mode".to_owned(), Value::from(mode))]);
    apply_bridge_change(state, caller, name, mode, BridgeChange::Set(settings)).await
}

/// Disconnects a bridge. Messages are queued meanwhile.
pub(crate) async fn pause_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_bridge_mode(&state, &caller, &name, "paused").await
}

/// Reconnects a paused or draining bridge.
pub(crate) async fn resume_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_bridge_mode(&state, &caller, &name, "running").await
}

/// Sends the queue of a bridge without accepting new messages, then disconnects.
pub(crate) async fn drain_bridge(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> ApiResult<BridgeStatus> {
    set_bridge_mode(&state, &caller, &name, "draining").await
}
