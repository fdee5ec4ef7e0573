//! Measures the cost of routes: nanoseconds per operation and bytes per filter.
//!
//! `cargo run --release -p nightjar-control --example control_cost`

// Reading the clock is normally disallowed, but this benchmark needs it.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use nightjar_base::{IncarnationId, NodeId, Wall};
use nightjar_control::{Control, ControlOp, NodeRegistration, Settings};
use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

const FILTER_COUNT: usize = 100_000;
const NODE_COUNT: u64 = 3;
/// The number of filters in one op.
const FILTERS_PER_OP: usize = 100;

/// The resident memory of this process, or 0 if unknown. Each measurement reuses memory that the previous one freed, so
/// only the first result is exact.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    pages.and_then(|text| text.split(' ').nth(1)?.parse::<usize>().ok()).unwrap_or(0) * 4096
}

/// The numbers below `FILTER_COUNT` in an order that caches cannot predict.
fn shuffled_filter_numbers() -> impl Iterator<Item = usize> {
    (0..FILTER_COUNT).map(|n| n * 61_819 % FILTER_COUNT)
}

fn time_per_op<R>(name: &str, times: usize, run: impl FnOnce() -> R) -> R {
    let started = Instant::now();
    let result = run();
    println!("  {name:<16} {:>8.0} ns", started.elapsed().as_secs_f64() * 1e9 / times as f64);
    result
}

fn formed_cluster() -> Control {
    let mut control = Control::new(16);
    let text: Arc<str> = "node".into();
    let start = |n| NodeRegistration {
        id: NodeId(n),
        incarnation: IncarnationId(n),
        name: text.clone(),
        address: text.clone(),
        client_address: None,
        version: 1,
    };
    let settings = Settings { cluster: 1, shards: 16, replicas: 3 };
    let members = (0..NODE_COUNT).map(start).collect();
    control.apply(1, ControlOp::Form { settings, protocol: 1, members, now: Wall(0) }, &mut Vec::new());
    control
}

fn measure_route_cost(name: &str, filter: impl Fn(usize) -> String, topic: impl Fn(usize) -> String) {
    println!("{name}");
    let filters: Vec<Arc<str>> = shuffled_filter_numbers().map(|n| filter(n).into()).collect();
    let topics: Vec<String> = (0..FILTER_COUNT).map(topic).collect();
    let mut control = formed_cluster();
    let before = resident_bytes();
    time_per_op("add", FILTER_COUNT, || {
        for (number, added) in (0..).zip(filters.chunks(FILTERS_PER_OP)) {
            let op = ControlOp::Routes {
                incarnation: IncarnationId(number % NODE_COUNT),
                added: added.to_vec(),
                removed: vec![],
            };
            control.apply(2 + number, op, &mut Vec::new());
        }
    });
    let resident_bytes = resident_bytes().saturating_sub(before) / FILTER_COUNT;
    println!(
        "  {:<16} {resident_bytes:>8} bytes resident, {} by its own account",
        "memory",
        control.routes_memory() / FILTER_COUNT
    );
    time_per_op("match", FILTER_COUNT, || {
        for n in shuffled_filter_numbers() {
            assert_eq!(black_box(control.nodes_for(&topics[n])).len(), 1);
        }
    });
    time_per_op("match, one", FILTER_COUNT, || {
        for _ in 0..FILTER_COUNT {
            black_box(control.nodes_for(&topics[1]));
        }
    });
    let changes = time_per_op("freeze", FILTER_COUNT, || control.freeze());
    let rows: BTreeMap<_, _> = changes.iter().map(|row| (row.key.clone(), row.value.clone().unwrap())).collect();
    time_per_op("load", FILTER_COUNT, || Control::load(16, &rows).unwrap());
    let down = ControlOp::NodeDown { id: NodeId(1), incarnation: IncarnationId(1), now: Wall(0) };
    time_per_op("an incarnation's end", FILTER_COUNT, || control.apply(u64::MAX, down, &mut Vec::new()));
}

fn main() {
    let site = |n: usize| (n % 100, n / 100);
    measure_route_cost(
        "one level of its own each: site/+/device-N/state",
        |n| format!("site/+/device-{n}/state"),
        |n| format!("site/7/device-{n}/state"),
    );
    measure_route_cost(
        "levels in common: site/A/device/B/#",
        |n| format!("site/{}/device/{}/#", site(n).0, site(n).1),
        |n| format!("site/{}/device/{}/state", site(n).0, site(n).1),
    );
}
