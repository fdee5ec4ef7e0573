//! `nightjar import mosquitto --service`: the service of the Debian package takes the place of mosquitto's.
//!
//! Each step can be undone until the new broker serves: the old data and configuration are renamed, never removed, and a
//! service that ran before runs again when a later step fails.

use super::{Failure, import, print};
use nightjar_import::{ImportPlan, OptionOutcome, Request};
use nightjar_platform::clock::Clock;
use nightjar_store::{ShardTotals, Store, StoreConfig};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where the package has its files.
const CONFIG_FOLDER: &str = "/etc/nightjar";
const DATA_FOLDER: &str = "/var/lib/nightjar";
/// Copies of mosquitto's files that the service could not read.
const COPIES_FOLDER: &str = "/etc/nightjar/mosquitto";
/// The only folder for sockets that the unit lets the broker write to.
const SOCKET_FOLDER: &str = "/run/nightjar";
const SERVICE: &str = "nightjar";
/// Folders that the unit hides from the broker (`ProtectHome`, `PrivateTmp`).
const HIDDEN_FOLDERS: &[&str] = &["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// What to import for the service.
pub(super) fn request(conf: PathBuf, db: Option<PathBuf>) -> Request {
    // The configuration of the package is there already, and is kept beside the new one.
    Request { conf, db, out: CONFIG_FOLDER.into(), data: Some(DATA_FOLDER.into()), force: true }
}

pub(super) fn run(conf: PathBuf, db: Option<PathBuf>, force: bool, stop_mosquitto: bool) -> Result<(), Failure> {
    let user = ServiceUser::find()?;
    let request = request(conf, db);
    // Mistakes in mosquitto's files are found before anything is stopped.
    ImportPlan::new(&request, Clock::machine().now())?;
    let is_running = nightjar_import::process_of(&request.conf);
    if let Some(process) = is_running.filter(|_| !stop_mosquitto) {
        return refuse(format!(
            "mosquitto runs (process {process}), and saves its data when it stops: --stop-mosquitto stops and disables it"
        ));
    }
    let mut undo = Undo::default();
    // One that waits for mosquitto's port is not active, and would take it with the configuration of the package.
    let state = systemctl(&["show", "--property=ActiveState", "--value", SERVICE])?;
    systemctl(&["stop", SERVICE])?;
    if !matches!(&*state, "inactive" | "failed") {
        undo.commands.push(&["--no-block", "start", SERVICE]);
    }
    let done = take_over(&request, &user, force, stop_mosquitto, &mut undo);
    if done.is_err() {
        undo.run();
    }
    done
}

fn take_over(
    request: &Request,
    user: &ServiceUser,
    force: bool,
    stop_mosquitto: bool,
    undo: &mut Undo,
) -> Result<(), Failure> {
    let data = Path::new(DATA_FOLDER);
    if !force && data.exists() {
        let held = stored(data);
        // Looking into it, root has made files that the service must be able to read.
        user.own(data, user.user)?;
        if let Some(what) = held? {
            return refuse(format!(
                "{DATA_FOLDER} holds {what} that this service had: --force keeps them beside the new data"
            ));
        }
    }
    if stop_mosquitto {
        let was_enabled = systemctl(&["is-enabled", "--quiet", "mosquitto"]).is_ok();
        let ran = nightjar_import::process_of(&request.conf).is_some();
        let stopped = systemctl(&["disable", "--now", "mosquitto"]);
        // Without systemd, or as another unit, it may go on.
        let running = nightjar_import::process_of(&request.conf);
        undo.commands.extend(match (was_enabled, ran && running.is_none()) {
            (true, true) => Some(&["enable", "--now", "mosquitto"][..]),
            (true, false) => Some(&["enable", "mosquitto"][..]),
            (false, true) => Some(&["start", "mosquitto"][..]),
            (false, false) => None,
        });
        if let Some(process) = running {
            let why = stopped.err().map_or_else(String::new, |error| format!(" ({error})"));
            return refuse(format!("mosquitto still runs (process {process}){why}: stop it, and import again"));
        }
    }
    // Only now its database is whole.
    let mut plan = ImportPlan::new(request, Clock::machine().now())?;
    let mut copies = Copies { user, made: Vec::new() };
    plan.replace_paths(|path| copies.place(path));
    let mut moved = Vec::new();
    plan.replace_sockets(|path| {
        let to = Path::new(SOCKET_FOLDER).join(path.file_name().filter(|_| !path.starts_with(SOCKET_FOLDER))?);
        moved.push(format!("{} is {} now: tell its clients, and set its unix_mode", path.display(), to.display()));
        Some(to)
    });
    undo.set_aside(&plan.config_path())?;
    undo.set_aside(data)?;
    let copied = copies.made;
    if !copied.is_empty() {
        undo.set_aside(Path::new(COPIES_FOLDER))?;
    }
    undo.made.extend(plan.new_files().filter(|file| !file.exists()));
    for (from, to) in &copied {
        copy(from, to).map_err(|error| failed("copy", from, &error))?;
    }
    plan.write()?;
    if !data.exists() {
        fs::create_dir(data).map_err(|error| failed("make", data, &error))?;
    }
    fs::set_permissions(data, fs::Permissions::from_mode(0o700)).map_err(|error| failed("protect", data, &error))?;
    user.own(data, user.user)?;
    // What root writes here the service reads.
    user.own(Path::new(CONFIG_FOLDER), 0)?;
    print(&plan.report.to_string())?;
    print(&import::summary(&plan))?;
    let mistakes = import::check(&plan, &plan.config_path());
    if !mistakes.is_empty() {
        return refuse(mistakes);
    }
    if systemctl(&["is-enabled", "--quiet", SERVICE]).is_err() {
        systemctl(&["enable", SERVICE])?;
        undo.commands.push(&["disable", SERVICE]);
    }
    systemctl(&["start", SERVICE])
        .map_err(|error| Failure::Other(format!("{error}: `journalctl -u {SERVICE}` says why").into()))?;
    print(&format!("\nThe service {SERVICE} runs with {} and {DATA_FOLDER}.\n", plan.config_path().display()))?;
    print(&undo.kept())?;
    print(&left_to_do(&plan, &copied, &moved))
}

/// What the import could not do for the owner.
fn left_to_do(plan: &ImportPlan, copied: &[(PathBuf, PathBuf)], moved: &[String]) -> String {
    let mut text = "Left to do:\n".to_owned();
    if systemctl(&["is-enabled", "--quiet", "mosquitto"]).is_ok() {
        text += "- mosquitto starts at the next boot, and may take the ports: `systemctl disable mosquitto`\n";
    }
    moved.iter().for_each(|line| text += &format!("- {line}\n"));
    for (from, to) in copied {
        text += &format!(
            "- {} is a copy of {}, which the service may not read: what renews or changes the one must write to the other\n",
            to.display(),
            from.display()
        );
    }
    for entry in plan.report.entries.iter().filter(|entry| entry.outcome == OptionOutcome::Unsupported) {
        text += &format!("- {entry}\n");
    }
    plan.report.notes.iter().for_each(|note| text += &format!("- {note}\n"));
    if text.lines().count() == 1 { "Nothing is left to do.\n".to_owned() } else { text }
}

fn refuse(text: String) -> Result<(), Failure> {
    Err(Failure::Answered { code: 1, text })
}

fn failed(action: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::Other(format!("cannot {action} {}: {error}", path.display()).into())
}

/// What clients have left in a data folder, if anything.
fn stored(folder: &Path) -> Result<Option<String>, Failure> {
    if !folder.join("sled").exists() {
        return Ok(None);
    }
    let opened = Store::open(StoreConfig::new(folder))?;
    if opened.is_replicated() {
        return Ok(Some("a node of a cluster, with the sessions and messages".to_owned()));
    }
    let held = opened.totals();
    let ShardTotals { sessions, retained, users, .. } = held;
    let text = || format!("{sessions} sessions, {retained} retained messages, and {users} users, groups and roles");
    Ok((held != ShardTotals::default()).then(text))
}

/// Runs `systemctl`, and returns what it has printed.
fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    let line = format!("systemctl {}", arguments.join(" "));
    let done = Command::new("systemctl").args(arguments).output();
    let done = done.map_err(|error| Failure::Other(format!("{line}: {error}; without systemd, use --out").into()))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned());
    }
    let why = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    Err(Failure::Other(format!("{line} failed: {why}").into()))
}

