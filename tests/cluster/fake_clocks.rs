//! Wall clocks that a test can set.

use crate::cluster::{Cluster, write_wrapper_script};
use crate::support::{FAKETIME_LIBRARY, need};
use std::path::Path;

/// Sets the clock offset of a node, which takes effect within a second.
pub(crate) fn set_clock_offset(cluster: &Cluster, node: usize, hours: i32) {
    std::fs::write(cluster[node].scratch().join("clock"), format!("{hours:+}h\n")).expect("set the clock");
}

/// Gives all nodes fake clocks from their next start on.
pub(crate) fn use_fake_clocks(cluster: &mut Cluster) {
    need("libfaketime", Path::new(FAKETIME_LIBRARY).exists());
    // The file `clock` next to a node's data directory holds the offset.
    let clock = "FAKETIME_TIMESTAMP_FILE=\"$3/../clock\" FAKETIME_CACHE_DURATION=1";
    let monotonic = "FAKETIME_DONT_FAKE_MONOTONIC=1 DONT_FAKE_MONOTONIC=1";
    let program =
        write_wrapper_script(cluster[0].scratch(), &format!("env LD_PRELOAD={FAKETIME_LIBRARY} {clock} {monotonic}"));
    cluster.set_program(Some(&program));
    (0..cluster.node_count()).for_each(|node| set_clock_offset(cluster, node, 0));
}
