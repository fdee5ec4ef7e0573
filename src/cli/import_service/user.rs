//! The user of the service: what it can read, and what is copied for it or given to it.

use super::{CONFIG_FOLDER, COPIES_FOLDER, Failure, SERVICE, failed, refusal};
use nightjar_import::content_of;
use nightjar_transport::files_at;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown, lchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folders that the unit hides from the broker (`ProtectHome`, `PrivateTmp`).
const HIDDEN_FOLDERS: &[&str] = &["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

pub(super) struct ServiceUser {
    user: u32,
    group: u32,
}

impl ServiceUser {
    pub(super) fn find() -> Result<Self, Failure> {
        if nightjar_platform::net::own_uid() != 0 {
            return Err(refusal("--service needs root: sudo nightjar import …".to_owned()));
        }
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| fields[0] == SERVICE);
        let number = |at: usize| fields.as_ref()?.get(at)?.parse().ok();
        match (number(2), number(3)) {
            (Some(user), Some(group)) if Path::new(CONFIG_FOLDER).is_dir() => Ok(Self { user, group }),
            _ => Err(refusal(format!(
                "user {SERVICE} or directory {CONFIG_FOLDER} is missing: install the package first, or use --out"
            ))),
        }
    }

    /// Whether the service can read a file, or a folder and its files, within the limits of its unit too.
    fn reads(&self, path: &Path) -> bool {
        let is_hidden = |path: &Path| HIDDEN_FOLDERS.iter().any(|folder| path.starts_with(folder));
        let reads = |path: &Path| {
            let mut test = Command::new("test");
            test.arg("-r").arg(path).uid(self.user).gid(self.group);
            !is_hidden(path)
                && path.canonicalize().is_ok_and(|target| !is_hidden(&target))
                && test.status().is_ok_and(|status| status.success())
        };
        reads(path) && (!path.is_dir() || files_at(path).iter().all(|file| reads(file)))
    }

    /// Gives what root has written at `path` to the service's group.
    pub(super) fn let_read(&self, path: &Path) -> Result<(), Failure> {
        self.own(path, 0)
    }

    /// Makes a data directory and its contents private to the service.
    pub(super) fn give_data(&self, data: &Path) -> Result<(), Failure> {
        let given = fs::create_dir_all(data)
            .and_then(|()| fs::set_permissions(data, fs::Permissions::from_mode(0o700)))
            .and_then(|()| chown(data, Some(self.user), Some(self.group)))
            .and_then(|()| content_of(data));
        let content = given.map_err(|error| failed("change the owner of", data, &error))?;
        content.iter().try_for_each(|path| self.own(path, self.user))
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

/// Files that are to be copied for the service, and where to.
#[derive(Default)]
pub(super) struct Copies(pub(super) Vec<(PathBuf, PathBuf)>);

impl Copies {
    /// Where the service finds `path`, if not there.
    pub(super) fn place(&mut self, path: &Path, user: &ServiceUser) -> Option<PathBuf> {
        if let Some((_, to)) = self.0.iter().find(|(from, _)| from == path) {
            return Some(to.clone());
        }
        if !path.exists() || user.reads(path) {
            return None;
        }
        let name = path.file_name()?.to_string_lossy().into_owned();
        let names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{number}-{name}")));
        let mut free = names.map(|name| Path::new(COPIES_FOLDER).join(name));
        let to = free.find(|to| self.0.iter().all(|(_, made)| made != to))?;
        self.0.push((path.to_owned(), to.clone()));
        Some(to)
    }
}

/// Copies a file, or the files of a folder, for the owner and the group alone.
pub(super) fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.is_dir() {
        return files_at(from).iter().try_for_each(|file| copy(file, &to.join(file.file_name().unwrap_or_default())));
    }
    let folders: Vec<&Path> = to.ancestors().skip(1).take_while(|folder| folder.starts_with(COPIES_FOLDER)).collect();
    for folder in folders.into_iter().rev() {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o750))?;
    }
    // Never readable for others, not even for a moment.
    fs::write(to, "")?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o640))?;
    fs::write(to, fs::read(from)?)
}
