//! The replication protocol of a node, without I/O and clocks.
//!
//! | module | purpose |
//! | --- | --- |
//! | `proposals` | sends submitted operations to the shard leaders in batches, until they are applied on this node |
//! | `batch` | the encoding of batches in a shard's log entries |
//! | `forward` | sends live messages to subscribers of other nodes, in order and once |
//! | `lease` | decides which nodes may acknowledge |
//! | `renewal` | lease requests, and the reasons for denying them |
//! | `commit_history` | decides whether a node is caught up enough to get a lease |
//! | `separation` | decides which of two partitioned nodes loses its lease |
//! | `local_routes` | publishes the filters of this node's transient subscribers |

mod batch;
mod commit_history;
mod forward;
mod lease;
mod local_routes;
mod proposals;
mod renewal;
mod separation;
mod shard_proposals;

pub use crate::batch::{decode_batches, decode_ops, encode_batch, encode_ops, required_protocol};
pub use batch::{Batch, first_batch};
pub use forward::{ForwardDedup, ForwardQueue, Forwarded, Publication};
pub use lease::{LEASE_MS, Lease, LeaseGrantor, RENEWAL_INTERVAL_MS};
pub use local_routes::LocalRoutes;
pub use proposals::ProposalQueue;
pub use renewal::{Denial, Renewal};
pub use separation::Separation;
