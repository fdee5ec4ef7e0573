//! `nightjar mosquitto`: runs the broker from mosquitto's command line, configuration and database.

use super::{Failure, VERSION, allocator, non_stdin_path_parser, print, serve};
use crate::node::mosquitto::{Exporter, MosquittoSource};
use crate::node::{self, ConfigSource};
use clap::Args;
use nightjar_config::{Durability, Loaded, Log, Sources, access};
use nightjar_import::{DropIn, MosquittoArguments, VolumeError, VolumeImport};
use nightjar_platform::clock::Clock;
use nightjar_platform::{process, signal, user};
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use tracing::{info, warn};

/// The program name that selects this command. It is also the name of the command, and of mosquitto's default user.
const MOSQUITTO: &str = "mosquitto";

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar mosquitto -c /etc/mosquitto/mosquitto.conf --test-config
  nightjar mosquitto -c /etc/mosquitto/mosquitto.conf

A link to nightjar that is named mosquitto runs this command.";

#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub(super) struct Mosquitto {
    /// mosquitto's configuration file
    #[arg(short, long, value_name = "FILE", value_parser = non_stdin_path_parser())]
    config_file: Option<PathBuf>,
    /// Run in the background
    #[arg(short, long)]
    daemon: bool,
    /// Listen on this loopback port if the configuration has no listener; can be repeated
    #[arg(short, long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Vec<u16>,
    /// Log only errors
    #[arg(short, long)]
    quiet: bool,
    /// Log at debug level, including the packets of all clients
    #[arg(short, long)]
    verbose: bool,
    /// Validate the configuration without starting the broker
    #[arg(long)]
    test_config: bool,
}

/// The command line. Under the program name `mosquitto`, it selects this command.
pub(super) fn command_line() -> Vec<OsString> {
    let mut arguments: Vec<_> = std::env::args_os().collect();
    if has_mosquittos_name() {
        arguments.splice(..1, ["nightjar".into(), MOSQUITTO.into()]);
    }
    arguments
}

fn has_mosquittos_name() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(MOSQUITTO))
}

impl From<VolumeError> for Failure {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Import(error) => error.into(),
            VolumeError::Store(error) => error.into(),
            error => Self::Other(error.into()),
        }
    }
}

pub(super) fn run(command: &Mosquitto, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    allocator::configure_for_small_host();
    if has_mosquittos_name() {
        // Scripts use `pidof mosquitto`, but a process that has executed itself again has the name of the real file.
        process::set_name(MOSQUITTO);
    }
    let level = if command.quiet { Some("error") } else { command.verbose.then_some("debug") };
    let set = level.iter().map(|level| format!("log.level={level}")).collect();
    let conf = command.config_file.as_deref().map(std::path::absolute).transpose();
    let conf = conf.map_err(|error| Failure::Input(format!("-c: {error}").into()))?;
    let source = MosquittoSource {
        arguments: MosquittoArguments { conf, ports: command.port.clone() },
        sources: Sources { environment, set, ..Sources::default() },
    };
    let drop_in = source.arguments.translate()?;
    if command.daemon && !command.test_config {
        return start_daemon(command);
    }
    drop_privileges(drop_in.process.user.as_deref())?;
    let loaded = load(&source, &drop_in)?;
    if command.test_config {
        let parts = node::build::build_parts(&loaded, &Clock::machine(), None)?;
        drop_in.warnings.iter().chain(&parts.warnings).for_each(|warning| eprintln!("warning: {warning}"));
        return print(&format!("{}: no errors found\n", drop_in.layer.path.display()));
    }
    // An import can take a while, and log rotation must not end it.
    signal::ignore_control_signals().map_err(|error| Failure::Other(error.into()))?;
    let _log = install_log(&loaded)?;
    let has_log_file = loaded.config.log.file.is_some();
    serve::report_outcome(serve_in_place(source, &drop_in, loaded, command.verbose), has_log_file)
        .inspect_err(|failure| node::notify_failed(&failure.to_string()))
}

fn load(source: &MosquittoSource, drop_in: &DropIn) -> Result<Loaded, Failure> {
    let loaded = node::build::complete(source.load_partly(drop_in, None)?, &Clock::machine())?;
    if drop_in.has_dynamic_security()
        && (drop_in.database.is_none() || loaded.config.store.durability == Durability::Memory)
    {
        let text = "Nightjar keeps the users of dynamic security with its messages: set `persistence true` and a \
            persistence_location";
        return Err(Failure::Input(format!("{}: {text}", drop_in.layer.path.display()).into()));
    }
    Ok(loaded)
}

/// Runs the same command in the background.
fn start_daemon(command: &Mosquitto) -> Result<(), Failure> {
    let failed = |error| Failure::Other(format!("cannot start in the background: {error}").into());
    let mut child = Command::new(std::env::current_exe().map_err(failed)?);
    child.arg0(MOSQUITTO);
    child.args(command.config_file.iter().flat_map(|path| ["-c".as_ref(), path.as_os_str()]));
    child.args(command.port.iter().map(|port| format!("--port={port}")));
    child.args(command.quiet.then_some("-q")).args(command.verbose.then_some("-v"));
    child.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    child.spawn().map(drop).map_err(failed)
}

