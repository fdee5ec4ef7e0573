//! Keeps mosquitto's database and Nightjar's data directory side by side, so that either broker can run next.
//!
//! A file in the data directory has the digests of the databases that Nightjar has imported or exported. A database with
//! another digest means that mosquitto has run. That database replaces the data directory only if the directory has
//! nothing that mosquitto lacked. Each step ends with a rename, and nothing is deleted except unfinished output.

use crate::convert::Counts;
use crate::drop_in::{DropIn, MosquittoArguments};
use crate::error::ImportError;
use crate::export::{ExportReport, ExportSource, write_database};
use crate::load::load_into_store;
use crate::new_file::NewFile;
use crate::persistence::{convert_database, queue_limits, read_database};
use nightjar_base::{Wall, hex};
use nightjar_config::{Config, access};
use nightjar_platform::atomic_file;
use nightjar_store::{StoreConfig, StoreError};
use ring::digest::{Context, SHA256};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const DIGESTS_FILE: &str = "mosquitto-digests";
/// This file exists while the store has nothing that the database lacks. Removing it needs no disk space.
const EXPORTED_FILE: &str = "mosquitto-exported";
/// The files that outlast an import: the bridges that were changed at run time, and the admin token.
const SETTINGS_FILES: [&str; 2] = ["bridges.toml", "admin.token"];
const BUFFER_BYTES: usize = 256 << 10;

/// Why the volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// mosquitto's database cannot be imported.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The data directory is in use.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A file cannot be read or written.
    #[error("{}: {why}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The cause, and how to fix it.
        why: String,
    },
    /// Each broker may have data that the other lacks.
    #[error(
        "mosquitto has changed {database}, but Nightjar's last export was incomplete: Nightjar was killed, or has data \
         that mosquitto cannot hold. Choose the data to continue with, and start again:\n\
         - for mosquitto's data, rename {data}\n\
         - for Nightjar's data, rename {database}",
        database = database.display(), data = data.display()
    )]
    Diverged {
        /// mosquitto's database.
        database: PathBuf,
        /// Nightjar's data directory.
        data: PathBuf,
    },
    /// A cluster node cannot take its data from mosquitto, because the other nodes have their own copies.
    #[error(
        "a cluster node cannot import {}. Choose the data to continue with:\n\
         - for the cluster's data, rename that file\n\
         - for mosquitto's data, start once without the cluster settings, and then form a new cluster",
        .0.display()
    )]
    ClusterNode(PathBuf),
}

fn failed<'a>(action: &'a str, path: &'a Path) -> impl Fn(io::Error) -> VolumeError + 'a {
    move |error| VolumeError::File { path: path.to_owned(), why: access::explain(path, action, &error) }
}

/// The result of an import into the volume.
#[derive(Debug)]
pub struct VolumeImport {
    /// The numbers of imported items.
    pub counts: Counts,
    /// What was skipped or changed.
    pub notes: Vec<String>,
    /// The copy of the imported database.
    pub original: Option<PathBuf>,
    /// The new name of the earlier data directory.
    pub set_aside: Option<PathBuf>,
}

/// The digests of the databases that have nothing that the store in `data` lacks. If they are unreadable, there are
/// none, so the operator has to choose.
fn known_digests(data: &Path) -> Vec<String> {
    fs::read_to_string(data.join(DIGESTS_FILE)).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn record_digests<'a>(data: &Path, digests: impl IntoIterator<Item = &'a String>) -> Result<(), VolumeError> {
    let text: String = digests.into_iter().flat_map(|digest| [digest, "\n"]).collect();
    write_record(data, DIGESTS_FILE, &text)
}

fn write_record(data: &Path, name: &str, text: &str) -> Result<(), VolumeError> {
    let path = data.join(name);
    let mut file = NewFile::create(&path, &[data]).map_err(failed("write", &path))?;
    file.write_all(text.as_bytes()).and_then(|()| file.finish()).map_err(failed("write", &path))
}

/// mosquitto's database and Nightjar's data directory, locked against other Nightjar processes.
#[derive(Debug)]
pub struct Volume {
    database: PathBuf,
    data: PathBuf,
    _locked_file: File,
}

