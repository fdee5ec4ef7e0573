//! Queries between the admin APIs of nodes, which let an operator see the whole cluster from any node.
//!
//! Queries use the snapshot connection, which is mostly idle, so no message, heartbeat or log entry waits behind a
//! response.

use crate::local_node::LocalNode;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError, RpcClient};
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_broker::BoxFuture;
use std::sync::OnceLock;
use std::time::Duration;

/// The timeout for a query to one node. After a timeout, the results are shown without that node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Handles a query from another node. Returns the response or an error message.
pub type QueryHandler = Box<dyn Fn(Bytes) -> BoxFuture<Result<Bytes, String>> + Send + Sync>;

/// The handler for queries from other nodes. It is set once the admin API can answer them.
#[derive(Default)]
pub(crate) struct QueryResponder(OnceLock<QueryHandler>);

impl QueryResponder {
    /// Sets the handler. Later calls are ignored.
    pub(crate) fn set_handler(&self, handler: QueryHandler) {
        let _ = self.0.set(handler);
    }

    /// Answers a query from another node.
    pub(crate) async fn answer_query(&self, question: Bytes) -> Result<Bytes, RemoteError> {
        let answer = self.0.get();
        let answer =
            answer.ok_or_else(|| RemoteError::new(error_code::NODE_STARTING, "this node is still starting"))?;
        answer(question).await.map_err(|why| RemoteError::new(error_code::QUERY_FAILED, why))
    }
}

/// Sends a query to the node with the ID `node`. `rpc_client` is `None` until this node is in a cluster.
pub(crate) async fn query_node(
    local: &LocalNode,
    rpc_client: Option<&dyn RpcClient>,
    node: &str,
    question: Bytes,
) -> Result<Bytes, String> {
    let found = local.control.lock().nodes().map(nightjar_control::Node::id).find(|id| id.to_string() == node);
    let id: NodeId = found.ok_or("is not in the cluster")?;
    let rpc_client = rpc_client.ok_or("cannot be queried: this node is not in a cluster yet")?;
    let request = ClusterRequest::Query.request_for_node(question);
    let answer = rpc_client.call(id, ConnectionClass::Snapshot, request, QUERY_TIMEOUT).await;
    answer.map_err(|error| match error {
        CallError::Unreachable => "does not answer".to_owned(),
        CallError::TimedOut => format!("has not answered within {} seconds", QUERY_TIMEOUT.as_secs()),
        CallError::Refused(refusal) if refusal.code == RemoteError::NOT_UNDERSTOOD => {
            "runs a version that is too old for remote queries: query that node directly".to_owned()
        }
        CallError::Refused(refusal) => format!("did not answer: {}", refusal.text),
        other => format!("did not answer: {other}"),
    })
}
