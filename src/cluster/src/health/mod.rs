//! The health model. It makes decisions from snapshots without any I/O; `failure_detector` and `reconcile` act on them.
//! See `docs/dev/failover.md`.
//!
//! ```text
//! heartbeats ─► PeerTracker ─► HealthView ─┬─► leadership: who leads a group
//!                                          ├─► stall: whether this node asks for a lease
//!                               the lease ─┴─► serving: what its clients see
//! ```
//!
//! | file | contents |
//! | --- | --- |
//! | `timeouts` | every deadline of the model |
//! | `report`, `peers`, `view` | what a heartbeat says; the record of heartbeats; a snapshot of all nodes |
//! | `peer_clock` | the clocks in another node's report |
//! | `leadership`, `election_schedule`, `slow_leader` | the ranking of leaders; whose turn it is to campaign; a leader's check of itself |
//! | `serving`, `stall`, `pause_detector` | the serving state, and two of its inputs |
//! | `space` | how much a majority can store |
//! | `absent_nodes` | the nodes to replace as voters |

pub(crate) mod absent_nodes;
pub(crate) mod election_schedule;
pub(crate) mod leadership;
pub(crate) mod pause_detector;
pub(crate) mod peer_clock;
pub(crate) mod peers;
pub(crate) mod report;
pub(crate) mod serving;
pub(crate) mod slow_leader;
pub(crate) mod space;
pub(crate) mod stall;
pub(crate) mod timeouts;
pub(crate) mod view;