impl Volume {
    /// Locks the volume.
    ///
    /// # Errors
    /// When another process has the lock, or the directory of the database is not writable.
    pub fn lock(database: &Path, data: &Path) -> Result<Self, VolumeError> {
        let path = database.with_added_extension("lock");
        // The broker must be able to open a file that an export by root has left.
        let create = |_| File::create(&path).inspect(|file| drop(file.set_permissions(Permissions::from_mode(0o644))));
        let file = File::open(&path).or_else(create).map_err(|error| VolumeError::File {
            path: path.clone(),
            why: format!(
                "{}; persistence_location must be a writable directory",
                access::explain(&path, "write", &error)
            ),
        })?;
        // A broker that was started with `nightjar serve` has only the store's lock.
        let store_lock = File::open(data.join("lock")).ok();
        if store_lock.iter().chain([&file]).any(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock))) {
            return Err(StoreError::Locked { folder: data.to_owned(), pid: None }.into());
        }
        Ok(Self { database: database.to_owned(), data: data.to_owned(), _locked_file: file })
    }

    /// The path of mosquitto's database.
    #[must_use]
    pub fn database(&self) -> &Path {
        &self.database
    }

    /// The path of the data directory.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Whether mosquitto has changed the database, and the store has nothing that mosquitto lacked.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub fn is_database_newer(&self) -> Result<bool, VolumeError> {
        let is_unknown = |digest: String| !known_digests(&self.data).contains(&digest);
        Ok(self.data.join(EXPORTED_FILE).exists() && digest_of(&self.database)?.is_some_and(is_unknown))
    }

    /// Imports the database, unless the data directory is up to date.
    ///
    /// # Errors
    /// When both have changed, or the import fails. The database and the data directory then keep their content.
    pub fn import_if_newer(
        &self,
        arguments: &MosquittoArguments,
        config: &Config,
        now: Wall,
    ) -> Result<Option<VolumeImport>, VolumeError> {
        let digest = digest_of(&self.database)?;
        let has_data = !crate::content_of(&self.data).map_err(failed("read", &self.data))?.is_empty();
        if has_data && digest.as_ref().is_none_or(|digest| known_digests(&self.data).contains(digest)) {
            return Ok(None);
        }
        if config.cluster.listen.is_some() {
            return digest.map_or(Ok(None), |_| Err(VolumeError::ClusterNode(self.database.clone())));
        }
        if has_data && !self.data.join(EXPORTED_FILE).exists() {
            return Err(VolumeError::Diverged { database: self.database.clone(), data: self.data.clone() });
        }
        // An unset clock would cut the expiry times short.
        let saved_at = || self.database.metadata().ok()?.mtime().try_into().ok().map(|at| Wall(0).plus_seconds(at));
        let now = if now.is_unset() { saved_at().unwrap_or(now) } else { now };
        let staging = self.data.with_added_extension("importing");
        let _ = fs::remove_dir_all(&staging);
        let imported = self.import_through(&staging, digest, (arguments, config, now));
        imported.inspect_err(|_| drop(fs::remove_dir_all(&staging)))
    }

    fn import_through(
        &self,
        staging: &Path,
        digest: Option<String>,
        (arguments, config, now): (&MosquittoArguments, &Config, Wall),
    ) -> Result<Option<VolumeImport>, VolumeError> {
        let mut translation = arguments.translation().map_err(ImportError::InvalidResult)?;
        let earlier_notes = translation.notes().len();
        let found = digest.as_ref().map(|_| read_database(Some(&self.database), None, &mut translation)).transpose()?;
        let converted = found.flatten().map(|(_, database)| convert_database(database, &mut translation, now));
        let unreadable = |why| ImportError::Unreadable { path: self.database.clone(), why };
        let mut conversion = converted.transpose().map_err(unreadable)?.unwrap_or_default();
        conversion.user_commands = std::mem::take(&mut translation.user_commands);
        let create =
            |path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("write", path));
        if digest.is_none() && conversion.user_commands.is_empty() {
            create(&self.data)?;
            return write_record(&self.data, EXPORTED_FILE, "").map(|()| None);
        }
        create(staging)?;
        let (counts, mut limits) = (conversion.counts, queue_limits(config));
        (limits.messages, limits.bytes) =
            (limits.messages.max(counts.longest_queue), limits.bytes.max(counts.largest_queue));
        let store = StoreConfig { shards: config.store.shards, ..StoreConfig::new(staging) };
        load_into_store(store, &conversion, limits, now).map_err(ImportError::from)?;
        record_digests(staging, &digest)?;
        write_record(staging, EXPORTED_FILE, "")?;
        for name in SETTINGS_FILES {
            let path = self.data.join(name);
            if path.exists() {
                write_record(staging, name, &fs::read_to_string(&path).map_err(failed("read", &path))?)?;
            }
        }
        let original = digest.map(|_| self.keep_database()).transpose()?;
        // A rename replaces only an empty directory.
        let has_files = fs::read_dir(&self.data).is_ok_and(|mut entries| entries.next().is_some());
        let set_aside = has_files.then(|| unused_name(&self.data, "before-import"));
        if let Some(name) = &set_aside {
            rename_durably(&self.data, name)?;
        }
        rename_durably(staging, &self.data)?;
        Ok(Some(VolumeImport { counts, notes: translation.notes()[earlier_notes..].to_vec(), original, set_aside }))
    }

    /// Keeps the database under a second name. Both brokers replace the file by a rename, so a link is enough.
    fn keep_database(&self) -> Result<PathBuf, VolumeError> {
        let path = unused_name(&self.database, "before-nightjar");
        let copy = || {
            let mut copy = NewFile::create(&path, &[&self.database])?;
            io::copy(&mut File::open(&self.database)?, &mut copy)?;
            copy.finish()
        };
        fs::hard_link(&self.database, &path).or_else(|_| copy()).map_err(failed("write", &path))?;
        Ok(path)
    }

    /// Records whether the database has all data of the store. Returns the previous value.
    ///
    /// # Errors
    /// When the record cannot be written.
    pub fn set_exported(&self, is_exported: bool) -> Result<bool, VolumeError> {
        let path = self.data.join(EXPORTED_FILE);
        let previous = path.exists();
        if is_exported {
            write_record(&self.data, EXPORTED_FILE, "")?;
        } else if previous {
            fs::remove_file(&path).and_then(|()| File::open(&self.data)?.sync_all()).map_err(failed("write", &path))?;
        }
        Ok(previous)
    }

    /// Replaces the database with an export. `check` receives the number of bytes so far, and may abort the export.
    /// Only one export may run at a time.
    ///
    /// # Errors
    /// When the store cannot be read, the file cannot be written, or `check` fails. The database is then unchanged.
    pub fn export(
        &self,
        source: ExportSource<'_>,
        drop_in: &DropIn,
        now: Wall,
        check: &dyn Fn(u64) -> io::Result<()>,
    ) -> Result<ExportReport, VolumeError> {
        let write_failed = failed("write", &self.database);
        // mosquitto takes a database that it may not read for an empty one.
        let models = [&self.database, self.database.parent().unwrap_or(&self.data), &self.data];
        let mut file = NewFile::create(&self.database, &models).map_err(&write_failed)?;
        file.check = Some(check);
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, &mut file);
        let mut report = write_database(source, &drop_in.target, now, &mut out).map_err(&write_failed)?;
        out.flush().map_err(&write_failed)?;
        drop(out);
        let (old, new) = (digest_of(&self.database)?, hex(file.digest.clone().finish().as_ref()));
        if old.as_ref().is_some_and(|old| !known_digests(&self.data).contains(old)) {
            report.replaced_database = Some(self.keep_database()?);
        }
        // After a crash, either database may be in place.
        record_digests(&self.data, old.iter().chain([&new]))?;
        file.finish().map_err(write_failed)?;
        record_digests(&self.data, [&new])?;
        Ok(report)
    }
}

/// The digest of a file. `None` if it is missing or empty, which mosquitto takes for an empty database.
fn digest_of(path: &Path) -> Result<Option<String>, VolumeError> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => BufReader::with_capacity(BUFFER_BYTES, opened.map_err(failed("read", path))?),
    };
    let mut context = None;
    while let bytes @ [_, ..] = file.fill_buf().map_err(failed("read", path))? {
        context.get_or_insert_with(|| Context::new(&SHA256)).update(bytes);
        let length = bytes.len();
        file.consume(length);
    }
    Ok(context.map(|context| hex(context.finish().as_ref())))
}

/// `PATH.SUFFIX`, or `PATH.SUFFIX-N` if that exists.
fn unused_name(path: &Path, suffix: &str) -> PathBuf {
    let (mut name, mut number) = (path.with_added_extension(suffix), 1);
    while name.symlink_metadata().is_ok() {
        number += 1;
        name = path.with_added_extension(format!("{suffix}-{number}"));
    }
    name
}

fn rename_durably(from: &Path, to: &Path) -> Result<(), VolumeError> {
    File::open(from).and_then(|directory| atomic_file::put_in_place(&directory, from, to)).map_err(failed("write", to))
}
