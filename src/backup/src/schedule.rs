//! Scheduled backups. The broker writes dated files into a directory and keeps the newest ones.
//!
//! File names contain the broker's ID, and a broker touches only its own files. Other brokers may share the directory,
//! and a broker that has lost its data must not replace its earlier backups with empty ones.

use crate::new_file::remove_abandoned_temporary_files;
use crate::service::Backups;
use crate::{BackupError, Summary};
use nightjar_base::{Tick, Wall, millis};
use nightjar_broker::inspect::Time;
use nightjar_platform::task;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// How often to check whether a backup is due or the settings have changed.
pub(crate) const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a failed backup, unless the schedule's interval is shorter.
const FAILED_BACKUP_RETRY_DELAY: Duration = Duration::from_secs(60);
const FILE_NAME_PREFIX: &str = "nightjar-";
const FILE_NAME_SUFFIX: &str = ".backup";

/// The settings for scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The interval between backups.
    pub every: Duration,
    /// The number of backups to keep.
    pub keep: usize,
    /// The directory for the backup files.
    pub folder: PathBuf,
    /// Whether to create a missing directory. A configured directory may be missing because its disk is not mounted.
    pub makes_folder: bool,
    /// The free space to leave if the backups are on the same disk as the data directory.
    pub free_space_floor: u64,
}

impl Schedule {
    /// The default backup directory, relative to the data directory.
    pub const FOLDER: &str = "backups";
}

impl Backups {
    /// Creates scheduled backups forever. Polls `schedule` for the current settings.
    pub async fn run(self: Arc<Self>, schedule: impl Fn() -> Option<Schedule>) {
        // `due` is the time of the next backup, on the monotonic clock.
        let (mut current, mut due) = (None, Tick(0));
        loop {
            let wanted = schedule();
            if wanted != current {
                due = self.switch_to_schedule(wanted.as_ref());
                current = wanted;
            }
            if let Some(schedule) = current.as_ref().filter(|_| self.clock.tick() >= due) {
                let (started, now) = (self.clock.now(), self.clock.tick());
                let result = self.create_backup(schedule).await;
                // If another backup is running, try again at the next poll.
                if !matches!(result, Err(BackupError::Busy)) {
                    let delay =
                        if result.is_ok() { schedule.every } else { schedule.every.min(FAILED_BACKUP_RETRY_DELAY) };
                    due = Tick(now.0.saturating_add(millis(delay)));
                    self.record_result(result, started);
                }
            }
            task::sleep(SCHEDULE_POLL_INTERVAL).await;
        }
    }

    /// Switches to a new schedule. Returns when its first backup is due, taking existing backup files into account.
    fn switch_to_schedule(&self, schedule: Option<&Schedule>) -> Tick {
        let (now, tick) = (self.clock.now(), self.clock.tick());
        let broker = self.broker_handle.broker_id_hex();
        let newest = schedule.and_then(|schedule| newest_backup_time(&schedule.folder, &broker, now));
        let mut status = self.status.lock();
        status.every_seconds = schedule.map(|schedule| schedule.every.as_secs());
        status.folder = schedule.map(|schedule| schedule.folder.display().to_string());
        (status.failed_at, status.error) = (None, None);
        status.last_at = status.last_at.max(newest.map(Time));
        let every = schedule.map_or(0, |schedule| millis(schedule.every));
        newest.map_or(tick, |at| Tick(tick.0.saturating_add(every.saturating_sub(now.0 - at.0))))
    }

    async fn create_backup(self: &Arc<Self>, schedule: &Schedule) -> Result<(PathBuf, Summary), BackupError> {
        let backup = self.begin().await?;
        let (broker, now, schedule) = (self.broker_handle.broker_id_hex(), self.clock.now(), schedule.clone());
        let work = move || {
            let (directory, name) = (&schedule.folder, backup_file_name(now, &broker));
            let write = || {
                if schedule.makes_folder {
                    create_directory(directory)?;
                }
                // Prune before writing too, because surplus backups may be what fills the disk.
                remove_old_backups(&schedule, &broker, now)?;
                let summary = backup.write_file(&schedule, &name)?;
                remove_old_backups(&schedule, &broker, now)?;
                Ok(summary)
            };
            let summary = write().map_err(|source| BackupError::io(directory, add_read_only_hint(source)))?;
            Ok((directory.join(name), summary))
        };
        task::blocking("backup", work).await.map_err(BackupError::Copy)?
    }

    fn record_result(&self, result: Result<(PathBuf, Summary), BackupError>, started: Wall) {
        let mut status = self.status.lock();
        match result {
            Ok((path, summary)) => {
                tracing::info!(file = %path.display(), bytes = summary.bytes, "scheduled backup completed");
                (status.failed_at, status.error) = (None, None);
            }
            Err(error) => {
                tracing::error!(%error, "the scheduled backup failed");
                (status.failed_at, status.error) = (Some(Time(started)), Some(error.to_string()));
            }
        }
    }
}

