//! Detects configuration files that look partly written.

use super::ConfigSource;
use nightjar_config::{Config, ConfigError, Origin};
use nightjar_platform::access::read_text;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use zeroize::Zeroizing;

pub(super) const MANUAL_RELOAD_HINT: &str = "if this is intended, run `nightjar ctl reload`";

/// The contents of the watched files. `None` means that the file cannot be read.
pub(super) struct FileTexts(BTreeMap<PathBuf, Option<FileText>>);

struct FileText {
    inode: u64,
    text: Zeroizing<String>,
}

impl FileTexts {
    /// Reads the files of `config`, except the credentials, which the credential watcher loads without a reload.
    pub(super) fn read(source: &ConfigSource, config: &Config) -> Self {
        let named =
            config.referenced_files().into_iter().filter(|file| file.credential.is_none()).map(|file| file.path);
        let read = |path: PathBuf| {
            let inode = path.metadata().ok().filter(|file| file.is_file()).map(|file| file.ino());
            let text = inode.and_then(|inode| Some(FileText { inode, text: read_text(&path).ok()?.into() }));
            (path, text)
        };
        Self(source.files().into_iter().chain(named).map(read).collect())
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.keys()
    }

    /// An error for each file that looks partly written, compared with its contents in `before`.
    pub(super) fn truncation_errors_since(&self, before: &Self) -> Vec<ConfigError> {
        let check = |(path, now): (&PathBuf, &Option<FileText>)| {
            let symptom = now.as_ref()?.truncation_symptom(before.0.get(path)?.as_ref()?)?;
            let origin = Some(Origin::File { path: path.clone(), line: None });
            Some(ConfigError {
                origin,
                key: String::new(),
                problem: format!("the file {symptom}; {MANUAL_RELOAD_HINT}"),
            })
        };
        self.0.iter().filter_map(check).collect()
    }
}

impl FileText {
    fn truncation_symptom(&self, before: &Self) -> Option<&'static str> {
        let (now, then) = (self.text.as_str(), before.text.as_str());
        if now.trim().is_empty() {
            return (!then.trim().is_empty()).then_some("is empty");
        }
        // A file with a new inode was put in place by a rename or a symlink swap, which happens after it is written.
        let has_shrunk_in_place = self.inode == before.inode && now.trim_end().len() < then.trim_end().len();
        // Missing whole lines are accepted, because deleting the last user or rule must revoke access.
        let ends_within_line = match then.strip_prefix(now) {
            _ if now.ends_with('\n') => false,
            Some(rest) => !rest.starts_with('\n'),
            None => then.ends_with('\n'),
        };
        (has_shrunk_in_place && ends_within_line).then_some("ends in the middle of a line")
    }
}
