//! The state for sending to clients. These types refer to each other, so they share a module. `deliver` and `groups`
//! use them.
//!
//! | file | contents |
//! | --- | --- |
//! | `subscriber`, `bridge_queue` | a session as the target of routes, connected or not; special rules for bridges |
//! | `client`, `send_state`, `socket_state` | the handle of a connected client, and the state that its lock protects |
//! | `outbox`, `flush` | a client's unsent bytes, and the batched write after each event-loop pass |
//! | `write_gate` | delays writes after a pause of the process |
//! | `event_loop`, `timers` | the state that one thread's connections share; their deadlines |
//! | `transient_queue`, `waiting`, `drops` | in-memory queues; their total memory; recent drops |
//! | `retained_replay`, `replays` | retained messages that are still to be sent |
//! | `local_group` | a shared subscription with members on this node |
//! | `pace`, `lag` | the rate of a bridge's backlog; the queues that slow incoming bridges |
//! | `lanes` | the work queues of the backlog reader |

pub(crate) mod activity;
pub(crate) mod bridge_queue;
pub(crate) mod client;
pub(crate) mod client_kind;
pub(crate) mod drops;
pub(crate) mod event_loop;
pub(crate) mod flush;
pub(crate) mod lag;
pub(crate) mod lanes;
pub(crate) mod local_group;
pub(crate) mod outbox;
pub(crate) mod pace;
pub(crate) mod replays;
pub(crate) mod retained_replay;
pub(crate) mod send_state;
pub(crate) mod share_label;
pub(crate) mod socket_state;
pub(crate) mod subscriber;
pub(crate) mod timers;
pub(crate) mod transient_queue;
pub(crate) mod waiting;
pub(crate) mod write_gate;
