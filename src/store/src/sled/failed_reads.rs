//! Stops sled's recovery when a read fails, before it writes.
//!
//! sled 0.34.7 takes a read that fails for the end of its log, or for a segment that is not in use. It then writes a snapshot
//! without what it could not read, and overwrites that: a disk that fails for a moment would destroy the tables. It returns no
//! error, but it says all of this to the `log` crate, and it reads its whole log before it writes anything. So we are its
//! logger while it opens, and unwind its stack from there.
//!
//! The version of sled is pinned. `tests/power/failing.rs` lets each read of a start fail in turn.

use parking_lot::Mutex;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::LazyLock;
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

thread_local! {
    /// Whether this thread is within [`stop_at_failed_read`].
    static RECOVERS: Cell<bool> = const { Cell::new(false) };
}

/// What could not be read.
#[derive(Debug)]
pub(super) struct FailedRead(pub(super) String);

struct Listener;

impl log::Log for Listener {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == TARGET
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata())
            && let Err(failed) = hear(&record.args().to_string())
        {
            // Unlike a panic, this prints nothing.
            resume_unwind(Box::new(failed));
        }
    }

    fn flush(&self) {}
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
        log::set_max_level(log::LevelFilter::Debug);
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

/// Runs `open`, which opens sled. If sled cannot read its log, it is stopped with its files unchanged.
pub(super) fn stop_at_failed_read<T>(open: impl FnOnce() -> T) -> Result<T, FailedRead> {
    static LISTENS: LazyLock<bool> = LazyLock::new(|| log::set_logger(&Listener).is_ok());
    if !*LISTENS {
        tracing::warn!(
            "another logger for the `log` crate is installed, so read errors cannot be detected while the database \
             opens and could damage it"
        );
        return Ok(open());
    }
    let _alone = ONE_AT_A_TIME.lock();
    RECOVERS.set(true);
    log::set_max_level(log::LevelFilter::Trace);
    let opened = catch_unwind(AssertUnwindSafe(open));
    log::set_max_level(log::LevelFilter::Off);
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