/// Leaves root as mosquitto does: for `PUID` and `PGID`, the configured user, `mosquitto` or `nobody`.
fn drop_privileges(configured: Option<&str>) -> Result<(), Failure> {
    if !user::is_root() {
        return Ok(());
    }
    let id = |name: &str| {
        let value = std::env::var_os(name).filter(|value| !value.is_empty());
        let invalid = || Failure::Input(format!("{name}: expected a numeric ID").into());
        value.map(|value| value.to_string_lossy().parse().map_err(|_| invalid())).transpose()
    };
    let name = configured.unwrap_or(MOSQUITTO);
    let switched = match (id("PUID")?, id("PGID")?, name) {
        (None, None, "root") => Ok(true),
        (None, None, MOSQUITTO) => {
            user::switch_to_user(name).and_then(|found| Ok(found || user::switch_to_user("nobody")?))
        }
        (None, None, _) => user::switch_to_user(name),
        (user, group, _) => user::switch_to_ids(user, group).map(|()| true),
    };
    match switched {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::Input(format!("user: there is no user {name:?}; name another one").into())),
        Err(error) => Err(Failure::Other(format!("cannot switch from root to the broker's user: {error}").into())),
    }
}

/// Sets up the log. Like mosquitto, the broker runs although its log file cannot be opened.
fn install_log(loaded: &Loaded) -> Result<nightjar_telemetry::Guard, Failure> {
    let install = |log: &Log| nightjar_telemetry::install(log, Some(&loaded.config.node.data));
    let installed = match install(&loaded.config.log) {
        Err(error @ nightjar_telemetry::Error::File { .. }) => {
            install(&Log { file: None, ..loaded.config.log.clone() })
                .inspect(|_| tracing::error!(%error, "logging to standard error instead"))
        }
        installed => installed,
    };
    installed.map_err(|error| Failure::Other(error.into()))
}

fn serve_in_place(source: MosquittoSource, drop_in: &DropIn, loaded: Loaded, log_packets: bool) -> Result<(), Failure> {
    // This target is logged at every level.
    info!(target: nightjar_telemetry::AUDIT, "this is Nightjar {VERSION}, running in place of mosquitto");
    serve::log_startup(source.arguments.conf.as_deref(), &loaded.config);
    if let Some(path) = source.own_sources().file {
        info!(config = %path.display(), "this file overrides mosquitto's configuration");
    }
    drop_in.warnings.iter().for_each(|warning| warn!("{warning}"));
    if log_packets {
        serve::start_packet_log()?;
    }
    let exporter = Exporter::open(&source, drop_in, &loaded.config)?.map(Arc::new);
    let _pid_file = drop_in.process.pid_file.as_deref().map(PidFile::create).transpose()?;
    let Some(exporter) = exporter else {
        if loaded.config.store.durability == Durability::Memory {
            warn!("a restart loses all messages and sessions: set `persistence true` and a persistence_location");
        }
        return Ok(node::process::run_source(ConfigSource::Mosquitto(source), loaded, None)?);
    };
    let volume = exporter.volume();
    volume.import_if_newer(&source.arguments, &loaded.config, Clock::machine().now())?.iter().for_each(log_import);
    if !exporter.can_export() {
        warn!("Nightjar cannot write the database of the SQLite plugin, so mosquitto will not get new data");
    }
    let was_exported = volume.set_exported(false)?;
    let autosave = exporter.can_export().then(|| Arc::clone(&exporter));
    match node::process::run_source(ConfigSource::Mosquitto(source), loaded, autosave) {
        // The store has accepted nothing. If mosquitto still has the port, the next start must import its database.
        Err(error @ (node::Error::Mistakes(_) | node::Error::Listen { .. })) if was_exported => {
            volume.set_exported(true)?;
            Err(error.into())
        }
        Ok(()) if exporter.can_export() => export_after_stop(&exporter, &drop_in.layer.path),
        outcome => Ok(outcome?),
    }
}

fn export_after_stop(exporter: &Exporter, conf: &Path) -> Result<(), Failure> {
    let advice = format!("run `nightjar export mosquitto --conf {}` before you return to mosquitto", conf.display());
    info!("exporting for mosquitto; if this is interrupted, {advice}");
    nightjar_telemetry::flush();
    let failed = |error| format!("cannot export for mosquitto: {error}\nNightjar's own data is safe; {advice}");
    exporter.log_export(&exporter.export_stopped().map_err(|error| Failure::Other(failed(error).into()))?);
    Ok(())
}

fn log_import(VolumeImport { counts, notes, original, set_aside, .. }: &VolumeImport) {
    let original = original.as_ref().map(|path| tracing::field::display(path.display()));
    let queued = counts.queued + counts.in_flight;
    info!(sessions = counts.sessions, queued, retained = counts.retained, original, "imported mosquitto's data");
    notes.iter().for_each(|note| info!("{note}"));
    if let Some(path) = set_aside {
        info!(directory = %path.display(), "mosquitto has run in between: Nightjar's earlier data was set aside");
    }
}

/// A file with the process ID. Dropping it deletes the file.
struct PidFile<'a>(&'a Path);

impl<'a> PidFile<'a> {
    fn create(path: &'a Path) -> Result<Self, Failure> {
        let failed = |error| format!("pid_file: {}: {}", path.display(), access::explain(path, "write", &error));
        fs::write(path, std::process::id().to_string()).map_err(|error| Failure::Other(failed(error).into()))?;
        Ok(Self(path))
    }
}

impl Drop for PidFile<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.0);
    }
}
