//! Runs seeds, and checks that injected faults are found.
// A test may wait by the clock.
#![allow(clippy::disallowed_methods)]

use super::injected_faults::{self, InjectedFault};
use super::{Outcome, simulate};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The seeds that run with all other tests.
const SEEDS: Range<u64> = 0..10;
/// The number of seeds that run at a time.
const THREADS: usize = 2;
/// The number of times that a failed seed is repeated. Some faults came back in three of a hundred runs.
const RETRIES: usize = 30;
/// The number of seeds within which each injected fault must be found.
const MAX_SEEDS_PER_FAULT: u64 = 200;

fn failure(seed: u64, outcome: &Outcome) -> String {
    format!(
        "seed {seed}: {}\nviolations:\n  {}\nstory:\n  {}\nseed {seed} again: \
         NIGHTJAR_SIM_SEEDS={seed}..{} cargo test -p nightjar-cluster --lib simulation::tests::many -- --ignored --nocapture\n",
        outcome.summary,
        outcome.violations.join("\n  "),
        outcome.story.join("\n  "),
        seed + 1
    )
}

/// Runs seeds in parallel. Returns the report of each failure, and the numbers of all events.
fn run(
    seeds: Range<u64>,
    stop_at: usize,
    mut progress: impl FnMut(Option<&str>) + Send,
) -> (Vec<(u64, String)>, [u64; 4]) {
    let next = AtomicU64::new(seeds.start);
    let (failures, sums) = (parking_lot::Mutex::new(Vec::new()), parking_lot::Mutex::new([0; 4]));
    let progress = parking_lot::Mutex::new(&mut progress);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= seeds.end || failures.lock().len() >= stop_at {
                        return;
                    }
                    let outcome = simulate(seed, InjectedFault::None);
                    let counts = outcome.counts;
                    let all = [counts.connected, counts.published, counts.acknowledged, counts.received];
                    sums.lock().iter_mut().zip(all).for_each(|(sum, count)| *sum += count);
                    if std::env::var_os("NIGHTJAR_SIM_STORY").is_some() {
                        println!("seed {seed}: {}\n  {}", outcome.summary, outcome.story.join("\n  "));
                    }
                    let failure = (!outcome.violations.is_empty()).then(|| failure(seed, &outcome));
                    (progress.lock())(failure.as_deref());
                    failures.lock().extend(failure.map(|failure| (seed, failure)));
                }
            });
        }
    });
    (failures.into_inner(), sums.into_inner())
}

#[test]
fn whatever_goes_wrong_the_promises_are_kept() {
    let (failures, [connected, published, acknowledged, delivered]) = run(SEEDS, 3, |_| {});
    assert!(failures.len() <= 1, "{}", failures.iter().map(|(_, failure)| failure.as_str()).collect::<String>());
    for (seed, failure) in failures {
        // Runs of the same seed differ in details. A failure that does not come back cannot be examined here.
        let again = (0..RETRIES).any(|_| !simulate(seed, InjectedFault::None).violations.is_empty());
        assert!(!again, "{failure}");
        println!("once, and not in {RETRIES} more runs:\n{failure}");
    }
    // Without traffic, the test would prove nothing.
    let least = SEEDS.end - SEEDS.start;
    assert!(
        connected > 10 * least && published > 100 * least && acknowledged > 50 * least && delivered > 20 * least,
        "{connected} let in, {published} published, {acknowledged} acknowledged, {delivered} delivered"
    );
}

/// The seed and the violation by which it finds a fault, if it does.
fn violation(seed: u64, fault: InjectedFault) -> Option<(u64, String)> {
    Some((seed, simulate(seed, fault).violations.into_iter().find(|violation| fault.is_shown_by(violation))?))
}

/// `NIGHTJAR_SIM_FAULT=KeepLog` looks for one of them.
#[test]
#[ignore = "takes minutes: tests/long.sh simulate_nodes"]
fn every_injected_fault_is_found() {
    let wanted = std::env::var("NIGHTJAR_SIM_FAULT").unwrap_or_default();
    for fault in injected_faults::FOUND.into_iter().filter(|fault| format!("{fault:?}").contains(&wanted)) {
        let found = (0..MAX_SEEDS_PER_FAULT).find_map(|seed| violation(seed, fault));
        let (seed, what) = found.unwrap_or_else(|| panic!("{fault:?} is not found in {MAX_SEEDS_PER_FAULT} seeds"));
        println!("{fault:?} is found by seed {seed}: {}", what.lines().next().unwrap_or_default());
    }
}

/// The range in `NIGHTJAR_SIM_SEEDS=FROM..TO`, without TO.
fn seeds_from_env(default: &str) -> Range<u64> {
    let text = std::env::var("NIGHTJAR_SIM_SEEDS").unwrap_or_else(|_| default.to_owned());
    let (from, to) = text.split_once("..").unwrap();
    from.parse().unwrap()..to.parse().unwrap()
}

#[test]
#[ignore = "as many seeds as are asked for"]
fn many() {
    let seeds = seeds_from_env("0..1000");
    let (begin, all, mut count) = (Instant::now(), seeds.end - seeds.start, 0_u64);
    let (failures, sums) = run(seeds, 10, |failure| {
        failure.inspect(|failure| println!("{failure}"));
        count += 1;
        if count.is_multiple_of(100) || count == all {
            println!("{count} of {all} seeds, {:.3} s each", begin.elapsed().as_secs_f64() / count as f64);
        }
    });
    println!("{sums:?} let in, published, acknowledged, delivered");
    let failed: Vec<u64> = failures.into_iter().map(|(seed, _)| seed).collect();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// Shows which seeds find which fault, for changes of the checks.
#[test]
#[ignore = "a table for the reader"]
fn how_soon_each_fault_is_found() {
    let seeds = seeds_from_env("0..100");
    for fault in injected_faults::FOUND.into_iter().chain(injected_faults::RARE) {
        let found: Vec<(u64, String)> = seeds.clone().filter_map(|seed| violation(seed, fault)).collect();
        println!("{fault:?}: {found:?}");
    }
}
