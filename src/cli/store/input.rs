//! The input of `store restore`, `import` and `export --backup`. They read it twice, so a pipe is copied to disk.

use super::super::{Failure, STDIN_PATH};
use nightjar_platform::{atomic_file, entropy};
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// An input that can be opened repeatedly.
pub(super) struct Input {
    /// The path to open.
    pub(super) path: PathBuf,
    /// The name to use in messages.
    pub(super) name: String,
    /// The copy of a pipe. It has no directory entry, so the kernel frees it however the process exits.
    _spool: Option<File>,
}

impl Input {
    /// Opens `file`. A pipe is copied to the file system of the data directory, or else to the temporary directory.
    pub(super) fn open(file: &Path, data: Option<&Path>) -> Result<Self, Failure> {
        let is_stdin = file == Path::new(STDIN_PATH);
        let name = if is_stdin { "standard input".to_owned() } else { file.display().to_string() };
        let stream = if is_stdin { stdin_stream() } else { named_pipe(file) };
        let stream = stream.map_err(|error| Failure::Input(format!("{name}: {error}").into()))?;
        let Some(mut stream) = stream else { return Ok(Self { path: file.to_owned(), name, _spool: None }) };
        let failed = |directory: &Path, error: io::Error| {
            let directory = directory.display();
            Failure::Other(format!("cannot copy {name} to a temporary file in {directory}: {error}").into())
        };
        // The temporary directory is the second choice, because it is often a small tmpfs.
        let temporary = std::env::temp_dir();
        let near_data = data.map(nearest_directory).and_then(|near| Some((create_unnamed(near).ok()?, near)));
        let (mut spool, directory) = match near_data {
            Some(created) => created,
            None => (create_unnamed(&temporary).map_err(|error| failed(&temporary, error))?, temporary.as_path()),
        };
        io::copy(&mut stream, &mut spool).map_err(|error| failed(directory, error))?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", spool.as_raw_fd()));
        Ok(Self { path, name, _spool: Some(spool) })
    }

    /// Converts an error from reading [`Self::path`], so that it names the input as the user knows it.
    pub(super) fn failure(&self, error: impl Into<Failure>) -> Failure {
        let failure: Failure = error.into();
        let text = failure.to_string().replace(&self.path.display().to_string(), &self.name);
        Failure::Answered { code: failure.code(), text }
    }
}

/// Returns standard input if it has to be copied, and `None` if it is a redirected file that can be opened again.
fn stdin_stream() -> io::Result<Option<File>> {
    // Opening `/dev/stdin` fails for a socket, and under `sudo -u` for another user's pipe or file.
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let kind = stdin.metadata()?.file_type();
    if kind.is_char_device() {
        return Err(io::Error::other("expected a pipe or a redirected file, found a terminal or device"));
    }
    let can_reopen = kind.is_file() && stdin.stream_position()? == 0 && File::open(STDIN_PATH).is_ok();
    Ok((!can_reopen).then_some(stdin))
}

/// Opens `file` if it is a named pipe, such as the shell's `<(command)`.
fn named_pipe(file: &Path) -> io::Result<Option<File>> {
    let is_pipe = fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo());
    is_pipe.then(|| File::open(file)).transpose()
}

/// The data directory, which may be a mount point, or its nearest existing parent.
fn nearest_directory(data: &Path) -> &Path {
    data.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."))
}

/// Creates a private file in `directory`, and unlinks it before anything is written.
fn create_unnamed(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!("nightjar-input-{:016x}", entropy::u64()));
    let file = atomic_file::create_private(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
