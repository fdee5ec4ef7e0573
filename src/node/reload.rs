//! A new configuration for a node that runs: understood whole before anything is changed, or nothing is.

use super::{Error, NodeShared, State, unix_mode};
use crate::node::admin_api::reloadable_settings;
use crate::node::build::{Previous, build_parts, load};
use crate::node::config_watch::FileTexts;
use crate::node::files::{FileContents, named_files};
use crate::node::watcher::Watcher;
use nightjar_broker::{BoxFuture, Limits};
use nightjar_config::internal::{Config, Loaded};
use nightjar_config::{Changes, ConfigErrors, OverridesFile};
use nightjar_platform::task;
use nightjar_policy::Policy;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use thiserror::Error as ThisError;

/// Why a new configuration was not applied. Nothing has changed then.
#[derive(Debug, ThisError)]
pub enum ReloadError {
    /// The configuration has mistakes.
    #[error(transparent)]
    Mistakes(#[from] ConfigErrors),
    /// The listeners of this node have not opened yet.
    #[error("this node is not accepting clients yet; try again when it is ready")]
    NotOpen,
    /// A new listener cannot be opened.
    #[error("{0}")]
    Listen(String),
    /// The overrides cannot be stored.
    #[error("{}: {source}", path.display())]
    Keep {
        /// The file of the overrides.
        path: PathBuf,
        /// The error of the system.
        source: std::io::Error,
    },
}

/// The result of a successful reload.
pub(super) struct ReloadOutcome {
    pub(super) changes: Changes,
    /// Problems that did not prevent the reload. They have been logged.
    pub(super) warnings: Vec<String>,
}

pub(super) fn log_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
}

/// Reloads this node at the request of another node, and returns the warnings. A reload blocks, so it runs on its own thread.
pub(super) fn for_other_node(shared: Weak<NodeShared>) -> BoxFuture<Result<Vec<String>, String>> {
    let reload = move || {
        shared.upgrade().ok_or("this node is shutting down".to_owned())?.reload().map_err(|why| why.to_string())
    };
    Box::pin(async {
        let outcome = task::blocking("reload", reload).await.map_err(|error| error.to_string())??;
        let pending = outcome.changes.needs_restart.iter().map(|key| format!("{key} takes effect after a restart"));
        Ok(outcome.warnings.into_iter().chain(pending).collect())
    })
}

impl NodeShared {
    /// Reads the configuration again and applies it. Returns the settings that changed, and which of them did not take effect.
    pub(super) fn reload(&self) -> Result<ReloadOutcome, ReloadError> {
        let result = self.try_reload();
        self.report_reload(result.as_ref());
        result
    }

    /// Logs the result of a reload, and marks it in the dashboard's charts.
    pub(super) fn report_reload(&self, result: Result<&ReloadOutcome, &ReloadError>) {
        if let Ok(ReloadOutcome { changes, .. }) = result
            && !changes.applied.is_empty()
            && let Some(admin) = &*self.admin.lock()
        {
            admin.mark(format!("changed {}", changes.applied.join(" ")));
        }
        match result.map(|outcome| &outcome.changes) {
            Ok(changes) if changes.needs_restart.is_empty() && changes.fixed.is_empty() => {
                tracing::info!(changed = changes.applied.join(" "), "reloaded");
            }
            Ok(Changes { applied, needs_restart, fixed }) => {
                let (changed, restart, fixed) = (applied.join(" "), needs_restart.join(" "), fixed.join(" "));
                tracing::warn!(
                    changed,
                    restart,
                    fixed,
                    "reloaded, but some settings need a restart or cannot be changed"
                );
            }
            Err(error) => tracing::error!(%error, "not reloaded: the previous configuration remains in effect"),
        }
    }

    fn try_reload(&self) -> Result<ReloadOutcome, ReloadError> {
        let mut state = self.state.lock();
        let (loaded, overrides) = self.read_config(&state)?;
        self.apply_config(&mut state, loaded, &[], |state| state.overrides.write(overrides))
    }

