//! Scheduled backups. The broker writes dated files into a directory and keeps the newest ones.
//!
//! File names contain the broker's ID, and a broker touches only its own files. Other brokers may share the directory,
//! and a broker that has lost its data must not replace its earlier backups with empty ones.

use crate::new_file::remove_abandoned_temporary_files;
use crate::service::Backups;
use crate::{BackupError, Summary};
use nightjar_base::{Tick, Wall, millis};
use nightjar_broker::inspect::Time;
use nightjar_platform::clock::local_offset_ms;
use nightjar_platform::task;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

/// How often to check whether a backup is due or the settings have changed.
pub(crate) const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a failed backup, unless the schedule's interval is shorter.
const FAILED_BACKUP_RETRY_DELAY: Duration = Duration::from_secs(60);
const DAY_MS: i64 = 86_400_000;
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

/// Whether a backup that runs at the local time `at`, once in `every`, is due. `offset` gives the time zone's offset.
///
/// Days are counted on the wall clock, so a change to or from daylight saving time neither skips nor repeats a backup.
fn is_due_at(at: Duration, every: Duration, (last, now): (Wall, Wall), offset: impl Fn(Wall) -> i64) -> bool {
    let day = |time: Wall| (time.0.cast_signed() + offset(time) - millis(at).cast_signed()).div_euclid(DAY_MS);
    // A last backup that is days ahead comes from a wrong clock, and must not delay the next one.
    !(-1..millis(every).cast_signed() / DAY_MS).contains(&(day(now) - day(last)))
}

impl Backups {
    /// Creates scheduled backups forever. Polls `schedule` for the current settings, and for the local time of day of
    /// backups, if there is one.
    pub async fn run(self: Arc<Self>, schedule: impl Fn() -> Option<(Schedule, Option<Duration>)>) {
        // No backup starts before `due`, which is on the monotonic clock.
        let (mut current, mut due, mut last) = (None, Tick(0), None);
        loop {
            let wanted = schedule();
            if wanted != current {
                last = self.switch_to_schedule(wanted.as_ref().map(|(schedule, _)| schedule));
                let interval =
                    wanted.as_ref().filter(|(_, at)| at.is_none()).map(|(schedule, _)| millis(schedule.every));
                let rest = interval
                    .zip(last)
                    .map(|(every, last)| every.saturating_sub(self.clock.now().0.saturating_sub(last.0)));
                due = Tick(self.clock.tick().0.saturating_add(rest.unwrap_or(0)));
                current = wanted;
            }
            let (started, now) = (self.clock.now(), self.clock.tick());
            if let Some((schedule, at)) = current.as_ref().filter(|_| now >= due)
                && at.zip(last).is_none_or(|(at, last)| is_due_at(at, schedule.every, (last, started), local_offset_ms))
            {
                let result = self.create_backup(schedule).await;
                // If another backup is running, try again at the next poll.
                if !matches!(result, Err(BackupError::Busy)) {
                    let delay = match (&result, at) {
                        (Err(_), _) => schedule.every.min(FAILED_BACKUP_RETRY_DELAY),
                        (Ok(_), None) => schedule.every,
                        (Ok(_), Some(_)) => Duration::ZERO,
                    };
                    due = Tick(now.0.saturating_add(millis(delay)));
                    last = if result.is_ok() { Some(started) } else { last };
                    self.record_result(result, started);
                }
            }
            task::sleep(SCHEDULE_POLL_INTERVAL).await;
        }
    }

    /// Switches to a new schedule. Returns the time of the newest backup in its directory.
    fn switch_to_schedule(&self, schedule: Option<&Schedule>) -> Option<Wall> {
        let broker = self.broker_handle.operator().broker_id_hex();
        let newest = schedule.and_then(|schedule| newest_backup_time(&schedule.folder, &broker, self.clock.now()));
        let mut status = self.status.lock();
        status.every_seconds = schedule.map(|schedule| schedule.every.as_secs());
        status.folder = schedule.map(|schedule| schedule.folder.display().to_string());
        (status.failed_at, status.error) = (None, None);
        status.last_at = status.last_at.max(newest.map(Time));
        newest
    }

    async fn create_backup(self: &Arc<Self>, schedule: &Schedule) -> Result<(PathBuf, Summary), BackupError> {
        let backup = self.begin().await?;
        let (broker, now, schedule) =
            (self.broker_handle.operator().broker_id_hex(), self.clock.now(), schedule.clone());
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
    fn a_time_of_day_gives_one_backup_per_day_across_clock_changes() {
        const MINUTE: u64 = 60_000;
        let (at, day) = (Duration::from_secs(150 * 60), Duration::from_secs(86_400));
        // The clocks go forward at 02:00 on day 2, and back at 03:00 on day 4. 02:30 is skipped once and repeated once.
        let summer = (2 * 1_440 + 60) * MINUTE..(4 * 1_440 + 60) * MINUTE;
        let offset = |time: Wall| if summer.contains(&time.0) { 7_200_000 } else { 3_600_000 };
        let backups = |every| {
            let mut all = vec![Wall(600 * MINUTE)];
            for now in (600..6 * 1_440).map(|minute| Wall(minute * MINUTE)) {
                all.extend(is_due_at(at, every, (all[all.len() - 1], now), offset).then_some(now));
            }
            all[1..].iter().map(|time| time.to_date_time()[8..16].to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(backups(day), ["02T01:30", "03T01:00", "04T00:30", "05T00:30", "06T01:30"]);
        assert_eq!(backups(2 * day), ["03T01:00", "05T00:30"]);
        let year = Wall(365 * 1_440 * MINUTE);
        assert!(is_due_at(at, day, (year, Wall(0)), |_| 0) && is_due_at(at, day, (Wall(0), year), |_| 0));
    }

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
