//! Backups of the running broker, one at a time.

use crate::BackupError;
use crate::format::{End, PartKind, ShardEnd, Summary, Writer};
use crate::new_file::NewFile;
use nightjar_base::{ShardId, Wall};
use nightjar_broker::inspect::Time;
use nightjar_broker::{ClusterHandle, Handle};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{ShardTotals, Store};
use parking_lot::Mutex;
use serde::Serialize;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

/// The size of the write buffer.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The name and content of a file in the data directory that is part of the broker's state.
pub type KeptFile = (&'static str, Vec<u8>);
/// Reads the files to include in a backup.
type FileSource = Box<dyn Fn() -> io::Result<Vec<KeptFile>> + Send + Sync>;

/// The status of the backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BackupStatus {
    /// Whether a backup is running.
    pub running: bool,
    /// The interval of scheduled backups in seconds; `null` if none are scheduled.
    pub every_seconds: Option<u64>,
    /// The directory for scheduled backups.
    pub folder: Option<String>,
    /// The start time of the newest known complete backup.
    pub last_at: Option<Time>,
    /// The start time of the last scheduled backup, if it failed.
    pub failed_at: Option<Time>,
    /// The error of that backup.
    pub error: Option<String>,
}

/// Creates backups of the running broker.
pub struct Backups {
    store: Store,
    pub(crate) broker_handle: Handle,
    cluster: Option<Arc<dyn ClusterHandle>>,
    pub(crate) clock: Clock,
    read_state_files: FileSource,
    pub(crate) status: Mutex<BackupStatus>,
}

impl Backups {
    /// Creates the service. `files` reads the state that the broker keeps outside its store.
    #[must_use]
    pub fn new(
        store: Store,
        handle: Handle,
        cluster: Option<Arc<dyn ClusterHandle>>,
        clock: Clock,
        files: FileSource,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            broker_handle: handle,
            cluster,
            clock,
            read_state_files: files,
            status: Mutex::default(),
        })
    }

    /// The current backup status.
    #[must_use]
    pub fn status(&self) -> BackupStatus {
        self.status.lock().clone()
    }

    /// Starts a backup. It will contain everything that any node acknowledged before this call.
    ///
    /// # Errors
    /// When another backup is running, or this cluster node cannot confirm that its data is current.
    pub async fn begin(self: &Arc<Self>) -> Result<Backup, BackupError> {
        if std::mem::replace(&mut self.status.lock().running, true) {
            return Err(BackupError::Busy);
        }
        let backup = Backup { backups: Arc::clone(self), started_at: self.clock.now() };
        if let Some(cluster) = &self.cluster {
            for shard in (0..self.store.shard_count()).map(ShardId) {
                if !cluster.read_barrier(shard).await {
                    return Err(BackupError::NoQuorum);
                }
            }
        }
        Ok(backup)
    }
}

/// A backup in progress. No other backup can start until it is dropped.
pub struct Backup {
    backups: Arc<Backups>,
    started_at: Wall,
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.backups.status.lock().running = false;
    }
}

impl Backup {
    /// An estimate of the backup's size.
    #[must_use]
    pub fn expected_bytes(&self) -> u64 {
        let store = &self.backups.store;
        let shards = (0..store.shard_count()).map(|shard| {
            let shard = store.lock(ShardId(shard));
            shard.queued_bytes() + shard.retained_bytes() + 256 * shard.session_count() as u64
        });
        shards.sum()
    }

    /// Writes the backup to `out`. Call this on a dedicated thread, because it blocks and lowers the thread's priority.
    ///
    /// # Errors
    /// When the state cannot be copied, or a write to `out` fails. The error is also recorded in the output, if
    /// possible.
    pub fn write(&self, out: impl Write) -> Result<Summary, BackupError> {
        let summary = self.write_backup(out).map_err(BackupError::Copy)?;
        self.record_success();
        Ok(summary)
    }

    /// Atomically writes the backup to a file in `directory`. If that is on the data directory's disk, at least
    /// `min_free_bytes` bytes are left free.
    pub(crate) fn write_file(&self, directory: &Path, name: &str, min_free_bytes: u64) -> io::Result<Summary> {
        let store = &self.backups.store;
        let device = |path: &Path| path.metadata().map(|metadata| metadata.dev());
        let is_on_data_disk = Some(device(directory)?) == device(store.folder()).ok();
        let min_free_bytes = if is_on_data_disk { min_free_bytes } else { 0 };
        let mut out = SpaceLimitedFile { file: NewFile::create(&directory.join(name))?, store, min_free_bytes };
        out.check_free_space(self.expected_bytes())?;
        let summary = self.write_backup(&mut out)?;
        out.file.finish()?;
        self.record_success();
        Ok(summary)
    }

    fn write_backup(&self, out: impl Write) -> io::Result<Summary> {
        task::lower_priority();
        let Backups { store, broker_handle: handle, .. } = &*self.backups;
        let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
        let mut writer = Writer::begin(out, self.started_at, handle.broker_id_hex(), store.shard_count())?;
        match self.write_parts(&mut writer) {
            Ok((totals, files)) => {
                let (bytes, version) = (writer.finish()?, env!("CARGO_PKG_VERSION").to_owned());
                Ok(Summary { created: self.started_at, version, shards: store.shard_count(), totals, files, bytes })
            }
            Err(error) => {
                // Best effort: this write fails too if `out` caused the error.
                let _ =
                    writer.write_part(PartKind::Failed, &[error.to_string().as_bytes()]).and_then(|()| writer.finish());
                Err(error)
            }
        }
    }

    fn write_parts<W: Write>(&self, writer: &mut Writer<W>) -> io::Result<(ShardTotals, Vec<String>)> {
        let Backups { store, clock, read_state_files: files, .. } = &*self.backups;
        let (mut totals, mut names) = (ShardTotals::default(), Vec::new());
        for number in 0..store.shard_count() {
            let shard = number.to_le_bytes();
            let held =
                store.copy_shard(ShardId(number), &mut |rows| writer.write_part(PartKind::Rows, &[&shard, rows]))?;
            let copied = clock.now().0;
            writer.write_json(PartKind::Shard, &ShardEnd { shard: number, copied, held })?;
            totals = totals.plus(held);
        }
        for (name, content) in files()? {
            writer.write_part(PartKind::File, &[name.as_bytes(), &[0], &content])?;
            names.push(name.to_owned());
        }
        writer.write_json(PartKind::End, &End { held: totals })?;
        Ok((totals, names))
    }

    fn record_success(&self) {
        self.backups.status.lock().last_at = Some(Time(self.started_at));
    }
}

/// A file whose writes fail if they would leave less than `min_free_bytes` bytes free on the store's disk.
/// `min_free_bytes` is 0 if the file is on another disk.
struct SpaceLimitedFile<'a> {
    file: NewFile,
    store: &'a Store,
    min_free_bytes: u64,
}

impl SpaceLimitedFile<'_> {
    fn check_free_space(&self, bytes: u64) -> io::Result<()> {
        if self.min_free_bytes == 0
            || self.store.free_space().is_none_or(|free| free >= self.min_free_bytes.saturating_add(bytes))
        {
            return Ok(());
        }
        let what = "the backup would leave less than store.free_space_floor on the data disk: set backup.folder to another \
            disk, or lower backup.keep";
        Err(io::Error::new(io::ErrorKind::StorageFull, what))
    }
}

impl Write for SpaceLimitedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_free_space(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
