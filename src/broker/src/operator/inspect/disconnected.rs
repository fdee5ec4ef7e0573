//! Clients that have disconnected and not returned, including those with clean sessions.

use crate::observe::incidents::{IncidentReason, address_without_port};
use crate::operator::OperatorHandle;
use crate::operator::inspect::order::columns;
use crate::operator::inspect::{Order, Page, Search, SortValue, Sorting, Time};
use nightjar_base::millis;
use nightjar_diagnostics::Reason;
use nightjar_policy::is_bridge;
use serde::Serialize;
use std::time::Duration;

/// A client that has disconnected, and is not connected to any node.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DisconnectedClient {
    /// The client ID. An ID of more than 256 bytes is shortened.
    pub client_id: String,
    /// The client's user name. `null` if the client had none, or if its node failed.
    pub user: Option<String>,
    /// The client's IP address, or `unix`. `null` if its node failed.
    pub address: Option<String>,
    /// When the connection ended.
    pub disconnected_at: Time,
    /// Why the connection ended.
    pub reason: String,
    /// When the client last published. `null` if it has not published, or if its node failed.
    pub last_message_at: Option<Time>,
    /// Whether the client still has a persistent session.
    pub persistent: bool,
    /// The name of the cluster node that the client was connected to. `null` on a standalone node, or if unknown.
    pub node: Option<String>,
}

// The sortable columns. The OpenAPI document lists them.
columns! {
    DisconnectedAt = "disconnected_at",
    ClientId = "client_id",
    User = "user",
    Address = "address",
    Reason = "reason",
    LastMessageAt = "last_message_at",
    Node = "node",
}

impl OperatorHandle {
    /// The columns that [`Self::disconnected_clients`] sorts by.
    pub const DISCONNECTED_COLUMNS: &[&str] = Column::NAMES;

    /// A page of the clients that disconnected from this node at most `within` ago, and their total number.
    #[must_use]
    pub fn disconnected_clients(
        &self,
        order: &Order,
        search: &Search,
        within: Option<Duration>,
        cursor: Option<&str>,
        limit: usize,
    ) -> (Page<DisconnectedClient>, usize) {
        let broker = &*self.broker;
        let earliest = within.map_or(0, |within| broker.clock.now().0.saturating_sub(millis(within)));
        let column = Column::for_order(order);
        let mut sorting = Sorting::new(order, cursor, limit);
        let mut total = 0;
        let own_node = self.own_node();
        for (client_id, run, last_message) in broker.incidents.offline_clients() {
            let address = run.address.as_ref().map(address_without_port);
            let fields = [Some(&*client_id), run.user.as_deref(), address.as_deref()].map(Option::unwrap_or_default);
            if run.streak.last.0.0 < earliest || is_bridge(&client_id) || !search.matches(&fields) {
                continue;
            }
            let (node, reason) = match run.reason {
                // Every node records the clients of a failed node, so only the leader of the client's shard lists them.
                IncidentReason::NodeLost(_) if !broker.cluster.leads_shard(broker.store.shard_of(&client_id)) => {
                    continue;
                }
                IncidentReason::NodeLost(incarnation) => (
                    broker.cluster.former_node_name(incarnation).map(|name| name.to_string()),
                    Reason::NodeFailed(None),
                ),
                _ => (own_node.clone(), run.reason()),
            };
            // A node that has caught up from a snapshot has not seen every connection.
            if self.node_of(&client_id).is_some() {
                continue;
            }
            total += 1;
            let client = DisconnectedClient {
                client_id: client_id.to_string(),
                user: run.user.map(String::from),
                address,
                disconnected_at: run.streak.last,
                reason: reason.to_string(),
                last_message_at: last_message.map(Time),
                persistent: false,
                node,
            };
            sorting.offer(client.sort_value(column), client.client_id.clone(), || client);
        }
        let page = sorting.page().map(|client| DisconnectedClient {
            persistent: self.subscriber_of(&client.client_id).is_some_and(|subscriber| subscriber.session.is_some()),
            ..client
        });
        (page, total)
    }
}

impl DisconnectedClient {
    fn sort_value(&self, column: Column) -> SortValue {
        let text = |text: &Option<String>| SortValue::Text(text.clone().unwrap_or_default());
        match column {
            Column::DisconnectedAt => SortValue::of_time(Some(self.disconnected_at.0)),
            Column::ClientId => SortValue::Text(self.client_id.clone()),
            Column::User => text(&self.user),
            Column::Address => text(&self.address),
            Column::Reason => SortValue::Text(self.reason.clone()),
            Column::LastMessageAt => SortValue::of_time(self.last_message_at.map(|at| at.0)),
            Column::Node => text(&self.node),
        }
    }
}
