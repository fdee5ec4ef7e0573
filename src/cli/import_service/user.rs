//! The service's operating system user. Checks which files that user can read, and gives the user access to the rest.

use super::{CONFIG_DIR, COPIED_FILES_DIR, Failure, SERVICE_NAME, abort_failure, io_failure};
use nightjar_import::content_of;
use nightjar_transport::files_at;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown, lchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directories that the systemd unit hides from the broker (`ProtectHome`, `PrivateTmp`).
const DIRS_HIDDEN_BY_SYSTEMD: &[&str] = &["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

pub(super) struct ServiceUser {
    user: u32,
    group: u32,
}

impl ServiceUser {
    pub(super) fn find() -> Result<Self, Failure> {
        if nightjar_platform::net::own_uid() != 0 {
            return Err(abort_failure("--service needs root: sudo nightjar import …".to_owned()));
        }
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let fields =
            users.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| fields[0] == SERVICE_NAME);
        let number = |at: usize| fields.as_ref()?.get(at)?.parse().ok();
        match (number(2), number(3)) {
            (Some(user), Some(group)) if Path::new(CONFIG_DIR).is_dir() => Ok(Self { user, group }),
            _ => Err(abort_failure(format!(
                "user {SERVICE_NAME} or directory {CONFIG_DIR} is missing: install the package first, or use --out"
            ))),
        }
    }

    /// Whether the service can read a file, or a directory and its files, inside the sandbox of its systemd unit.
    fn can_read(&self, path: &Path) -> bool {
        let is_hidden = |path: &Path| DIRS_HIDDEN_BY_SYSTEMD.iter().any(|directory| path.starts_with(directory));
        let can_read = |path: &Path| {
            let mut test = Command::new("test");
            test.arg("-r").arg(path).uid(self.user).gid(self.group);
            !is_hidden(path)
                && path.canonicalize().is_ok_and(|target| !is_hidden(&target))
                && test.status().is_ok_and(|status| status.success())
        };
        can_read(path) && (!path.is_dir() || files_at(path).iter().all(|file| can_read(file)))
    }

    /// Assigns `path` and its contents to the service's group. Root remains the owner.
    pub(super) fn grant_read_access(&self, path: &Path) -> Result<(), Failure> {
        self.chown_recursive(path, 0)
    }

    /// Makes a data directory and its contents private to the service.
    pub(super) fn chown_data_dir(&self, data: &Path) -> Result<(), Failure> {
        let given = fs::create_dir_all(data)
            .and_then(|()| fs::set_permissions(data, fs::Permissions::from_mode(0o700)))
            .and_then(|()| chown(data, Some(self.user), Some(self.group)))
            .and_then(|()| content_of(data));
        let content = given.map_err(|error| io_failure("change the owner of", data, &error))?;
        content.iter().try_for_each(|path| self.chown_recursive(path, self.user))
    }

    /// Recursively changes the owner of `path` to `owner`, and its group to the service's group.
    fn chown_recursive(&self, path: &Path, owner: u32) -> Result<(), Failure> {
        lchown(path, Some(owner), Some(self.group)).map_err(|error| io_failure("change the owner of", path, &error))?;
        if path.is_dir() && !path.is_symlink() {
            let entries = fs::read_dir(path).map_err(|error| io_failure("read", path, &error))?;
            for entry in entries.flatten() {
                self.chown_recursive(&entry.path(), owner)?;
            }
        }
        Ok(())
    }
}

/// The files to copy for the service, each with its source and destination.
#[derive(Default)]
pub(super) struct PlannedFileCopies(pub(super) Vec<(PathBuf, PathBuf)>);

impl PlannedFileCopies {
    /// If the service cannot read `path`, records that the file must be copied and returns the path of the copy.
    pub(super) fn plan_copy(&mut self, path: &Path, user: &ServiceUser) -> Option<PathBuf> {
        if let Some((_, to)) = self.0.iter().find(|(from, _)| from == path) {
            return Some(to.clone());
        }
        if !path.exists() || user.can_read(path) {
            return None;
        }
        let name = path.file_name()?.to_string_lossy().into_owned();
        let names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{number}-{name}")));
        let mut free = names.map(|name| Path::new(COPIED_FILES_DIR).join(name));
        let to = free.find(|to| self.0.iter().all(|(_, created)| created != to))?;
        self.0.push((path.to_owned(), to.clone()));
        Some(to)
    }
}

/// Copies a file, or the files of a directory. Only the owner and the group can read the copies.
pub(super) fn copy_with_restricted_mode(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.is_dir() {
        return files_at(from)
            .iter()
            .try_for_each(|file| copy_with_restricted_mode(file, &to.join(file.file_name().unwrap_or_default())));
    }
    let directories: Vec<&Path> =
        to.ancestors().skip(1).take_while(|directory| directory.starts_with(COPIED_FILES_DIR)).collect();
    for directory in directories.into_iter().rev() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, fs::Permissions::from_mode(0o750))?;
    }
    // Restrict the mode before writing the contents, so that other users can never read them.
    fs::write(to, "")?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o640))?;
    fs::write(to, fs::read(from)?)
}
