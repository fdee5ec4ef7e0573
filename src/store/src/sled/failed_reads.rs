//! Stops sled's recovery when a read fails, before it writes.
//!
//! sled 0.34.7 takes a read that fails for the end of its log, or for a segment that is not in use. It then writes a snapshot
//! without what it could not read, and overwrites that: a disk that fails for a moment would destroy the tables. It returns no
//! error, but it says all of this to the `log` crate, and it reads its whole log before it writes anything. So we are its
//! logger while it opens, and unwind its stack from there.
//!
//! The version of sled is pinned. `tests/power/failing.rs` lets each read of a start fail in turn.

use nightjar_platform::supervisor::Scope;
use parking_lot::Mutex;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

const _: () = assert!(
    matches!(log::STATIC_MAX_LEVEL, log::LevelFilter::Trace),
    "a crate has turned on a max_level feature of log: sled would not tell of reads that fail"
);

/// The module that reads the log, and the beginnings of what it says.
const TARGET: &str = "sled::pagecache::iterator";
/// Ends with the number of segments. Their headers are read next, by other threads.
const HEADERS_BEGIN: &str = "file len: ";
/// For each header that was read. Nothing is said of one that was not.
const HEADER_READ: &str = "SA scanned header at lid ";
const HEADERS_END: &str = "ordering before clearing tears: ";
/// The log ends here, for the reason that follows.
const LOG_ENDS: [&str; 2] = ["unable to load new segment: ", "failed to read log message at lid "];

/// Headers that are still to be read, of the only recovery that is under way.
static UNREAD_HEADERS: AtomicU64 = AtomicU64::new(0);
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
static IS_INSTALLED: Mutex<bool> = Mutex::new(false);
static HOST_LOGGER: OnceLock<Option<Box<dyn log::Log>>> = OnceLock::new();
/// The level that the host program has set, while a recovery overrides it.
static HOST_LEVEL: Mutex<Option<log::LevelFilter>> = Mutex::new(None);

thread_local! {
    /// Whether this thread is within [`stop_at_failed_read`].
    static RECOVERS: Cell<bool> = const { Cell::new(false) };
}

/// What could not be read.
#[derive(Debug)]
pub(super) struct FailedRead(pub(super) String);

struct Listener;

/// The logger of the host program, if its level includes `level`.
fn host_logger(level: log::Level) -> Option<&'static dyn log::Log> {
    let logger = HOST_LOGGER.get()?.as_deref()?;
    (level <= HOST_LEVEL.lock().unwrap_or_else(log::max_level)).then_some(logger)
}

impl log::Log for Listener {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == TARGET || host_logger(metadata.level()).is_some_and(|logger| logger.enabled(metadata))
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some(logger) = host_logger(record.level()) {
            logger.log(record);
        }
        if record.target() == TARGET
            && let Err(failed) = hear(&record.args().to_string())
        {
            // Unlike a panic, this prints nothing.
            resume_unwind(Box::new(failed));
        }
    }

    fn flush(&self) {
        if let Some(Some(logger)) = HOST_LOGGER.get() {
            logger.flush();
        }
    }
}

fn hear(line: &str) -> Result<(), FailedRead> {
    if line.starts_with(HEADER_READ) {
        UNREAD_HEADERS.fetch_sub(1, Ordering::SeqCst);
    } else if !RECOVERS.get() {
    } else if line.starts_with(HEADERS_BEGIN) {
        let segments = line.rsplit(' ').next().and_then(|number| number.parse().ok());
        UNREAD_HEADERS.store(segments.unwrap_or(u64::MAX), Ordering::SeqCst);
    } else if line.starts_with(HEADERS_END) {
        // From here on the finest level has a line for each record, and nothing that matters.
        log::set_max_level(HOST_LEVEL.lock().unwrap_or(log::LevelFilter::Off).max(log::LevelFilter::Debug));
        if let unread @ 1.. = UNREAD_HEADERS.load(Ordering::SeqCst) {
            return Err(FailedRead(format!("the disk has failed to read {unread} of the database's segment headers")));
        }
    } else if LOG_ENDS.iter().any(|start| line.starts_with(start))
        && let Some(error) = system_error(line)
    {
        return Err(FailedRead(format!("the disk has failed to read the database: {error}")));
    }
    Ok(())
}

/// The error of the system that a line or a panic of sled names, in either of the forms that Rust prints.
pub(super) fn system_error(text: &str) -> Option<std::io::Error> {
    let (_, rest) = text.split_once("Os { code: ").or_else(|| text.split_once("(os error "))?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok().map(std::io::Error::from_raw_os_error)
}

/// Installs the logger of the `log` crate that protects the database while it opens, and forwards all records to `logger`.
///
/// sled reports a failed disk read during recovery only through the `log` crate, and then overwrites the data that it could not
/// read. The guard stops the recovery first. Call this function in place of [`log::set_logger`], and set the level with
/// [`log::set_max_level`] as usual.
///
/// # Errors
/// When the process already has a logger.
pub fn install_recovery_guard(logger: Option<Box<dyn log::Log>>) -> Result<(), log::SetLoggerError> {
    let mut is_installed = IS_INSTALLED.lock();
    log::set_logger(&Listener)?;
    HOST_LOGGER.get_or_init(|| logger);
    *is_installed = true;
    Ok(())
}

/// Runs `open`, which opens sled. If sled cannot read its log, it is stopped with its files unchanged.
pub(super) fn stop_at_failed_read<T>(open: impl FnOnce() -> T) -> Result<T, FailedRead> {
    // A node may be a guest in its process, so the program that starts it decides on the logger.
    if Scope::current().is_none() {
        // This fails if any logger is installed, including the guard.
        let _ = install_recovery_guard(None);
    }
    if !*IS_INSTALLED.lock() {
        tracing::warn!(
            "a disk read error while the database opens would go undetected and could damage it; call \
             nightjar::install_recovery_guard in place of log::set_logger"
        );
        return Ok(open());
    }
    let _alone = ONE_AT_A_TIME.lock();
    let host_level = log::max_level();
    *HOST_LEVEL.lock() = Some(host_level);
    RECOVERS.set(true);
    log::set_max_level(log::LevelFilter::Trace);
    let opened = catch_unwind(AssertUnwindSafe(open));
    log::set_max_level(host_level);
    *HOST_LEVEL.lock() = None;
    RECOVERS.set(false);
    opened.map_err(|unwound| unwound.downcast().map_or_else(|panic| resume_unwind(panic), |failed| *failed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error, ErrorKind};

    #[test]
    fn an_error_of_the_system_is_told_from_damage() {
        let code = |text: String| system_error(&text).and_then(|error| error.raw_os_error());
        let failed = sled::Error::Io(Error::from_raw_os_error(5));
        assert_eq!((code(format!("at lid 20: {failed:?}")), code(format!("at lid 20: {failed}"))), (Some(5), Some(5)));
        assert_eq!(code(format!("{:?}", sled::Error::Io(ErrorKind::UnexpectedEof.into()))), None);
    }
}
