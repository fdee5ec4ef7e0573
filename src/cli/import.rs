//! `nightjar import`: migrates the configuration and data of another broker.

use super::{Failure, import_service, non_stdin_path_parser, print};
use crate::node;
use clap::{Args, Subcommand};
use nightjar_config::Sources;
use nightjar_import::{Counts, ImportError, ImportPlan, LoadError, Request};
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Convert mosquitto's configuration and database to a Nightjar configuration and data directory
    #[command(after_help = MOSQUITTO_EXAMPLES)]
    Mosquitto(Mosquitto),
}

const MOSQUITTO_EXAMPLES: &str = "\
Examples:
  nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --dry-run
  systemctl stop mosquitto
  nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --out /srv/nightjar
  nightjar serve --config /srv/nightjar/nightjar.toml

To replace mosquitto with the service of the Debian package in one step, on the same ports:
  sudo nightjar import mosquitto --service --stop-mosquitto

Stop mosquitto before the import, because it saves its database at shutdown. The import never modifies \
mosquitto's files. The report marks each option as honoured, changed (with the reason) or unsupported \
(with an alternative).

Exit codes: 0 success, 1 the import is blocked or the output cannot be written, 2 invalid mosquitto files.";

/// The configuration file of Debian's mosquitto package.
const DEBIAN_MOSQUITTO_CONF: &str = "/etc/mosquitto/mosquitto.conf";

#[derive(Debug, Args)]
pub(super) struct Mosquitto {
    /// The mosquitto configuration file
    #[arg(
        long,
        value_name = "FILE",
        value_parser = non_stdin_path_parser(),
        required_unless_present = "service",
        default_value_if("service", "true", DEBIAN_MOSQUITTO_CONF)
    )]
    conf: Option<PathBuf>,
    /// The mosquitto database, if it is not at the configured location
    #[arg(long, value_name = "FILE", value_parser = non_stdin_path_parser())]
    db: Option<PathBuf>,
    /// The output directory for nightjar.toml and the data [default: nightjar, or nightjar-imported if nightjar is a file]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print the report without importing anything
    #[arg(long)]
    dry_run: bool,
    /// Overwrite an existing nightjar.toml, but never a data directory; with --service, move existing data to a subdirectory
    #[arg(long)]
    force: bool,
    /// Import into the installed systemd service, set file ownership and start the service
    #[arg(long, conflicts_with = "out")]
    service: bool,
    /// With --service: stop and disable mosquitto's service first
    #[arg(long, requires = "service")]
    stop_mosquitto: bool,
    /// With --service: continue even if clients would lose access or gain permissions, or messages would be lost
    #[arg(long, requires = "service")]
    accept_losses: bool,
}

impl From<ImportError> for Failure {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Load(LoadError::Store(error)) => error.into(),
            error if error.is_input() => Self::Input(error.into()),
            error => Self::Other(error.into()),
        }
    }
}

pub(super) fn run(command: Command) -> Result<(), Failure> {
    let Command::Mosquitto(Mosquitto { conf, db, out, dry_run, force, service, stop_mosquitto, accept_losses }) =
        command;
    let conf = conf.unwrap_or_else(|| DEBIAN_MOSQUITTO_CONF.into());
    if service {
        return import_service::run(
            conf,
            db,
            &import_service::Options { dry_run, force, stop_mosquitto, accept_losses },
        );
    }
    // Choose another output directory if `nightjar` is a file, as it is in an unpacked release archive.
    let out =
        out.unwrap_or_else(|| if Path::new("nightjar").is_file() { "nightjar-imported" } else { "nightjar" }.into());
    let plan = ImportPlan::new(&Request { conf, db, out, data: None, force }, Clock::machine().now())?;
    let obstacles = plan.obstacles();
    if !dry_run && !obstacles.is_empty() {
        return Err(ImportError::OutputExists(obstacles).into());
    }
    print(&format!("{}{}{}", plan.report, format_import_counts(&plan), describe_losses(&plan)))?;
    if dry_run {
        print(&validate_planned_config(&plan)?)?;
        let obstacles: String = obstacles.iter().map(|line| format!("conflict: {line}\n")).collect();
        return print(&format!("{obstacles}nothing was written (--dry-run)\n"));
    }
    plan.write()?;
    let data = plan.database.as_ref().map_or_else(String::new, |_| format!(", data in {}", plan.data_path().display()));
    print(&format!("written: {}{data}\n", plan.config_path().display()))?;
    print(&validate_config(&plan, &plan.config_path()))
}

/// Lists the differences from mosquitto that affect clients or messages. Empty if there are none.
pub(super) fn describe_losses(plan: &ImportPlan) -> String {
    let lines: String = plan.report.losses.iter().map(|line| format!("- {line}\n")).collect();
    if lines.is_empty() {
        lines
    } else {
        format!("Differences from mosquitto that affect clients or messages:\n{lines}")
    }
}

/// Validates the planned configuration in a temporary file, and returns the errors that the broker would report at
/// startup.
pub(super) fn validate_planned_config(plan: &ImportPlan) -> Result<String, Failure> {
    let path = std::env::temp_dir().join(format!("nightjar-import-{:016x}.toml", entropy::u64()));
    let failed = |error: std::io::Error| Failure::Other(format!("{}: {error}", path.display()).into());
    // Only the owner may read the file, because it may contain passwords.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    let written = file.and_then(|mut file| file.write_all(plan.config().as_bytes()));
    let result = written.map(|()| validate_config(plan, &path));
    let _ = fs::remove_file(&path);
    result.map_err(failed)
}

/// Formats how many items of each kind the plan imports.
pub(super) fn format_import_counts(plan: &ImportPlan) -> String {
    let Some((path, version)) = &plan.database else { return "database: none\n".to_owned() };
    let Counts { sessions, subscriptions, queued, in_flight, to_release, from_clients, retained, .. } = plan.counts();
    let format = if *version == 0 { "SQLite".to_owned() } else { version.to_string() };
    let mut text = format!("database: {}, format {format}\n", path.display());
    for (number, noun, detail) in [
        (sessions, "session", ""),
        (subscriptions, "subscription", ""),
        (queued, "queued message", ""),
        (in_flight, "message", " in flight to clients"),
        (to_release, "outgoing QoS 2 message", " awaiting PUBCOMP"),
        (from_clients, "incoming QoS 2 message", " awaiting PUBREL"),
        (retained, "retained message", ""),
    ] {
        let _ = writeln!(text, "  {number:>10} {noun}{}{detail}", if number == 1 { "" } else { "s" });
    }
    text
}

/// Returns the errors that the broker would report if it started with the configuration at `path`.
fn validate_config(plan: &ImportPlan, path: &Path) -> String {
    let (sources, clock) = (Sources { file: Some(path.to_owned()), ..Sources::default() }, Clock::machine());
    let result = node::build::load(&sources, &clock)
        .and_then(|loaded| node::build::build_parts(&loaded, &clock, None).map(drop));
    let Err(mut mistakes) = result else { return String::new() };
    let will_be_written = |problem: &str| {
        plan.new_files()
            .chain(plan.converted_files())
            .any(|file| !file.exists() && problem.starts_with(&*file.to_string_lossy()))
    };
    mistakes.0.retain(|mistake| !will_be_written(&mistake.problem));
    if mistakes.0.is_empty() {
        return String::new();
    }
    let text = mistakes.to_string().replace(&*path.to_string_lossy(), &plan.config_path().to_string_lossy());
    format!("fix these errors before starting the broker:\n{text}\n")
}
