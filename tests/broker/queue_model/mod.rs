//! A randomized, model-based test of queues, in-flight windows and shared subscriptions. A seed chooses the client
//! behaviours and each step, and a simple model predicts the deliveries.
//!
//! `NIGHTJAR_MODEL_SEEDS=7..8` repeats a run, and `tests/long.sh model_queues` tries many seeds. `tests/long.sh
//! find_old_faults` shows that the model detects the known bugs of commit 5e8adba.

mod harness;
mod members;
mod model;
mod steps;

use crate::support::Random;
use harness::Harness;
use model::Guarantee;
use std::collections::BTreeMap;
use std::ops::Range;

/// An optional behaviour of a run. In every run, clients publish and acknowledge, sometimes late and out of order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    /// Some sessions are transient, so the group sometimes has no persistent member.
    Transient,
    /// At most one session is persistent.
    OnePersistent,
    /// Connections close or are taken over, and sessions resume with a different window.
    Reconnects,
    /// Sessions end by DISCONNECT, with their connection, or by a clean start.
    SessionEnds,
    Expiry,
    Unsubscribing,
    Crashes,
    /// Access rules deny some jobs to two workers, and change during the run.
    AccessChanges,
    /// Some jobs are too large for one worker.
    SizeLimit,
    /// Some members take jobs at QoS 2.
    ExactlyOnce,
    /// Workers acknowledge messages from an earlier connection before the broker retransmits them.
    EarlyAcks,
    /// QoS 0 messages are published to connected workers.
    Qos0,
    /// `session.queue_qos0` is set.
    QueuedQos0,
    Retained,
    /// Jobs are published and acknowledged faster than the disk can sync.
    Load,
    /// Under load, one member reconnects repeatedly.
    Flapping,
    /// A job is published although the queue may be full.
    Overflow,
    /// A publisher loses its state, and reuses packet identifier 1.
    IdentifierReuse,
    /// Packet identifiers wrap around while some messages stay unacknowledged.
    IdWraparound,
    /// Some of the messages that stay unacknowledged during the wraparound are jobs.
    SlowJobs,
    /// A publisher's connection ends before it has released its messages.
    Unreleased,
    /// The listener allows a wider window than `session.max_inflight`.
    ListenerWindow,
    /// Thousands of jobs wait for an offline member. Queues are never full.
    Backlog,
}

use Behaviour::*;

const ALL_BEHAVIOURS: [Behaviour; 23] = [
    Transient,
    OnePersistent,
    Reconnects,
    SessionEnds,
    Expiry,
    Unsubscribing,
    Crashes,
    AccessChanges,
    SizeLimit,
    ExactlyOnce,
    EarlyAcks,
    Qos0,
    QueuedQos0,
    Retained,
    Load,
    Flapping,
    Overflow,
    IdentifierReuse,
    IdWraparound,
    SlowJobs,
    Unreleased,
    ListenerWindow,
    Backlog,
];

