//! Backups of the running broker, one at a time.

use crate::BackupError;
use crate::format::{End, Kind, ShardEnd, Summary, Writer};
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

/// Bytes that are written at a time.
const WRITE_BYTES: usize = 256 << 10;

/// A file of the data folder that is a part of the state: its name and its content.
pub type KeptFile = (&'static str, Vec<u8>);
/// Reads these files.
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

/// Makes backups of the running broker.
pub struct Backups {
    store: Store,
    pub(crate) handle: Handle,
    cluster: Option<Arc<dyn ClusterHandle>>,
    pub(crate) clock: Clock,
    files: FileSource,
    pub(crate) status: Mutex<BackupStatus>,
}

impl Backups {
    /// `files` reads what the broker keeps beside its store.
    #[must_use]
    pub fn new(
        store: Store,
        handle: Handle,
        cluster: Option<Arc<dyn ClusterHandle>>,
        clock: Clock,
        files: FileSource,
    ) -> Arc<Self> {
        Arc::new(Self { store, handle, cluster, clock, files, status: Mutex::default() })
    }

    /// How it is with them.
    #[must_use]
    pub fn status(&self) -> BackupStatus {
        self.status.lock().clone()
    }

    /// Begins a backup. It will have everything that any node has acknowledged before this returns.
    ///
    /// # Errors
    /// When another one is being made, or this node of a cluster may lack something.
    pub async fn begin(self: &Arc<Self>) -> Result<Backup, BackupError> {
        if std::mem::replace(&mut self.status.lock().running, true) {
            return Err(BackupError::Busy);
        }
        let backup = Backup { backups: Arc::clone(self), created: self.clock.now() };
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

/// A backup that is being made. The next one can begin when it is dropped.
pub struct Backup {
    backups: Arc<Backups>,
    created: Wall,
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.backups.status.lock().running = false;
    }
}

impl Backup {
    /// About how long it will be.
    #[must_use]
    pub fn expected_bytes(&self) -> u64 {
        let store = &self.backups.store;
        let shards = (0..store.shard_count()).map(|shard| {
            let shard = store.lock(ShardId(shard));
            shard.queued_bytes() + shard.retained_bytes() + 256 * shard.session_count() as u64
        });
        shards.sum()
    }

    /// Writes it. Blocks, for as long as `out` takes, on a thread of its own: it gets a low priority.
    ///
    /// # Errors
    /// When the state cannot be copied, or `out` does not take it. What was written says so, if it can.
    pub fn write(&self, out: impl Write) -> Result<Summary, BackupError> {
        let summary = self.copy(out).map_err(BackupError::Copy)?;
        self.note_success();
        Ok(summary)
    }

    /// Writes it to a file in `folder`, which appears when it is whole and on the disk. On the disk of the data folder it
    /// leaves `floor` bytes free.
    pub(crate) fn write_file(&self, folder: &Path, name: &str, floor: u64) -> io::Result<Summary> {
        let store = &self.backups.store;
        let device = |path: &Path| path.metadata().map(|found| found.dev());
        let is_beside_data = Some(device(folder)?) == device(store.folder()).ok();
        let floor = if is_beside_data { floor } else { 0 };
        let mut out = AboveFloor { file: NewFile::create(&folder.join(name))?, store, floor };
        out.check_room(self.expected_bytes())?;
        let summary = self.copy(&mut out)?;
        out.file.finish()?;
        self.note_success();
        Ok(summary)
    }

    fn copy(&self, out: impl Write) -> io::Result<Summary> {
        task::lower_priority();
        let Backups { store, handle, .. } = &*self.backups;
        let out = BufWriter::with_capacity(WRITE_BYTES, out);
        let mut writer = Writer::begin(out, self.created, handle.broker_id_hex(), store.shard_count())?;
        match self.write_parts(&mut writer) {
            Ok((totals, files)) => {
                let (bytes, version) = (writer.finish()?, env!("CARGO_PKG_VERSION").to_owned());
                Ok(Summary { created: self.created, version, shards: store.shard_count(), totals, files, bytes })
            }
            Err(error) => {
                // If it is `out` that has failed, nobody reads this.
                let _ = writer.part(Kind::Failed, &[error.to_string().as_bytes()]).and_then(|()| writer.finish());
                Err(error)
            }
        }
    }

    fn write_parts<W: Write>(&self, writer: &mut Writer<W>) -> io::Result<(ShardTotals, Vec<String>)> {
        let Backups { store, clock, files, .. } = &*self.backups;
        let (mut totals, mut names) = (ShardTotals::default(), Vec::new());
        for number in 0..store.shard_count() {
            let shard = number.to_le_bytes();
            let held = store.copy_shard(ShardId(number), &mut |rows| writer.part(Kind::Rows, &[&shard, rows]))?;
            let copied = clock.now().0;
            writer.json(Kind::Shard, &ShardEnd { shard: number, copied, held })?;
            totals = totals.plus(held);
        }
        for (name, content) in files()? {
            writer.part(Kind::File, &[name.as_bytes(), &[0], &content])?;
            names.push(name.to_owned());
        }
        writer.json(Kind::End, &End { held: totals })?;
        Ok((totals, names))
    }

    fn note_success(&self) {
        self.backups.status.lock().last_at = Some(Time(self.created));
    }
}

/// A file that leaves the store so much of its disk; 0 if it is on another one.
struct AboveFloor<'a> {
    file: NewFile,
    store: &'a Store,
    floor: u64,
}

impl AboveFloor<'_> {
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.floor == 0 || self.store.free_space().is_none_or(|free| free >= self.floor.saturating_add(bytes)) {
            return Ok(());
        }
        let what = "the backup would leave less than store.free_space_floor on the data disk: set backup.folder to another \
            disk, or lower backup.keep";
        Err(io::Error::new(io::ErrorKind::StorageFull, what))
    }
}

impl Write for AboveFloor<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_room(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