fn add_read_only_hint(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::ReadOnlyFilesystem {
        return error;
    }
    io::Error::new(error.kind(), format!("{error}: under systemd, add the directory to the service's ReadWritePaths="))
}

/// Builds a backup file name such as `nightjar-2026-12-23T07-00-00Z-5f3a9c01d2e4b768.backup`. Such names sort by date.
fn backup_file_name(at: Wall, broker: &str) -> String {
    let date = Time(at).to_string().replace(':', "-");
    format!("{FILE_NAME_PREFIX}{}Z-{broker}{FILE_NAME_SUFFIX}", date.split('.').next().unwrap_or_default())
}

fn create_directory(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Whether `name` is the name of one of this broker's scheduled backups.
fn is_own_backup(name: &str, broker: &str) -> bool {
    let form = "0000-00-00T00-00-00Z-";
    let fits = |(form, byte): (u8, u8)| if form == b'0' { byte.is_ascii_digit() } else { byte == form };
    let date =
        name.strip_prefix(FILE_NAME_PREFIX).and_then(|rest| rest.strip_suffix(FILE_NAME_SUFFIX)?.strip_suffix(broker));
    date.is_some_and(|date| date.len() == form.len() && form.bytes().zip(date.bytes()).all(fits))
}

/// The names of this broker's scheduled backups in `directory`, oldest first.
fn list_own_backups(directory: &Path, broker: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| is_own_backup(name, broker)));
    }
    names.sort();
    Ok(names)
}

/// The modification time of the newest backup. Times after `now` are ignored, because they come from a clock that was
/// ahead.
fn newest_backup_time(directory: &Path, broker: &str, now: Wall) -> Option<Wall> {
    let written = |name: &String| {
        let since = fs::metadata(directory.join(name)).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        Some(Wall(millis(since)))
    };
    list_own_backups(directory, broker).ok()?.iter().filter_map(written).filter(|at| *at <= now).max()
}

/// The paths of this broker's scheduled backups, in the order in which they were written.
pub(crate) fn backups_by_age(directory: &Path, broker: &str, now: Wall) -> io::Result<Vec<PathBuf>> {
    let (mut names, present) = (list_own_backups(directory, broker)?, backup_file_name(now, broker));
    // Files dated in the future were written earlier by a clock that was ahead, so treat them as the oldest.
    let later = names.partition_point(|name| *name <= present);
    names.rotate_left(later);
    Ok(names.iter().map(|name| directory.join(name)).collect())
}

/// Deletes a backup, unless another thread has just done so.
pub(crate) fn delete_backup(path: &Path, reason: &str) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.inspect(|()| tracing::info!(file = %path.display(), reason, "scheduled backup deleted")),
    }
}

/// Removes all but the newest `keep` backups, and any temporary files left by a crash.
fn remove_old_backups(schedule: &Schedule, broker: &str, now: Wall) -> io::Result<()> {
    remove_abandoned_temporary_files(&schedule.folder, &|name| is_own_backup(name, broker));
    let paths = backups_by_age(&schedule.folder, broker, now)?;
    let old = paths.len().saturating_sub(schedule.keep.max(1));
    paths[..old].iter().try_for_each(|path| delete_backup(path, "backup.keep is exceeded"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn pruning_keeps_the_newest_backups_and_other_files() {
        let directory = tempfile::tempdir().unwrap();
        let (path, day) = (directory.path(), |day: u64| Wall(day * 86_400_000));
        let own = |number| backup_file_name(day(number), "0a");
        let others = [
            "another file".to_owned(),
            "nightjar-before-upgrade.backup".to_owned(),
            "nightjar-data.tar.part".to_owned(),
            backup_file_name(day(0), "0b"),
            format!("{}.00000078.part", backup_file_name(day(0), "0b")),
        ];
        // The backups of days 900 and 901 simulate a clock that was ahead.
        let all = [0, 1, 2, 3, 4, 900, 901].map(own).into_iter().chain([format!("{}.00000077.part", own(3))]);
        all.chain(others.clone()).for_each(|name| fs::write(path.join(name), "").unwrap());
        let (every, directory) = (Duration::from_secs(1), path.to_owned());
        remove_old_backups(
            &Schedule { every, keep: 2, folder: directory, makes_folder: false, free_space_floor: 0 },
            "0a",
            day(4),
        )
        .unwrap();
        let mut names: Vec<_> =
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        let mut kept: Vec<_> = [3, 4].map(own).into_iter().chain(others).collect();
        kept.sort();
        assert_eq!(names, kept);
        assert!(newest_backup_time(path, "0a", Wall(u64::MAX)).is_some());
        assert_eq!(
            (newest_backup_time(path, "0a", day(4)), newest_backup_time(path, "0c", Wall(u64::MAX))),
            (None, None)
        );
    }
}
