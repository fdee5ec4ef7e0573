//! What has to be undone if a later step of an import for the service fails. Nothing old is removed: it is renamed.

use super::{Failure, SERVICE, failed, systemctl};
use nightjar_import::{BEFORE_IMPORT, content_of};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

#[derive(Default)]
pub(super) struct Undo {
    /// What makes the services as they were: arguments of `systemctl`.
    pub(super) commands: Vec<&'static [&'static str]>,
    /// Files and folders that the import makes.
    pub(super) made: Vec<PathBuf>,
    /// A folder in which everything is the import's.
    emptied: Option<PathBuf>,
    /// The folder in it for what it had.
    old_content: Option<PathBuf>,
    /// Files and folders, and their names meanwhile.
    aside: Vec<(PathBuf, PathBuf)>,
}

/// The first of the paths for 1, 2, 3 … at which there is nothing.
fn first_free(numbered: impl Fn(u64) -> PathBuf) -> PathBuf {
    (1..u64::MAX).map(numbered).find(|path| !path.exists()).expect("a folder has fewer entries")
}

/// Says something, if the terminal is still there.
fn tell(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

impl Undo {
    /// Makes room at `path`: renames what is there.
    pub(super) fn set_aside(&mut self, path: &Path) -> Result<(), Failure> {
        if path.exists() {
            self.rename(path, first_free(|number| format!("{}.{BEFORE_IMPORT}{number}", path.display()).into()))?;
        }
        self.made.push(path.to_owned());
        Ok(())
    }

    /// Empties a data directory. The old contents move to a subdirectory, because the directory may be a mount point.
    pub(super) fn empty(&mut self, data: &Path) -> Result<(), Failure> {
        let content = content_of(data).map_err(|error| failed("read", data, &error))?;
        if !content.is_empty() {
            let old = first_free(|number| data.join(format!("{BEFORE_IMPORT}{number}")));
            fs::create_dir(&old).map_err(|error| failed("create", &old, &error))?;
            self.old_content = Some(old.clone());
            content.iter().try_for_each(|path| self.rename(path, old.join(path.file_name().unwrap_or_default())))?;
        }
        self.emptied = Some(data.to_owned());
        Ok(())
    }

    fn rename(&mut self, path: &Path, aside: PathBuf) -> Result<(), Failure> {
        fs::rename(path, &aside).map_err(|error| failed("rename", path, &error))?;
        self.aside.push((path.to_owned(), aside));
        Ok(())
    }

    /// Where what was there before is now, a line for each.
    pub(super) fn kept(&self) -> String {
        let all = self.aside.iter().map(|(path, aside)| (path, aside));
        let single = all.filter(|(_, aside)| aside.parent() != self.old_content.as_deref());
        let all = single.chain(self.emptied.as_ref().zip(self.old_content.as_ref()));
        all.map(|(path, aside)| format!("The previous contents of {} are in {}.\n", path.display(), aside.display()))
            .collect()
    }

    /// Makes everything as it was, as far as the system allows.
    pub(super) fn run(self) {
        let _ = systemctl(&["stop", SERVICE]);
        let new_data = self.emptied.iter().flat_map(|data| content_of(data).unwrap_or_default());
        for path in new_data.chain(self.made) {
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
        for (path, aside) in self.aside.iter().rev() {
            if let Err(error) = fs::rename(aside, path) {
                tell(&format!("cannot restore {} from {}: {error}", path.display(), aside.display()));
            }
        }
        let _ = self.old_content.map(fs::remove_dir);
        // mosquitto first: it had the ports.
        for arguments in self.commands.into_iter().rev() {
            match systemctl(arguments) {
                Ok(_) => tell(&format!("rolled back: systemctl {}", arguments.join(" "))),
                Err(error) => tell(&format!("rollback failed: {error}")),
            }
        }
    }
}
