//! From an accepted socket to a client with a session.

pub(crate) mod accept;
pub(crate) mod acquire_session;
pub(crate) mod authenticate;
pub(crate) mod handshake;
pub(crate) mod negotiate;
pub(crate) mod places;
pub(crate) mod session;
