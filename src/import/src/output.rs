//! File operations for writing an import's output, and for removing unfinished output after a failure.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The name prefix of the subdirectories that preserve the data directory's content from before an import. `nightjar
/// import mosquitto --service` also uses it in the backup names of the files that it replaces.
pub const BEFORE_IMPORT: &str = "before-import-";

/// The entries of a data directory, except for `lost+found` and the content that earlier imports have preserved.
///
/// # Errors
/// If the directory exists but cannot be read.
pub fn content_of(data: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries: Vec<fs::DirEntry> = match fs::read_dir(data) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<Result<_, _>>()?,
    };
    let stays = |name: &str| name == "lost+found" || name.starts_with(BEFORE_IMPORT);
    Ok(entries.iter().filter(|entry| !stays(&entry.file_name().to_string_lossy())).map(fs::DirEntry::path).collect())
}

/// Moves the content of `dir` into `data`, records the new paths in `moved`, and removes `dir`.
pub(crate) fn move_directory_content(dir: &Path, data: &Path, moved: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()? {
        let to = data.join(entry.file_name());
        fs::rename(entry.path(), &to)?;
        moved.push(to);
    }
    fs::remove_dir(dir)?;
    fs::File::open(data)?.sync_all()
}

/// The output written so far. Dropping it deletes these paths, unless they were renamed or removed from the list.
pub(crate) struct UnfinishedOutput {
    pub(crate) config_path: PathBuf,
    pub(crate) data_paths: Vec<PathBuf>,
}

impl Drop for UnfinishedOutput {
    fn drop(&mut self) {
        for path in self.data_paths.iter().chain([&self.config_path]) {
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
    }
}

/// Writes a file that may contain secrets, readable by its owner and group only, whatever the umask is.
pub(crate) fn write_private_file(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o640).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o640))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
