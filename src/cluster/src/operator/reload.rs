//! A reload of all nodes: each reads its own configuration, when one of them is asked to have all do so.

use crate::health::timeouts::OPERATION_TIMEOUT;
use crate::member::Member;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_broker::BoxFuture;
use serde::Serialize;
use std::sync::{Arc, OnceLock};

/// Reloads this node and returns its warnings.
type Handler = Box<dyn Fn() -> BoxFuture<Result<Vec<String>, String>> + Send + Sync>;

/// How this node is reloaded; unset until it can be.
#[derive(Default)]
pub(crate) struct Reloader(OnceLock<Handler>);

impl std::fmt::Debug for Reloader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloader").finish_non_exhaustive()
    }
}

/// The result of the reload on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NodeReload {
    /// The name of the node.
    pub node: String,
    /// Whether the node reloaded its configuration.
    pub reloaded: bool,
    /// The error, if a requested reload failed.
    pub why: Option<String>,
}

/// See [`Member::on_reload_with_warnings`].
pub(crate) fn on_reload_with_warnings(
    member: &Member,
    handler: impl Fn() -> BoxFuture<Result<Vec<String>, String>> + Send + Sync + 'static,
) {
    // Only the node sets it, once.
    let _ = member.reloader.0.set(Box::new(handler));
}

/// See [`Member::reload_others_with_warnings`].
pub(crate) async fn reload_others_with_warnings(member: Arc<Member>, ask: bool) -> Vec<(NodeReload, Vec<String>)> {
    let others: Vec<(NodeId, String)> = {
        let control = member.control.lock();
        control.members().filter(|of| of.id() != member.node).map(|of| (of.id(), of.name().to_string())).collect()
    };
    join_all(others.into_iter().map(|(id, node)| {
        let member = Arc::clone(&member);
        async move {
            let outcome = if ask { Some(reload_other(&member, id).await) } else { None };
            let why = outcome.clone().and_then(Result::err);
            let warnings = outcome.and_then(Result::ok);
            (NodeReload { node, reloaded: warnings.is_some(), why }, warnings.unwrap_or_default())
        }
    }))
    .await
}

async fn reload_other(member: &Member, node: NodeId) -> Result<Vec<String>, String> {
    let running = member.running.get().ok_or("this node is not in a cluster yet")?;
    let request = ClusterRequest::Reload.to_node(Bytes::new());
    let answer = running.network.call(node, ConnectionClass::Bulk, request, OPERATION_TIMEOUT).await;
    let warnings = |body: Bytes| String::from_utf8_lossy(&body).lines().map(str::to_owned).collect();
    answer.map(warnings).map_err(|error| match error {
        crate::rpc::CallError::Refused(refusal) if refusal.code == RemoteError::NOT_UNDERSTOOD => {
            "the node's version is too old for a remote reload: reload that node directly".to_owned()
        }
        crate::rpc::CallError::Refused(refusal) => refusal.text,
        other => other.to_string(),
    })
}

/// Another node asks this one to reload. The response has one warning per line. It needs no protocol version: older
/// nodes send an empty response and ignore the one that they receive.
pub(crate) async fn handle(member: &Member) -> Result<Bytes, RemoteError> {
    let reload = member.reloader.0.get();
    let reload = reload.ok_or_else(|| RemoteError::new(error_code::STARTING, "this node is still starting"))?;
    reload()
        .await
        .map(|warnings| warnings.join("\n").into())
        .map_err(|why| RemoteError::new(error_code::NOT_RELOADED, why))
}
