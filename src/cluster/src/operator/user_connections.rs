//! Queries for the user state that is local to each node: where users are connected, and whether sessions have their
//! latest permissions.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::SINGLE_ATTEMPT_TIMEOUT;
use crate::local_node::LocalNode;
use crate::operator::status::is_up;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError, RpcClient};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::{NodeId, encoding};
use nightjar_broker::Broker;
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The timeout for a node's response. It is well below the five seconds after which client tools time out.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
enum UserQuery<'a> {
    /// Requests the connections of the users in this inclusive range of names.
    Connections(&'a str, &'a str),
    IsFollowing,
}

/// Asks the other running nodes about the users that are connected to them.
pub(crate) struct RemoteUsers {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) rpc_client: Arc<dyn RpcClient>,
    pub(crate) health: Arc<HealthMonitor>,
}

impl RemoteUsers {
    /// The user and the address of each connection that these users have to other nodes.
    pub(crate) async fn connections(&self, users: UserRange) -> Vec<(String, String)> {
        let answers: Vec<Vec<_>> = self.ask_running_nodes(&UserQuery::Connections(users.start(), users.end())).await;
        answers.into_iter().flatten().collect()
    }

    /// Whether another node is still updating the rights of its sessions after a change of users.
    pub(crate) async fn is_updating_rights(&self) -> bool {
        self.ask_running_nodes(&UserQuery::IsFollowing).await.contains(&true)
    }

    /// Sends `question` to the other nodes that are up, and returns the answers that arrive within the timeout.
    async fn ask_running_nodes<T: DeserializeOwned>(&self, question: &UserQuery<'_>) -> Vec<T> {
        let others: Vec<NodeId> = {
            let view = self.health.health_snapshot();
            let control = self.local.control.lock();
            let others = control.members().filter(|node| node.id() != self.local.id && is_up(&view, node));
            others.map(|node| node.id()).collect()
        };
        let answers = join_all(others.into_iter().map(|node| ask_node_about_users(&*self.rpc_client, node, question)));
        answers.await.into_iter().flatten().collect()
    }
}

/// The users connected to other nodes. Nodes that seem to be down are asked too: one that has just started can have
/// clients before its first heartbeat arrives.
///
/// `rpc_client` is called for each attempt, and returns `None` until this node is in a cluster.
pub(crate) async fn users_on_other_nodes<'a>(
    local: &LocalNode,
    rpc_client: impl Fn() -> Option<&'a dyn RpcClient>,
) -> Vec<String> {
    let last = char::MAX.to_string();
    let question = UserQuery::Connections("", &last);
    let ask = async |node| loop {
        if let Some(rpc_client) = rpc_client()
            && let Some(connections) = ask_node_about_users::<Vec<(String, String)>>(rpc_client, node, &question).await
        {
            return connections;
        }
        task::sleep(local.settings.timing.heartbeat).await;
    };
    let others: Vec<NodeId> =
        local.control.lock().members().map(|node| node.id()).filter(|id| *id != local.id).collect();
    let answers = join_all(others.into_iter().map(|node| task::timeout(SINGLE_ATTEMPT_TIMEOUT, ask(node)))).await;
    answers.into_iter().flatten().flatten().map(|(user, _)| user).collect()
}

async fn ask_node_about_users<T: DeserializeOwned>(
    rpc_client: &dyn RpcClient,
    node: NodeId,
    question: &UserQuery<'_>,
) -> Option<T> {
    let request = ClusterRequest::UserConnections.request_for_node(Bytes::from(encoding::encode(question)));
    let answer = rpc_client.call(node, ConnectionClass::Snapshot, request, QUERY_TIMEOUT).await;
    encoding::decode_prefix(&answer.ok()?).ok()
}

/// Answers another node's question about the users that are connected to this node.
pub(crate) fn answer_user_query(broker: &Broker, question: &[u8]) -> Result<Bytes, RemoteError> {
    let malformed = |error: encoding::DecodeError| RemoteError::new(error_code::REQUEST_MALFORMED, error.to_string());
    let answer = match encoding::decode_prefix(question).map_err(malformed)? {
        UserQuery::Connections(first, last) => {
            encoding::encode(&broker.user_connections_here(first.into()..=last.into()))
        }
        UserQuery::IsFollowing => encoding::encode(&broker.is_following_users()),
    };
    Ok(answer.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<(UserQuery<'_>, Vec<(String, String)>, bool)>();
    }
}
