//! Replicates this node's submissions to all other nodes, and delays acknowledgements until that is safe.

pub mod barrier;
mod large_entries;
mod leader_proposals;
mod lease_grants;
mod leases;
mod read_index;
pub mod replicator;
mod stalled_followers;
