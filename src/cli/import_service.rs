//! `nightjar import mosquitto --service`: replaces mosquitto's systemd service with that of the Debian package.
//!
//! All possible checks run before anything is stopped, and `--dry-run` ends after them. Until the new broker is
//! running, an error or a signal rolls back every step. The services are enabled and disabled last, so mosquitto starts
//! again after a power failure during the import.

mod undo;
mod user;

use super::{Failure, import, interrupt, print};
use nightjar_import::{ImportPlan, OptionOutcome, Request, process_of};
use nightjar_platform::clock::Clock;
use nightjar_store::{ShardTotals, Store, StoreConfig, quantity};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use undo::UndoLog;
use user::{PlannedFileCopies, ServiceUser};

/// The configuration directory of the Debian package.
const CONFIG_DIR: &str = "/etc/nightjar";
/// The data directory of the Debian package.
const DATA_DIR: &str = "/var/lib/nightjar";
/// The directory for copies of those mosquitto files that the service's user cannot read.
const COPIED_FILES_DIR: &str = "/etc/nightjar/mosquitto";
/// The only directory in which the systemd unit lets the broker create sockets.
const SOCKET_DIR: &str = "/run/nightjar";
const SERVICE_NAME: &str = "nightjar";

const ROLLBACK_HINT: &str =
    "To go back: sudo systemctl disable --now nightjar && sudo systemctl enable --now mosquitto\n";

/// The command-line options.
pub(super) struct Options {
    pub(super) dry_run: bool,
    pub(super) force: bool,
    pub(super) stop_mosquitto: bool,
    pub(super) accept_losses: bool,
}

/// A migration from mosquitto's service to Nightjar's.
struct Migration<'a> {
    request: Request,
    /// mosquitto's working directory. It is read once at the start, because the process is stopped later.
    working_dir: PathBuf,
    options: &'a Options,
}

/// The files and data that the migration writes.
struct ServicePlan {
    import: ImportPlan,
    /// The files to copy, each with its source and destination.
    copies: Vec<(PathBuf, PathBuf)>,
    /// The Unix sockets to relocate, each with its old and new path.
    sockets: Vec<(PathBuf, PathBuf)>,
    /// The configuration errors that would prevent the service from starting. Empty if there are none.
    config_errors: String,
}

pub(super) fn run(conf: PathBuf, db: Option<PathBuf>, options: &Options) -> Result<(), Failure> {
    let working_dir = nightjar_import::working_folder_of(&conf).unwrap_or_default();
    // Set `force`, because the package has installed a configuration file. That file is kept under another name.
    let request = Request { conf, db, out: CONFIG_DIR.into(), data: Some(DATA_DIR.into()), force: true };
    let migration = Migration { request, working_dir, options };
    if options.dry_run {
        return migration.dry_run();
    }
    let user = ServiceUser::find()?;
    migration.check_plan(&migration.plan(Some(&user))?)?;
    if let Some(process) = process_of(&migration.request.conf).filter(|_| !options.stop_mosquitto) {
        return Err(abort_failure(format!(
            "mosquitto is running (process {process}) and saves its data at shutdown: use --stop-mosquitto to stop and disable it"
        )));
    }
    let (interrupted, mut undo) = (interrupt::catch_signals()?, UndoLog::default());
    match migration.replace_service(&user, &interrupted, &mut undo) {
        Ok(plan) => {
            let at_boot = migration.switch_boot_service();
            let runs = format!(
                "The {SERVICE_NAME} service is running with configuration {} and data in {DATA_DIR}.",
                plan.import.config_path().display()
            );
            print(&format!(
                "{}\n{runs}\n{}{}{ROLLBACK_HINT}",
                plan.format_report(),
                undo.describe_kept_files(),
                plan.remaining_steps(at_boot)
            ))
        }
        Err(failure) => {
            undo.run();
            Err(failure)
        }
    }
}

