//! Why nothing was imported.

use super::load::LoadError;
use nightjar_config::{ConfigErrors, access};
use std::path::PathBuf;

/// Why the import failed. `ImportPlan::write` describes which files can remain after a failure.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// mosquitto's configuration is invalid, unreadable or ambiguous.
    #[error("{}\nnothing was imported: {} in mosquitto's configuration", join_error_lines(lines), format_error_count(lines.len()))]
    Configuration {
        /// All errors, one per line, each with its file and line number.
        lines: Vec<String>,
    },
    /// The database is damaged or not a mosquitto database.
    #[error("{}: at offset {offset}: {what}\nnothing was imported", path.display())]
    Database {
        /// The path of the database file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// What was expected at that offset.
        what: String,
    },
    /// A file cannot be read.
    #[error("{}: {why}\nnothing was imported", path.display())]
    Unreadable {
        /// The path of the unreadable file.
        path: PathBuf,
        /// Why the file cannot be read, and how to fix that.
        why: String,
    },
    /// An output file or directory exists already.
    #[error("{}\nnothing was imported", .0.join("\n"))]
    OutputExists(Vec<String>),
    /// The generated configuration is invalid.
    #[error("{0}\nnothing was imported: the generated configuration is invalid")]
    InvalidResult(ConfigErrors),
    /// A file or directory cannot be written.
    #[error("{}: {source}\nnothing was imported", path.display())]
    Write {
        /// The path of the file or directory that cannot be written.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The data cannot be stored.
    #[error("{0}\nnothing was imported")]
    Load(#[from] LoadError),
}

impl ImportError {
    /// Whether the error is caused by mosquitto's files, rather than by writing the output.
    #[must_use]
    pub fn is_input(&self) -> bool {
        matches!(
            self,
            Self::Configuration { .. } | Self::Database { .. } | Self::Unreadable { .. } | Self::InvalidResult(_)
        )
    }
}

/// Joins the first few error lines of each file. Every line must begin with its file name and a colon.
fn join_error_lines(lines: &[String]) -> String {
    access::error_lines(lines.iter().map(|line| (line.split(':').next().unwrap_or_default(), line))).join("\n")
}

fn format_error_count(errors: usize) -> String {
    if errors == 1 { "1 error".to_owned() } else { format!("{errors} errors") }
}
