//! Logging with `tracing`, as text or JSON, to standard error or a file.
//!
//! Two rules apply: logging never blocks a connection's thread (see `writer`), and text from the network must pass
//! through [`escape`] before it is logged.

mod csv;
mod escape;
mod log_file;
mod log_throttle;
mod writer;

pub use crate::csv::{csv_line, write_csv_line};
pub use crate::log_throttle::LogThrottle;
pub use escape::{escape, escape_whole, one_line_excerpt, percent_encode, plain};
pub use writer::{flush, written};

use nightjar_config::{Format, Level, Log};
use parking_lot::Mutex;
use std::io::{IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

/// The target of audit lines. They are written at every log level, and have a much larger queue limit than other lines.
pub const AUDIT: &str = "audit";

/// The target of the lines that `log.connections` controls.
pub const CONNECTIONS: &str = "connections";

/// Writes the remaining lines of the log when it is dropped.
#[derive(Debug)]
#[must_use = "the log ends with it"]
pub struct Guard(());

impl Drop for Guard {
    fn drop(&mut self) {
        flush();
    }
}

/// Why the log cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The thread that writes the log cannot be started.
    #[error("cannot start the log's thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The log file cannot be opened.
    #[error("log.file: {}: {}", path.display(), nightjar_platform::access::explain(path, "write", source))]
    File {
        /// The path of the log file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Logging was already set up in this process.
    #[error("the log is already set up")]
    AlreadySetUp,
}

/// Sets up logging for the whole process. A log file inside the directory `private` is readable only by its owner.
pub fn install(log: &Log, private: Option<&Path>) -> Result<Guard, Error> {
    let format_lost: writer::LostLinesFormatter = match log.format {
        Format::Text => |count| format!("WARN log lines lost count={count}"),
        Format::Json => |count| format!("{{\"level\":\"WARN\",\"message\":\"log lines lost\",\"count\":{count}}}"),
    };
    let out: Box<dyn Write + Send> = match &log.file {
        Some(path) => {
            let file = log_file::LogFile::open(
                path,
                private.is_some_and(|folder| log_file::is_inside_directory(folder, path)),
            );
            let file = file.map_err(|source| Error::File { path: path.clone(), source })?;
            if log.copy_to_stderr { Box::new(log_file::CopyToStderr(file)) } else { Box::new(file) }
        }
        None => Box::new(std::io::stderr()),
    };
    let writer = writer::start(out, log.file.is_none() && is_stderr_journald(), format_lost)?;
    HIDES_CONNECTIONS.store(!log.connections, Ordering::Relaxed);
    let (level, handle) = reload::Layer::new(filter_for_level(log.level));
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).with_target(false);
    let registry = tracing_subscriber::registry().with(level);
    match log.format {
        Format::Text => {
            let in_colour = log.file.is_none() && std::io::stderr().is_terminal();
            registry.with(layer.with_ansi(in_colour)).try_init()
        }
        Format::Json => {
            let json = layer.json().flatten_event(true).with_current_span(false).with_span_list(false);
            registry.with(json).try_init()
        }
    }
    .map_err(|_| Error::AlreadySetUp)?;
    CURRENT_LOG_LEVEL.set((handle, Mutex::new(log.level))).map_err(|_| Error::AlreadySetUp)?;
    Ok(Guard(()))
}

/// Flushes the log, and then writes a fatal error to standard error. Under journald, each line has the error priority.
pub fn print_failure(text: &str) {
    flush();
    let priority = if is_stderr_journald() { writer::journald_priority_prefix(tracing::Level::ERROR) } else { "" };
    let mut out = std::io::stderr().lock();
    // Ignore write errors, because there is nowhere left to report them.
    let _ = text.lines().try_for_each(|line| writeln!(out, "{priority}{line}"));
}

/// Whether standard error is connected to journald, which systemd indicates in `JOURNAL_STREAM` (systemd.exec(5)).
fn is_stderr_journald() -> bool {
    let Ok(named) = std::env::var("JOURNAL_STREAM") else { return false };
    nightjar_platform::process::stderr_identity() == Some(named)
}

/// The current log level, and the handle that changes it at run time.
static CURRENT_LOG_LEVEL: OnceLock<(reload::Handle<Targets, Registry>, Mutex<Level>)> = OnceLock::new();

static HIDES_CONNECTIONS: AtomicBool = AtomicBool::new(false);

/// The current log level, or `None` before logging is set up.
#[must_use]
pub fn level() -> Option<Level> {
    CURRENT_LOG_LEVEL.get().map(|(_, level)| *level.lock())
}

/// Changes the level of the log.
pub fn set_level(new: Level) {
    if let Some((handle, level)) = CURRENT_LOG_LEVEL.get() {
        *level.lock() = new;
        // This fails only if the `tracing` subscriber was dropped, and then nothing is logged anyway.
        let _ = handle.modify(|current| *current = filter_for_level(new));
    }
}

/// The `tracing` filter for a log level. openraft is filtered more strictly, because it logs at higher severities than
/// other crates and logs its shutdown as an error. The cluster crate itself logs the events that an operator needs.
/// rskafka gets the same filter as openraft.
fn filter_for_level(level: Level) -> Targets {
    let (nightjar, raft) = match level {
        Level::Error => (LevelFilter::ERROR, LevelFilter::OFF),
        Level::Warn => (LevelFilter::WARN, LevelFilter::OFF),
        Level::Info => (LevelFilter::INFO, LevelFilter::OFF),
        Level::Debug => (LevelFilter::DEBUG, LevelFilter::WARN),
        Level::Trace => (LevelFilter::TRACE, LevelFilter::DEBUG),
    };
    Targets::new()
        .with_default(nightjar)
        .with_target("openraft", raft)
        .with_target("rskafka", raft)
        .with_target(CONNECTIONS, if HIDES_CONNECTIONS.load(Ordering::Relaxed) { LevelFilter::OFF } else { nightjar })
        .with_target(AUDIT, LevelFilter::INFO)
}
