//! The log: `tracing`, as text or JSON, to the standard error or a file.
//!
//! Two rules of its own: a log line never makes a connection's thread wait (see `writer`), and nothing that came from the
//! network is logged unless it went through [`escape`].

mod compat;
mod csv;
mod escape;
mod log_file;
mod log_throttle;
mod writer;

pub use crate::log_throttle::LogThrottle;
#[allow(deprecated)]
pub use compat::{setup, setup_with_private_folder};
#[doc(hidden)]
pub use csv::csv_line;
pub use escape::{Escaped, escape, escape_whole, percent_encode, plain};
pub use writer::{flush, written};

use nightjar_config::internal::Log;
use nightjar_config::{Format, Level};
use parking_lot::Mutex;
use std::io::{IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

/// The target of lines that are written at every level, and for which there is far more room than for others.
pub const AUDIT: &str = "audit";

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
    /// The file of the log cannot be opened.
    #[error("log.file: {}: {}", path.display(), nightjar_platform::access::explain(path, "write", source))]
    File {
        /// Its path.
        path: PathBuf,
        /// The error of the system.
        source: std::io::Error,
    },
    /// The process has a log already.
    #[error("the log is already set up")]
    AlreadySetUp,
}

/// Sets up logging for the whole process. Only its owner can read a log file in the directory `private`.
#[doc(hidden)]
pub fn install(log: &Log, private: Option<&Path>) -> Result<Guard, Error> {
    let format_lost: writer::FormatLost = match log.format {
        Format::Text => |count| format!("WARN log lines lost count={count}"),
        Format::Json => |count| format!("{{\"level\":\"WARN\",\"message\":\"log lines lost\",\"count\":{count}}}"),
    };
    let out: Box<dyn Write + Send> = match &log.file {
        Some(path) => {
            let file = log_file::LogFile::open(path, private.is_some_and(|folder| log_file::is_in(folder, path)));
            Box::new(file.map_err(|source| Error::File { path: path.clone(), source })?)
        }
        None => Box::new(std::io::stderr()),
    };
    let writer = writer::start(out, log.file.is_none() && is_read_by_journal(), format_lost)?;
    let (level, handle) = reload::Layer::new(filter(log.level));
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
    LEVEL.set((handle, Mutex::new(log.level))).map_err(|_| Error::AlreadySetUp)?;
    Ok(Guard(()))
}

/// Writes why the process fails to the standard error, behind the log. For the journal each line has the priority of an error.
pub fn print_failure(text: &str) {
    flush();
    let priority = if is_read_by_journal() { writer::priority(tracing::Level::ERROR) } else { "" };
    let mut out = std::io::stderr().lock();
    // There is nowhere to report that this fails.
    let _ = text.lines().try_for_each(|line| writeln!(out, "{priority}{line}"));
}

/// Whether the standard error leads to the journal of systemd, which then has named it in the environment (systemd.exec(5)).
fn is_read_by_journal() -> bool {
    let Ok(named) = std::env::var("JOURNAL_STREAM") else { return false };
    nightjar_platform::process::stderr_identity() == Some(named)
}

/// The level of the process's log, which can be changed while it runs.
static LEVEL: OnceLock<(reload::Handle<Targets, Registry>, Mutex<Level>)> = OnceLock::new();

/// How much is logged now; `None` before [`setup`].
#[must_use]
pub fn level() -> Option<Level> {
    LEVEL.get().map(|(_, level)| *level.lock())
}

/// Changes the level of the log.
pub fn set_level(new: Level) {
    if let Some((handle, level)) = LEVEL.get() {
        *level.lock() = new;
        // This fails only if the subscriber was dropped, and then there is no log.
        let _ = handle.modify(|current| *current = filter(new));
    }
}

/// The targets that are logged at a level. openraft logs events two levels higher than others do, and logs its shutdown
/// as an error. The cluster itself logs what an operator needs to know.
fn filter(level: Level) -> Targets {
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
        .with_target(AUDIT, LevelFilter::INFO)
}
