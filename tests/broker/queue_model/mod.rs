//! Queues, windows and shared subscriptions under whatever clients do. A seed decides which habits they have, and each step;
//! a plain model says what must come.
//!
//! `NIGHTJAR_MODEL_SEEDS=7..8` repeats a run. `tests/long.sh model_queues` tries many seeds; `find_old_faults` shows with a
//! build of commit 5e8adba that the rules find its faults.

mod judge;
mod members;
mod steps;
mod world;

use crate::support::Random;
use judge::Rule;
use std::collections::BTreeMap;
use std::ops::Range;
use world::World;

/// What clients do besides publishing and acknowledging, some of it late and in any order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    /// Some sessions end with their connection, and there are times without a persistent member.
    Transient,
    /// At most one session is persistent.
    OnePersistent,
    /// Connections end or are taken over, and sessions come back with another window.
    Absence,
    /// Sessions end: by DISCONNECT, with their connection, by a clean start.
    Endings,
    Expiry,
    Unsubscribing,
    Crashes,
    /// Two workers may not have some jobs, which changes.
    Rights,
    /// Some jobs are too large for one worker.
    Sizes,
    /// Some members take jobs at QoS 2.
    ExactlyOnce,
    /// What an earlier connection brought is acknowledged before it has come again.
    EarlyAnswers,
    /// Messages of QoS 0, for workers that are connected.
    Unacknowledged,
    /// `session.queue_qos0` is set.
    QueuedQos0,
    Retained,
    /// Jobs follow each other faster than the disk, to workers that are as quick.
    Load,
    /// Under load, one member connects again and again.
    Flapping,
    /// A job is published although the queue may be full.
    Overflow,
    /// A publisher loses its state, and begins with identifier 1 again.
    Forgetting,
    /// All packet identifiers go by while some messages take long.
    Many,
    /// Some of these are jobs.
    LongJobs,
    /// A publisher's connection ends before it has released its messages.
    Unreleased,
    /// The listener allows a wider window than `session.max_inflight`.
    ListenerWindow,
    /// Thousands of jobs wait for a member that is away. Queues are never full.
    Backlog,
}

use Habit::*;

const HABITS: [Habit; 23] = [
    Transient,
    OnePersistent,
    Absence,
    Endings,
    Expiry,
    Unsubscribing,
    Crashes,
    Rights,
    Sizes,
    ExactlyOnce,
    EarlyAnswers,
    Unacknowledged,
    QueuedQos0,
    Retained,
    Load,
    Flapping,
    Overflow,
    Forgetting,
    Many,
    LongJobs,
    Unreleased,
    ListenerWindow,
    Backlog,
];

/// The faults of commit 5e8adba: the habits that bring each one out, and the rule that it breaks.
const OLD_FAULTS: [(&str, &[Habit], Rule); 16] = [
    ("a member that leaves takes jobs of others along", &[Endings, Overflow], Rule::Accepted),
    ("jobs are dropped when the last persistent member goes", &[Transient, OnePersistent, Endings], Rule::Accepted),
    ("a message that takes long stops delivery", &[Many], Rule::OnePlace),
    ("a job that takes long stops delivery", &[Many, LongJobs], Rule::OnePlace),
    ("QoS 0 waits for the window", &[Unacknowledged, QueuedQos0], Rule::NoWindow),
    ("retained copies of QoS 0 wait for the window", &[Retained], Rule::Retained),
    ("PUBREL waits for the window", &[Absence], Rule::Release),
    ("what an old connection left counts against the new quota", &[Unreleased], Rule::Quota),
    ("what an old connection left comes beyond the new window", &[Absence], Rule::Window),
    ("after a crash the window is guessed", &[Crashes, ListenerWindow], Rule::Identifier),
    ("an acknowledgement before the repetition does not count", &[Absence, EarlyAnswers], Rule::Again),
    ("QoS 2 comes twice", &[Absence, EarlyAnswers, ExactlyOnce], Rule::Twice),
    ("another message under a known identifier is lost", &[Forgetting], Rule::NewMessage),
    ("jobs overtake each other", &[Load], Rule::Order),
    ("jobs for an absent member stand in the way of others", &[Backlog], Rule::Progress),
    ("a job too large for one member is lost", &[Sizes], Rule::Fitting),
];

/// The first seed has all habits that go together, the others a random part, so that each also occurs without those that
/// would hide its effect.
fn habits_of(seed: u64) -> Vec<Habit> {
    let mut random = Random(!seed);
    let has = |habit: &Habit| match (seed, habit) {
        (1, _) => !matches!(habit, OnePersistent | Backlog),
        (_, Many | Backlog) => random.below(10) == 0,
        (_, OnePersistent | Expiry) => random.below(3) == 0,
        _ => random.below(3) > 0,
    };
    HABITS.into_iter().filter(has).collect()
}

fn seeds() -> Range<u64> {
    let Ok(seeds) = std::env::var("NIGHTJAR_MODEL_SEEDS") else { return 1..5 };
    let (first, end) = seeds.split_once("..").expect("NIGHTJAR_MODEL_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn whatever_clients_do_the_rules_hold() {
    let mut failed = Vec::new();
    for seed in seeds() {
        let habits = habits_of(seed);
        let mut world = World::new(seed, &habits, None);
        world.run(|broken| !broken.is_empty());
        if !world.judge.broken.is_empty() {
            println!("{}seed {seed} with {habits:?}: {:#?}", world.story, world.judge.broken);
            failed.push((seed, std::mem::take(&mut world.judge.broken)));
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// The rules that `program`, or else this build, has broken when it breaks `rule` or the run ends.
fn broken_by(program: Option<&str>, seed: u64, habits: &[Habit], rule: Rule) -> BTreeMap<Rule, String> {
    let mut world = World::new(seed, habits, program);
    world.run(|broken| broken.contains_key(&rule));
    std::mem::take(&mut world.judge.broken)
}

#[test]
#[ignore = "needs a build of commit 5e8adba in NIGHTJAR_OLD_BIN: tests/long.sh find_old_faults"]
fn each_old_fault_is_found() {
    let program = std::env::var("NIGHTJAR_OLD_BIN").expect("NIGHTJAR_OLD_BIN names the program");
    let mut missed = Vec::new();
    for (fault, habits, rule) in OLD_FAULTS {
        let find = |seed| Some((seed, broken_by(Some(&program), seed, habits, rule).remove(&rule)?));
        let Some((seed, what)) = (1..=30).find_map(find) else {
            missed.push(fault);
            continue;
        };
        println!("{fault}: seed {seed}: {what}");
        // Else the fault might be the model's.
        assert_eq!(broken_by(None, seed, habits, rule), BTreeMap::new(), "this build, with {habits:?}");
    }
    assert!(missed.is_empty(), "not found: {missed:#?}");
}
