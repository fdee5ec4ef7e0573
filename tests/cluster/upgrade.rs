//! Rolling restarts and upgrades under load.
//!
//! `NIGHTJAR_OLD_BIN=/path/to/nightjar cargo test --test cluster newer_program -- --ignored --nocapture` upgrades from
//! that binary to the one under test.

use crate::Cluster;
use crate::load::{Load, finish};

const OLD_PROGRAM_VARIABLE: &str = "NIGHTJAR_OLD_BIN";

/// A node to restart, and its program; `None` is the one under test.
type Restart<'a> = (usize, Option<&'a str>);

const UPGRADE: &[Restart<'_>] = &[(0, None), (1, None), (2, None)];

#[test]
fn nothing_acknowledged_is_lost_while_each_node_is_restarted() {
    rolling_restart(None, UPGRADE);
}

#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name an older program"]
fn nothing_acknowledged_is_lost_while_each_node_gets_a_newer_program() {
    rolling_restart(Some(&old_program()), UPGRADE);
}

#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name an older program with the same data format"]
fn an_unfinished_upgrade_can_be_rolled_back() {
    let program = old_program();
    let old = Some(program.as_str());
    rolling_restart(old, &[&[(0, None), (1, None), (0, old), (1, old)], UPGRADE].concat());
}

fn old_program() -> String {
    std::env::var(OLD_PROGRAM_VARIABLE).expect("NIGHTJAR_OLD_BIN names an older program")
}

fn rolling_restart(old: Option<&str>, restarts: &[Restart<'_>]) {
    let mut cluster = Cluster::start_with_program(3, old);
    let load = Load::start(&cluster.ports(), 1);
    load.wait_more();
    for &(node, program) in restarts {
        cluster.set_program(program);
        cluster.terminate(node);
        load.wait_more();
        cluster.start_again(node);
        load.wait_more();
    }
    finish(load, &cluster.ports());
}
