//! Stops sled's recovery when a read fails, before it writes.
//!
//! sled 0.34.7 treats a failed read as the end of its log, or as an unused segment. It then writes a snapshot without
//! the unread data and overwrites that data, so a transient disk error would destroy the tables. sled returns no error,
//! but it logs the failure through the `log` crate, and it reads its whole log before writing anything. This module
//! therefore installs a logger that watches sled while it opens, and unwinds sled's stack on a failed read.
//!
//! The sled version is pinned. `tests/power/failing.rs` fails each read during startup in turn.

use parking_lot::Mutex;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

const _: () = assert!(
    matches!(log::STATIC_MAX_LEVEL, log::LevelFilter::Trace),
    "a crate has enabled a max_level feature of log: sled would not report failed reads"
);

/// The log target of sled's log reader.
const SLED_LOG_TARGET: &str = "sled::pagecache::iterator";
/// The prefix of the message that sled logs before other threads read the segment headers. The message ends with the
/// number of segments.
const HEADER_SCAN_START_PREFIX: &str = "file len: ";
/// The prefix of the message that sled logs for each segment header that it has read. A failed read is not logged.
const HEADER_READ_PREFIX: &str = "SA scanned header at lid ";
/// The prefix of the message that sled logs after it has scanned the segment headers.
const HEADER_SCAN_END_PREFIX: &str = "ordering before clearing tears: ";
/// The prefixes of the messages with which sled reports the end of its log. The reason follows the prefix.
const LOG_END_PREFIXES: [&str; 2] = ["unable to load new segment: ", "failed to read log message at lid "];

/// The number of segment headers that the current recovery has not read yet. Only one recovery runs at a time.
static UNREAD_SEGMENT_HEADERS: AtomicU64 = AtomicU64::new(0);
static RECOVERY_LOCK: Mutex<()> = Mutex::new(());
static IS_GUARD_INSTALLED: Mutex<bool> = Mutex::new(false);
static HOST_LOGGER: OnceLock<Box<dyn log::Log>> = OnceLock::new();
/// The log level that the host program has set. It is saved here while sled's recovery overrides the level.
static HOST_LOG_LEVEL: Mutex<Option<log::LevelFilter>> = Mutex::new(None);

thread_local! {
    /// Whether this thread is within [`stop_at_failed_read`].
    static IS_RECOVERING: Cell<bool> = const { Cell::new(false) };
}

/// A description of the read that failed.
#[derive(Debug)]
pub(super) struct FailedRead(pub(super) String);

/// A program that returns `Box<dyn Error>` needs the feature `std` of `log`.
const _: fn(log::SetLoggerError) -> Box<dyn std::error::Error> = Into::into;

struct RecoveryGuard;

/// The logger of the host program, if its level includes `level`.
fn host_logger(level: log::Level) -> Option<&'static dyn log::Log> {
    let logger = &**HOST_LOGGER.get()?;
    (level <= HOST_LOG_LEVEL.lock().unwrap_or_else(log::max_level)).then_some(logger)
}

impl log::Log for RecoveryGuard {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == SLED_LOG_TARGET
            || host_logger(metadata.level()).is_some_and(|logger| logger.enabled(metadata))
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some(logger) = host_logger(record.level()) {
            logger.log(record);
        }
        if record.target() == SLED_LOG_TARGET
            && let Err(failed) = check_log_line(&record.args().to_string())
        {
            // Unwind out of sled's recovery. Unlike a panic, `resume_unwind` prints nothing.
            resume_unwind(Box::new(failed));
        }
    }

    fn flush(&self) {
        if let Some(logger) = HOST_LOGGER.get() {
            logger.flush();
        }
    }
}