impl Migration<'_> {
    /// Plans the import from mosquitto's current files. Without a `user`, no files are selected for copying.
    fn plan(&self, user: Option<&ServiceUser>) -> Result<ServicePlan, Failure> {
        let mut import = ImportPlan::with_working_folder(&self.request, &self.working_dir, Clock::machine().now())?;
        // Validate before replacing the paths, because the copies do not exist yet.
        let config_errors = import::validate_planned_config(&import)?;
        let mut copies = PlannedFileCopies::default();
        import.replace_paths(|path| copies.plan_copy(path, user?));
        let mut sockets = Vec::new();
        import.replace_sockets(|path| {
            let to = Path::new(SOCKET_DIR).join(path.file_name().filter(|_| !path.starts_with(SOCKET_DIR))?);
            sockets.push((path.to_owned(), to.clone()));
            Some(to)
        });
        Ok(ServicePlan { import, copies: copies.0, sockets, config_errors })
    }

    /// Fails if the plan has configuration errors, or has losses (differences from mosquitto that affect clients or
    /// messages) and `--accept-losses` is not given.
    fn check_plan(&self, plan: &ServicePlan) -> Result<(), Failure> {
        if !plan.config_errors.is_empty() {
            return Err(Failure::Input(format!("{}nothing was imported", plan.config_errors).into()));
        }
        let losses = import::describe_losses(&plan.import);
        if losses.is_empty() || self.options.accept_losses {
            return Ok(());
        }
        Err(abort_failure(format!("{losses}nothing was imported: use --accept-losses to start the service anyway")))
    }

    fn dry_run(&self) -> Result<(), Failure> {
        let user = ServiceUser::find();
        let plan = self.plan(user.as_ref().ok())?;
        print(&format!("{}{}", plan.format_report(), plan.remaining_steps(Vec::new())))?;
        if let Err(why) = user {
            print(&format!("the service user's file access was not checked: {why}\n"))?;
        }
        // The store is not inspected, because opening it would modify it, and the service may have it open.
        if !self.options.force && data_dir_has_store() {
            print(&format!(
                "{DATA_DIR} already contains a store: if it holds client data, the import needs --force\n"
            ))?;
        }
        self.check_plan(&plan)?;
        print("nothing was written (--dry-run)\n")
    }

    /// Runs all steps up to and including the start of the service, and records the changes in `undo`.
    fn replace_service(
        &self,
        user: &ServiceUser,
        interrupted: &AtomicBool,
        undo: &mut UndoLog,
    ) -> Result<ServicePlan, Failure> {
        let check_interrupt = || match interrupted.load(Ordering::Relaxed) {
            true => Err(abort_failure("interrupted: nothing was imported".to_owned())),
            false => Ok(()),
        };
        // Also stop the Nightjar service if it keeps restarting because mosquitto holds its port. The service is then
        // not `active`, but would bind the port with the package's configuration once mosquitto stops.
        let state = systemctl(&["show", "--property=ActiveState", "--value", SERVICE_NAME])?;
        if !matches!(&*state, "inactive" | "failed") {
            undo.systemctl_commands.push(&["--no-block", "start", SERVICE_NAME]);
        }
        systemctl(&["stop", SERVICE_NAME])?;
        if let Some(what) = if self.options.force { None } else { describe_existing_data()? } {
            let text = format!("{DATA_DIR} already contains {what}: use --force to move the existing data aside");
            return Err(abort_failure(text));
        }
        check_interrupt()?;
        if self.options.stop_mosquitto {
            self.stop_mosquitto(undo)?;
        }
        // Plan again, because mosquitto saves its database at shutdown.
        let plan = self.plan(Some(user))?;
        self.check_plan(&plan)?;
        check_interrupt()?;
        plan.write(user, undo)?;
        check_interrupt()?;
        systemctl(&["start", SERVICE_NAME])
            .map_err(|error| Failure::Other(format!("{error}: see `journalctl -u {SERVICE_NAME}`").into()))?;
        Ok(plan)
    }

    fn stop_mosquitto(&self, undo: &mut UndoLog) -> Result<(), Failure> {
        if systemctl(&["is-active", "--quiet", "mosquitto"]).is_ok() {
            undo.systemctl_commands.push(&["start", "mosquitto"]);
        }
        let stopped = systemctl(&["stop", "mosquitto"]);
        // mosquitto may still be running if it was started without systemd, or by another unit.
        let Some(process) = process_of(&self.request.conf) else { return Ok(()) };
        let why = stopped.err().map_or_else(String::new, |error| format!(" ({error})"));
        Err(abort_failure(format!("mosquitto is still running (process {process}){why}: stop it, and import again")))
    }

    /// Makes Nightjar start at boot instead of mosquitto. A failure is not fatal, because clients are already being
    /// served. Returns the failed steps, for the operator to complete.
    fn switch_boot_service(&self) -> Vec<String> {
        let mut steps = Vec::new();
        if let Err(error) = systemctl(&["enable", SERVICE_NAME]) {
            steps.push(format!("the service will not start at the next boot: {error}"));
        }
        if self.options.stop_mosquitto {
            let _ = systemctl(&["disable", "mosquitto"]);
        }
        if systemctl(&["is-enabled", "--quiet", "mosquitto"]).is_ok() {
            steps.push(
                "mosquitto will start at the next boot and may occupy the ports: run `systemctl disable mosquitto`"
                    .to_owned(),
            );
        }
        steps
    }
}

