//! `nightjar import mosquitto --service`: the service of the Debian package takes the place of mosquitto's.
//!
//! Whatever can be checked is checked before anything is stopped, and `--dry-run` ends there. Each later step can be undone
//! until the new broker serves, also after a signal. What starts at a boot changes last, so mosquitto is back after a power cut.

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
use undo::Undo;
use user::{Copies, ServiceUser};

/// Where the package has its files.
const CONFIG_FOLDER: &str = "/etc/nightjar";
const DATA_FOLDER: &str = "/var/lib/nightjar";
/// Copies of mosquitto's files that the service could not read.
const COPIES_FOLDER: &str = "/etc/nightjar/mosquitto";
/// The only folder for sockets that the unit lets the broker write to.
const SOCKET_FOLDER: &str = "/run/nightjar";
const SERVICE: &str = "nightjar";

const WAY_BACK: &str = "To go back: sudo systemctl disable --now nightjar && sudo systemctl enable --now mosquitto\n";

/// What the command line says.
pub(super) struct Options {
    pub(super) dry_run: bool,
    pub(super) force: bool,
    pub(super) stop_mosquitto: bool,
    pub(super) accept_losses: bool,
}

/// An import for the service.
struct Move<'a> {
    request: Request,
    /// The folder that mosquitto runs in. It is asked for once: afterwards the process is gone.
    working_folder: PathBuf,
    options: &'a Options,
}

/// What is to be written.
struct ServicePlan {
    import: ImportPlan,
    /// Files, and where the service finds them.
    copies: Vec<(PathBuf, PathBuf)>,
    /// The same for Unix sockets.
    sockets: Vec<(PathBuf, PathBuf)>,
    /// What would keep the service from starting; empty if nothing.
    mistakes: String,
}

pub(super) fn run(conf: PathBuf, db: Option<PathBuf>, options: &Options) -> Result<(), Failure> {
    let working_folder = nightjar_import::working_folder_of(&conf).unwrap_or_default();
    // The configuration of the package is there already, and is kept beside the new one.
    let request = Request { conf, db, out: CONFIG_FOLDER.into(), data: Some(DATA_FOLDER.into()), force: true };
    let moving = Move { request, working_folder, options };
    if options.dry_run {
        return moving.dry_run();
    }
    let user = ServiceUser::find()?;
    moving.check(&moving.plan(Some(&user))?)?;
    if let Some(process) = process_of(&moving.request.conf).filter(|_| !options.stop_mosquitto) {
        return Err(refusal(format!(
            "mosquitto is running (process {process}) and saves its data at shutdown: use --stop-mosquitto to stop and disable it"
        )));
    }
    let (interrupted, mut undo) = (interrupt::defer()?, Undo::default());
    match moving.take_over(&user, &interrupted, &mut undo) {
        Ok(plan) => {
            let at_boot = moving.change_boot();
            let runs = format!(
                "The {SERVICE} service is running with configuration {} and data in {DATA_FOLDER}.",
                plan.import.config_path().display()
            );
            print(&format!("{}\n{runs}\n{}{}{WAY_BACK}", plan.report(), undo.kept(), plan.left_to_do(at_boot)))
        }
        Err(failure) => {
            undo.run();
            Err(failure)
        }
    }
}

