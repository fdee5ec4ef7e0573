//! The replication protocol of a node, without I/O and clocks.
//!
//! | module | what it does |
//! | --- | --- |
//! | `proposals` | sends submitted operations to the shard leaders in batches, until they are applied on this node |
//! | `batch` | how a batch is written into an entry of a shard's log |
//! | `forward` | sends live messages to subscribers of other nodes, in order and once |
//! | `lease` | which nodes may acknowledge |
//! | `renewal` | what a node says to renew its lease, and why it may get none |
//! | `commit_history` | who follows: only such a node gets a lease |
//! | `separation` | who of two nodes that miss each other does without one |
//! | `local_routes` | publishes the filters of this node's transient subscribers |

mod batch;
mod commit_history;
mod compat;
mod forward;
mod lease;
mod local_routes;
mod proposals;
mod renewal;
mod separation;
mod shard_proposals;

pub use batch::{Batch, first_batch};
#[allow(deprecated)]
pub use compat::{decode_batches, decode_ops, encode_batch, encode_ops};
pub use forward::{ForwardDedup, ForwardQueue, Forwarded, Publication};
pub use lease::{LEASE_MARGIN_MS, LEASE_MS, Lease, LeaseGrantor, RENEWAL_INTERVAL_MS, Streak};
pub use local_routes::LocalRoutes;
pub use proposals::ProposalQueue;
pub use renewal::{Denial, Renewal};
pub use separation::Separation;

/// Unstable: for Nightjar's own crates only. Any release may change these items.
#[doc(hidden)]
pub mod internal {
    pub use crate::batch::{decode_batches, decode_ops, encode_batch, encode_ops};
}
