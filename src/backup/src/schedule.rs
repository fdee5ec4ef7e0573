//! Backups that the broker makes by itself: files by date in a folder, of which the newest are kept.
//!
//! Their names have the broker's id, and it touches no others: the folder may be another broker's too, and one that has lost its
//! data must not replace the backups of it by empty ones.

use crate::new_file::remove_abandoned;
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

/// How often to look whether one is due, or the settings have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure it is tried again so soon, or at the next time if that is earlier.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const PREFIX: &str = "nightjar-";
const SUFFIX: &str = ".backup";

/// When backups are made, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The time from one to the next.
    pub every: Duration,
    /// How many are kept.
    pub keep: usize,
    /// Their folder.
    pub folder: PathBuf,
    /// Whether the folder is made if it is not there. One that somebody has named may be that of a disk which is missing.
    pub makes_folder: bool,
    /// Bytes that stay free if it is on the disk of the data folder.
    pub free_space_floor: u64,
}

impl Schedule {
    /// The folder in the data folder, unless another one is set.
    pub const FOLDER: &str = "backups";
}

impl Backups {
    /// Makes backups by the schedule, which is asked for again and again. Runs for ever.
    pub async fn run(self: Arc<Self>, schedule: impl Fn() -> Option<Schedule>) {
        // By the clock that never jumps.
        let (mut current, mut due) = (None, Tick(0));
        loop {
            let wanted = schedule();
            if wanted != current {
                due = self.adopt(wanted.as_ref());
                current = wanted;
            }
            if let Some(schedule) = current.as_ref().filter(|_| self.clock.tick() >= due) {
                let (begun, now) = (self.clock.now(), self.clock.tick());
                let made = self.make(schedule).await;
                // One that somebody else is making only has to be waited for.
                if !matches!(made, Err(BackupError::Busy)) {
                    let delay = if made.is_ok() { schedule.every } else { schedule.every.min(RETRY_DELAY) };
                    due = Tick(now.0.saturating_add(millis(delay)));
                    self.note(made, begun);
                }
            }
            task::sleep(POLL_INTERVAL).await;
        }
    }

    /// Begins with another schedule. Returns when the first backup is due: files of an earlier run count.
    fn adopt(&self, schedule: Option<&Schedule>) -> Tick {
        let (now, tick) = (self.clock.now(), self.clock.tick());
        let broker = self.handle.broker_id_hex();
        let newest = schedule.and_then(|schedule| newest_in(&schedule.folder, &broker, now));
        let mut status = self.status.lock();
        status.every_seconds = schedule.map(|schedule| schedule.every.as_secs());
        status.folder = schedule.map(|schedule| schedule.folder.display().to_string());
        (status.failed_at, status.error) = (None, None);
        status.last_at = status.last_at.max(newest.map(Time));
        let every = schedule.map_or(0, |schedule| millis(schedule.every));
        newest.map_or(tick, |at| Tick(tick.0.saturating_add(every.saturating_sub(now.0 - at.0))))
    }

    async fn make(self: &Arc<Self>, schedule: &Schedule) -> Result<(PathBuf, Summary), BackupError> {
        let backup = self.begin().await?;
        let (broker, now, schedule) = (self.handle.broker_id_hex(), self.clock.now(), schedule.clone());
        let work = move || {
            let (folder, name) = (&schedule.folder, file_name(now, &broker));
            let write = || {
                if schedule.makes_folder {
                    make_folder(folder)?;
                }
                // Before, too: what is surplus anyway may be what fills the disk.
                remove_old(&schedule, &broker, now)?;
                let summary = backup.write_file(folder, &name, schedule.free_space_floor)?;
                remove_old(&schedule, &broker, now)?;
                Ok(summary)
            };
            let summary = write().map_err(|source| BackupError::io(folder, with_remedy(source)))?;
            Ok((folder.join(name), summary))
        };
        task::blocking("backup", work).await.map_err(BackupError::Copy)?
    }

