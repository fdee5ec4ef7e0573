//! What each node knows of users by itself: where they are connected, and whether its sessions have their newest rights.

use crate::member::Member;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_dynsec::UserRange;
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

impl Member {
    /// The user and the address of each connection that these users have to other nodes.
    pub(crate) async fn connections_elsewhere(&self, users: UserRange) -> Vec<(String, String)> {
        let answers: Vec<Vec<_>> = self.ask_about_users(&Question::Connections(users.start(), users.end())).await;
        answers.into_iter().flatten().collect()
    }

    /// Whether another node is still giving its sessions the rights that a change of users has brought.
    pub(crate) async fn is_followed_elsewhere(&self) -> bool {
        self.ask_about_users(&Question::IsFollowing).await.contains(&true)
    }

    /// The answers of the other nodes that give one soon.
    async fn ask_about_users<T: DeserializeOwned>(&self, question: &Question<'_>) -> Vec<T> {
        let (Some(running), Ok(question)) = (self.running.get(), bincode::serialize(question)) else {
            return Vec::new();
        };
        let question = Bytes::from(question);
        let others: Vec<NodeId> = {
            let control = self.control.lock();
            control.members().filter(|node| node.id() != self.node && self.is_up(node)).map(|node| node.id()).collect()
        };
        let answers = join_all(others.into_iter().map(|node| {
            let request = ClusterRequest::UserConnections.to_node(question.clone());
            running.network.call(node, ConnectionClass::Snapshot, request, TIMEOUT)
        }));
        answers.await.into_iter().flatten().filter_map(|answer| bincode::deserialize(&answer).ok()).collect()
    }

    /// Another node asks this one.
    pub(crate) fn handle_user_connections(&self, question: &[u8]) -> Result<Bytes, RemoteError> {
        let malformed = |error: bincode::Error| RemoteError::new(error_code::MALFORMED, error.to_string());
        let broker =
            self.broker().ok_or_else(|| RemoteError::new(error_code::STARTING, "this node is only starting"))?;
        let answer = match bincode::deserialize(question).map_err(malformed)? {
            Question::Connections(first, last) => {
                bincode::serialize(&broker.user_connections_here(first.into()..=last.into()))
            }
            Question::IsFollowing => bincode::serialize(&broker.is_following_users()),
        };
        answer.map(Bytes::from).map_err(malformed)
    }
}