/// The user that the service runs as.
struct ServiceUser {
    user: u32,
    group: u32,
}

impl ServiceUser {
    fn find() -> Result<Self, Failure> {
        if nightjar_platform::net::own_uid() != 0 {
            return Err(Failure::Answered {
                code: 1, text: "--service needs root: sudo nightjar import …".to_owned()
            });
        }
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| fields[0] == SERVICE);
        let number = |at: usize| fields.as_ref()?.get(at)?.parse().ok();
        match (number(2), number(3)) {
            (Some(user), Some(group)) if Path::new(CONFIG_FOLDER).is_dir() => Ok(Self { user, group }),
            _ => Err(Failure::Answered {
                code: 1,
                text: format!(
                    "there is no user {SERVICE} or no {CONFIG_FOLDER}: install the package first, or use --out"
                ),
            }),
        }
    }

    /// Whether the service can read a file or folder, within the limits of its unit too.
    fn reads(&self, path: &Path) -> bool {
        let mut test = Command::new("test");
        test.arg("-r").arg(path).uid(self.user).gid(self.group);
        let is_hidden = HIDDEN_FOLDERS.iter().any(|folder| path.starts_with(folder));
        !is_hidden && test.status().is_ok_and(|status| status.success())
    }

    /// Gives everything below `path` to `owner` and to the service's group.
    fn own(&self, path: &Path, owner: u32) -> Result<(), Failure> {
        lchown(path, Some(owner), Some(self.group)).map_err(|error| failed("change the owner of", path, &error))?;
        if path.is_dir() && !path.is_symlink() {
            let entries = fs::read_dir(path).map_err(|error| failed("read", path, &error))?;
            for entry in entries.flatten() {
                self.own(&entry.path(), owner)?;
            }
        }
        Ok(())
    }
}

