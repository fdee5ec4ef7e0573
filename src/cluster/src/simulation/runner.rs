//! Runs each seed in a process of its own, so that no static variable carries over from one seed to the next.

use super::injected_faults::{self, InjectedFault};
use super::{Outcome, lasting_faults, simulate};
use nightjar_base::encoding;
use nightjar_platform::task;
use std::ops::{ControlFlow, Range};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// The test that a child process runs to simulate one seed.
const CHILD_TEST_NAME: &str = "simulation::tests::one_seed_in_this_process";
/// The environment variable that passes a child its seed and the file for its outcome.
const CHILD_ENV_VARIABLE: &str = "NIGHTJAR_SIM_CHILD";
const FAULT_ENV_VARIABLE: &str = "NIGHTJAR_SIM_FAULT";
/// The prefix of the violation that is reported when a child exits without an outcome.
pub(super) const CHILD_DIED: &str = "the run died";
/// The real time after which a run counts as stuck. Most take less than a second.
const RUN_STUCK_AFTER: Duration = Duration::from_secs(300);

/// The fault that `NIGHTJAR_SIM_FAULT` names.
pub(super) fn fault_from_env() -> InjectedFault {
    let name = std::env::var(FAULT_ENV_VARIABLE).unwrap_or_default();
    let others = [InjectedFault::None, InjectedFault::Panic];
    let all: Vec<_> = others
        .into_iter()
        .chain(injected_faults::QUICKLY_DETECTED_FAULTS)
        .chain(injected_faults::RARELY_DETECTED_FAULTS)
        .collect();
    let found = all.iter().find(|fault| name.is_empty() || fault.name() == name);
    let names: Vec<_> = all.iter().map(|fault| fault.name()).collect();
    *found.unwrap_or_else(|| panic!("unknown FAULT {name:?}: use one of {}", names.join(", ")))
}

/// The command that repeats a run and prints its event log.
pub(super) fn replay_command(seed: u64, fault: InjectedFault) -> String {
    let mut command = format!("make simulate SEEDS={seed}");
    if fault != InjectedFault::None {
        command += &format!(" FAULT={}", fault.name());
    }
    if let Some(lasting) = lasting_faults::names_from_env() {
        command += &format!(" LASTING={lasting}");
    }
    command
}

/// Runs the seed that the parent process asked for. Returns false if this process is not such a child.
pub(super) fn run_seed_for_parent() -> bool {
    let Ok(request) = std::env::var(CHILD_ENV_VARIABLE) else { return false };
    let (seed, file) = request.split_once(' ').unwrap();
    let watchdog = || {
        std::thread::sleep(RUN_STUCK_AFTER);
        eprintln!("the run is stuck: a task or thread spins or blocks, so simulated time stands still");
        std::process::abort();
    };
    task::thread("watchdog", watchdog).unwrap();
    std::fs::write(file, encoding::encode(&simulate(seed.parse().unwrap(), fault_from_env()))).unwrap();
    true
}

/// Runs one seed in a child process. If the child dies, its output is reported as a violation.
pub(super) fn run_seed(seed: u64, fault: InjectedFault) -> Outcome {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", CHILD_TEST_NAME, "--nocapture"]).stdin(Stdio::null());
    command.env(CHILD_ENV_VARIABLE, format!("{seed} {}", file.path().display())).env(FAULT_ENV_VARIABLE, fault.name());
    let output = command.output().unwrap();
    encoding::decode(&std::fs::read(file.path()).unwrap()).unwrap_or_else(|_| {
        let violation = format!("{CHILD_DIED} ({}): {}", output.status, String::from_utf8_lossy(&output.stderr));
        Outcome { violations: vec![violation], ..Outcome::default() }
    })
}

/// Calls `run` for each seed, using all cores, and passes the results to `each` until that returns `Break`.
pub(super) fn run_seeds_in_parallel<T: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> T + Sync,
    mut each: impl FnMut(u64, T) -> ControlFlow<()>,
) {
    // Validate the fault names here. In the child processes, a misspelled name would look like a failure of every seed.
    lasting_faults::selected_lasting_faults();
    let seeds = parking_lot::Mutex::new(seeds);
    let next_seed = || seeds.lock().next();
    let (sender, results) = mpsc::sync_channel(1);
    std::thread::scope(|scope| {
        for sender in vec![sender; task::cores()] {
            let (next_seed, run) = (&next_seed, &run);
            scope.spawn(move || while next_seed().is_some_and(|seed| sender.send((seed, run(seed))).is_ok()) {});
        }
        let _ = results.into_iter().try_for_each(|(seed, result)| each(seed, result));
    });
}
