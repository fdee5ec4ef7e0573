//! Opens the input of `store restore`, `import` and `export --backup`. These commands read their input twice, so a pipe
//! is first copied to disk.

use super::super::{Failure, STDIN_PATH};
use nightjar_backup::Source;
use nightjar_platform::{atomic_file, entropy};
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

/// Opens `path`. A pipe is copied to the file system of the data directory, or else to the temporary directory.
pub(super) fn open(path: &Path, data: Option<&Path>) -> Result<Source, Failure> {
    let is_stdin = path == Path::new(STDIN_PATH);
    let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    let unreadable = |error| Failure::Input(format!("{name}: {error}").into());
    let stream = if is_stdin { open_stdin().map(Some) } else { open_if_named_pipe(path) };
    let Some(mut stream) = stream.map_err(unreadable)? else { return Ok(Source::from_path(path)) };
    if is_unread_file(&mut stream).map_err(unreadable)? {
        return Ok(Source::from_file(stream, name));
    }
    let failed = |directory: &Path, error: io::Error| {
        let directory = directory.display();
        Failure::Other(format!("cannot copy {name} to a temporary file in {directory}: {error}").into())
    };
    // The temporary directory is the second choice, because it is often a small tmpfs.
    let temporary = std::env::temp_dir();
    let near_data =
        data.map(nearest_existing_directory).and_then(|near| Some((create_unlinked_file(near).ok()?, near)));
    let (mut spool, directory) = match near_data {
        Some(created) => created,
        None => (create_unlinked_file(&temporary).map_err(|error| failed(&temporary, error))?, temporary.as_path()),
    };
    io::copy(&mut stream, &mut spool).map_err(|error| failed(directory, error))?;
    Ok(Source::from_file(spool, name))
}

fn open_stdin() -> io::Result<File> {
    // Opening `/dev/stdin` fails for a socket, and under `sudo -u` for another user's pipe or file.
    let stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    if stdin.metadata()?.file_type().is_char_device() {
        return Err(io::Error::other("expected a pipe or a redirected file, found a terminal or device"));
    }
    Ok(stdin)
}

/// Whether `stream` is a regular file at its beginning, which needs no copy.
fn is_unread_file(stream: &mut File) -> io::Result<bool> {
    Ok(stream.metadata()?.is_file() && stream.stream_position()? == 0)
}

/// Opens `file` if it is a named pipe, such as the shell's `<(command)`.
fn open_if_named_pipe(file: &Path) -> io::Result<Option<File>> {
    let is_pipe = fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo());
    is_pipe.then(|| File::open(file)).transpose()
}

/// Returns the data directory if it exists, because it may be a mount point. Otherwise returns its nearest existing
/// parent.
fn nearest_existing_directory(data: &Path) -> &Path {
    data.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."))
}

/// Creates a private file in `directory`, and unlinks it so that the kernel frees it however the process exits.
fn create_unlinked_file(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!("nightjar-input-{:016x}", entropy::u64()));
    let file = atomic_file::create_private(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
