//! Runs a benchmark against each broker in turn, so that changes in the machine's speed affect all brokers equally.

use crate::broker::{Broker, RunConditions, Setup, callgrind, slow_disk};
use crate::fault::Fault;
use crate::load::{Cluster, Load, MAX_REFILL_BYTES, Measurement, Storage};
use crate::options::Options;
use crate::report::{Outcome, Results, Series};
use crate::rows::{Row, SINGLE_NODE_LABEL};
use rustix::fs::{StatVfs, statvfs};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;

/// The file descriptors that a broker or the load needs in addition to connections. Nightjar reserves up to 512.
const EXTRA_FILE_DESCRIPTORS: u64 = 600;
const MIN_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// The longest checkpoint interval to configure. With a longer interval, Nightjar also runs checkpoints that omit the
/// sessions.
const MAX_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// A broker, with the load and setup that it is measured with.
struct Participant<'b> {
    name: String,
    broker: &'b Broker,
    load: Load,
    setup: Setup,
}

/// Runs all rounds of one benchmark. Each run starts a new broker with an empty data directory.
pub(crate) fn run(row: &'static Row, brokers: &[Broker], options: &Options) -> Results {
    let load = row.load.scaled(options.scale);
    eprintln!("{}: {load}", row.name);
    let participants = list_participants(load, brokers, options.growth);
    let mut series: Vec<Series> =
        participants.iter().map(|participant| participant.check_prerequisites(options)).collect();

    for round in 1..=options.rounds {
        let mut turns: Vec<_> = participants.iter().zip(&mut series).collect();
        // Alternate the order, so that no broker always runs first.
        if round % 2 == 0 {
            turns.reverse();
        }
        for (participant, series) in turns {
            let Outcome::Measured(runs) = &mut series.outcome else { continue };
            match participant.run(options) {
                Ok(parts) => {
                    eprintln!(
                        "  {round}/{} {}: {}",
                        options.rounds,
                        participant.name,
                        crate::report::summarize_run(&parts)
                    );
                    runs.push(parts);
                }
                Err(fault) => {
                    eprintln!("  {round}/{} {}: void: {fault}", options.rounds, participant.name);
                    series.outcome = Outcome::Invalid(fault.to_string());
                }
            }
        }
    }
    // Performance goals apply only to Nightjar, and only at the benchmark's default size.
    let goal = row.goal.filter(|_| brokers[0].name.starts_with("Nightjar") && options.scale == 1.0 && !options.growth);
    let goal = goal.filter(|_| !options.instructions);
    let load = if options.growth { format!("{load};\nten times: {}", participants[0].load) } else { load.to_string() };
    Results { name: row.name, load_description: load, goal, series_per_broker: series }
}

/// Lists the brokers and configurations to measure with a load. The first participant is compared with the others.
fn list_participants(load: Load, brokers: &[Broker], growth: bool) -> Vec<Participant<'_>> {
    let setup = load.required_setup();
    let first = |name: &str, load| Participant { name: name.to_owned(), broker: &brokers[0], load, setup };
    if growth {
        return vec![first(&format!("{}, ten times", brokers[0].name), load.scaled_tenfold()), first("once", load)];
    }
    let mut all: Vec<_> =
        brokers.iter().map(|broker| Participant { name: broker.name.clone(), broker, load, setup }).collect();
    if setup == Setup::Cluster && !needs_leader_metric(load) && brokers[0].supports(setup) {
        all.insert(1, Participant { setup: Setup::Plain, ..first(SINGLE_NODE_LABEL, load) });
    }
    all
}

fn needs_checkpoints_metric(load: Load) -> bool {
    matches!(load, Load::Broadcast(_))
}

fn needs_leader_metric(load: Load) -> bool {
    matches!(load, Load::Cluster(Cluster::At(..)))
}

impl Participant<'_> {
    fn check_prerequisites(&self, options: &Options) -> Series {
        let is_small = |disk: StatVfs| disk.f_blocks * disk.f_frsize <= MAX_REFILL_BYTES;
        let (setup, files) = (self.setup, self.load.connection_count() + EXTRA_FILE_DESCRIPTORS);
        let outcome = if !self.broker.supports(setup) {
            Outcome::Skipped(format!("needs a recipe with the setup `{setup}`"))
        } else if options.instructions && self.load.required_setup().is_cluster() {
            Outcome::Skipped("`--instructions` does not support cluster benchmarks".to_owned())
        } else if options.instructions && !self.broker.has_known_executable() {
            Outcome::Skipped("`--instructions` must start the broker from a recipe with a `program`".to_owned())
        } else if options.instructions && !callgrind::is_available() {
            Outcome::Skipped("needs Valgrind, strace (`apt install valgrind strace`) and permission to trace".into())
        } else if matches!(self.load, Load::Storage(Storage::Refill)) && !statvfs(&options.out).is_ok_and(is_small) {
            Outcome::Skipped("fills the disk, so `--out` must be on a volume of at most 1 GiB".to_owned())
        } else if needs_checkpoints_metric(self.load) && !self.broker.has_checkpoints_metric() {
            Outcome::Skipped("needs a recipe with a `checkpoints-metric`".to_owned())
        } else if needs_leader_metric(self.load) && !self.broker.has_leader_metric() {
            Outcome::Skipped("needs a recipe with a `leader-metric`".to_owned())
        } else if self.load.needs_slow_disk() && !self.broker.supports_slow_disk() {
            Outcome::Skipped("its recipe does not support delayed syncs".to_owned())
        } else if self.load.needs_slow_disk() && !slow_disk::is_available() {
            Outcome::Skipped("needs strace (`apt install strace`) and permission to trace".to_owned())
        } else if raise_file_limit() < files {
            Outcome::Skipped(format!("needs {files} open files, more than `ulimit -Hn` allows"))
        } else {
            Outcome::Measured(Vec::new())
        };
        Series { broker_name: self.name.clone(), outcome }
    }

    fn run(&self, options: &Options) -> Result<Vec<Measurement>, Fault> {
        let conditions = RunConditions {
            slow_disk: self.load.needs_slow_disk(),
            counts_instructions: options.instructions,
            checkpoint_interval: needs_checkpoints_metric(self.load)
                .then(|| options.settle.clamp(MIN_CHECKPOINT_INTERVAL, MAX_CHECKPOINT_INTERVAL)),
        };
        let mut instance = self.broker.start(self.setup, conditions, &options.out)?;
        let outcome = self.load.run(&mut instance, options.seconds, options.settle);
        // Prefer reporting the broker's exit, which explains more than the resulting client error.
        let parts = instance.check_alive().and(outcome)?;
        if !options.instructions {
            return Ok(parts);
        }
        // A missing instruction count is an error only if CPU time was measured, because a stopped broker has neither.
        if parts.iter().any(|part| part.cpu_seconds_per_unit.is_some() && part.instructions_per_unit.is_none()) {
            return Err(Fault::NoInstructionCount);
        }
        Ok(parts.into_iter().map(Measurement::instructions_only).collect())
    }
}

/// Raises the open file limit of this process and its brokers to the hard limit, and returns the effective limit.
fn raise_file_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
    if raised { maximum } else { current }.unwrap_or(u64::MAX)
}
