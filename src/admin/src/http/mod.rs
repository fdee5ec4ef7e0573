//! HTTP building blocks that know nothing about the shared state.

pub(crate) mod caller;
pub(crate) mod cookie;
pub(crate) mod response;
pub(crate) mod token;
pub(crate) mod write_timeout;
