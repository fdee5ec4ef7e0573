//! Backups of the running broker, one at a time.

use crate::BackupError;
use crate::format::{End, PartKind, ShardEnd, Summary, Writer};
use crate::new_file::NewFile;
use crate::schedule::Schedule;
use crate::space::{self, SpaceLimitedFile};
use nightjar_base::{ShardId, Wall};
use nightjar_broker::inspect::Time;
use nightjar_broker::{ClusterHandle, Handle};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{ShardTotals, Store, TemporarySpace};
use parking_lot::Mutex;
use serde::Serialize;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The size of the write buffer.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The name and content of a file in the data directory that is part of the broker's state.
pub(crate) type KeptFile = (&'static str, Vec<u8>);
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
    pub(crate) store: Store,
    pub(crate) broker_handle: Handle,
    cluster: Option<Arc<dyn ClusterHandle>>,
    pub(crate) clock: Clock,
    read_state_files: FileSource,
    pub(crate) status: Mutex<BackupStatus>,
    /// The scheduled backups on the data disk, except for the newest.
    pub(crate) older_backups: TemporarySpace,
    /// The size of all files in the backup directory, if that is on the data disk.
    pub(crate) bytes_on_data_disk: AtomicU64,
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
            older_backups: store.temporary_space(),
            bytes_on_data_disk: AtomicU64::new(0),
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
        shards.sum::<u64>() + store.history_bytes()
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

    /// Atomically writes the backup to a file in the schedule's directory. On the data disk, the backup yields to the
    /// broker's data.
    pub(crate) fn write_file(&self, schedule: &Schedule, name: &str) -> io::Result<Summary> {
        let mut file = NewFile::create(&schedule.folder.join(name))?;
        let summary = if space::is_on_data_disk(&self.backups.store, &schedule.folder) {
            let mut out = SpaceLimitedFile::new(file, &self.backups, schedule, self.expected_bytes())?;
            let summary = self.write_backup(&mut out)?;
            out.finish()?;
            summary
        } else {
            let summary = self.write_backup(&mut file)?;
            file.finish()?;
            summary
        };
        self.record_success();
        Ok(summary)
    }

    fn write_backup(&self, out: impl Write) -> io::Result<Summary> {
        task::lower_priority();
        let Backups { store, broker_handle: handle, .. } = &*self.backups;
        let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
        let mut writer = Writer::begin(out, self.started_at, handle.operator().broker_id_hex(), store.shard_count())?;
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
