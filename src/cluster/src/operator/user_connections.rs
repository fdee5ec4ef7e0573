//! What each node knows of users by itself: where they are connected, and whether its sessions have their newest rights.

use crate::failure_detector::snapshot;
use crate::health::timeouts::ATTEMPT_TIMEOUT;
use crate::member::Member;
use crate::operator::status::is_up;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_dynsec::UserRange;
use nightjar_platform::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a node may take. Tools that ask give up after five seconds.
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
enum Question<'a> {
    /// The connections of the users from the first to the last.
    Connections(&'a str, &'a str),
    IsFollowing,
}

/// The user and the address of each connection that these users have to other nodes.
pub(crate) async fn connections_elsewhere(member: &Member, users: UserRange) -> Vec<(String, String)> {
    let answers: Vec<Vec<_>> = ask_about_users(member, &Question::Connections(users.start(), users.end())).await;
    answers.into_iter().flatten().collect()
}

/// The users connected to other nodes. Nodes that seem to be down are asked too: one that has just started can have
/// clients before its first heartbeat arrives.
pub(crate) async fn users_elsewhere(member: &Member) -> Vec<String> {
    let last = char::MAX.to_string();
    let ask = async |node| loop {
        match ask_node_about_users::<Vec<(String, String)>>(member, node, &Question::Connections("", &last)).await {
            Some(connections) => return connections,
            None => task::sleep(member.settings.timing.heartbeat).await,
        }
    };
    let others: Vec<NodeId> =
        member.control.lock().members().map(|node| node.id()).filter(|id| *id != member.node).collect();
    let answers = join_all(others.into_iter().map(|node| task::timeout(ATTEMPT_TIMEOUT, ask(node)))).await;
    answers.into_iter().flatten().flatten().map(|(user, _)| user).collect()
}

/// Whether another node is still giving its sessions the rights that a change of users has brought.
pub(crate) async fn is_followed_elsewhere(member: &Member) -> bool {
    ask_about_users(member, &Question::IsFollowing).await.contains(&true)
}

/// The answers of the other nodes that give one soon.
async fn ask_about_users<T: DeserializeOwned>(member: &Member, question: &Question<'_>) -> Vec<T> {
    let others: Vec<NodeId> = {
        let (view, control) = (snapshot::view(member), member.control.lock());
        control.members().filter(|node| node.id() != member.node && is_up(&view, node)).map(|node| node.id()).collect()
    };
    let answers = join_all(others.into_iter().map(|node| ask_node_about_users(member, node, question)));
    answers.await.into_iter().flatten().collect()
}

async fn ask_node_about_users<T: DeserializeOwned>(
    member: &Member,
    node: NodeId,
    question: &Question<'_>,
) -> Option<T> {
    let request = ClusterRequest::UserConnections.to_node(Bytes::from(bincode::serialize(question).ok()?));
    let answer = member.running.get()?.network.call(node, ConnectionClass::Snapshot, request, TIMEOUT).await;
    bincode::deserialize(&answer.ok()?).ok()
}

/// Another node asks this one.
pub(crate) fn handle(member: &Member, question: &[u8]) -> Result<Bytes, RemoteError> {
    let malformed = |error: bincode::Error| RemoteError::new(error_code::MALFORMED, error.to_string());
    let broker =
        member.broker().ok_or_else(|| RemoteError::new(error_code::STARTING, "this node is still starting"))?;
    let answer = match bincode::deserialize(question).map_err(malformed)? {
        Question::Connections(first, last) => {
            bincode::serialize(&broker.user_connections_here(first.into()..=last.into()))
        }
        Question::IsFollowing => bincode::serialize(&broker.is_following_users()),
    };
    answer.map(Bytes::from).map_err(malformed)
}