/// Files that are copied for the service.
struct Copies<'a> {
    user: &'a ServiceUser,
    made: Vec<(PathBuf, PathBuf)>,
}

impl Copies<'_> {
    /// Where the service finds `path`, if not there.
    fn place(&mut self, path: &Path) -> Option<PathBuf> {
        if let Some((_, to)) = self.made.iter().find(|(from, _)| from == path) {
            return Some(to.clone());
        }
        if path.starts_with(CONFIG_FOLDER) || !path.exists() || self.user.reads(path) {
            return None;
        }
        let name = path.file_name()?.to_string_lossy().into_owned();
        let names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{number}-{name}")));
        let mut free = names.map(|name| Path::new(COPIES_FOLDER).join(name));
        let to = free.find(|to| self.made.iter().all(|(_, made)| made != to))?;
        self.made.push((path.to_owned(), to.clone()));
        Some(to)
    }
}

/// Copies a file, or the files of a folder, for the owner and the group alone.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.is_dir() {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            if entry.path().is_file() {
                copy(&entry.path(), &to.join(entry.file_name()))?;
            }
        }
        return Ok(());
    }
    if let Some(folder) = to.parent() {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o750))?;
    }
    // Never readable for others, not even for a moment.
    fs::write(to, "")?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o640))?;
    fs::write(to, fs::read(from)?)
}

/// What has to be undone if a later step fails.
#[derive(Default)]
struct Undo {
    /// What makes the services as they were: arguments of `systemctl`.
    commands: Vec<&'static [&'static str]>,
    /// Files and folders, and their names meanwhile.
    aside: Vec<(PathBuf, PathBuf)>,
    /// Files and folders that the import makes.
    made: Vec<PathBuf>,
}

impl Undo {
    /// Makes room at `path`: renames what is there.
    fn set_aside(&mut self, path: &Path) -> Result<(), Failure> {
        if path.exists() {
            let mut names =
                (1..u32::MAX).map(|number| PathBuf::from(format!("{}.before-import-{number}", path.display())));
            let Some(aside) = names.find(|name| !name.exists()) else { return Ok(()) };
            fs::rename(path, &aside).map_err(|error| failed("rename", path, &error))?;
            self.aside.push((path.to_owned(), aside));
        }
        self.made.push(path.to_owned());
        Ok(())
    }

    fn kept(&self) -> String {
        let line =
            |(path, aside): &(PathBuf, PathBuf)| format!("What {} was is in {}.\n", path.display(), aside.display());
        self.aside.iter().map(line).collect()
    }

    /// Makes everything as it was, as far as the system allows.
    fn run(self) {
        let _ = systemctl(&["stop", SERVICE]);
        for path in &self.made {
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
        for (path, aside) in self.aside.iter().rev() {
            if let Err(error) = fs::rename(aside, path) {
                eprintln!("{} stays as {}: {error}", path.display(), aside.display());
            }
        }
        // mosquitto first: it had the ports.
        for arguments in self.commands.into_iter().rev() {
            match systemctl(arguments) {
                Ok(_) => eprintln!("as before: systemctl {}", arguments.join(" ")),
                Err(error) => eprintln!("not as before: {error}"),
            }
        }
    }
}
