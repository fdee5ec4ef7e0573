//! Where users are connected, at all nodes.

use crate::{Broker, Handle};
use nightjar_dynsec::{UserConnections, UserRange};

impl Broker {
    /// Where these users are connected.
    pub(crate) async fn user_connections(&self, users: UserRange) -> UserConnections {
        let elsewhere = self.cluster.user_connections(users.clone()).await;
        let mut connections = UserConnections::default();
        for (user, address) in self.dynsec.connections_here(users).into_iter().chain(elsewhere) {
            connections.entry(user).or_default().push(address);
        }
        connections
    }

    /// The user and the address of each connection that these users have to this node, for another one.
    #[must_use]
    pub fn user_connections_here(&self, users: UserRange) -> Vec<(String, String)> {
        self.dynsec.connections_here(users)
    }
}

impl Handle {
    /// Where these users are connected, at all nodes that answer soon.
    pub async fn user_connections(&self, users: UserRange) -> UserConnections {
        self.broker.user_connections(users).await
    }
}
