//! A JSON file in the data directory, for state that must survive a restart when nothing can be replicated.

use nightjar_platform::{atomic_file, task};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};
use tokio::sync::Semaphore;

pub(crate) struct LocalFile {
    /// The path of the file, or `None` if the node stores nothing on disk.
    path: Option<PathBuf>,
    exists: AtomicBool,
    has_failed: AtomicBool,
    /// Serializes writes with its single permit, so that an older state cannot overwrite a newer one.
    writer: Semaphore,
}

impl LocalFile {
    pub(crate) fn new(directory: Option<&Path>, name: &str) -> Self {
        let path = directory.map(|directory| directory.join(name));
        let exists = path.as_ref().is_some_and(|path| path.exists()).into();
        Self { path, exists, has_failed: false.into(), writer: Semaphore::new(1) }
    }

    pub(crate) fn exists(&self) -> bool {
        self.exists.load(Ordering::Relaxed)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        let path = self.path.as_ref().filter(|_| self.exists())?;
        let parsed = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        parsed.inspect_err(|error| tracing::warn!(file = %path.display(), %error, "ignoring an unreadable file")).ok()
    }

    /// Writes the value that `contents` returns, or deletes the file if it returns `None`. A failure is only logged,
    /// once, because the state is still in memory.
    pub(crate) async fn write<T: Serialize>(&self, contents: impl FnOnce() -> Option<T>) {
        let Some(path) = &self.path else { return };
        let _permit = self.writer.acquire().await;
        let bytes = contents().and_then(|contents| serde_json::to_vec(&contents).ok());
        let will_exist = bytes.is_some();
        if !will_exist && !self.exists() {
            return;
        }
        let target = path.clone();
        let write =
            move || bytes.map_or_else(|| fs::remove_file(&target), |bytes| atomic_file::write_atomic(&target, &bytes));
        match task::blocking("admin-file", write).await.flatten() {
            Err(error) if will_exist || error.kind() != io::ErrorKind::NotFound => {
                if !self.has_failed.swap(true, Ordering::Relaxed) {
                    tracing::warn!(file = %path.display(), %error, "cannot update a file; a restart would lose its changes");
                }
            }
            _ => {
                self.exists.store(will_exist, Ordering::Relaxed);
                self.has_failed.store(false, Ordering::Relaxed);
            }
        }
    }
}
