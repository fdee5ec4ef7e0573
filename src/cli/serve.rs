//! `nightjar serve`: runs the broker.

use super::{Failure, allocator};
use crate::node;
use nightjar_config::{Config, Durability, Sources};
use nightjar_platform::clock::Clock;
use std::path::Path;
use tracing::{error, info, warn};

/// Runs the broker until it is stopped.
pub(super) fn serve(sources: &Sources, log_packets: bool) -> Result<(), Failure> {
    allocator::configure_for_small_host();
    run(sources, log_packets).inspect_err(|failure| node::notify_failed(&failure.to_string()))
}

fn run(sources: &Sources, log_packets: bool) -> Result<(), Failure> {
    let loaded = node::build::load(sources, &Clock::machine())?;
    let Config { log, node, .. } = &loaded.config;
    let has_file = log.file.is_some();
    let log = nightjar_telemetry::install(log, Some(&node.data));
    let _log = log.map_err(|error| Failure::Other(error.into()))?;
    log_startup(sources.file().as_deref(), &loaded.config);
    if let Some(warning) = node::build::unused_file_warning(sources, &loaded.config, &loaded.files) {
        warn!("{warning}");
    }
    if log_packets {
        start_packet_log()?;
    }
    let outcome = node::process::run(sources, loaded);
    if outcome.as_ref().is_err_and(node::Error::asks_for_restart) {
        let Err(error) = restart();
        warn!(%error, "cannot restart the program");
    }
    report_outcome(outcome.map_err(Failure::from), has_file)
}

/// Runs the program again in this process, so that no supervisor is needed and none sees a failure.
fn restart() -> std::io::Result<std::convert::Infallible> {
    use std::os::unix::process::CommandExt as _;
    info!("restarting");
    nightjar_telemetry::flush();
    let mut arguments = std::env::args_os();
    let mut command = std::process::Command::new(std::env::current_exe()?);
    Err(command.arg0(arguments.next().unwrap_or_default()).args(arguments).exec())
}

pub(super) fn start_packet_log() -> Result<(), Failure> {
    super::packet_log::start().map_err(|error| Failure::Other(format!("cannot log packets: {error}").into()))
}

/// Logs a failure if the log goes to a file. The caller prints it to standard error.
pub(super) fn report_outcome(outcome: Result<(), Failure>, has_log_file: bool) -> Result<(), Failure> {
    if let (Err(failure), true) = (&outcome, has_log_file) {
        error!(%failure, "exiting after a fatal error");
    }
    outcome
}

/// Logs which configuration was read, where the data is, and which clients each listener accepts.
pub(super) fn log_startup(file: Option<&Path>, config: &Config) {
    let version = env!("CARGO_PKG_VERSION");
    match file {
        Some(path) => info!(version, config = %path.display(), "starting nightjar"),
        None => info!(version, config = "none, built-in defaults", "starting nightjar"),
    }
    info!(data = %config.node.data.display(), durability = %config.store.durability, "store");
    if config.store.durability != Durability::Sync {
        warn!(durability = %config.store.durability, "with this store.durability, a power failure can lose acknowledged messages");
    }
    if config.access.rules.is_none() && config.access.mosquitto_acl.is_none() {
        let has_database = config.auth.sql_url.is_some() || config.auth.ldap_url.is_some();
        let unless = if has_database { ", unless its database has permissions" } else { "" };
        info!("there are no access rules: every client may publish and subscribe to every topic{unless}");
    }
    for listener in &config.listeners {
        let protocols = listener.protocols.join("+");
        info!(
            name = %listener.name, address = %listener.address, protocols, tls = listener.is_tls(),
            anonymous = listener.anonymous, open_to = listener.open_to(), "listener"
        );
    }
}
