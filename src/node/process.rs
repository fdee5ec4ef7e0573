//! Runs a node as the whole process: signals, systemd, resource limits, the allocator and the exit code.

use super::mosquitto::Exporter;
use super::running::log_panic;
use super::systemd::{self, StartupNotifier, Watchdog};
use super::{ConfigSource, Error, Phase, RunningNode, StopError, allocator, cluster};
use nightjar_config::{Loaded, Sources};
use nightjar_platform::signal::{Signal, Signals, UserSignal};
use nightjar_platform::{open_files, supervisor, task};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;

/// How often a cluster node reports its status to systemd.
const SYSTEMD_STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a shutdown may take beyond `node.shutdown_timeout`. With the default timeout, the process exits within
/// Docker's 10 s grace period, even if the kernel is still completing a slow write.
const SHUTDOWN_TIMEOUT_MARGIN: Duration = Duration::from_secs(3);
/// The exit code after a panic or a failure of the store (`EX_SOFTWARE`).
const FAULT_EXIT_CODE: i32 = 70;

/// Runs a node until SIGTERM or SIGINT, then stops it cleanly. SIGHUP reloads the configuration from `sources`.
///
/// A failure of the store, or a panic in a thread or task that the node depends on, ends the process with exit code 70.
/// To run a broker beside other work, use [`Builder`](crate::Builder).
///
/// # Errors
/// When the node cannot start, or when its membership in the cluster ends.
pub fn run(sources: &Sources, loaded: Loaded) -> Result<(), Error> {
    run_source(ConfigSource::Layers(sources.clone()), loaded, None)
}

/// Like [`run`]. `autosave` exports the store for mosquitto while the node runs.
pub(crate) fn run_source(source: ConfigSource, loaded: Loaded, autosave: Option<Arc<Exporter>>) -> Result<(), Error> {
    // This handles panics in threads that do not belong to the node, such as the log writer.
    supervisor::set_handler(|source, panic| {
        log_panic(source, panic);
        exit_after_fault();
    });
    open_files::raise_limit();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // Signal handlers come first: an early SIGHUP, sent by a log rotation, must not end the process.
    let signals = runtime.block_on(async { Signals::new() })?;
    let user_signal = runtime.block_on(async { autosave.is_some().then(UserSignal::new).transpose() })?;
    let starting = StartupNotifier::begin(|| "recovering the data".to_owned())?;
    let node = RunningNode::start(source, loaded, exit_after_fault)?;
    drop(starting);
    allocator::raise_malloc_thresholds();
    runtime.spawn(allocator::trim_memory_periodically());
    if let (Some(exporter), Some(signal), Some(shared)) = (autosave, user_signal, node.shared.upgrade()) {
        runtime.spawn(exporter.autosave(shared.store.clone(), signal));
    }
    let outcome = runtime.block_on(wait_for_stop(&node, signals));
    // systemd would kill a service that goes on after it has announced its stop.
    if node.lifecycle.phase() < Phase::Stopping {
        systemd::notify_stopping();
    }
    match node.stop(SHUTDOWN_TIMEOUT_MARGIN) {
        // Exiting before the node has stopped is as safe as a crash: no acknowledged message is lost.
        Err(StopError::TimedOut(deadline)) => {
            tracing::warn!(deadline = %format_args!("{}s", deadline.as_secs_f64()), "shutdown timed out: the next start will recover the data");
            node.lifecycle.failure().map_or(outcome, |failure| Err(std::io::Error::other(failure).into()))
        }
        Err(StopError::Node(error)) => {
            tracing::info!("stopped");
            Err(error)
        }
        Ok(()) => {
            tracing::info!("stopped");
            outcome
        }
    }
}

/// Exits the process without an orderly shutdown, which would be slower. As in a crash, no acknowledged message is
/// lost.
fn exit_after_fault() {
    nightjar_telemetry::flush();
    std::process::exit(FAULT_EXIT_CODE);
}

/// Handles signals and keeps systemd informed, until a signal requests the stop or the node stops by itself.
async fn wait_for_stop(node: &RunningNode, mut signals: Signals) -> Result<(), Error> {
    let Some(shared) = node.shared.upgrade() else { return Ok(()) };
    let watchdog = Watchdog::new(shared.store.clone(), shared.heartbeats.clone(), shared.member.clone());
    let mut watchdog = std::pin::pin!(watchdog.run());
    let mut status = task::interval(SYSTEMD_STATUS_INTERVAL);
    // A cluster node serves clients when it has a quorum.
    let mut waiting = match shared.member.clone() {
        Some(member) => Some(StartupNotifier::begin(move || cluster::describe_readiness_wait(&member.status()))?),
        None => None,
    };
    if waiting.is_none() {
        systemd::notify_ready();
    }
    loop {
        tokio::select! {
            biased;
            () = node.lifecycle.wait_for_phase(Phase::Stopping) => return Ok(()),
            () = node.lifecycle.wait_for_phase(Phase::Serving), if waiting.is_some() => {
                waiting = None;
                if node.lifecycle.phase() == Phase::Serving {
                    systemd::notify_ready();
                }
            }
            () = &mut watchdog => {}
            signal = signals.next() => match signal {
                Signal::Stop(name) => {
                    tracing::info!(signal = name, "stopping");
                    return Ok(());
                }
                Signal::Reload => {
                    if waiting.is_none() {
                        systemd::notify_reloading();
                    }
                    // `reload` logs its result. It runs in the node's scope, so that panics in the threads that it
                    // starts stop the node.
                    node.scope.run("reload", || shared.audit_reload("SIGHUP", shared.reload().as_ref()));
                    if waiting.is_none() {
                        systemd::notify_ready();
                    }
                }
            },
            _ = status.tick() => {
                if let (Some(member), None) = (&shared.member, &waiting) {
                    systemd::notify_serving(member.status().unready().as_deref());
                }
            }
        }
    }
}
