//! An operator's mistakes, and the recovery from them.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../cluster/fake_clocks.rs"]
mod fake_clocks;
#[path = "../cluster/retrying_publisher.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod retrying_publisher;

#[path = "../sink/endpoint.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod endpoint;

mod bridge_figures;
mod bridges;
mod ctl_clock;
mod deleted_bridges;
mod drift;
mod edits;
mod model;
mod retention;
mod sessions;
mod site;
mod unapplied;

use nightjar_test_support as support;
use support::cluster;

const CONDITION_TIMEOUT: std::time::Duration = support::secs(60);