impl ServicePlan {
    fn format_report(&self) -> String {
        format!("{}{}", self.import.report, import::format_import_counts(&self.import))
    }

    /// Writes the configuration, the copied mosquitto files and the data. Gives the service's user access to only these
    /// files.
    fn write(&self, user: &ServiceUser, undo: &mut UndoLog) -> Result<(), Failure> {
        let (data, config) = (Path::new(DATA_DIR), self.import.config_path());
        undo.set_aside(&config)?;
        undo.empty_data_dir(data)?;
        let mut written: Vec<PathBuf> = self.import.new_files().filter(|file| !file.exists()).collect();
        undo.created_paths.extend(written.iter().cloned());
        for file in self.import.converted_files() {
            undo.set_aside(&file)?;
            written.push(file);
        }
        if !self.copies.is_empty() {
            undo.set_aside(Path::new(COPIED_FILES_DIR))?;
            written.push(COPIED_FILES_DIR.into());
        }
        for (from, to) in &self.copies {
            user::copy_with_restricted_mode(from, to).map_err(|error| io_failure("copy", from, &error))?;
        }
        self.import.write()?;
        written.iter().chain([&config]).try_for_each(|path| user.grant_read_access(path))?;
        user.chown_data_dir(data)
    }

    /// Formats the steps that remain for the operator: those in `first`, then the others by severity.
    fn remaining_steps(&self, first: Vec<String>) -> String {
        let (report, mut lines) = (&self.import.report, first);
        lines.extend(report.losses.iter().cloned());
        for (from, to) in &self.sockets {
            lines.push(format!(
                "{} becomes {}: update the path in clients, and set the listener's unix_mode",
                from.display(),
                to.display()
            ));
        }
        for (from, to) in &self.copies {
            let (from, to) = (from.display(), to.display());
            lines.push(format!(
                "{to} is a copy of {from}, which the service cannot read: apply future changes and renewals to the copy"
            ));
        }
        let unsupported = report.entries.iter().filter(|entry| entry.outcome == OptionOutcome::Unsupported);
        let rest = unsupported.map(ToString::to_string).chain(report.notes.iter().cloned());
        lines.extend(rest.filter(|line| !report.losses.contains(line)));
        let list: String = lines.iter().map(|line| format!("- {line}\n")).collect();
        if list.is_empty() {
            "No further steps are required.\n".to_owned()
        } else {
            format!("Remaining steps:\n{list}")
        }
    }
}

fn abort_failure(text: String) -> Failure {
    Failure::Answered { code: 1, text }
}

fn io_failure(action: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::Other(format!("cannot {action} {}: {error}", path.display()).into())
}

fn data_dir_has_store() -> bool {
    Path::new(DATA_DIR).join("sled").exists()
}

/// Describes the client data in the data directory of the service, if there is any.
fn describe_existing_data() -> Result<Option<String>, Failure> {
    if !data_dir_has_store() {
        return Ok(None);
    }
    let directory = Path::new(DATA_DIR);
    let totals = Store::open(StoreConfig::new(directory)).map(|opened| {
        if opened.is_replicated() {
            return Some("the sessions and messages of a cluster node".to_owned());
        }
        let totals = opened.totals();
        let ShardTotals { sessions, retained, users, .. } = totals;
        let (sessions, retained) = (quantity(sessions, "session"), quantity(retained, "retained message"));
        let text = || format!("{sessions}, {retained}, and {users} users, groups and roles");
        (totals != ShardTotals::default()).then(text)
    });
    // Opening the store as root has created files that the service must be able to read.
    Store::give_to_owner(directory).map_err(|error| io_failure("change the owner of", directory, &error))?;
    Ok(totals?)
}

/// Runs `systemctl` and returns its output.
fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    let line = format!("systemctl {}", arguments.join(" "));
    // A separate process group keeps Ctrl-C from interrupting a step halfway.
    let done = Command::new("systemctl").args(arguments).process_group(0).output();
    let done = done.map_err(|error| Failure::Other(format!("{line}: {error}; without systemd, use --out").into()))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned());
    }
    let why = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    Err(Failure::Other(format!("{line} failed: {why}").into()))
}
