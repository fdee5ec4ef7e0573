//! An operator's mistakes, and the recovery from them.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../cluster/cluster.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod cluster;
#[path = "../cluster/fake_clocks.rs"]
mod fake_clocks;
#[path = "../cluster/links.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod links;
#[path = "../cluster/namespaces.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod namespaces;
#[path = "../cluster/retrying_publisher.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod retrying_publisher;

#[path = "../sink/endpoint.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod endpoint;

mod bridges;
mod drift;
mod model;
mod sessions;
mod site;

use nightjar_test_support as support;

const CONDITION_TIMEOUT: std::time::Duration = support::secs(60);
