//! Runs the simulation with many seeds, and checks that a seed is reproducible and that injected bugs are detected.

use super::injected_faults::{self, InjectedFault};
use super::runner::{CHILD_DIED, fault_from_env, replay_command, run_seed, run_seed_for_parent, run_seeds_in_parallel};
use super::{Outcome, simulate};
use nightjar_platform::clock::Clock;
use std::ops::{ControlFlow, Range};

/// The number of seeds in a normal test run.
const DEFAULT_SEED_COUNT: u64 = 10;
/// The number of further seeds that run twice, to check reproducibility.
const REPEATED_SEED_COUNT: u64 = 4;
/// The number of seeds within which each injected fault must be found.
const MAX_SEEDS_PER_FAULT: u64 = 200;
/// The number of failed seeds after which a run stops.
const MAX_FAILED_SEEDS: usize = 10;
/// The number of events before the first violation that a failure report shows.
const EVENTS_PER_FAILURE_REPORT: usize = 100;

/// Returns `count` consecutive seeds starting at `NIGHTJAR_SEED`, or at 0.
fn default_seeds(count: u64) -> Range<u64> {
    let first = std::env::var("NIGHTJAR_SEED").map_or(0, |seed| seed.parse().unwrap());
    first..first + count
}

/// The seeds in `NIGHTJAR_SIM_SEEDS`: one number, or the half-open range `FROM..TO`.
fn seeds_from_env(default_count: u64) -> Range<u64> {
    let text = std::env::var("NIGHTJAR_SIM_SEEDS").unwrap_or_default();
    let number = |text: &str| text.parse::<u64>().expect("NIGHTJAR_SIM_SEEDS is a number or FROM..TO");
    match text.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None if text.is_empty() => default_seeds(default_count),
        None => number(&text)..number(&text) + 1,
    }
}

fn failure_report(seed: u64, fault: InjectedFault, outcome: &Outcome) -> String {
    let end = outcome.events.iter().position(|event| event.contains("VIOLATION")).unwrap_or(outcome.events.len());
    format!(
        "seed {seed}: {}\nlast events:\n  {}\nviolations:\n  {}\nto replay: {}\n",
        outcome.summary,
        outcome.events[end.saturating_sub(EVENTS_PER_FAILURE_REPORT)..end].join("\n  "),
        outcome.violations.join("\n  "),
        replay_command(seed, fault)
    )
}

/// Runs a seed twice. A difference between the event logs is a violation.
fn run_seed_twice(seed: u64, fault: InjectedFault) -> Outcome {
    let (mut first, second) = (run_seed(seed, fault), run_seed(seed, fault));
    if first.events != second.events {
        let common = first.events.iter().zip(&second.events).take_while(|(one, other)| one == other).count();
        let one = first.events.get(common);
        let other = second.events.get(common);
        first.violations.push(format!("the second run differs:\n    {one:?}\n    {other:?}"));
        first.events.truncate(common);
    }
    first
}

