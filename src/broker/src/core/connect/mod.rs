//! Turns an accepted socket into a connected client with a session.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `accept` | Counts a new socket, and runs it until it is closed |
//! | `handshake` | Reads CONNECT, and checks it against the settings |
//! | `authenticate` | Determines the client's identity |
//! | `session` | Runs the steps from CONNECT to a connection in order |
//! | `refuse` | Refuses a CONNECT, with or without CONNACK |
//! | `permits` | Limits the number of clients |
//! | `acquire_session` | Finds or creates the session |
//! | `negotiate` | Determines the keep alive, expiry and limits in CONNACK |
//! | `establish` | Sends CONNACK, and resumes the session's subscriptions and queue |
//! | `consumer` | Does the same for a consumer, which has no socket |

pub(crate) mod accept;
pub(crate) mod acquire_session;
pub(crate) mod authenticate;
pub(crate) mod consumer;
pub(crate) mod establish;
pub(crate) mod handshake;
mod handshake_memory;
pub(crate) mod negotiate;
pub(crate) mod permits;
mod refuse;
pub(crate) mod session;
