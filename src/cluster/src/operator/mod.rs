//! Commands and status for operators.

pub(crate) mod commands;
pub(crate) mod queries;
pub(crate) mod reload;
mod replicas;
pub(crate) mod status;
pub(crate) mod user_connections;
