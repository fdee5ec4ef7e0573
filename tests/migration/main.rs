//! Compatibility with the conventions of other brokers, tested on one node and on three, and across kills.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

/// Runs each function on a standalone broker and on a cluster.
macro_rules! on_one_node_and_three {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            #[test]
            fn on_one_node() {
                super::$test(1);
            }

            #[test]
            fn on_three_nodes() {
                super::$test(3);
            }
        }
    )*};
}

#[path = "../cluster/retrying_publisher.rs"]
#[allow(dead_code, reason = "the cluster tests use the rest")]
mod retrying_publisher;

mod addresses;
mod control_characters;
mod delayed;
mod drop_in;
mod mount_points;
mod policies;
mod prefixes;
mod properties;
mod site;
mod strategies;

use nightjar_test_support as support;
use support::cluster;
