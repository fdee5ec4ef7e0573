//! Applies a new configuration to a running node. The configuration is fully validated first, so a reload either
//! applies completely or changes nothing. The only exception is in `revocation`.

use super::{ConfigSource, Error, NodeShared, NodeState, unix_mode};
use crate::node::admin_settings::reloadable_admin_settings;
use crate::node::build::{BrokenBridges, Previous, build_bridges, build_parts_with, complete};
use crate::node::config_warnings::log_warnings;
use crate::node::file_texts::FileTexts;
use crate::node::files::FileContents;
use crate::node::watcher::CredentialWatcher;
use nightjar_bridge::BridgeConfig;
use nightjar_broker::{BoxFuture, Limits};
use nightjar_config::{Bridge, Changes, Config, ConfigError, ConfigErrors, Loaded, Origin, OverridesFile};
use nightjar_platform::task;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use thiserror::Error as ThisError;

/// Why a new configuration was not applied. The previous configuration remains in effect.
#[derive(Debug, ThisError)]
pub(super) enum ReloadError {
    /// The configuration has errors.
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
        /// The path of the overrides file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
}

/// The result of a successful reload.
pub(super) struct ReloadOutcome {
    pub(super) changes: Changes,
    /// Problems that did not prevent the reload. They have been logged.
    pub(super) warnings: Vec<String>,
}

/// What caused a new configuration to be applied.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReloadCause<'a> {
    Reload,
    /// A run-time change of a bridge on a standalone broker. Broken bridges must not block it.
    BridgeChange {
        removed: &'a [String],
    },
}

impl NodeState {
    /// Checks the pending edits of the config files, which a run-time bridge change would apply too. No operator has
    /// confirmed those edits, so they must pass the checks of an automatic reload.
    pub(super) fn check_unconfirmed_edits(&self, source: &ConfigSource, new: &Loaded) -> Result<(), ConfigErrors> {
        let is_override = |key: &String| {
            let mut origins = [&self.loaded, new].into_iter().filter_map(|loaded| loaded.origins.get(key));
            origins.any(|origin| matches!(origin, Origin::File { path, .. } if *path == self.overrides_store.path()))
        };
        let mut errors = self
            .config_watch
            .as_ref()
            .map(|watch| watch.incomplete_file_errors(source, &new.config))
            .unwrap_or_default();
        for (key, what) in self.loaded.config.removed_protections(new).into_iter().filter(|(key, _)| !is_override(key))
        {
            let problem =
                format!("an edit of the configuration turns off {what}: undo it, or run `nightjar ctl reload` first");
            errors.push(ConfigError { origin: None, key, problem });
        }
        if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
    }

    /// Compares the configuration in effect with another one. A setting that needs a restart is listed until the restart.
    pub(super) fn config_changes(&self, new: &Config, files: &FileContents) -> Changes {
        let applied = self.loaded.config.changes(new).applied;
        let mut changes = Changes { applied, ..self.startup_config.changes(new) };
        let known = [&changes.applied[..], &changes.needs_restart].concat();
        changes.applied.extend(files.changed_since(&self.file_contents, &known));
        changes
    }
}

fn differs_only_in_mode(old: &Bridge, new: &Bridge) -> bool {
    *new == Bridge { mode: new.mode, ..old.clone() }
}

/// The configuration error of the bridge `name`, if any. A change of only `mode` is not checked, so that a broken
/// bridge can still be paused and resumed.
pub(super) fn bridge_config_error(state: &NodeState, loaded: &Loaded, name: &str) -> Option<ConfigError> {
    let new = loaded.config.bridges.iter().find(|bridge| bridge.name == name)?;
    let is_changed = !state.loaded.config.bridges.iter().any(|old| differs_only_in_mode(old, new));
    is_changed.then(|| build_bridges(loaded).1.remove(name))?
}

