//! Finds a mosquitto that runs: it has data that its database does not have yet.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The process of the mosquitto on this machine that uses the config file `conf`, in a container too.
#[must_use]
pub fn process_of(conf: &Path) -> Option<u32> {
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let conf = identity(conf)?;
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(|process: &u32| {
        let folder = Path::new("/proc").join(process.to_string());
        let file = |name: &str| fs::read(folder.join(name)).unwrap_or_default();
        file("comm") == b"mosquitto\n"
            && file("cmdline").split(|byte| *byte == 0).any(|argument| {
                let path = Path::new(std::ffi::OsStr::from_bytes(argument));
                // The folders of another user's process are hidden: then the path is taken for one of ours.
                let found = match path.strip_prefix("/") {
                    Ok(below) => identity(&folder.join("root").join(below)).or_else(|| identity(path)),
                    Err(_) => identity(&folder.join("cwd").join(path)),
                };
                found == Some(conf)
            })
    })
}

/// The folder that this mosquitto runs in, if it runs and that may be seen.
#[must_use]
pub fn working_folder_of(conf: &Path) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{}/cwd", process_of(conf)?)).ok()
}
