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
use nightjar_config::mask_http_paths;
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

type Sections = BTreeMap<&'static str, Value>;

/// The state of a broker or cluster, without secrets or payloads.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct SupportBundle {
    /// When the bundle was collected.
    created_at: Time,
    /// The operating system and the architecture of the node that collected it.
    platform: String,
    /// The responses that cover the whole cluster, by their path below `/api/v1/`.
    shared: Sections,
    /// The responses of each node, by its name. A response that could not be collected has only the field `error`.
    nodes: BTreeMap<String, Sections>,
}

/// Removes what the role `monitor` may see, but a stranger should not: the paths of all HTTP URLs, and the settings of
/// nodes that run another release. Version 0.3.0 does not mask the values of environment variables.
fn withhold_secrets(shared: &mut Sections, nodes: &mut BTreeMap<String, Sections>) {
    let omit = |sections: &mut Sections, name| {
        let section = sections.get_mut(name).filter(|section| section["error"].is_null());
        section.map(|section| *section = json!({"error": "omitted, because a node runs another release"})).is_some()
    };
    for node in nodes.values_mut() {
        if let Some(Value::String(text)) = node.get_mut("config").and_then(|config| config.get_mut("toml")) {
            *text = mask_http_paths(text);
        }
        let is_same_release = node.get("status").is_some_and(|status| status["version"] == env!("CARGO_PKG_VERSION"));
        if !is_same_release && ["config", "bridges"].map(|name| omit(node, name)).contains(&true) {
            omit(shared, "config/diff");
        }
    }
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
    let mut nodes = BTreeMap::<_, Sections>::new();
    for (section, of_all_nodes, responses) in join_all(sections).await {
        for NodeResponse { name, answer } in responses {
            let name = name.unwrap_or_else(|| "standalone".to_owned());
            let target = if of_all_nodes { nodes.entry(name).or_default() } else { &mut shared };
            target.insert(section, answer.unwrap_or_else(|why| json!({"error": why})));
        }
    }
    withhold_secrets(&mut shared, &mut nodes);
    let platform = format!("{} {}", std::env::consts::OS, std::env::consts::ARCH);
    Ok(Json(SupportBundle { created_at: Time(state.handle.now().0), platform, shared, nodes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_another_release_and_the_paths_of_urls_are_withheld() {
        let node = |version: &str, toml: &str| {
            Sections::from([
                ("status", json!({"version": version})),
                ("config", json!({"toml": toml})),
                ("bridges", json!([toml])),
            ])
        };
        let mut own = node(env!("CARGO_PKG_VERSION"), "http_url = \"http://host/hush\"\n");
        own.remove("bridges");
        let mut nodes = BTreeMap::from([("a".to_owned(), own), ("b".to_owned(), node("0.3.0", "hush"))]);
        let mut shared = Sections::from([("config/diff", json!({"differences": ["hush"]}))]);
        withhold_secrets(&mut shared, &mut nodes);
        let text = json!([shared, nodes]).to_string();
        assert!(!text.contains("hush") && text.contains("http://host/***"), "{text}");
    }
}
