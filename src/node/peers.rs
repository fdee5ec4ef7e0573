//! Requests about the configuration between the nodes of a cluster. They share the channel of the admin API's queries.

use super::NodeShared;
use hyper::body::Bytes;
use nightjar_cluster::{Member, NodeStatus, QueryHandler};
use nightjar_platform::task;
use serde_json::{Value, json};
use std::sync::{Arc, Weak};

/// The prefix that distinguishes configuration requests from admin API queries.
const CONFIG_REQUEST_PREFIX: &[u8] = b"config ";

/// The other nodes that are up.
pub(super) fn reachable_peers(member: &Member) -> Vec<NodeStatus> {
    member.status().nodes.into_iter().filter(|node| node.up && !node.this).collect()
}

/// Sends a configuration request to `node`, and returns the response. Returns `None` if the node does not respond.
pub(super) async fn send_config_request(member: &Arc<Member>, node: &NodeStatus, request: &Value) -> Option<Value> {
    let request = [CONFIG_REQUEST_PREFIX, request.to_string().as_bytes()].concat();
    serde_json::from_slice(&Arc::clone(member).query(node.id.clone(), request.into()).await.ok()?).ok()
}

/// Creates a handler that answers configuration requests from other nodes, and passes all other queries to `admin`.
pub(super) fn query_handler(shared: Weak<NodeShared>, admin: QueryHandler) -> QueryHandler {
    Box::new(move |request: Bytes| {
        if !request.starts_with(CONFIG_REQUEST_PREFIX) {
            return admin(request);
        }
        let shared = shared.clone();
        let work = move || answer_config_request(&*shared.upgrade()?, &request[CONFIG_REQUEST_PREFIX.len()..]);
        Box::pin(async {
            let response = task::blocking("config", work).await.ok().flatten().ok_or("cannot answer this request")?;
            Ok(response.to_string().into())
        })
    })
}

fn answer_config_request(shared: &NodeShared, request: &[u8]) -> Option<Value> {
    let request: Value = serde_json::from_slice(request).ok()?;
    let text = |name: &str| request[name].as_str();
    match text("kind")? {
        "rules" => Some(shared.peer_rules.exchange_rules(&shared.broker, text("node")?, &request["rules"])),
        "upgrade" => Some(shared.upgrade_report()),
        "check_bridge" => {
            let errors = shared.check_bridge_change(text("bridge")?, text("overrides")?).err();
            Some(json!(errors.map(|errors| errors.lines()).unwrap_or_default()))
        }
        _ => None,
    }
}
