//! Users, groups and roles that change while the broker runs, over real sockets and with mosquitto's own tool.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod bench;
mod cases;
mod guards;
mod measure;
mod operators;
mod requests;
mod sessions;
mod tools;
mod withdrawn;

#[path = "../support/mod.rs"]
mod support;
