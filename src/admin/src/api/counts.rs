//! Counts the clients, sessions, subscriptions and messages of the whole cluster. The counts come from the same
//! functions as the `total` of the corresponding lists.

use crate::http::caller::Caller;
use crate::http::response::Json;
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::peers::{Peer, parse_responses};
use axum::Extension;
use axum::extract::State;
use nightjar_broker::inspect::{ClientSearch, Search};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const MAX_SHARED_QUEUES: usize = 20;

/// The lengths of the unfiltered lists, for the whole cluster.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Counts {
    /// The number of connected clients.
    clients: usize,
    /// The number of persistent sessions, online or offline.
    sessions: usize,
    /// The number of subscriptions.
    subscriptions: usize,
    /// The number of retained messages that match `#`, which excludes topics that start with `$`.
    retained: usize,
    /// The number of messages in the stored queues of sessions and shared subscriptions.
    queued: u64,
    /// The 20 longest stored queues of shared subscriptions, longest first. Empty queues are omitted.
    shared_queues: Vec<SharedQueue>,
    /// The nodes that did not respond. Their clients and transient subscriptions are not counted.
    missing: Vec<Missing>,
}

/// The stored queue of a shared subscription.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct SharedQueue {
    /// The filter, in the form `$share/GROUP/FILTER`.
    filter: String,
    /// The number of queued messages, including in-flight messages.
    queued: u64,
}

/// The counts that are not replicated, so each node must report its own.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocalNodeCounts {
    clients: usize,
    transient_subscriptions: usize,
}

/// Returns this node's counts to a peer node.
pub(crate) async fn local_node_counts(State(state): State<Arc<AdminState>>) -> Json<LocalNodeCounts> {
    Json(LocalNodeCounts {
        clients: state.handle.operator().count_clients(&ClientSearch::default()),
        transient_subscriptions: state.handle.operator().count_subscriptions(None, None, false),
    })
}

/// Returns the counts of the whole cluster. A query from a peer node returns only this node's counts.
pub(crate) async fn cluster_counts(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
) -> Json<Counts> {
    let path = |node: Peer<'_>| (node.this || !caller.is_peer()).then(|| "/peer/counts".to_owned());
    let (nodes, missing) = parse_responses::<LocalNodeCounts>(state.query_each_node(path, None).await);
    let transient: usize = nodes.iter().map(|(_, counts)| counts.transient_subscriptions).sum();
    let shared_queues = state.handle.operator().longest_shared_queues(MAX_SHARED_QUEUES);
    Json(Counts {
        clients: nodes.iter().map(|(_, counts)| counts.clients).sum(),
        sessions: state.handle.operator().count_sessions(None, &Search::default()),
        subscriptions: transient + state.handle.operator().count_subscriptions(None, None, true),
        retained: state.handle.operator().count_retained("#"),
        queued: state.handle.operator().count_queued(),
        shared_queues: shared_queues.into_iter().map(|(filter, queued)| SharedQueue { filter, queued }).collect(),
        missing,
    })
}
