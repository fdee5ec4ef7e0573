//! Measures how long this node has run the new release, for `upgrade.finalize_after`.
//!
//! The count never reads the wall clock, so a wrong clock cannot shorten the period. It is saved in a file that the
//! previous release ignores. Any doubt about that file restarts the period.

use nightjar_platform::atomic_file::write_atomic;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const FILE_NAME: &str = "rollback-period";
/// The count is saved this many times per period. A crash loses the time since the last save.
const SAVES_PER_PERIOD: u64 = 100;

/// The time for which this node keeps a rollback possible.
#[derive(Clone, Debug)]
pub(super) struct RollbackPeriod {
    directory: PathBuf,
    /// The length of the period in seconds, or `None` if it never ends.
    length: Option<u64>,
    elapsed_seconds: u64,
}

impl RollbackPeriod {
    /// Reads the saved count. Call this before opening the store, and [`Self::save`] afterwards.
    pub(super) fn load(directory: &Path, length: Option<Duration>) -> Self {
        let length = length.map(whole_seconds);
        let mut period = Self { directory: directory.to_owned(), length, elapsed_seconds: 0 };
        let text = fs::read_to_string(directory.join(FILE_NAME)).unwrap_or_default();
        let saved = period.validity_stamp().and_then(|stamp| text.strip_prefix(&stamp)?.trim().parse().ok());
        period.elapsed_seconds = saved.unwrap_or(0);
        period
    }

    /// The values for which a saved count is valid. Every release rewrites the file `lock` when it opens the store, so
    /// a different modification time shows that another program, such as the previous release, has run in between.
    fn validity_stamp(&self) -> Option<String> {
        let opened_at = fs::metadata(self.directory.join("lock")).ok()?.modified().ok()?;
        let opened_at = opened_at.duration_since(UNIX_EPOCH).ok()?.as_nanos();
        Some(format!("opened {opened_at}\nlength {}\nelapsed ", self.length?))
    }

    /// Applies the setting, and returns whether it has changed. A change restarts the period. Otherwise, removing a
    /// long period in preparation for a rollback would finalize the upgrade at once.
    pub(super) fn set_length(&mut self, length: Option<Duration>) -> bool {
        let length = length.map(whole_seconds);
        let has_changed = self.length != length;
        if has_changed {
            (self.length, self.elapsed_seconds) = (length, 0);
        }
        has_changed
    }

    /// Counts one second, and returns whether the count should be saved.
    pub(super) fn count_second(&mut self) -> bool {
        let Some(length) = self.length.filter(|length| self.elapsed_seconds < *length) else { return false };
        self.elapsed_seconds += 1;
        (length - self.elapsed_seconds).is_multiple_of(length.div_ceil(SAVES_PER_PERIOD))
    }

    /// The seconds until the period ends, or `None` if it never does.
    pub(super) fn remaining_seconds(&self) -> Option<u64> {
        self.length.map(|length| length.saturating_sub(self.elapsed_seconds))
    }

    /// Saves the count, or removes the file if there is no count.
    pub(super) fn save(&self) {
        let path = self.directory.join(FILE_NAME);
        let result = match self.validity_stamp().filter(|_| self.elapsed_seconds > 0) {
            Some(stamp) => write_atomic(&path, format!("{stamp}{}\n", self.elapsed_seconds).as_bytes()),
            None if path.exists() => fs::remove_file(&path),
            None => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(file = %path.display(), %error, "cannot save the rollback period: a restart may extend it");
        }
    }
}

fn whole_seconds(duration: Duration) -> u64 {
    nightjar_base::millis(duration).div_ceil(1000)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LENGTH: Option<Duration> = Some(Duration::from_secs(1000));

    fn open_store_at(directory: &Path, seconds: u64) {
        let lock = fs::File::create(directory.join("lock")).unwrap();
        lock.set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
    }

    #[test]
    fn the_count_survives_only_a_restart_of_this_release_with_the_same_setting() {
        let directory = tempfile::tempdir().unwrap();
        let load = |length| RollbackPeriod::load(directory.path(), length);
        for (wall_clock, remaining) in [(500, 1000), (40_000_000, 999), (0, 998)] {
            let mut period = load(LENGTH);
            assert_eq!(period.remaining_seconds(), Some(remaining));
            open_store_at(directory.path(), wall_clock);
            period.count_second();
            period.save();
        }
        assert_eq!(load(Some(Duration::from_secs(2))).remaining_seconds(), Some(2));
        open_store_at(directory.path(), 7);
        assert_eq!(load(LENGTH).remaining_seconds(), Some(1000), "another program has opened the store");
    }

    #[test]
    fn the_number_of_saves_is_bounded() {
        let mut period = RollbackPeriod::load(Path::new("missing"), LENGTH);
        assert_eq!((0..5000).filter(|_| period.count_second()).count() as u64, SAVES_PER_PERIOD);
        assert_eq!(period.remaining_seconds(), Some(0));
    }

    #[test]
    fn a_shorter_period_starts_again() {
        let mut period = RollbackPeriod::load(Path::new("missing"), LENGTH);
        period.count_second();
        assert!(!period.set_length(LENGTH) && period.set_length(Some(Duration::from_secs(1))));
        assert_eq!(period.remaining_seconds(), Some(1));
    }
}