/// Reloads this node at the request of another node, and returns the warnings. A reload blocks, so it runs on its own thread.
pub(super) fn reload_for_peer(shared: Weak<NodeShared>) -> BoxFuture<Result<Vec<String>, String>> {
    Box::pin(async move {
        let shared = shared.upgrade().ok_or("this node is shutting down")?;
        let reloading = Arc::clone(&shared);
        let reload = move || reloading.reload().map_err(|why| why.to_string());
        let outcome = task::blocking("reload", reload).await.map_err(|error| error.to_string())??;
        shared.peer_rules.wait_until_announced(super::peer_rules::AnnouncementProgress::ToAll).await;
        let pending = outcome.changes.needs_restart.iter().map(|key| format!("{key} takes effect after a restart"));
        Ok(outcome.warnings.into_iter().chain(pending).collect())
    })
}

impl NodeShared {
    /// Reads the configuration again and applies it. Returns the settings that changed, and which of them did not take effect.
    pub(super) fn reload(&self) -> Result<ReloadOutcome, ReloadError> {
        self.reload_with(Self::reload_whole_config)
    }

    /// Runs a reload, and reports its result.
    pub(super) fn reload_with(
        &self,
        reload: fn(&Self, &mut NodeState) -> Result<ReloadOutcome, ReloadError>,
    ) -> Result<ReloadOutcome, ReloadError> {
        let mut state = self.state.lock();
        let mut result = reload(self, &mut state);
        if let Some(error) = result.as_mut().err().filter(|error| !matches!(error, ReloadError::NotOpen)) {
            state.config_status.record_failure(error.to_string());
            if let (Some(note), ReloadError::Mistakes(errors)) = (self.revoke_removed_users(&mut state), error) {
                errors.0.push(note);
            }
        }
        drop(state);
        self.report_reload(result.as_ref());
        result
    }

    /// Records a reload in the audit log. Not needed for reloads through the admin API, which records those itself.
    pub(super) fn audit_reload(&self, trigger: &str, result: Result<&ReloadOutcome, &ReloadError>) {
        // Omit the errors from the audit log, because they quote the configuration. They appear only in the broker's
        // log.
        let outcome =
            result.map(|outcome| outcome.changes.applied.join(" ")).map_err(|_| "see the node's log".to_owned());
        if let Some(admin) = &*self.admin_server.lock() {
            admin.audit_system_action("reload", trigger, outcome);
        }
    }

