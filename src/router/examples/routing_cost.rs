//! Measures the router's nanoseconds per operation and bytes per filter.
//!
//! `cargo run --release -p nightjar-router --example routing_cost`

// A measurement reads the clock.
#![allow(clippy::disallowed_methods)]

use nightjar_mqtt::SubscriptionOptions;
use nightjar_router::Router;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

const COUNT: usize = 100_000;
const NO_PUBLISHER: u64 = u64::MAX;

/// The resident memory of this process, or 0 if the platform does not report it. Only the first measurement is
/// accurate, because later ones reuse freed memory.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    pages.and_then(|text| text.split(' ').nth(1)?.parse::<usize>().ok()).unwrap_or(0) * 4096
}

/// The numbers `0..COUNT` in an order that defeats CPU caches.
fn shuffled() -> impl Iterator<Item = usize> {
    (0..COUNT).map(|n| n * 61_819 % COUNT)
}

fn nanoseconds(name: &str, times: usize, run: impl FnOnce()) {
    let start = Instant::now();
    run();
    println!("  {name:<12} {:>8.0} ns", start.elapsed().as_secs_f64() * 1e9 / times as f64);
}

/// One subscriber for each of `COUNT` filters, each matched by its topic.
fn filters(name: &str, filter: impl Fn(usize) -> String, topic: impl Fn(usize) -> String) {
    println!("{name}");
    let filters: Vec<String> = (0..COUNT).map(filter).collect();
    let topics: Vec<String> = (0..COUNT).map(topic).collect();
    let unmatched_topics: Vec<String> = topics.iter().map(|topic| format!("other/other/{topic}")).collect();
    let handle = Arc::new(0_u64);
    let mut router = Router::new();
    let before = resident_bytes();
    nanoseconds("subscribe", COUNT, || {
        for n in shuffled() {
            router.subscribe(&filters[n], None, n as u64, &handle, SubscriptionOptions::default());
        }
    });
    let bytes = |bytes: usize| bytes / COUNT;
    let (resident_bytes, reported) = (resident_bytes().saturating_sub(before), router.memory());
    println!("  {:<12} {:>8} bytes resident, {} by its own account", "memory", bytes(resident_bytes), bytes(reported));
    nanoseconds("plan", COUNT, || {
        for n in shuffled() {
            assert_eq!(black_box(router.plan(&topics[n], NO_PUBLISHER)).receivers.len(), 1);
        }
    });
    nanoseconds("plan, one", COUNT, || {
        for _ in 0..COUNT {
            black_box(router.plan(&topics[1], NO_PUBLISHER));
        }
    });
    nanoseconds("no match", COUNT, || {
        for n in shuffled() {
            assert!(!router.has_match(black_box(&unmatched_topics[n])));
        }
    });
    nanoseconds("unsubscribe", COUNT, || {
        for n in shuffled() {
            assert!(router.unsubscribe(&filters[n], None, n as u64));
        }
    });
}

/// `COUNT` subscribers of one filter.
fn subscribers(name: &str, share: Option<&str>) {
    println!("{name}");
    let handle = Arc::new(0_u64);
    let mut router = Router::new();
    nanoseconds("subscribe", COUNT, || {
        for n in shuffled() {
            router.subscribe("a/b", share, n as u64, &handle, SubscriptionOptions::default());
        }
    });
    println!("  {:<12} {:>8} bytes by its own account", "memory", router.memory() / COUNT);
    nanoseconds("first plan", COUNT, || drop(black_box(router.plan("a/b", NO_PUBLISHER))));
    nanoseconds("next plan", COUNT, || drop(black_box(router.plan("a/b", NO_PUBLISHER))));
    nanoseconds("unsubscribe", COUNT, || {
        for n in shuffled() {
            assert!(router.unsubscribe("a/b", share, n as u64));
        }
    });
}

fn main() {
    let (device, value) = (|n: usize| n % 1000, |n: usize| n / 1000);
    filters(
        "dev/123/+/temp45, a thousand devices",
        |n| format!("dev/{}/+/temp{}", device(n), value(n)),
        |n| format!("dev/{}/kitchen/temp{}", device(n), value(n)),
    );
    filters("dev/123/+/temp45, all devices differ", |n| format!("dev/{n}/+/temp45"), |n| format!("dev/{n}/x/temp45"));
    filters("+/x/17", |n| format!("+/x/{n}"), |n| format!("room/x/{n}"));
    filters("17/b/#", |n| format!("{n}/b/#"), |n| format!("{n}/b/c/d"));
    filters(
        "the three in turn",
        |n| [format!("dev/{n}/+/temp{}", n % 99), format!("+/x/{n}"), format!("a{n}/b/#")][n % 3].clone(),
        |n| [format!("dev/{n}/y/temp{}", n % 99), format!("z/x/{n}"), format!("a{n}/b/c")][n % 3].clone(),
    );
    subscribers("100,000 subscribers of one filter, per subscriber", None);
    subscribers("100,000 members of one group, per member", Some("g"));
}
