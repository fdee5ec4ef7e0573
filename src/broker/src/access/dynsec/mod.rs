//! Dynamic security: users, groups and roles that change at run time.
//!
//! ```text
//! $CONTROL/… ─┐
//! admin API  ─┴─► requests ─► passwords are hashed ─► Op::ChangeUsers in shard 0 ─► every node: applied
//!                    ▲                                                                 │
//!                    │                       audit; enforce: update rights and routes, close connections
//!                    └── response ◄─ all nodes with a lease enforce it ◄───────────────┘
//! ```
//!
//! Shard 0 stores this data, both on a standalone node and in a cluster. Its log makes each request durable, and
//! applies it exactly once with the same outcome on every node. The data stays with the shard when a node founds or
//! joins a cluster.

pub(crate) mod audit;
pub(crate) mod control_topic;
mod effects;
pub(crate) mod enable;
pub(crate) mod enforce;
mod removed;
pub(crate) mod requests;
pub(crate) mod user_connections;

use crate::Broker;
use nightjar_dynsec::Applied;

/// Handles an applied request from any node. Runs on the journal's thread.
pub(crate) fn on_users_changed(broker: &Broker, mut applied: Applied) {
    audit::log_applied_commands(&applied);
    let waiter = {
        let mut requests = broker.dynsec.requests.lock();
        let (client, waiter) = requests.unapplied_requests.remove(&applied.request).unzip();
        requests.connections_awaiting_response.extend(client.flatten().map(|client| (client, None)));
        waiter
    };
    enforce::enforce_user_change(broker, std::mem::take(&mut applied.concerned));
    if let Some(waiter) = waiter {
        // The requester may have timed out.
        let _ = waiter.send(applied);
    }
}