    /// Reads the configuration, and returns it with the bridge overrides that it includes.
    pub(super) fn read_config(&self, state: &State) -> Result<(Loaded, OverridesFile), ConfigErrors> {
        let overrides = self.current_overrides(state)?;
        Ok((self.source.load(overrides.clone(), |sources| load(sources, &self.clock))?, overrides))
    }

    /// Applies a configuration. `save_overrides` is called after everything else that can fail.
    pub(super) fn apply_config(
        &self,
        state: &mut State,
        loaded: Loaded,
        removed_bridges: &[String],
        save_overrides: impl FnOnce(&mut State) -> Result<(), ReloadError>,
    ) -> Result<ReloadOutcome, ReloadError> {
        if !state.listeners.are_open() {
            // The node is about to open its first listeners, which could conflict with those of the new configuration.
            return Err(ReloadError::NotOpen);
        }
        // What waits for a restart is told as long as it does.
        let applied = state.loaded.config.changes(&loaded.config).applied;
        let mut changes = Changes { applied, ..state.started.changes(&loaded.config) };
        let files = FileContents::read(&loaded.config);
        let texts = state.config_watch.is_some().then(|| FileTexts::read(&self.source, &loaded.config));
        let known = [&changes.applied[..], &changes.needs_restart].concat();
        changes.applied.extend(files.changed_since(&state.files, &known));
        let access = self.broker.access();
        let previous = Previous { access: &access, tls: state.listeners.tls() };
        let (watcher, mut new) = Watcher::start(&loaded.config, || build_parts(&loaded, &self.clock, Some(&previous)))?;
        let mut warnings = [self.mount_warnings(&loaded.config), std::mem::take(&mut new.warnings)].concat();
        if matches!(new.access.policy, Policy::Open) && !matches!(access.policy, Policy::Open) {
            warnings.push("the access rules were removed: only roles and tokens restrict topics now".to_owned());
        }
        new.access.warn_of_unproved_names();
        let listeners = std::mem::take(&mut new.listeners);
        let (bridges, new_cluster) = (std::mem::take(&mut new.bridges), new.cluster.take());
        let names = bridges.iter().map(|plan| plan.bridge.name.clone()).collect();
        let backlog = loaded.config.limits.backlog;
        let change = state.listeners.prepare(listeners, |name| unix_mode(&loaded.config, name));
        let change = change.and_then(|change| change.listen(backlog).map(|()| change));
        let change = change.map_err(|error: Error| ReloadError::Listen(error.to_string()))?;
        save_overrides(state)?;
        // Nothing below can fail.
        state.listeners.apply(change);
        state.listeners.listeners().for_each(|listener| self.broker.note_listener(listener));
        state.listeners.set_console_limits(Arc::new(Limits::for_clients(&loaded.config, None)));
        self.local_listener.reload(&loaded.config);
        new.apply(&self.broker);
        self.broker.drop_revoked();
        if let Err(error) = self.bridges.reconfigure(bridges, removed_bridges) {
            tracing::error!(%error, "cannot start a bridge");
        }
        if let Some(member) = &self.member {
            member.want_bridges(names);
            if let Some(cluster) = new_cluster {
                member.secure(cluster.security);
            }
        }
        nightjar_telemetry::set_level(loaded.config.log.level);
        if let Some(admin) = &*self.admin.lock() {
            admin.replace(reloadable_settings(&loaded.config));
        }
        (state.loaded, state.files, state.needs_restart) = (loaded, files, changes.needs_restart.clone());
        state.watcher = watcher;
        if let (Some(watch), Some(texts)) = (&mut state.config_watch, texts) {
            watch.set_applied(texts);
        }
        log_warnings(&warnings);
        Ok(ReloadOutcome { changes, warnings })
    }

    /// Returns a warning for each file of the configuration that is a stale single-file mount.
    fn mount_warnings(&self, config: &Config) -> Vec<String> {
        let mut paths = self.source.files();
        paths.extend(named_files(config).into_iter().map(|file| file.path));
        self.mounts.warnings(&paths)
    }
}
