//! Rolls back a failed `import --service`. Existing files are renamed, never deleted, so they can be restored.

use super::{Failure, SERVICE_NAME, io_failure, systemctl};
use nightjar_import::{BEFORE_IMPORT, content_of};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

#[derive(Default)]
pub(super) struct UndoLog {
    /// The `systemctl` arguments that restore the previous state of the services.
    pub(super) systemctl_commands: Vec<&'static [&'static str]>,
    /// The files and directories that the import creates.
    pub(super) created_paths: Vec<PathBuf>,
    /// The data directory, once it has been emptied. A rollback deletes the files that the import has since created in
    /// it.
    emptied_dir: Option<PathBuf>,
    /// The subdirectory that holds the previous contents of the data directory.
    old_content_dir: Option<PathBuf>,
    /// The renamed files and directories, each with its original and current path.
    renamed: Vec<(PathBuf, PathBuf)>,
}

/// The first path that does not exist, trying the numbers 1, 2, 3 and so on.
fn first_unused_path(numbered: impl Fn(u64) -> PathBuf) -> PathBuf {
    (1..u64::MAX).map(numbered).find(|path| !path.exists()).expect("a directory has fewer than 2^64 entries")
}

/// Prints a line to standard error. Ignores errors, because the terminal may have been closed.
fn print_status(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

impl UndoLog {
    /// Moves any existing file or directory at `path` to a backup name, and records that the import creates `path`.
    pub(super) fn set_aside(&mut self, path: &Path) -> Result<(), Failure> {
        if path.exists() {
            self.rename(
                path,
                first_unused_path(|number| format!("{}.{BEFORE_IMPORT}{number}", path.display()).into()),
            )?;
        }
        self.created_paths.push(path.to_owned());
        Ok(())
    }

    /// Empties a data directory. The old contents move to a subdirectory, because the directory may be a mount point.
    pub(super) fn empty_data_dir(&mut self, data: &Path) -> Result<(), Failure> {
        let content = content_of(data).map_err(|error| io_failure("read", data, &error))?;
        if !content.is_empty() {
            let old = first_unused_path(|number| data.join(format!("{BEFORE_IMPORT}{number}")));
            fs::create_dir(&old).map_err(|error| io_failure("create", &old, &error))?;
            self.old_content_dir = Some(old.clone());
            content.iter().try_for_each(|path| self.rename(path, old.join(path.file_name().unwrap_or_default())))?;
        }
        self.emptied_dir = Some(data.to_owned());
        Ok(())
    }

    fn rename(&mut self, path: &Path, renamed: PathBuf) -> Result<(), Failure> {
        fs::rename(path, &renamed).map_err(|error| io_failure("rename", path, &error))?;
        self.renamed.push((path.to_owned(), renamed));
        Ok(())
    }

    /// Lists where the previous files are kept, one per line.
    pub(super) fn describe_kept_files(&self) -> String {
        let all = self.renamed.iter().map(|(path, renamed)| (path, renamed));
        let single = all.filter(|(_, renamed)| renamed.parent() != self.old_content_dir.as_deref());
        let all = single.chain(self.emptied_dir.as_ref().zip(self.old_content_dir.as_ref()));
        all.map(|(path, renamed)| {
            format!("The previous contents of {} are in {}.\n", path.display(), renamed.display())
        })
        .collect()
    }

    /// Restores the previous state as far as possible.
    pub(super) fn run(self) {
        let _ = systemctl(&["stop", SERVICE_NAME]);
        let new_data = self.emptied_dir.iter().flat_map(|data| content_of(data).unwrap_or_default());
        for path in new_data.chain(self.created_paths) {
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
        for (path, renamed) in self.renamed.iter().rev() {
            if let Err(error) = fs::rename(renamed, path) {
                print_status(&format!("cannot restore {} from {}: {error}", path.display(), renamed.display()));
            }
        }
        let _ = self.old_content_dir.map(fs::remove_dir);
        // Run the commands in reverse order, so that mosquitto starts first and gets its ports back.
        for arguments in self.systemctl_commands.into_iter().rev() {
            match systemctl(arguments) {
                Ok(_) => print_status(&format!("rolled back: systemctl {}", arguments.join(" "))),
                Err(error) => print_status(&format!("rollback failed: {error}")),
            }
        }
    }
}
