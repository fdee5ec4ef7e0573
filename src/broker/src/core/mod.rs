//! Connections, sessions, routing and delivery. Other crates use it through [`Handle`](crate::Handle).

pub(crate) mod apply_effects;
pub(crate) mod backlog_reader;
pub(crate) mod cluster;
pub(crate) mod commit;
pub(crate) mod connect;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod delays;
pub(crate) mod deliver;
pub(crate) mod disconnect;
pub(crate) mod drain;
pub(crate) mod drop_reason;
pub(crate) mod groups;
pub(crate) mod handle;
pub(crate) mod ids;
pub(crate) mod limits;
pub(crate) mod listener;
pub(crate) mod local_client;
pub(crate) mod message;
pub(crate) mod names;
pub(crate) mod outbound;
pub(crate) mod publish;
pub(crate) mod records;
pub(crate) mod refusal;
pub(crate) mod registry;
pub(crate) mod request_error;
pub(crate) mod retained;
pub(crate) mod routes;
pub(crate) mod session;
pub(crate) mod stats;
pub(crate) mod time;
pub(crate) mod topic_policies;
pub(crate) mod worker;

use crate::Broker;
use nightjar_platform::task;
use std::sync::Arc;

/// Starts the background tasks of this directory.
pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn({
        let broker = Arc::clone(broker);
        async move { broker.cluster.deferred_detaches.run(&broker.store).await }
    });
    task::spawn(session::expiry::run(Arc::clone(broker)));
    task::spawn(backlog_reader::pins::run_unused_pin_removal(Arc::clone(broker)));
}
