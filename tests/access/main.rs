//! Authorization across all sources of rules, and the separation of tenants and users.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../cluster/cluster.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod cluster;
#[path = "../cluster/links.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod links;
#[path = "../cluster/namespaces.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod namespaces;

#[path = "../sink/endpoint.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod endpoint;

mod generate;
mod model;
mod site;
mod tenants;
mod users;

use nightjar_test_support as support;

const CONDITION_TIMEOUT: std::time::Duration = support::secs(30);
