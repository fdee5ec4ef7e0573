//! The state of sending to clients. These types point at each other, so they lie together; `deliver` and `groups` use them.
//!
//! | file | what it has |
//! | --- | --- |
//! | `subscriber`, `bridge_queue` | a session as the target of routes, connected or not; what differs for a bridge |
//! | `client`, `send_state`, `socket_state` | a connected client as other threads see it, and what is behind its lock |
//! | `outbox`, `flush` | the bytes for a client, and the one write at the end of a pass |
//! | `write_gate` | delays writes after a pause of the process |
//! | `event_loop`, `timers` | what the connections of one thread share; their deadlines |
//! | `transient_queue`, `waiting`, `drops` | what waits in memory, how much that is for all clients, and what was dropped |
//! | `retained_replay`, `replays` | retained messages that are still to be sent |
//! | `local_group` | a shared subscription with members here |
//! | `lanes` | who waits for the backlog reader |

pub(crate) mod activity;
pub(crate) mod bridge_queue;
pub(crate) mod client;
pub(crate) mod drops;
pub(crate) mod event_loop;
pub(crate) mod flush;
pub(crate) mod lanes;
pub(crate) mod local_group;
pub(crate) mod outbox;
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