impl Move<'_> {
    /// Reads mosquitto's files as they are now. Without a `user` it is unknown which of them need copies.
    fn plan(&self, user: Option<&ServiceUser>) -> Result<ServicePlan, Failure> {
        let mut import = ImportPlan::with_working_folder(&self.request, &self.working_folder, Clock::machine().now())?;
        // While the configuration names the files themselves: their copies are not there yet.
        let mistakes = import::check_unwritten(&import)?;
        let mut copies = Copies::default();
        import.replace_paths(|path| copies.place(path, user?));
        let mut sockets = Vec::new();
        import.replace_sockets(|path| {
            let to = Path::new(SOCKET_FOLDER).join(path.file_name().filter(|_| !path.starts_with(SOCKET_FOLDER))?);
            sockets.push((path.to_owned(), to.clone()));
            Some(to)
        });
        Ok(ServicePlan { import, copies: copies.0, sockets, mistakes })
    }

    /// Fails unless the service can take mosquitto's place by this plan.
    fn check(&self, plan: &ServicePlan) -> Result<(), Failure> {
        if !plan.mistakes.is_empty() {
            return Err(Failure::Input(format!("{}nothing was imported", plan.mistakes).into()));
        }
        let losses = import::losses(&plan.import);
        if losses.is_empty() || self.options.accept_losses {
            return Ok(());
        }
        Err(refusal(format!("{losses}nothing was imported: use --accept-losses to start the service anyway")))
    }

    fn dry_run(&self) -> Result<(), Failure> {
        let user = ServiceUser::find();
        let plan = self.plan(user.as_ref().ok())?;
        print(&format!("{}{}", plan.report(), plan.left_to_do(Vec::new())))?;
        if let Err(why) = user {
            print(&format!("the service user's file access was not checked: {why}\n"))?;
        }
        // Looking into it would change it, and the service may have it open.
        if !self.options.force && has_store() {
            print(&format!(
                "{DATA_FOLDER} already contains a store: if it holds client data, the import needs --force\n"
            ))?;
        }
        self.check(&plan)?;
        print("nothing was written (--dry-run)\n")
    }

    /// Does all up to the start of the service, and notes in `undo` what it has changed.
    fn take_over(&self, user: &ServiceUser, interrupted: &AtomicBool, undo: &mut Undo) -> Result<ServicePlan, Failure> {
        let go_on = || match interrupted.load(Ordering::Relaxed) {
            true => Err(refusal("interrupted: nothing was imported".to_owned())),
            false => Ok(()),
        };
        // One that waits for mosquitto's port is not active, and would take it with the configuration of the package.
        let state = systemctl(&["show", "--property=ActiveState", "--value", SERVICE])?;
        if !matches!(&*state, "inactive" | "failed") {
            undo.commands.push(&["--no-block", "start", SERVICE]);
        }
        systemctl(&["stop", SERVICE])?;
        if let Some(what) = if self.options.force { None } else { stored()? } {
            let text = format!("{DATA_FOLDER} already contains {what}: use --force to move the existing data aside");
            return Err(refusal(text));
        }
        go_on()?;
        if self.options.stop_mosquitto {
            self.stop_mosquitto(undo)?;
        }
        // Only now its database is whole.
        let plan = self.plan(Some(user))?;
        self.check(&plan)?;
        go_on()?;
        plan.write(user, undo)?;
        go_on()?;
        systemctl(&["start", SERVICE])
            .map_err(|error| Failure::Other(format!("{error}: see `journalctl -u {SERVICE}`").into()))?;
        Ok(plan)
    }

    fn stop_mosquitto(&self, undo: &mut Undo) -> Result<(), Failure> {
        if systemctl(&["is-active", "--quiet", "mosquitto"]).is_ok() {
            undo.commands.push(&["start", "mosquitto"]);
        }
        let stopped = systemctl(&["stop", "mosquitto"]);
        // Without systemd, or as another unit, it may go on.
        let Some(process) = process_of(&self.request.conf) else { return Ok(()) };
        let why = stopped.err().map_or_else(String::new, |error| format!(" ({error})"));
        Err(refusal(format!("mosquitto is still running (process {process}){why}: stop it, and import again")))
    }

    /// Has the service start at a boot in place of mosquitto. Clients are served already, so what fails is only told.
    fn change_boot(&self) -> Vec<String> {
        let mut left = Vec::new();
        if let Err(error) = systemctl(&["enable", SERVICE]) {
            left.push(format!("the service will not start at the next boot: {error}"));
        }
        if self.options.stop_mosquitto {
            let _ = systemctl(&["disable", "mosquitto"]);
        }
        if systemctl(&["is-enabled", "--quiet", "mosquitto"]).is_ok() {
            left.push(
                "mosquitto will start at the next boot and may occupy the ports: run `systemctl disable mosquitto`"
                    .to_owned(),
            );
        }
        left
    }
}

impl ServicePlan {
    fn report(&self) -> String {
        format!("{}{}", self.import.report, import::summary(&self.import))
    }

    /// Writes configuration, copies and data, and gives these, and nothing else, to the service.
    fn write(&self, user: &ServiceUser, undo: &mut Undo) -> Result<(), Failure> {
        let (data, config) = (Path::new(DATA_FOLDER), self.import.config_path());
        undo.set_aside(&config)?;
        undo.empty(data)?;
        let mut written: Vec<PathBuf> = self.import.new_files().filter(|file| !file.exists()).collect();
        undo.made.extend(written.iter().cloned());
        for file in self.import.converted_files() {
            undo.set_aside(&file)?;
            written.push(file);
        }
        if !self.copies.is_empty() {
            undo.set_aside(Path::new(COPIES_FOLDER))?;
            written.push(COPIES_FOLDER.into());
        }
        for (from, to) in &self.copies {
            user::copy(from, to).map_err(|error| failed("copy", from, &error))?;
        }
        self.import.write()?;
        written.iter().chain([&config]).try_for_each(|path| user.let_read(path))?;
        user.give_data(data)
    }

    /// What the import cannot do for the owner: `first`, and then the worst first.
    fn left_to_do(&self, first: Vec<String>) -> String {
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

fn refusal(text: String) -> Failure {
    Failure::Answered { code: 1, text }
}

fn failed(action: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::Other(format!("cannot {action} {}: {error}", path.display()).into())
}

fn has_store() -> bool {
    Path::new(DATA_FOLDER).join("sled").exists()
}

/// Describes the client data in the data directory of the service, if there is any.
fn stored() -> Result<Option<String>, Failure> {
    if !has_store() {
        return Ok(None);
    }
    let folder = Path::new(DATA_FOLDER);
    let held = Store::open(StoreConfig::new(folder)).map(|opened| {
        if opened.is_replicated() {
            return Some("the sessions and messages of a cluster node".to_owned());
        }
        let held = opened.totals();
        let ShardTotals { sessions, retained, users, .. } = held;
        let (sessions, retained) = (quantity(sessions, "session"), quantity(retained, "retained message"));
        let text = || format!("{sessions}, {retained}, and {users} users, groups and roles");
        (held != ShardTotals::default()).then(text)
    });
    // Looking into it, root has made files that the service must be able to read.
    Store::give_to_owner(folder).map_err(|error| failed("change the owner of", folder, &error))?;
    Ok(held?)
}

/// Runs `systemctl`, and returns what it has printed.
fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    let line = format!("systemctl {}", arguments.join(" "));
    // In a group of its own Ctrl-C does not reach it: a step is done or not.
    let done = Command::new("systemctl").args(arguments).process_group(0).output();
    let done = done.map_err(|error| Failure::Other(format!("{line}: {error}; without systemd, use --out").into()))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned());
    }
    let why = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    Err(Failure::Other(format!("{line} failed: {why}").into()))
}