    /// Logs the result of a reload, and marks it in the dashboard's charts.
    pub(super) fn report_reload(&self, result: Result<&ReloadOutcome, &ReloadError>) {
        if let Ok(ReloadOutcome { changes, .. }) = result
            && !changes.applied.is_empty()
            && let Some(admin) = &*self.admin_server.lock()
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

    fn reload_whole_config(&self, state: &mut NodeState) -> Result<ReloadOutcome, ReloadError> {
        let (loaded, overrides) = self.read_config(state)?;
        self.apply_config(state, loaded, ReloadCause::Reload, |state| state.overrides_store.write(overrides))
    }

    /// Reads the configuration, and returns it with the bridge overrides that it includes.
    pub(super) fn read_config(&self, state: &NodeState) -> Result<(Loaded, OverridesFile), ConfigErrors> {
        let overrides = self.current_overrides(state)?;
        Ok((complete(self.config_source.load_partly(Some(overrides.clone()))?, &self.clock)?, overrides))
    }

    /// Applies a configuration. `save_overrides` is called after everything else that can fail.
    pub(super) fn apply_config(
        &self,
        state: &mut NodeState,
        loaded: Loaded,
        cause: ReloadCause<'_>,
        save_overrides: impl FnOnce(&mut NodeState) -> Result<(), ReloadError>,
    ) -> Result<ReloadOutcome, ReloadError> {
        if !state.listeners.are_open() {
            // The node is about to open its first listeners, which could conflict with those of the new configuration.
            return Err(ReloadError::NotOpen);
        }
        if cause != ReloadCause::Reload {
            state.check_unconfirmed_edits(&self.config_source, &loaded)?;
        }
        let files = FileContents::read(&loaded.config);
        let changes = state.config_changes(&loaded.config, &files);
        let texts = state.config_watch.is_some().then(|| FileTexts::read(&self.config_source, &loaded.config));
        let access = self.broker.access();
        let previous = Previous {
            access: &access,
            tls: state.listeners.tls_configs().into_iter().chain(self.admin_tls()).collect(),
        };
        let (watcher, mut new) = CredentialWatcher::start(&loaded.config, || {
            build_parts_with(&loaded, &self.clock, Some(&previous), cause != ReloadCause::Reload)
        })?;
        let mut warnings = [self.config_mount_warnings(&loaded.config), std::mem::take(&mut new.warnings)].concat();
        warnings.extend(self.config_source.warnings());
        self.add_managed_stream_warning(&loaded.config, &mut warnings);
        warnings.extend(super::stream_warnings::stream_warnings(&state.loaded.config, &loaded.config));
        warnings.extend(state.loaded.config.removed_protections(&loaded).into_iter().map(|(key, what)| {
            match key.starts_with("access.") {
                true => "the access rules were removed: only roles and tokens restrict topics now".to_owned(),
                false => format!("{key}: this change has turned off {what}"),
            }
        }));
        let listeners = std::mem::take(&mut new.listeners);
        let new_cluster = new.cluster.take();
        let admin_access = std::mem::take(&mut new.admin);
        let bridges = std::mem::take(&mut new.bridges);
        let broken = std::mem::take(&mut new.broken_bridges);
        let backlog = loaded.config.limits.backlog;
        let change = state.listeners.prepare_change(listeners, |name| unix_mode(&loaded.config, name));
        let change = change.and_then(|change| change.listen(backlog).map(|()| change));
        let change = change.map_err(|error: Error| ReloadError::Listen(error.to_string()))?;
        save_overrides(state)?;
        // Nothing below can fail, so the new configuration is never applied only in part.
        state.listeners.apply(change);
        state.listeners.listeners().for_each(|listener| self.broker.note_listener(listener));
        state.listeners.set_console_limits(Arc::new(Limits::for_clients(&loaded.config, None)));
        self.local_listener.reload(&loaded.config);
        warnings.extend(self.broker.removal_warnings(&new.access));
        self.peer_rules.begin_change(&self.broker, &files, &new.access);
        new.apply(&self.broker);
        warnings.extend(self.broker.role_warnings());
        self.broker.drop_revoked();
        let removed = if let ReloadCause::BridgeChange { removed } = cause { removed } else { &[] };
        self.replace_bridges(&loaded.config, bridges, &broken, removed);
        if let Some((member, cluster)) = self.member.as_ref().zip(new_cluster) {
            member.secure(cluster.security);
        }
        nightjar_telemetry::set_level(loaded.config.log.level);
        if let Some(admin) = &*self.admin_server.lock() {
            admin.replace(reloadable_admin_settings(&loaded.config));
            admin.replace_access(admin_access);
        }
        (state.loaded, state.file_contents, state.settings_needing_restart) =
            (loaded, files, changes.needs_restart.clone());
        (state.credential_watcher, state.access_before_revocation) = (watcher, None);
        self.record_config_applied(state, &broken);
        if let (Some(watch), Some(texts)) = (&mut state.config_watch, texts) {
            watch.record_applied_files(texts);
        }
        log_warnings(&warnings);
        Ok(ReloadOutcome { changes, warnings })
    }

    pub(super) fn replace_bridges(
        &self,
        config: &Config,
        mut bridges: Vec<BridgeConfig>,
        broken: &BrokenBridges,
        removed: &[String],
    ) {
        // If a running bridge is broken only because one of its files is unreadable, keep it running and apply its new
        // `mode`.
        bridges.extend(broken.keys().filter_map(|name| {
            let old = self.bridges.inspect(name)?.config;
            let bridge = config.bridges.iter().find(|new| differs_only_in_mode(&old.bridge, new))?.clone();
            Some(BridgeConfig { bridge, ..old })
        }));
        let names = bridges.iter().map(|bridge_config| bridge_config.bridge.name.clone()).collect();
        if let Err(error) = self.bridges.reconfigure(bridges, removed) {
            tracing::error!(%error, "cannot start a bridge");
        }
        if let Some(member) = &self.member {
            member.want_bridges(names);
        }
        self.update_deleted_bridges(config);
    }

    /// Returns a warning for each file of the configuration that is a stale single-file mount.
    pub(super) fn config_mount_warnings(&self, config: &Config) -> Vec<String> {
        let mut paths = self.config_source.files();
        paths.extend(config.referenced_files().into_iter().map(|file| file.path));
        self.startup_mounts.stale_mount_warnings(&paths)
    }
}
