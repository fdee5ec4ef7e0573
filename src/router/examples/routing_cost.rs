//! Measures the router's nanoseconds per operation and bytes per filter.
//!
//! `cargo run --release -p nightjar-router --example routing_cost`

// Allow reading the clock, which a measurement needs.
#![allow(clippy::disallowed_methods)]

use nightjar_mqtt::SubscriptionOptions;
use nightjar_router::Router;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

const SUBSCRIPTION_COUNT: usize = 100_000;
const NO_PUBLISHER: u64 = u64::MAX;

/// The resident memory of this process, or 0 if the platform does not report it. Only the first measurement is
/// accurate, because later ones reuse freed memory.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    pages.and_then(|text| text.split(' ').nth(1)?.parse::<usize>().ok()).unwrap_or(0) * 4096
}

/// The numbers `0..SUBSCRIPTION_COUNT` in an order that defeats CPU caches.
fn shuffled_indexes() -> impl Iterator<Item = usize> {
    (0..SUBSCRIPTION_COUNT).map(|n| n * 61_819 % SUBSCRIPTION_COUNT)
}

fn print_nanoseconds_per_operation(name: &str, times: usize, run: impl FnOnce()) {
    let start = Instant::now();
    run();
    println!("  {name:<12} {:>8.0} ns", start.elapsed().as_secs_f64() * 1e9 / times as f64);
}

/// Measures a router with `SUBSCRIPTION_COUNT` filters. Each filter has one subscriber and one matching topic.
fn measure_many_filters(name: &str, filter: impl Fn(usize) -> String, topic: impl Fn(usize) -> String) {
    println!("{name}");
    let filters: Vec<String> = (0..SUBSCRIPTION_COUNT).map(filter).collect();
    let topics: Vec<String> = (0..SUBSCRIPTION_COUNT).map(topic).collect();
    let unmatched_topics: Vec<String> = topics.iter().map(|topic| format!("other/other/{topic}")).collect();
    let handle = Arc::new(0_u64);
    let mut router = Router::new();
    let before = resident_bytes();
    print_nanoseconds_per_operation("subscribe", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            router.subscribe(&filters[n], None, n as u64, &handle, SubscriptionOptions::default());
        }
    });
    let bytes = |bytes: usize| bytes / SUBSCRIPTION_COUNT;
    let (resident_bytes, reported) = (resident_bytes().saturating_sub(before), router.memory());
    println!("  {:<12} {:>8} bytes resident, {} by its own account", "memory", bytes(resident_bytes), bytes(reported));
    print_nanoseconds_per_operation("plan", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            assert_eq!(black_box(router.plan(&topics[n], NO_PUBLISHER)).receivers.len(), 1);
        }
    });
    print_nanoseconds_per_operation("plan, one", SUBSCRIPTION_COUNT, || {
        for _ in 0..SUBSCRIPTION_COUNT {
            black_box(router.plan(&topics[1], NO_PUBLISHER));
        }
    });
    print_nanoseconds_per_operation("no match", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            assert!(!router.has_match(black_box(&unmatched_topics[n])));
        }
    });
    print_nanoseconds_per_operation("unsubscribe", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            assert!(router.unsubscribe(&filters[n], None, n as u64));
        }
    });
}

/// Measures a router with `SUBSCRIPTION_COUNT` subscribers of a single filter.
fn measure_many_subscribers(name: &str, share: Option<&str>) {
    println!("{name}");
    let handle = Arc::new(0_u64);
    let mut router = Router::new();
    print_nanoseconds_per_operation("subscribe", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            router.subscribe("a/b", share, n as u64, &handle, SubscriptionOptions::default());
        }
    });
    println!("  {:<12} {:>8} bytes by its own account", "memory", router.memory() / SUBSCRIPTION_COUNT);
    print_nanoseconds_per_operation("first plan", SUBSCRIPTION_COUNT, || {
        drop(black_box(router.plan("a/b", NO_PUBLISHER)))
    });
    print_nanoseconds_per_operation("next plan", SUBSCRIPTION_COUNT, || {
        drop(black_box(router.plan("a/b", NO_PUBLISHER)))
    });
    print_nanoseconds_per_operation("unsubscribe", SUBSCRIPTION_COUNT, || {
        for n in shuffled_indexes() {
            assert!(router.unsubscribe("a/b", share, n as u64));
        }
    });
}

fn main() {
    let (device, value) = (|n: usize| n % 1000, |n: usize| n / 1000);
    measure_many_filters(
        "dev/123/+/temp45, a thousand devices",
        |n| format!("dev/{}/+/temp{}", device(n), value(n)),
        |n| format!("dev/{}/kitchen/temp{}", device(n), value(n)),
    );
    measure_many_filters(
        "dev/123/+/temp45, all devices differ",
        |n| format!("dev/{n}/+/temp45"),
        |n| format!("dev/{n}/x/temp45"),
    );
    measure_many_filters("+/x/17", |n| format!("+/x/{n}"), |n| format!("room/x/{n}"));
    measure_many_filters("17/b/#", |n| format!("{n}/b/#"), |n| format!("{n}/b/c/d"));
    measure_many_filters(
        "the three in turn",
        |n| [format!("dev/{n}/+/temp{}", n % 99), format!("+/x/{n}"), format!("a{n}/b/#")][n % 3].clone(),
        |n| [format!("dev/{n}/y/temp{}", n % 99), format!("z/x/{n}"), format!("a{n}/b/c")][n % 3].clone(),
    );
    measure_many_subscribers("100,000 subscribers of one filter, per subscriber", None);
    measure_many_subscribers("100,000 members of one group, per member", Some("g"));
}
