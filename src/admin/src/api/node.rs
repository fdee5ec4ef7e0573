//! Endpoints for the node's configuration, log level and access rules.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::model::Reloaded;
use crate::state::AdminState;
use axum::Extension;
use axum::extract::State;
use nightjar_broker::AccessTest;
use nightjar_cluster::NodeReload;
use nightjar_mqtt::QoS;
use nightjar_policy::Request;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The effective configuration.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Effective {
    /// The configuration in TOML format, with the origin of each value. Secrets are masked.
    toml: String,
    /// The absolute paths of the configuration file, its includes and its secret files. Empty without a configuration
    /// file.
    files: Vec<String>,
}

/// Returns the configuration that is in effect on this node.
pub(crate) async fn effective_config(State(state): State<Arc<AdminState>>) -> Json<Effective> {
    Json(Effective { toml: state.node.effective_config(), files: state.node.config_files() })
}

/// The nodes to reload.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ReloadQuery {
    /// Set to `all` to make every cluster node reload its own configuration. By default, only this node reloads.
    nodes: Option<String>,
}

/// The result of a reload on this node and on the other nodes.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Reloaded"))]
pub(crate) struct ReloadAnswer {
    #[serde(flatten)]
    here: Reloaded,
    /// The other cluster nodes, and whether each one reloaded.
    others: Vec<NodeReload>,
    /// Problems that did not prevent the reload. Warnings from other nodes start with `node NAME:`. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Reloads the configuration and the files that it references, atomically. With `nodes=all`, the other nodes then
/// reload too.
pub(crate) async fn reload_config(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ReloadQuery>,
) -> ApiResult<ReloadAnswer> {
    let all = match query.nodes.as_deref() {
        None => false,
        Some("all") => true,
        Some(_) => return Err(ApiError::invalid("nodes: expected all")),
    };
    caller.audit_target(if all { "all nodes" } else { "" });
    let (here, mut warnings) = state.node.reload().map_err(ApiError::not_reloaded)?;
    caller.audit_detail(here.applied.join(" "));
    let mut others = Vec::new();
    for (other, other_warnings) in state.node.reload_others(all).await {
        warnings.extend(other_warnings.iter().map(|warning| format!("node {}: {warning}", other.node)));
        others.push(other);
    }
    Ok(Json(ReloadAnswer { here, others, warnings }))
}

/// The log level.
#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LogLevel {
    /// The log level: `error`, `warn`, `info`, `debug` or `trace`.
    level: String,
}

/// Returns the current log level.
pub(crate) async fn log_level(State(state): State<Arc<AdminState>>) -> Json<LogLevel> {
    Json(LogLevel { level: state.node.log_level().to_owned() })
}

/// Sets the log level until the next reload or restart.
pub(crate) async fn set_log_level(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(LogLevel { level }): Json<LogLevel>,
) -> ApiResult<LogLevel> {
    if !state.node.set_log_level(&level) {
        return Err(ApiError::invalid("level: expected error, warn, info, debug or trace"));
    }
    caller.audit_target(&level);
    state.add_chart_event("changed log.level".to_owned());
    Ok(Json(LogLevel { level: state.node.log_level().to_owned() }))
}

/// An action to check against the access rules.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct RuleTest {
    /// The user name. Omit it to check an anonymous client.
    user: Option<String>,
    /// The client ID. The default is an empty ID.
    client: Option<String>,
    /// The action to check: `publish`, `subscribe`, `unsubscribe` or `receive`.
    action: String,
    /// The topic name, or the topic filter for `subscribe` and `unsubscribe`, without the client's mount point.
    topic: String,
    /// The QoS level: 0, 1 or 2. The default is 0.
    qos: Option<u8>,
    /// Whether the published message has the retain flag. The default is `false`.
    retain: Option<bool>,
    /// A comma-separated list of the groups in the client's credentials.
    groups: Option<String>,
    /// The client's IP address. The default is that of the connected client. Without an address, no rule with an
    /// `address` condition applies.
    address: Option<String>,
    /// The client's listener. The default is that of the connected client. Otherwise `why` names the listeners that differ.
    listener: Option<String>,
}

/// The authorization decision.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Tested"))]
pub(crate) struct RuleVerdict {
    /// Whether the action is allowed.
    allowed: bool,
    /// The deciding rule. `null` if no rule decided.
    rule: Option<RuleLocation>,
    /// An explanation of the decision.
    why: String,
    /// The topic or filter to which the rules were applied: with the mount point, and without a prefix such as `$share`.
    topic: String,
}

/// An access rule and its source.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RulePlace"))]
pub(crate) struct RuleLocation {
    /// The file that contains the rule.
    file: String,
    /// The line number, starting at 1. 0 if the rule came from the client's credentials.
    line: usize,
    /// The text of the rule.
    text: String,
}

/// Checks whether a client is authorized for an action, and returns the deciding rule.
pub(crate) async fn test_access_rule(
    State(state): State<Arc<AdminState>>,
    Query(test): Query<RuleTest>,
) -> ApiResult<RuleVerdict> {
    let groups: Vec<Arc<str>> = test
        .groups
        .iter()
        .flat_map(|groups| groups.split(','))
        .map(str::trim)
        .filter(|g| !g.is_empty())
        .map(Arc::from)
        .collect();
    let qos = QoS::from_bits(test.qos.unwrap_or(0)).ok_or_else(|| ApiError::invalid("qos: expected 0, 1 or 2"))?;
    let request = match test.action.as_str() {
        "publish" => Request::Publish { qos, retain: test.retain.unwrap_or(false) },
        "receive" => Request::Receive,
        "subscribe" => Request::Subscribe(qos),
        "unsubscribe" => Request::Unsubscribe,
        _ => return Err(ApiError::invalid("action: expected publish, subscribe, unsubscribe or receive")),
    };
    let address = test.address.as_deref().map(str::parse).transpose();
    let test = AccessTest {
        user: test.user.as_deref().filter(|user| !user.is_empty()),
        client_id: test.client.as_deref().unwrap_or_default(),
        groups: &groups,
        address: address.map_err(|_| ApiError::invalid("address: expected an IP address"))?,
        listener: test.listener.as_deref(),
        request,
        topic: &test.topic,
    };
    let (verdict, topic) = state.handle.operator().test_access(&test).await.map_err(ApiError::invalid)?;
    let location =
        |rule: nightjar_policy::RuleRef| RuleLocation { file: rule.file.to_string(), line: rule.line, text: rule.text };
    Ok(Json(RuleVerdict { allowed: verdict.allowed, rule: verdict.rule.map(location), why: verdict.why, topic }))
}
