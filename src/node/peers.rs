//! Requests about the configuration between the nodes of a cluster. They share the channel of the admin API's queries.

use super::NodeShared;
use hyper::body::Bytes;
use nightjar_cluster::{Member, NodeStatus, QueryHandler};
use nightjar_platform::task;
use serde_json::{Value, json};
use std::sync::{Arc, Weak};

/// Distinguishes these requests from those of the admin API. Older releases answer it with an error.
const PREFIX: &[u8] = b"config ";

/// The other nodes that are up.
pub(super) fn reachable(member: &Member) -> Vec<NodeStatus> {
    member.status().nodes.into_iter().filter(|node| node.up && !node.this).collect()
}

/// Returns `None` if the node does not respond, or runs an older release.
pub(super) async fn send_request(member: &Arc<Member>, node: &NodeStatus, request: &Value) -> Option<Value> {
    let request = [PREFIX, request.to_string().as_bytes()].concat();
    serde_json::from_slice(&Arc::clone(member).query(node.id.clone(), request.into()).await.ok()?).ok()
}

/// Answers these requests, and passes all others to `admin`.
pub(super) fn handler(shared: Weak<NodeShared>, admin: QueryHandler) -> QueryHandler {
    Box::new(move |request: Bytes| {
        if !request.starts_with(PREFIX) {
            return admin(request);
        }
        let shared = shared.clone();
        let work = move || answer(&*shared.upgrade()?, &request[PREFIX.len()..]);
        Box::pin(async {
            let response = task::blocking("config", work).await.ok().flatten().ok_or("cannot answer this request")?;
            Ok(response.to_string().into())
        })
    })
}

fn answer(shared: &NodeShared, request: &[u8]) -> Option<Value> {
    let request: Value = serde_json::from_slice(request).ok()?;
    let text = |name: &str| request[name].as_str();
    match text("kind")? {
        "rules" => Some(shared.peer_rules.exchange(&shared.broker, text("node")?, &request["rules"])),
        "check_bridge" => {
            let errors = shared.check_bridge_change(text("bridge")?, text("overrides")?).err();
            Some(json!(errors.map(|errors| errors.lines()).unwrap_or_default()))
        }
        _ => None,
    }
}
