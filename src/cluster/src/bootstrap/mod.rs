//! Forms, joins and rejoins a cluster, in whatever order nodes are started.
//!
//! ```text
//! the data directory names the cluster ─────────────────────────────────────┐
//! a known node belongs to one ─► ask it to join ────────────────────────────┤
//! all initial members are up and see each other ─────► one forms a cluster ─┴─► groups run ─► registered ─► clients
//! ```

pub(crate) mod admission;
pub(crate) mod discovery;
mod messages;
pub(crate) mod migration;
pub(crate) mod moved_nodes;
pub(crate) mod port;
pub(crate) mod readiness;
pub(crate) mod recover;
pub(crate) mod registration;
pub(crate) mod rejoin;
mod replacement;

use crate::bootstrap::admission::Admission;
use crate::bootstrap::discovery::Discovery;
use crate::requests::error_code;
use crate::rpc::RemoteError;
use bytes::Bytes;

/// The error with which a removed node stops.
const NODE_REMOVED_MESSAGE: &str =
    "this node has left the cluster or was replaced: use an empty data directory to join as a new node";

/// Answers a probe or a join request from a node that may not belong to the cluster yet.
pub(crate) async fn handle_probe(
    discovery: &Discovery,
    admission: &Admission<'_>,
    kind: u8,
    payload: &[u8],
) -> Result<Bytes, RemoteError> {
    match kind {
        messages::PROBE_REQUEST_KIND => discovery.handle_probe(payload),
        messages::JOIN_REQUEST_KIND => admission.handle_join(payload).await,
        _ => Err(RemoteError::new(error_code::JOIN_MALFORMED, "unknown request")),
    }
}