    fn note(&self, made: Result<(PathBuf, Summary), BackupError>, begun: Wall) {
        let mut status = self.status.lock();
        match made {
            Ok((path, summary)) => {
                tracing::info!(file = %path.display(), bytes = summary.bytes, "scheduled backup completed");
                (status.failed_at, status.error) = (None, None);
            }
            Err(error) => {
                tracing::error!(%error, "the scheduled backup failed");
                (status.failed_at, status.error) = (Some(Time(begun)), Some(error.to_string()));
            }
        }
    }
}

fn with_remedy(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::ReadOnlyFilesystem {
        return error;
    }
    io::Error::new(error.kind(), format!("{error}: under systemd, add the directory to the service's ReadWritePaths="))
}

/// `nightjar-2026-12-23T07-00-00Z-5f3a9c01d2e4b768.backup`: names in the order of their dates.
fn file_name(at: Wall, broker: &str) -> String {
    let date = Time(at).to_string().replace(':', "-");
    format!("{PREFIX}{}Z-{broker}{SUFFIX}", date.split('.').next().unwrap_or_default())
}

fn make_folder(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Whether this broker gives a file this name by itself.
fn is_own(name: &str, broker: &str) -> bool {
    let form = "0000-00-00T00-00-00Z-";
    let fits = |(form, byte): (u8, u8)| if form == b'0' { byte.is_ascii_digit() } else { byte == form };
    let date = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX)?.strip_suffix(broker));
    date.is_some_and(|date| date.len() == form.len() && form.bytes().zip(date.bytes()).all(fits))
}

/// The names of the broker's own files in a folder, by date.
fn own_files(folder: &Path, broker: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| is_own(name, broker)));
    }
    names.sort();
    Ok(names)
}

/// When the newest was written. Of one that a clock has left which was ahead, that is unknown.
fn newest_in(folder: &Path, broker: &str, now: Wall) -> Option<Wall> {
    let written = |name: &String| {
        let since = fs::metadata(folder.join(name)).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
        Some(Wall(millis(since)))
    };
    own_files(folder, broker).ok()?.iter().filter_map(written).filter(|at| *at <= now).max()
}

/// Removes all but the newest, and what a crash has left of unfinished ones.
fn remove_old(schedule: &Schedule, broker: &str, now: Wall) -> io::Result<()> {
    remove_abandoned(&schedule.folder, &|name| is_own(name, broker));
    let (mut names, present) = (own_files(&schedule.folder, broker)?, file_name(now, broker));
    // Those with later dates were made before all the same, by another time of the clock.
    let later = names.partition_point(|name| *name <= present);
    names.rotate_left(later);
    let old = names.len().saturating_sub(schedule.keep.max(1));
    names[..old].iter().try_for_each(|name| fs::remove_file(schedule.folder.join(name)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_newest_of_its_own_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let (path, day) = (folder.path(), |day: u64| Wall(day * 86_400_000));
        let own = |number| file_name(day(number), "0a");
        let others = [
            "another file".to_owned(),
            "nightjar-before-upgrade.backup".to_owned(),
            "nightjar-data.tar.part".to_owned(),
            file_name(day(0), "0b"),
            format!("{}.00000078.part", file_name(day(0), "0b")),
        ];
        // The last two are of a clock that was ahead.
        let all = [0, 1, 2, 3, 4, 900, 901].map(own).into_iter().chain([format!("{}.00000077.part", own(3))]);
        all.chain(others.clone()).for_each(|name| fs::write(path.join(name), "").unwrap());
        let (every, folder) = (Duration::from_secs(1), path.to_owned());
        remove_old(&Schedule { every, keep: 2, folder, makes_folder: false, free_space_floor: 0 }, "0a", day(4))
            .unwrap();
        let mut names: Vec<_> =
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        let mut kept: Vec<_> = [3, 4].map(own).into_iter().chain(others).collect();
        kept.sort();
        assert_eq!(names, kept);
        assert!(newest_in(path, "0a", Wall(u64::MAX)).is_some());
        assert_eq!((newest_in(path, "0a", day(4)), newest_in(path, "0c", Wall(u64::MAX))), (None, None));
    }
}
