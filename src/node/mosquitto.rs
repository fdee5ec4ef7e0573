//! The configuration and the exports of a node that runs in mosquitto's place.

use nightjar_base::ShardId;
use nightjar_config::{Config, ConfigErrors, Durability, Loaded, OverridesFile, Sources};
use nightjar_import::{DropIn, ExportReport, ExportSource, MosquittoArguments, Volume, VolumeError};
use nightjar_platform::clock::Clock;
use nightjar_platform::signal::UserSignal;
use nightjar_platform::task;
use nightjar_store::{Contents, Store};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing::{error, info, warn};

/// After an export, the next one waits at least this many times as long as it took.
const MIN_PAUSE_FACTOR: u64 = 10;

/// mosquitto's configuration, with Nightjar's own sources above it.
#[derive(Clone)]
pub(crate) struct MosquittoSource {
    pub(crate) arguments: MosquittoArguments,
    pub(crate) sources: Sources,
}

impl MosquittoSource {
    /// The sources above mosquitto's configuration. The default config file is `nightjar.toml` beside mosquitto's.
    pub(crate) fn own_sources(&self) -> Sources {
        let adjacent = self.arguments.conf.as_ref().map(|conf| conf.with_file_name("nightjar.toml"));
        // An unreadable file must cause an error, because it may have restrictions.
        let is_missing =
            |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        Sources { file: self.sources.file().or(adjacent.filter(|path| !is_missing(path))), ..self.sources.clone() }
    }

    pub(crate) fn load_partly(
        &self,
        drop_in: &DropIn,
        overrides: Option<OverridesFile>,
    ) -> Result<(Loaded, ConfigErrors), ConfigErrors> {
        Config::load_partly_over(Some(&drop_in.layer), &Sources { overrides, ..self.own_sources() })
    }
}

/// Keeps mosquitto's database up to date.
pub(crate) struct Exporter {
    volume: Volume,
    arguments: MosquittoArguments,
    startup_translation: DropIn,
    /// The data of a cluster also changes while this node is stopped.
    is_cluster_node: bool,
    is_stopping: AtomicBool,
    /// The store of the running broker. An export holds the mutex, so the final export can wait for it, and then close
    /// the store.
    running_store: Mutex<Option<Store>>,
}

impl Exporter {
    /// Locks the volume. Returns `None` if the broker does not persist its data.
    pub(crate) fn open(
        source: &MosquittoSource,
        drop_in: &DropIn,
        config: &Config,
    ) -> Result<Option<Self>, VolumeError> {
        let Some(database) = drop_in.database.as_ref().filter(|_| config.store.durability != Durability::Memory) else {
            return Ok(None);
        };
        Ok(Some(Self {
            volume: Volume::lock(database, &config.node.data)?,
            arguments: source.arguments.clone(),
            startup_translation: drop_in.clone(),
            is_cluster_node: config.cluster.listen.is_some(),
            is_stopping: AtomicBool::new(false),
            running_store: Mutex::new(None),
        }))
    }

    pub(crate) fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Whether Nightjar can write the database's format.
    pub(crate) fn can_export(&self) -> bool {
        !self.startup_translation.has_sqlite_database
    }

    fn export(
        &self,
        source: ExportSource<'_>,
        check: &dyn Fn(u64) -> io::Result<()>,
    ) -> Result<ExportReport, VolumeError> {
        // mosquitto will read the file as it is now.
        let current = self.arguments.translate_for_export();
        self.volume.export(source, current.as_ref().unwrap_or(&self.startup_translation), Clock::machine().now(), check)
    }

    /// Exports the data directory of a stopped broker.
    pub(crate) fn export_stopped(&self) -> Result<ExportReport, VolumeError> {
        self.is_stopping.store(true, Ordering::Relaxed);
        *self.running_store.lock() = None;
        let contents = Contents::read(self.volume.data())?;
        let report = self.export(ExportSource::Stopped(&contents), &|_| Ok(()))?;
        self.volume.set_exported(report.is_complete() && !self.is_cluster_node)?;
        Ok(report)
    }

    fn export_running(&self) -> io::Result<ExportReport> {
        task::lower_priority();
        let stopping = || io::Error::other("the broker is stopping");
        let store = self.running_store.lock();
        let store = store.as_ref().ok_or_else(stopping)?;
        let headroom = u64::try_from(store.disk_headroom()).unwrap_or(0);
        let check = |bytes| {
            if self.is_stopping.load(Ordering::Relaxed) {
                return Err(stopping());
            }
            if bytes > headroom {
                return Err(io::Error::other("the export would leave too little disk space for the broker"));
            }
            Ok(())
        };
        self.export(ExportSource::Running(store), &check).map_err(io::Error::other)
    }

    /// Exports at `autosave_interval` if the store has changed, and at SIGUSR1.
    pub(super) async fn autosave(self: Arc<Self>, store: Store, mut signal: UserSignal) {
        let (clock, interval) = (Clock::machine(), self.startup_translation.process.autosave_interval);
        *self.running_store.lock() = Some(store.clone());
        let (mut exported_indexes, mut pause) = (Vec::new(), Duration::ZERO);
        loop {
            let is_requested = tokio::select! {
                () = signal.next() => true,
                () = task::sleep(pause.max(interval.unwrap_or_default())), if interval.is_some() => false,
            };
            let indexes: Vec<_> = (0..store.shard_count()).map(|shard| store.lock(ShardId(shard)).applied()).collect();
            if indexes == exported_indexes && !is_requested {
                continue;
            }
            let (exporter, started) = (Arc::clone(&self), clock.tick());
            match task::blocking("export", move || exporter.export_running()).await.flatten() {
                Ok(report) => {
                    self.log_export(&report);
                    exported_indexes = indexes;
                }
                Err(error) => error!(%error, "cannot export for mosquitto; Nightjar's own data is safe"),
            }
            pause = Duration::from_millis(clock.tick().since(started) * MIN_PAUSE_FACTOR);
        }
    }

    pub(crate) fn log_export(&self, report: &ExportReport) {
        let ExportReport { sessions, queued, retained, .. } = report;
        info!(file = %self.volume.database().display(), sessions, queued, retained, "exported for mosquitto");
        self.warnings(report).iter().for_each(|warning| warn!("{warning}"));
    }

    pub(crate) fn warnings(&self, report: &ExportReport) -> Vec<String> {
        let cluster = "this node belongs to a cluster: the export lacks what the other nodes accept without it";
        report.warnings().into_iter().chain(self.is_cluster_node.then(|| cluster.to_owned())).collect()
    }
}
