//! Questions that the admin API of one node asks another one, so that an operator sees the whole cluster from any node.
//!
//! They go over the connection of snapshots, which is idle most of the time: no message, heartbeat or entry of a log waits
//! behind an answer.

use crate::member::Member;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError};
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_broker::BoxFuture;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a node may take to answer. The others are shown without it then.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Answers a question of another node, or says why it does not.
pub type QueryHandler = Box<dyn Fn(Bytes) -> BoxFuture<Result<Bytes, String>> + Send + Sync>;

/// How this node answers; unset until it can.
#[derive(Default)]
pub(crate) struct Queries(OnceLock<QueryHandler>);

impl std::fmt::Debug for Queries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queries").finish_non_exhaustive()
    }
}

/// See [`Member::on_query`].
pub(crate) fn on_query(member: &Member, handler: QueryHandler) {
    // Only the node sets it, once.
    let _ = member.queries.0.set(handler);
}

/// See [`Member::query`].
pub(crate) async fn query(member: Arc<Member>, node: String, question: Bytes) -> Result<Bytes, String> {
    let found = member.control.lock().nodes().map(nightjar_control::Node::id).find(|id| id.to_string() == node);
    let id: NodeId = found.ok_or("is not in the cluster")?;
    let running = member.running.get().ok_or("cannot be queried: this node is not in a cluster yet")?;
    let request = ClusterRequest::Query.to_node(question);
    let answer = running.network.call(id, ConnectionClass::Snapshot, request, QUERY_TIMEOUT).await;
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

/// Another node asks this one.
pub(crate) async fn handle(member: &Member, question: Bytes) -> Result<Bytes, RemoteError> {
    let answer = member.queries.0.get();
    let answer = answer.ok_or_else(|| RemoteError::new(error_code::STARTING, "this node is still starting"))?;
    answer(question).await.map_err(|why| RemoteError::new(error_code::NOT_ANSWERED, why))
}
