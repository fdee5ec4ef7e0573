//! Several nodes that act as one broker.
//!
//! Read first: [`Member`], this node as part of its cluster; [`raft`], the groups that replicate shards and control state; and
//! [`replication`], which sends what the broker submits to the leaders and holds acknowledgements back until it is safe.
//!
//! The modules, lowest first. Each imports only modules that are listed before it, which `tests/layers.rs` checks. Only
//! `member` knows all parts; every task gets just those that it uses.
//!
//! | module | what it does |
//! | --- | --- |
//! | `safeguard` | the rules that the simulation switches off to prove its checks |
//! | `rpc`, `requests` | gRPC between the nodes, and a simulated network for tests; the types of requests |
//! | `raft` | openraft: one group for each shard, and the control group |
//! | `health` | the pure health model: timeouts, the leader ranking and the serving state |
//! | `replication` | the replicator, leases and barriers |
//! | `settings`, `local_node` | the configuration; this node's IDs, clock and replicated state |
//! | `identity`, `peer_addresses` | the cluster identity in the data directory; where the other nodes are |
//! | `control_group` | commits control operations |
//! | `cluster_time` | the time that all nodes share |
//! | `failure_detector` | exchanges heartbeats, feeds the health model, and starts elections |
//! | `repair` | brings back a node that has lost data or whose disk has filled |
//! | `local_routes`, `forwarding` | which live messages this node wants; live messages for the clients of other nodes |
//! | `node_down`, `eviction` | marks silent nodes as down; closes a client's connection at another node |
//! | `reconcile` | corrects membership, leaders, bridge owners, and the sessions of dead processes |
//! | `operator` | the commands of operators, and the status that they see |
//! | `bootstrap` | forms, joins and rejoins a cluster, and reports when this node is ready |
//! | `member` | assembles the parts, and routes the calls of the broker, the program and other nodes to them |
//! | `simulation` | whole nodes under random faults, in tests |

mod bootstrap;
mod cluster_time;
mod control_group;
mod eviction;
mod failure_detector;
mod forwarding;
mod health;
mod identity;
mod local_node;
mod local_routes;
mod member;
mod node_down;
mod operator;
mod peer_addresses;
pub mod raft;
mod reconcile;
mod repair;
pub mod replication;
mod requests;
pub mod rpc;
mod safeguard;
mod settings;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use crate::bootstrap::recover::{RecoverError, Recovered, recover};
pub use crate::bootstrap::rejoin::{is_restored_after_quarantine, prepare_rejoin, shards_before};
pub use crate::operator::commands::ClusterCommand;
pub use crate::operator::error::CommandError;
pub use crate::operator::queries::QueryHandler;
pub use crate::operator::reload::NodeReload;
pub use crate::operator::status::{NodeStatus, Status};
pub use crate::reconcile::bridge_assignment::BridgeAssignment;
pub use crate::repair::RestartForRepair;
pub use crate::rpc::{PROTOCOL, Security, Tls, TlsFiles};
pub use member::Member;
pub use raft::RaftTiming;
pub use settings::{ClusterSettings, InitialMembers, MAX_CACHED_LOG_BYTES, MemberOptions};
