//! Scheduled backups on the data disk yield their space to the broker's data. The newest backup always stays.
//!
//! The older backups and the one being written are registered as temporary space. They therefore never make the disk
//! short, and streams continue to grow while those backups are deleted.

use crate::new_file::NewFile;
use crate::schedule::{SCHEDULE_POLL_INTERVAL, Schedule, backups_by_age, delete_backup};
use crate::service::Backups;
use nightjar_platform::task;
use nightjar_store::{Store, TemporarySpace};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// While space is ample, the directory is measured this rarely, to notice files that an operator has added or removed.
const MEASURE_INTERVAL_MS: u64 = 30_000;

pub(crate) fn is_on_data_disk(store: &Store, directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(directory).is_some_and(|own| Some(own) == device(store.folder()))
}

fn file_bytes(path: &Path) -> u64 {
    fs::symlink_metadata(path).map_or(0, |file| file.len())
}

impl Backups {
    /// The size of the files in the backup directory, if that directory is on the data disk.
    #[must_use]
    pub fn bytes_on_data_disk(&self) -> u64 {
        self.bytes_on_data_disk.load(Ordering::Relaxed)
    }

    /// Deletes older backups whenever the data disk would otherwise be short. Runs forever, and apart from
    /// [`Self::run`], because a backup can wait for disk space itself.
    pub async fn yield_space(self: Arc<Self>, schedule: impl Fn() -> Option<Schedule>) {
        let (mut measured, mut has_warned) = (None, false);
        loop {
            let (schedule, now) = (schedule(), self.clock.tick());
            let is_current = measured.as_ref().is_some_and(|(previous, last_backup, at)| {
                *previous == schedule && *last_backup == self.status().last_at && now.since(*at) < MEASURE_INTERVAL_MS
            });
            if !is_current || self.needs_space_of_older_backups() {
                measured = Some((schedule.clone(), self.status().last_at, now));
                let backups = Arc::clone(&self);
                let result =
                    task::blocking("backup", move || backups.free_data_disk(schedule.as_ref())).await.flatten();
                if let Err(error) = &result {
                    // Space that cannot be freed must count as used.
                    self.older_backups.set(0);
                    if !has_warned {
                        tracing::warn!(%error, "cannot delete older backups: check the permissions of backup.folder");
                    }
                }
                has_warned = result.is_err();
            }
            task::sleep(SCHEDULE_POLL_INTERVAL).await;
        }
    }

    fn needs_space_of_older_backups(&self) -> bool {
        let bytes = self.older_backups.bytes();
        bytes > 0 && self.store.disk_headroom().saturating_sub_unsigned(bytes) < 0
    }

    fn free_data_disk(&self, schedule: Option<&Schedule>) -> io::Result<()> {
        let default_folder = self.store.folder().join(Schedule::FOLDER);
        let folder = schedule.map_or(&default_folder, |schedule| &schedule.folder);
        if !is_on_data_disk(&self.store, folder) {
            self.older_backups.set(0);
            self.bytes_on_data_disk.store(0, Ordering::Relaxed);
            return Ok(());
        }
        let all = fs::read_dir(folder)?.flatten().map(|entry| file_bytes(&entry.path())).sum();
        self.bytes_on_data_disk.store(all, Ordering::Relaxed);
        if schedule.is_none() {
            // Without a schedule, the files are the operator's.
            self.older_backups.set(0);
            return Ok(());
        }
        self.delete_older_while(folder, "the disk is short of space", || self.needs_space_of_older_backups())
    }

    /// Registers the older backups as temporary space. Returns them, oldest first, and the size of the newest backup.
    fn measure_backups(&self, folder: &Path) -> io::Result<(Vec<PathBuf>, u64)> {
        let mut paths = backups_by_age(folder, &self.broker_handle.operator().broker_id_hex(), self.clock.now())?;
        let newest_bytes = paths.pop().map_or(0, |newest| file_bytes(&newest));
        self.older_backups.set(paths.iter().map(|path| file_bytes(path)).sum());
        Ok((paths, newest_bytes))
    }

    fn delete_older_while(&self, folder: &Path, reason: &str, lacks_space: impl Fn() -> bool) -> io::Result<()> {
        for path in self.measure_backups(folder)?.0.iter().take_while(|_| lacks_space()) {
            let bytes = file_bytes(path);
            delete_backup(path, reason)?;
            self.older_backups.set(self.older_backups.bytes().saturating_sub(bytes));
            self.bytes_on_data_disk.store(self.bytes_on_data_disk().saturating_sub(bytes), Ordering::Relaxed);
        }
        Ok(())
    }
}

/// A new backup on the data disk. It replaces older backups if it needs their space. Its writes fail if it would still
/// leave less than the floor, or would make the disk short.
pub(crate) struct SpaceLimitedFile<'a> {
    file: NewFile,
    /// The bytes written so far.
    space: TemporarySpace,
    backups: &'a Backups,
    schedule: &'a Schedule,
    /// The size of the newest backup, which becomes an older one when this file is complete.
    previous_bytes: u64,
}

impl<'a> SpaceLimitedFile<'a> {
    pub(crate) fn new(file: NewFile, backups: &'a Backups, schedule: &'a Schedule, expected: u64) -> io::Result<Self> {
        let previous_bytes = backups.measure_backups(&schedule.folder)?.1;
        let file = Self { file, space: backups.store.temporary_space(), backups, schedule, previous_bytes };
        file.make_room(expected)?;
        Ok(file)
    }

    fn make_room(&self, bytes: u64) -> io::Result<()> {
        let Self { backups, schedule, .. } = self;
        let refuse = |what: &str| {
            let text = format!("the backup would {what}: free some space, or set backup.folder to another disk");
            Err(io::Error::new(io::ErrorKind::StorageFull, text))
        };
        let needed = schedule.free_space_floor.saturating_add(bytes);
        let missing = || needed.saturating_sub(backups.store.free_space().unwrap_or(u64::MAX));
        if missing() > backups.older_backups.bytes() {
            return refuse("leave less than store.free_space_floor on the data disk");
        }
        // On a disk that is short anyway, a current backup is worth more than the space above the floor.
        let growth = (self.space.bytes() + bytes).saturating_sub(self.previous_bytes);
        if u64::try_from(backups.store.disk_headroom()).is_ok_and(|headroom| growth > headroom) {
            return refuse("leave the data disk short of space");
        }
        if missing() > 0 {
            backups.delete_older_while(&schedule.folder, "a new backup needs the space", || missing() > 0)?;
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.finish()?;
        // The previous backup must count as temporary before this one ceases to.
        self.backups.measure_backups(&self.schedule.folder).map(drop)
    }
}

impl Write for SpaceLimitedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.make_room(bytes.len() as u64)?;
        self.space.set(self.space.bytes() + bytes.len() as u64);
        self.file.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
