//! The mount table of this process.

use crate::os;
use std::collections::HashMap;

/// A mounted file or directory.
#[derive(Clone, Debug)]
pub struct Mount {
    /// The kernel's identifier of the mount.
    pub id: String,
    /// The current path of the mounted file within its own file system.
    pub source: String,
}

/// The mounts of this process, by mount point. Empty on systems other than Linux.
#[must_use]
pub fn by_mount_point() -> HashMap<String, Mount> {
    let parse = |line: &str| {
        let [id, _, _, source, point, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", "\\")];
        let point = escapes.iter().fold(point.to_owned(), |point, (code, text)| point.replace(code, text));
        Some((point, Mount { id: id.to_owned(), source: source.to_owned() }))
    };
    let table = os::proc_path("self/mountinfo").and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse).collect()
}
