//! Commands and status for operators.

mod advice;
pub(crate) mod commands;
pub(crate) mod error;
pub(crate) mod pending;
pub(crate) mod queries;
pub(crate) mod reload;
pub(crate) mod setup;
pub(crate) mod status;
pub(crate) mod user_connections;
