//! Information about this process and others.

use crate::os;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The device and inode numbers of standard error as `DEVICE:INODE`, the format of systemd's `JOURNAL_STREAM`.
#[must_use]
pub fn stderr_identity() -> Option<String> {
    rustix::fs::fstat(std::io::stderr()).ok().map(|status| format!("{}:{}", status.st_dev, status.st_ino))
}

/// Finds a process called `name` that has `file` among its arguments.
///
/// On Linux, the process may be in a container. Other systems find it only if the argument is an absolute path without
/// spaces.
#[must_use]
pub fn find_with_argument(name: &str, file: &Path) -> Option<u32> {
    let file = device_and_inode(file)?;
    match os::proc_path("") {
        Some(proc) => find_in_proc(&proc, name, file),
        None => find_with_ps(name, file),
    }
}

/// The working directory of a process, if this user may see it. `None` on systems other than Linux.
#[must_use]
pub fn working_directory(process: u32) -> Option<PathBuf> {
    fs::read_link(os::proc_path(&format!("{process}/cwd"))?).ok()
}

/// Sets the name under which `ps` and `pidof` know this process, where the system allows it.
pub fn set_name(name: &str) {
    os::proc_path("self/comm").into_iter().for_each(|path| drop(fs::write(path, name)));
}

fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

fn find_in_proc(proc: &Path, name: &str, file: (u64, u64)) -> Option<u32> {
    let processes = fs::read_dir(proc).ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(|process: &u32| {
        let directory = proc.join(process.to_string());
        let read = |name: &str| fs::read(directory.join(name)).unwrap_or_default();
        read("comm").strip_suffix(b"\n") == Some(name.as_bytes())
            && read("cmdline").split(|byte| *byte == 0).any(|argument| {
                let path = Path::new(OsStr::from_bytes(argument));
                // `/proc/PID/root` is unreadable for another user's process, so also try the path in our own root
                // directory.
                let found = match path.strip_prefix("/") {
                    Ok(below) => {
                        device_and_inode(&directory.join("root").join(below)).or_else(|| device_and_inode(path))
                    }
                    Err(_) => device_and_inode(&directory.join("cwd").join(path)),
                };
                found == Some(file)
            })
    })
}

fn find_with_ps(name: &str, file: (u64, u64)) -> Option<u32> {
    let output = Command::new("ps").args(["-A", "-ww", "-o", "pid=", "-o", "args="]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let (process, program) = (words.next()?.parse().ok()?, Path::new(words.next()?));
        let is_file = |argument: &Path| argument.is_absolute() && device_and_inode(argument) == Some(file);
        (program.ends_with(name) && words.map(Path::new).any(is_file)).then_some(process)
    })
}