/// Fails if any seed has a violation. Returns the numbers of connections, publications, acknowledgements, deliveries,
/// recorded messages and repairs.
fn check_seeds(seeds: Range<u64>, fault: InjectedFault, run: fn(u64, InjectedFault) -> Outcome) -> [u64; 6] {
    let (clock, total) = (Clock::machine(), seeds.end - seeds.start);
    let (mut done, mut failed, mut sums) = (0_u64, Vec::new(), [0; 6]);
    let each = |seed, outcome: Outcome| {
        let counts = outcome.counts;
        let counts =
            [counts.connected, counts.published, counts.acknowledged, counts.received, counts.recorded, counts.repairs];
        sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        if total == 1 {
            println!("seed {seed}: {}\n  {}", outcome.summary, outcome.events.join("\n  "));
        }
        if !outcome.violations.is_empty() {
            println!("{}", failure_report(seed, fault, &outcome));
            failed.push(seed);
        }
        done += 1;
        if done.is_multiple_of(100) || done == total {
            println!("{done} of {total} seeds in {} s", clock.tick().0 / 1_000);
        }
        if failed.len() < MAX_FAILED_SEEDS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    run_seeds_in_parallel(seeds, |seed| run(seed, fault), each);
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    sums
}

#[test]
fn guarantees_hold_under_random_faults() {
    let [connected, published, acknowledged, delivered, recorded, repairs] =
        check_seeds(default_seeds(DEFAULT_SEED_COUNT), InjectedFault::None, run_seed);
    // Require some traffic, because the test would prove nothing without it.
    assert!(
        connected > 10 * DEFAULT_SEED_COUNT
            && published > 100 * DEFAULT_SEED_COUNT
            && acknowledged > 50 * DEFAULT_SEED_COUNT
            && delivered > 20 * DEFAULT_SEED_COUNT,
        "{connected} accepted, {published} published, {acknowledged} acknowledged, {delivered} delivered"
    );
    assert!(recorded > 10 * DEFAULT_SEED_COUNT && repairs > 0, "{recorded} recorded, {repairs} repairs");
}

#[test]
fn a_seed_repeats_its_event_log() {
    let first = default_seeds(DEFAULT_SEED_COUNT).end;
    let [_, published, ..] = check_seeds(first..first + REPEATED_SEED_COUNT, InjectedFault::None, run_seed_twice);
    assert!(published > 0);
}

#[test]
fn a_panic_in_a_background_task_fails_the_seed() {
    let report = failure_report(0, InjectedFault::Panic, &run_seed(0, InjectedFault::Panic));
    assert!(report.contains("violations:\n  panicked at"), "{report}");
    assert!(report.contains("injected panic") && report.contains("make simulate SEEDS=0 FAULT=Panic"), "{report}");
}

/// Runs one seed without a child process. This test is also the entry point of the runner's child processes.
#[test]
fn one_seed_in_this_process() {
    if !run_seed_for_parent() {
        let outcome = simulate(0, InjectedFault::None);
        assert!(outcome.violations.is_empty(), "{}", failure_report(0, InjectedFault::None, &outcome));
    }
}

#[test]
#[ignore = "as many seeds as are asked for: make simulate"]
fn many() {
    let is_repeated = std::env::var("NIGHTJAR_SIM_TWICE").is_ok_and(|value| !value.is_empty());
    let sums =
        check_seeds(seeds_from_env(1_000), fault_from_env(), if is_repeated { run_seed_twice } else { run_seed });
    println!("{sums:?} accepted, published, acknowledged, delivered, recorded, repairs");
}

/// Passes each seed that detects `fault`, with its violation, to `each` until that returns `Break`.
fn find_detecting_seeds(seeds: Range<u64>, fault: InjectedFault, mut each: impl FnMut(u64, String) -> ControlFlow<()>) {
    // Ignore a child process that dies, because its death does not show that a check detects the fault.
    let is_detection = |violation: &String| !violation.starts_with(CHILD_DIED) && fault.explains_violation(violation);
    let violation = |seed| run_seed(seed, fault).violations.into_iter().find(is_detection);
    run_seeds_in_parallel(seeds, violation, |seed, found| {
        found.map_or(ControlFlow::Continue(()), |what| each(seed, what))
    });
}

/// The faults among `all` that `NIGHTJAR_SIM_FAULT` selects.
fn selected_faults(all: impl IntoIterator<Item = InjectedFault>) -> impl Iterator<Item = InjectedFault> {
    let wanted = fault_from_env();
    all.into_iter().filter(move |fault| wanted == InjectedFault::None || *fault == wanted)
}

#[test]
#[ignore = "takes minutes: tests/long.sh find_injected_faults"]
fn every_injected_fault_is_found() {
    let seeds = seeds_from_env(MAX_SEEDS_PER_FAULT);
    let is_missed = |&fault: &InjectedFault| {
        let mut found = None;
        find_detecting_seeds(seeds.clone(), fault, |seed, what| {
            found = Some((seed, what));
            ControlFlow::Break(())
        });
        let Some((seed, what)) = found else { return true };
        println!("{fault:?} is found by seed {seed}: {}", what.lines().next().unwrap_or_default());
        false
    };
    let missed: Vec<_> = selected_faults(injected_faults::QUICKLY_DETECTED_FAULTS).filter(is_missed).collect();
    assert!(missed.is_empty(), "seeds {seeds:?} do not find {missed:?}");
}

/// Prints which seeds detect which injected fault. Run it after changing the checks.
#[test]
#[ignore = "a table for the reader"]
fn how_soon_each_fault_is_found() {
    for fault in selected_faults(
        injected_faults::QUICKLY_DETECTED_FAULTS.into_iter().chain(injected_faults::RARELY_DETECTED_FAULTS),
    ) {
        find_detecting_seeds(seeds_from_env(100), fault, |seed, what| {
            println!("{fault:?}, seed {seed}: {what}");
            ControlFlow::Continue(())
        });
    }
}
