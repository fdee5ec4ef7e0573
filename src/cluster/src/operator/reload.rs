//! Cluster-wide reload: at the request of one node, every node reloads its own configuration.

use crate::health::timeouts::MULTI_STEP_OPERATION_TIMEOUT;
use crate::local_node::LocalNode;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError, RpcClient};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_broker::BoxFuture;
use serde::Serialize;
use std::sync::OnceLock;

/// A callback that reloads this node's configuration and returns any warnings.
type ReloadCallback = Box<dyn Fn() -> BoxFuture<Result<Vec<String>, String>> + Send + Sync>;

/// The handler for reload requests from other nodes. It is set once this node can reload its configuration.
#[derive(Default)]
pub(crate) struct Reloader(OnceLock<ReloadCallback>);

impl Reloader {
    /// Sets the handler. Later calls are ignored.
    pub(crate) fn set_handler(&self, handler: ReloadCallback) {
        let _ = self.0.set(handler);
    }

    /// Reloads this node's configuration at the request of another node. The response has one warning per line.
    pub(crate) async fn handle_reload_request(&self) -> Result<Bytes, RemoteError> {
        let reload = self.0.get();
        let reload =
            reload.ok_or_else(|| RemoteError::new(error_code::NODE_STARTING, "this node is still starting"))?;
        reload()
            .await
            .map(|warnings| warnings.join("\n").into())
            .map_err(|why| RemoteError::new(error_code::RELOAD_FAILED, why))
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

/// Lists the other nodes. If `ask` is true, each node reloads its configuration and reports its result and warnings.
/// `rpc_client` is `None` until this node is in a cluster.
pub(crate) async fn reload_other_nodes(
    local: &LocalNode,
    rpc_client: Option<&dyn RpcClient>,
    ask: bool,
) -> Vec<(NodeReload, Vec<String>)> {
    let others: Vec<(NodeId, String)> = {
        let control = local.control.lock();
        let others = control.members().filter(|node| node.id() != local.id);
        others.map(|node| (node.id(), node.name().to_string())).collect()
    };
    let reloads = others.into_iter().map(|(id, node)| async move {
        let outcome = if ask { Some(reload_remote_node(rpc_client, id).await) } else { None };
        let why = outcome.clone().and_then(Result::err);
        let warnings = outcome.and_then(Result::ok);
        (NodeReload { node, reloaded: warnings.is_some(), why }, warnings.unwrap_or_default())
    });
    join_all(reloads).await
}

async fn reload_remote_node(rpc_client: Option<&dyn RpcClient>, node: NodeId) -> Result<Vec<String>, String> {
    let rpc_client = rpc_client.ok_or("this node is not in a cluster yet")?;
    let request = ClusterRequest::Reload.request_for_node(Bytes::new());
    let answer = rpc_client.call(node, ConnectionClass::Bulk, request, MULTI_STEP_OPERATION_TIMEOUT).await;
    let warnings = |body: Bytes| String::from_utf8_lossy(&body).lines().map(str::to_owned).collect();
    answer.map(warnings).map_err(|error| match error {
        CallError::Refused(refusal) if refusal.code == RemoteError::NOT_UNDERSTOOD => {
            "the node's version is too old for a remote reload: reload that node directly".to_owned()
        }
        CallError::Refused(refusal) => refusal.text,
        other => other.to_string(),
    })
}
