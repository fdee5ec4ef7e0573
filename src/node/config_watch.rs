//! Reloads the configuration when its files have changed (`node.watch_config`).
//!
//! No operator has confirmed that the files are complete, and a truncated file is often valid. An automatic reload is
//! therefore stricter than a manual one: it rejects files that look incomplete, and changes that turn off a protection.

use super::file_texts::{FileTexts, MANUAL_RELOAD_HINT};
use super::files::FileContents;
use super::reload::{ReloadCause, ReloadError, ReloadOutcome};
use super::watcher::ChangeDetector;
use super::{ConfigSource, NodeShared, NodeState};
use nightjar_config::{Config, ConfigError, ConfigErrors, Origin};
use nightjar_transport::FileVersions;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The setting that the alert about a rejected automatic reload names as its subject.
const RELOAD_ALERT_SUBJECT: &str = "node.watch_config";

/// The state of the automatic reload.
pub(super) struct ConfigWatch {
    /// The contents of the watched files at the last successful reload, or at startup.
    applied_texts: FileTexts,
    /// The files that the rejected configuration names. Fixing one of them may make it valid.
    rejected_config_files: Vec<PathBuf>,
    change_detector: ChangeDetector,
    /// The metadata of the watched files at the previous poll.
    previous_file_versions: Option<FileVersions>,
    /// Why the automatic reload rejected the changed files. Cleared when the files are applied or their old contents
    /// are restored.
    rejection_reason: Option<String>,
}

impl ConfigWatch {
    /// Starts watching. The first polls compare the files with the active configuration, to find edits made during
    /// startup.
    pub(super) fn new(source: &ConfigSource, config: &Config) -> Self {
        let applied_texts = FileTexts::read(source, config);
        Self {
            applied_texts,
            rejected_config_files: Vec::new(),
            change_detector: ChangeDetector::default(),
            previous_file_versions: None,
            rejection_reason: None,
        }
    }

    /// Records the files of a successful reload, whether automatic or manual.
    pub(super) fn record_applied_files(&mut self, texts: FileTexts) {
        (self.applied_texts, self.rejected_config_files, self.rejection_reason) = (texts, Vec::new(), None);
    }

    /// The subject and the cause of the alert to raise, if the automatic reload has rejected the changed files.
    pub(super) fn rejection_alert(&self) -> Option<(String, String)> {
        self.rejection_reason.clone().map(|error| (RELOAD_ALERT_SUBJECT.to_owned(), error))
    }

    /// An error for each file of `config` that looks incomplete.
    pub(super) fn incomplete_file_errors(&self, source: &ConfigSource, config: &Config) -> Vec<ConfigError> {
        FileTexts::read(source, config).truncation_errors_since(&self.applied_texts)
    }

    fn read_file_versions(&self, source: &ConfigSource) -> FileVersions {
        // List the config files at every poll, because a new file may match an include pattern.
        let current = source.files();
        FileVersions::of(
            self.applied_texts.paths().chain(&self.rejected_config_files).chain(&current).collect::<BTreeSet<_>>(),
        )
    }

    /// Records the current file metadata, and returns it if the files have changed, are stable and should be loaded
    /// now.
    fn poll(&mut self, versions: FileVersions) -> Option<FileVersions> {
        let is_stable = self.previous_file_versions.replace(versions.clone()).as_ref() == Some(&versions);
        let is_due = self.change_detector.poll(versions.clone(), self.rejection_reason.is_some());
        if is_due && !is_stable {
            // The files are still changing, although the detector has stopped waiting. Reset it, so that a later poll
            // loads them.
            self.change_detector = ChangeDetector::default();
        }
        (is_due && is_stable).then_some(versions)
    }
}

impl NodeState {
    fn is_password_file_complete(&self, source: &ConfigSource) -> bool {
        let config = &self.loaded.config;
        let is_password_file = |error: ConfigError| match error.origin {
            Some(Origin::File { path, .. }) => config.auth.password_file == Some(path),
            _ => false,
        };
        !self.config_watch.iter().flat_map(|watch| watch.incomplete_file_errors(source, config)).any(is_password_file)
    }
}

impl NodeShared {
    /// Reloads if the configuration files have changed and then stayed the same for one poll.
    pub(super) fn reload_if_files_changed(&self) {
        let mut state = self.state.lock();
        // A cluster node cannot reload before it has a quorum. Changes stay pending until then.
        if !state.listeners.are_open() {
            return;
        }
        let Some(watch) = &mut state.config_watch else { return };
        let Some(versions) = watch.poll(watch.read_file_versions(&self.config_source)) else { return };
        let Some(result) = self.reload_changed_files(&mut state, &versions).transpose() else { return };
        if let (Err(error), Some(watch)) = (&result, &mut state.config_watch) {
            if watch.read_file_versions(&self.config_source) != versions {
                // The files changed while they were read. The next polls load them again.
                return;
            }
            watch.rejected_config_files = self.files_of_pending_config();
            let text = error.to_string();
            let is_reported = watch.rejection_reason.replace(text.clone()) == Some(text);
            let has_revoked =
                state.is_password_file_complete(&self.config_source) && self.revoke_removed_users(&mut state).is_some();
            if is_reported && !has_revoked {
                return;
            }
        }
        drop(state);
        self.report_reload(result.as_ref());
        self.audit_reload("node.watch_config", result.as_ref());
    }

    /// Reloads the configuration from files whose metadata is `versions`. Returns `None` if nothing differs from the
    /// active configuration.
    fn reload_changed_files(
        &self,
        state: &mut NodeState,
        versions: &FileVersions,
    ) -> Result<Option<ReloadOutcome>, ReloadError> {
        let (loaded, overrides) = self.read_config(state)?;
        let texts = FileTexts::read(&self.config_source, &loaded.config);
        let is_unchanged = loaded.config == state.loaded.config
            && loaded.origins.keys().eq(state.loaded.origins.keys())
            && FileContents::read(&loaded.config).changed_since(&state.file_contents, &[]).is_empty();
        let Some(watch) = &mut state.config_watch else { return Ok(None) };
        if is_unchanged {
            watch.record_applied_files(texts);
            return Ok(None);
        }
        let mut errors = texts.truncation_errors_since(&watch.applied_texts);
        if errors.is_empty() {
            let refuse = |(key, what)| ConfigError {
                origin: None,
                key,
                problem: format!("this change turns off {what}; {MANUAL_RELOAD_HINT}"),
            };
            errors.extend(state.loaded.config.removed_protections(&loaded).into_iter().map(refuse));
        }
        if !errors.is_empty() {
            return Err(ConfigErrors(errors).into());
        }
        let commit = |state: &mut NodeState| {
            // The checks above are valid only if no file was written while the files were being read.
            if state
                .config_watch
                .as_ref()
                .is_some_and(|watch| watch.read_file_versions(&self.config_source) != *versions)
            {
                let problem = "the files changed while they were read".to_owned();
                return Err(ConfigErrors(vec![ConfigError {
                    origin: None,
                    key: RELOAD_ALERT_SUBJECT.to_owned(),
                    problem,
                }])
                .into());
            }
            state.overrides_store.write(overrides)
        };
        self.apply_config(state, loaded, ReloadCause::Reload, commit).map(Some)
    }

    /// The files that the configuration on disk names, as far as it can be read.
    fn files_of_pending_config(&self) -> Vec<PathBuf> {
        let Ok((loaded, _)) = self.config_source.load_partly(None) else { return Vec::new() };
        loaded.config.referenced_files().into_iter().map(|file| file.path).collect()
    }
}