/// The known bugs of commit 5e8adba, each with the behaviours that trigger it and the rule that it violates.
const KNOWN_OLD_BUGS: [(&str, &[Behaviour], Guarantee); 16] = [
    ("queued jobs are lost when a member leaves", &[SessionEnds, Overflow], Guarantee::NoLoss),
    (
        "jobs are dropped when the last persistent member leaves",
        &[Transient, OnePersistent, SessionEnds],
        Guarantee::NoLoss,
    ),
    ("an unacknowledged message stops delivery", &[IdWraparound], Guarantee::NoHeadOfLineBlocking),
    ("an unacknowledged job stops delivery", &[IdWraparound, SlowJobs], Guarantee::NoHeadOfLineBlocking),
    ("QoS 0 waits for the window", &[Qos0, QueuedQos0], Guarantee::Qos0BypassesWindow),
    ("retained copies of QoS 0 wait for the window", &[Retained], Guarantee::RetainedBypassesWindow),
    ("PUBREL waits for the window", &[Reconnects], Guarantee::PubrelBypassesWindow),
    ("an old connection's unreleased messages count against the new quota", &[Unreleased], Guarantee::Quota),
    ("retransmissions exceed the new window", &[Reconnects], Guarantee::Window),
    ("after a crash the window is guessed", &[Crashes, ListenerWindow], Guarantee::Identifier),
    ("an acknowledgement before the retransmission is ignored", &[Reconnects, EarlyAcks], Guarantee::NoRedelivery),
    ("QoS 2 is delivered twice", &[Reconnects, EarlyAcks, ExactlyOnce], Guarantee::NoQos2Duplicate),
    ("another message under a known identifier is lost", &[IdentifierReuse], Guarantee::ReusedIdentifier),
    ("jobs overtake each other", &[Load], Guarantee::Order),
    ("jobs for an offline member block other jobs", &[Backlog], Guarantee::Progress),
    ("a job too large for one member is lost", &[SizeLimit], Guarantee::Eligibility),
];

/// Seed 1 enables all compatible behaviours. Other seeds enable a random subset, so that each behaviour also runs
/// without others that could mask its effect.
fn behaviours_for_seed(seed: u64) -> Vec<Behaviour> {
    let mut random = Random(!seed);
    let has = |behaviour: &Behaviour| match (seed, behaviour) {
        (1, _) => !matches!(behaviour, OnePersistent | Backlog),
        (_, IdWraparound | Backlog) => random.below(10) == 0,
        (_, OnePersistent | Expiry) => random.below(3) == 0,
        _ => random.below(3) > 0,
    };
    ALL_BEHAVIOURS.into_iter().filter(has).collect()
}

fn seeds_to_run() -> Range<u64> {
    let Ok(seeds) = std::env::var("NIGHTJAR_MODEL_SEEDS") else { return 1..5 };
    let (first, end) = seeds.split_once("..").expect("NIGHTJAR_MODEL_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn whatever_clients_do_the_delivery_guarantees_hold() {
    let mut failed = Vec::new();
    for seed in seeds_to_run() {
        let behaviours = behaviours_for_seed(seed);
        let mut harness = Harness::new(seed, &behaviours, None);
        harness.run(|violations| !violations.is_empty());
        if !harness.model.violations.is_empty() {
            println!("{}seed {seed} with {behaviours:?}: {:#?}", harness.event_log, harness.model.violations);
            failed.push((seed, std::mem::take(&mut harness.model.violations)));
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// Runs `program` (by default, this build) until it violates `rule` or the run ends. Returns all violations.
fn find_violations(
    program: Option<&str>,
    seed: u64,
    behaviours: &[Behaviour],
    rule: Guarantee,
) -> BTreeMap<Guarantee, String> {
    let mut harness = Harness::new(seed, behaviours, program);
    harness.run(|violations| violations.contains_key(&rule));
    std::mem::take(&mut harness.model.violations)
}

#[test]
#[ignore = "needs a build of commit 5e8adba in NIGHTJAR_OLD_BIN: tests/long.sh find_old_faults"]
fn each_old_fault_is_found() {
    let program = std::env::var("NIGHTJAR_OLD_BIN").expect("NIGHTJAR_OLD_BIN names the program");
    let mut missed = Vec::new();
    for (fault, behaviours, rule) in KNOWN_OLD_BUGS {
        let find = |seed| Some((seed, find_violations(Some(&program), seed, behaviours, rule).remove(&rule)?));
        let Some((seed, description)) = (1..=30).find_map(find) else {
            missed.push(fault);
            continue;
        };
        println!("{fault}: seed {seed}: {description}");
        // This build must pass the same run. Otherwise the bug might be in the model.
        assert_eq!(find_violations(None, seed, behaviours, rule), BTreeMap::new(), "this build, with {behaviours:?}");
    }
    assert!(missed.is_empty(), "not found: {missed:#?}");
}
