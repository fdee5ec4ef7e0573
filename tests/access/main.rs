//! Authorization across all sources of rules, and the separation of tenants and users.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../sink/endpoint.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod endpoint;

#[path = "../sink/servers.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod postgres;

mod databases;
mod generate;
mod model;
mod site;
mod sources;
mod tenants;
mod users;

use nightjar_test_support as support;
use support::cluster;

const CONDITION_TIMEOUT: std::time::Duration = support::secs(30);
