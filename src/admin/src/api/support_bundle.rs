//! Collects the state of all nodes for a bug report.
//!
//! The bundle consists of responses that the role `monitor` may see, and is masked for that role whoever requests it.
//! It therefore has no secrets and no payloads.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use crate::state::peers::{NodeResponse, Peer};
use axum::Extension;
use axum::extract::State;
use futures_util::future::join_all;
use nightjar_broker::inspect::Time;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const SUPPORT_BUNDLE_PATH: &str = "/api/v1/support-bundle";
/// The paths below `/api/v1/` that describe one node.
pub(crate) const NODE_SECTIONS: [&str; 8] =
    ["status", "nodes", "config", "cluster", "listeners", "bridges", "store", "alert-webhooks"];
/// The paths below `/api/v1/` that one node can answer for all. A list contributes its first page.
pub(crate) const SHARED_SECTIONS: [&str; 6] =
    ["alerts/history", "config/diff", "streams", "dead-letters", "dead-letters/budget", "dynsec"];

/// The state of a broker or cluster, without secrets or payloads.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct SupportBundle {
    /// When the bundle was collected.
    created_at: Time,
    /// The operating system and the architecture of the node that collected it.
    platform: String,
    /// The responses that cover the whole cluster, by their path below `/api/v1/`.
    shared: BTreeMap<&'static str, Value>,
    /// The responses of each node, by its name. A response that could not be collected has only the field `error`.
    nodes: BTreeMap<String, BTreeMap<&'static str, Value>>,
}

/// Collects a support bundle.
pub(crate) async fn collect_support_bundle(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> ApiResult<SupportBundle> {
    if caller.is_peer() {
        return Err(ApiError::invalid("node: a support bundle always covers all nodes"));
    }
    let query = async |section: &'static str, of_all_nodes: bool| {
        let path = |peer: Peer<'_>| (of_all_nodes || peer.this).then(|| format!("/api/v1/{section}"));
        (section, of_all_nodes, state.query_each_node(path, None).await)
    };
    let sections =
        NODE_SECTIONS.map(|name| query(name, true)).into_iter().chain(SHARED_SECTIONS.map(|name| query(name, false)));
    let mut shared = BTreeMap::from([("alerts", json!(state.observe_alerts().await))]);
    let mut nodes = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (section, of_all_nodes, responses) in join_all(sections).await {
        for NodeResponse { name, answer } in responses {
            let name = name.unwrap_or_else(|| "standalone".to_owned());
            let target = if of_all_nodes { nodes.entry(name).or_default() } else { &mut shared };
            target.insert(section, answer.unwrap_or_else(|why| json!({"error": why})));
        }
    }
    let platform = format!("{} {}", std::env::consts::OS, std::env::consts::ARCH);
    Ok(Json(SupportBundle { created_at: Time(state.handle.now().0), platform, shared, nodes }))
}
