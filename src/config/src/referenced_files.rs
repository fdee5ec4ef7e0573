//! The files that a configuration names.

use crate::Config;
use crate::effective::all_settings;
use std::path::PathBuf;

/// A group of credential files, such as a certificate and its key, that are rotated and reloaded together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credential {
    /// The TLS files of the named listener.
    Listener(String),
    /// The TLS files of the named bridge.
    Bridge(String),
    /// The TLS files or the secret for connections between nodes.
    Cluster,
    /// The keys that verify the tokens of clients.
    JwtKeys,
    /// The TLS files and single sign-on keys of the admin API.
    Admin,
}

impl Credential {
    /// The configuration section that names the files.
    #[must_use]
    pub fn section(&self) -> String {
        match self {
            Self::Listener(name) => format!("listeners.{name}"),
            Self::Bridge(name) => format!("bridges.{name}"),
            Self::Cluster => "cluster".to_owned(),
            Self::JwtKeys => "auth".to_owned(),
            Self::Admin => "admin".to_owned(),
        }
    }
}

/// A file or directory that a setting names.
#[derive(Clone)]
pub struct ReferencedFile {
    /// The full key of the setting.
    pub setting: String,
    /// The path as configured.
    pub path: PathBuf,
    /// The credential that the file belongs to, or `None` if the credential watcher ignores the file.
    pub credential: Option<Credential>,
}

impl ReferencedFile {
    /// Whether a change to the file takes effect without a reload: credentials are watched, and a bridge reads its
    /// secret files whenever it connects.
    #[must_use]
    pub fn applies_without_reload(&self) -> bool {
        self.credential.is_some() || self.setting.starts_with("bridges.")
    }
}

impl Config {
    /// The files and directories that the settings tell the broker to read.
    #[must_use]
    pub fn referenced_files(&self) -> Vec<ReferencedFile> {
        let mut files = Vec::new();
        for setting in all_settings(self).into_iter().filter(|setting| !setting.role.is_output) {
            for path in setting.paths {
                let table_name = setting.key.split('.').nth(1).unwrap_or_default();
                let credential = setting.role.credential.map(|credential| credential(table_name.to_owned()));
                files.push(ReferencedFile { setting: setting.key.clone(), path, credential });
            }
        }
        files
    }
}
