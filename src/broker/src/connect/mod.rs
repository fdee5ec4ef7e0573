//! From an accepted socket to a client with a session.
//!
//! | file | what it does |
//! | --- | --- |
//! | `accept` | counts a new socket, and runs it from its handshake to its end |
//! | `handshake` | reads CONNECT, and checks it against the settings |
//! | `authenticate` | finds out who the client is |
//! | `session` | the steps from CONNECT to a connection, in their order |
//! | `refuse` | refuses a CONNECT, with or without CONNACK |
//! | `places` | limits on the number of clients |
//! | `acquire_session` | finds or creates the session |
//! | `negotiate` | keep alive, expiry and limits that the client is told |
//! | `enter` | CONNACK, and what the session has for the client |

pub(crate) mod accept;
pub(crate) mod acquire_session;
pub(crate) mod authenticate;
pub(crate) mod enter;
pub(crate) mod handshake;
mod handshake_memory;
pub(crate) mod negotiate;
pub(crate) mod places;
mod refuse;
pub(crate) mod session;
