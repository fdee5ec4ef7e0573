//! Lists the connections of users on all nodes.

use crate::Broker;
use crate::access::AccessHandle;
use nightjar_dynsec::{UserConnections, UserRange};

/// The addresses from which these users are connected to any node.
pub(super) async fn list_on_all_nodes(broker: &Broker, users: UserRange) -> UserConnections {
    let elsewhere = broker.cluster.user_connections(users.clone()).await;
    let mut connections = UserConnections::default();
    for (user, address) in broker.dynsec.connections_of(&broker.registry, users).into_iter().chain(elsewhere) {
        connections.entry(user).or_default().push(address);
    }
    connections
}

impl AccessHandle {
    /// The addresses from which these users are connected, on all nodes that respond in time.
    pub async fn user_connections(&self, users: UserRange) -> UserConnections {
        list_on_all_nodes(&self.broker, users).await
    }
}
