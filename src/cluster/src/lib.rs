//! Several nodes that act as one broker.
//!
//! Read first: [`Member`], this node as part of its cluster; [`raft`], the groups that replicate shards and control state; and
//! [`replication`], which sends what the broker submits to the leaders and holds acknowledgements back until it is safe.
//!
//! | module | what it does |
//! | --- | --- |
//! | `bootstrap` | forms, joins and rejoins a cluster; the identity in the data folder |
//! | [`raft`] | openraft: one group for each shard, and the control group |
//! | [`replication`] | the replicator, leases and barriers |
//! | `cluster_time` | the time that all nodes share |
//! | `health` | the pure health model: timeouts, the leader ranking and the serving state |
//! | `failure_detector` | exchanges heartbeats, feeds the health model, and starts elections |
//! | `reconcile` | corrects membership, leaders, bridge owners, and the sessions of dead processes |
//! | `operator` | commands of operators, and the status that they see |
//! | [`rpc`] | gRPC between the nodes, and a simulated network for tests |
//! | `member`, `settings` | the parts of a node, and its interfaces for the broker and the program; its configuration |
//! | `control_group` | commits control operations, and acts on their effects |
//! | `local_routes`, `forwarding` | which live messages this node wants; live messages for the clients of other nodes |
//! | `eviction` | closes a client's connection at another node |
//! | `requests`, `request_handler` | the requests between nodes, and the `match` that answers them |
//! | `simulation`, `safeguard` | whole nodes under random faults, in tests; the rules that it switches off to prove its checks |

mod bootstrap;
mod cluster_time;
mod compat;
mod control_group;
mod eviction;
mod failure_detector;
mod forwarding;
mod health;
mod local_routes;
mod member;
mod operator;
pub mod raft;
mod reconcile;
pub mod replication;
mod request_handler;
mod requests;
pub mod rpc;
mod safeguard;
mod settings;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use crate::bootstrap::recover::{RecoverError, Recovered, recover};
pub use crate::bootstrap::rejoin::{prepare_rejoin, shards_before};
pub use crate::operator::commands::{ClusterCommand, CommandError};
pub use crate::operator::queries::QueryHandler;
pub use crate::operator::reload::NodeReload;
pub use crate::operator::status::{NodeStatus, Status};
pub use crate::reconcile::bridge_assignment::BridgeAssignment;
pub use crate::rpc::{PROTOCOL, Security, Tls, TlsFiles};
#[allow(deprecated)]
pub use compat::ReloadHandler;
pub use member::Member;
pub use raft::RaftTiming;
pub use settings::{ClusterSettings, InitialMembers, MAX_CACHED_LOG_BYTES, MemberOptions};
