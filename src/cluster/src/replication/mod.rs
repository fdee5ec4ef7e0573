//! What this node submits reaches all others, and acknowledgements wait until it has.

pub mod barrier;
mod large_entries;
mod leader_proposals;
mod lease_grants;
mod leases;
mod read_index;
pub mod replicator;
mod stalled_followers;
