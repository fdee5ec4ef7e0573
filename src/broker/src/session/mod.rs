//! Sessions, wills, and expiry: what outlives a connection.

pub(crate) mod bridge;
pub(crate) mod expiry;
pub(crate) mod owner;
pub(crate) mod registry;
pub(crate) mod startup;
pub(crate) mod subscriber;
pub(crate) mod will;
