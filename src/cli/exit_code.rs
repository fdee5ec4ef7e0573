//! Command failures and their exit codes.

use crate::node;
use nightjar_backup::BackupError;
use nightjar_config::ConfigErrors;
use nightjar_store::StoreError;

const DAMAGE_ADVICE: &str =
    "`nightjar store export` exports the readable data, and `nightjar store set-aside` quarantines the directory";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The configuration is invalid; nothing was started.
    #[error("{mistakes}\nnothing was started: {} in the configuration", format_error_count(mistakes))]
    Config {
        /// All errors.
        mistakes: ConfigErrors,
    },
    /// The input is invalid.
    #[error("{0}")]
    Input(Box<dyn std::error::Error + Send + Sync>),
    /// The store is damaged; nothing was changed.
    #[error("{0}; {DAMAGE_ADVICE}")]
    Damaged(Box<dyn std::error::Error + Send + Sync>),
    /// Another process uses the data directory.
    #[error("{0}")]
    Locked(Box<dyn std::error::Error + Send + Sync>),
    /// The broker returned an error or did not respond, or the command refused to continue.
    #[error("{text}")]
    Answered {
        /// The exit code.
        code: u8,
        /// The message to print.
        text: String,
    },
    /// Any other failure.
    #[error("{0}")]
    Other(Box<dyn std::error::Error + Send + Sync>),
}

impl Failure {
    /// The exit code that scripts and service managers see.
    #[must_use]
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Answered { code, .. } => *code,
            Self::Other(_) => 1,
            Self::Config { .. } | Self::Input(_) => 2,
            Self::Damaged(_) => 3,
            Self::Locked(_) => 4,
        }
    }
}

impl From<ConfigErrors> for Failure {
    fn from(mistakes: ConfigErrors) -> Self {
        Self::Config { mistakes }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Locked { .. } => Self::Locked(error.into()),
            error if error.is_damage() => Self::Damaged(error.into()),
            error => Self::Other(error.into()),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Store(error) => error.into(),
            BackupError::NoBackup(_)
            | BackupError::Damaged { .. }
            | BackupError::Unfinished { .. }
            | BackupError::Newer { .. } => Self::Input(error.into()),
            error => Self::Other(error.into()),
        }
    }
}

impl From<nightjar_backup::ImportError> for Failure {
    fn from(error: nightjar_backup::ImportError) -> Self {
        match error {
            nightjar_backup::ImportError::Store(error) => error.into(),
            nightjar_backup::ImportError::Line(error) => Self::Input(error.into()),
            error => Self::Other(error.into()),
        }
    }
}

impl From<node::Error> for Failure {
    fn from(error: node::Error) -> Self {
        match error {
            node::Error::Store(error) => error.into(),
            node::Error::Mistakes(mistakes) => mistakes.into(),
            error => Self::Other(error.into()),
        }
    }
}

fn format_error_count(mistakes: &ConfigErrors) -> String {
    match mistakes.0.len() {
        1 => "1 error".to_owned(),
        number => format!("{number} errors"),
    }
}