fn check_log_line(line: &str) -> Result<(), FailedRead> {
    if line.starts_with(HEADER_READ_PREFIX) {
        UNREAD_SEGMENT_HEADERS.fetch_sub(1, Ordering::SeqCst);
    } else if !IS_RECOVERING.get() {
    } else if line.starts_with(HEADER_SCAN_START_PREFIX) {
        let segments = line.rsplit(' ').next().and_then(|number| number.parse().ok());
        UNREAD_SEGMENT_HEADERS.store(segments.unwrap_or(u64::MAX), Ordering::SeqCst);
    } else if line.starts_with(HEADER_SCAN_END_PREFIX) {
        // From here on, the trace level only adds an irrelevant line for each record.
        log::set_max_level(HOST_LOG_LEVEL.lock().unwrap_or(log::LevelFilter::Off).max(log::LevelFilter::Debug));
        if let unread @ 1.. = UNREAD_SEGMENT_HEADERS.load(Ordering::SeqCst) {
            return Err(FailedRead(format!("the disk has failed to read {unread} of the database's segment headers")));
        }
    } else if LOG_END_PREFIXES.iter().any(|start| line.starts_with(start))
        && let Some(error) = parse_os_error(line)
    {
        return Err(FailedRead(format!("the disk has failed to read the database: {error}")));
    }
    Ok(())
}

/// Extracts the OS error from a sled log or panic message, in either its `Debug` or its `Display` form.
pub(super) fn parse_os_error(text: &str) -> Option<std::io::Error> {
    let (_, rest) = text.split_once("Os { code: ").or_else(|| text.split_once("(os error "))?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok().map(std::io::Error::from_raw_os_error)
}

/// Installs the logger of the `log` crate that protects the database while it opens, and forwards all records to
/// `logger`.
///
/// sled reports a failed disk read during recovery only through the `log` crate, and then overwrites the data that it
/// could not read. The guard stops the recovery first. A broker installs the guard by itself, so only a program with its
/// own logger needs this function. Call it in place of [`log::set_logger`], and set the level with
/// [`log::set_max_level`] as usual.
///
/// # Errors
/// When the process already has a logger, other than a guard that forwards nothing.
pub fn install_recovery_guard(logger: Option<Box<dyn log::Log>>) -> Result<(), log::SetLoggerError> {
    let mut is_installed = IS_GUARD_INSTALLED.lock();
    let installed = log::set_logger(&RecoveryGuard);
    *is_installed |= installed.is_ok();
    if !*is_installed || logger.is_some_and(|logger| HOST_LOGGER.set(logger).is_err()) { installed } else { Ok(()) }
}

/// Runs `open`, which opens sled. If sled cannot read its log, it is stopped with its files unchanged.
pub(super) fn stop_at_failed_read<T>(open: impl FnOnce() -> T) -> Result<T, FailedRead> {
    if install_recovery_guard(None).is_err() {
        let why = "the program has installed a logger of the log crate, so a failed disk read could damage the database \
                   unnoticed: pass the logger to nightjar::install_recovery_guard instead (see docs/embedding.md)";
        return Err(FailedRead(why.to_owned()));
    }
    let _recovery_lock = RECOVERY_LOCK.lock();
    let host_level = log::max_level();
    *HOST_LOG_LEVEL.lock() = Some(host_level);
    IS_RECOVERING.set(true);
    log::set_max_level(log::LevelFilter::Trace);
    let opened = catch_unwind(AssertUnwindSafe(open));
    log::set_max_level(host_level);
    *HOST_LOG_LEVEL.lock() = None;
    IS_RECOVERING.set(false);
    opened.map_err(|unwound| unwound.downcast().map_or_else(|panic| resume_unwind(panic), |failed| *failed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error, ErrorKind};

    #[test]
    fn os_errors_are_distinguished_from_damage() {
        let code = |text: String| parse_os_error(&text).and_then(|error| error.raw_os_error());
        let failed = sled::Error::Io(Error::from_raw_os_error(5));
        assert_eq!((code(format!("at lid 20: {failed:?}")), code(format!("at lid 20: {failed}"))), (Some(5), Some(5)));
        assert_eq!(code(format!("{:?}", sled::Error::Io(ErrorKind::UnexpectedEof.into()))), None);
    }
}
