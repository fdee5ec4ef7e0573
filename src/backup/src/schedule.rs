//! Backups that the broker makes by itself: files by date in a folder, of which the newest are kept.

use crate::new_file::PART_SUFFIX;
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

/// An unfinished file that nobody has written to for so long was left by a crash. Other brokers may use the folder too.
const LEFT_AFTER: Duration = Duration::from_secs(3600);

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
        // A clock that was ahead has left a file of the future.
        let newest = schedule.and_then(|schedule| newest_in(&schedule.folder)).map(|at| at.min(now));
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
        let (path, schedule) = (schedule.folder.join(file_name(self.clock.now())), schedule.clone());
        let work = move || {
            let failed = |source| BackupError::io(&schedule.folder, source);
            if schedule.makes_folder {
                make_folder(&schedule.folder).map_err(failed)?;
            }
            let summary = backup.write_file(&path)?;
            remove_old(&schedule).map_err(failed)?;
            Ok((path, summary))
        };
        task::blocking("backup", work).await.map_err(BackupError::Copy)?
    }

    fn note(&self, made: Result<(PathBuf, Summary), BackupError>, begun: Wall) {
        let mut status = self.status.lock();
        match made {
            Ok((path, summary)) => {
                tracing::info!(file = %path.display(), bytes = summary.bytes, "a backup was made");
                (status.failed_at, status.error) = (None, None);
            }
            Err(error) => {
                tracing::error!(%error, "the backup that was due has failed");
                (status.failed_at, status.error) = (Some(Time(begun)), Some(error.to_string()));
            }
        }
    }
}

/// `nightjar-2026-12-23T07-00-00Z.backup`: names in the order of their dates.
fn file_name(at: Wall) -> String {
    let date = Time(at).to_string().replace(':', "-");
    format!("{PREFIX}{}Z{SUFFIX}", date.split('.').next().unwrap_or_default())
}

fn make_folder(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Whether a broker gives a file this name by itself, with `end` behind it. Other files belong to somebody else.
fn is_own(name: &str, end: impl Fn(&str) -> bool) -> bool {
    let is_date = |text: &str| {
        let form = "0000-00-00T00-00-00Z".bytes();
        text.len() == form.len()
            && form
                .zip(text.bytes())
                .all(|(form, byte)| if form == b'0' { byte.is_ascii_digit() } else { byte == form })
    };
    let named = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once(SUFFIX));
    named.is_some_and(|(date, rest)| is_date(date) && end(rest))
}

/// The files in a folder that a broker has made by itself, oldest first: whole ones, or those that are not finished.
fn files_in(folder: &Path, are_whole: bool) -> io::Result<Vec<PathBuf>> {
    let end = |rest: &str| if are_whole { rest.is_empty() } else { rest.ends_with(PART_SUFFIX) };
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| is_own(name, end)) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

fn newest_in(folder: &Path) -> Option<Wall> {
    let newest = files_in(folder, true).ok()?.pop()?;
    let since = fs::metadata(newest).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(Wall(millis(since)))
}

/// Removes all but the newest, and what a crash has left of unfinished ones.
fn remove_old(schedule: &Schedule) -> io::Result<()> {
    let backups = files_in(&schedule.folder, true)?;
    let old = backups.len().saturating_sub(schedule.keep.max(1));
    let is_left = |path: &PathBuf| {
        let written = fs::metadata(path).and_then(|found| found.modified());
        written.is_ok_and(|at| at.elapsed().is_ok_and(|since| since > LEFT_AFTER))
    };
    let unfinished = files_in(&schedule.folder, false)?.into_iter().filter(is_left);
    unfinished.chain(backups[..old].iter().cloned()).try_for_each(fs::remove_file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_newest_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        for day in 0..5 {
            fs::write(path.join(file_name(Wall(day * 86_400_000))), "").unwrap();
        }
        let unfinished = path.join("nightjar-1970-01-09T00-00-00Z.backup.77.part");
        let left = fs::File::create(&unfinished).unwrap();
        left.set_modified(UNIX_EPOCH).unwrap();
        // Another broker is writing the second, and people have their own copies here.
        let others = [
            "another file",
            "nightjar-1970-01-09T00-00-00Z.backup.78.part",
            "nightjar-before-upgrade.backup",
            "nightjar-data.tar.part",
        ];
        others.iter().for_each(|name| fs::write(path.join(name), "").unwrap());
        let every = Duration::from_secs(1);
        let schedule = Schedule { every, keep: 2, folder: path.to_owned(), makes_folder: false };
        remove_old(&schedule).unwrap();
        let mut names: Vec<_> =
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        let mut kept = vec!["nightjar-1970-01-04T00-00-00Z.backup", "nightjar-1970-01-05T00-00-00Z.backup"];
        kept.extend(others);
        kept.sort_unstable();
        assert_eq!(names, kept);
        assert!(newest_in(path).is_some() && newest_in(&path.join("none")).is_none());
    }
}
