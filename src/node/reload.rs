//! A new configuration for a node that runs: understood whole before anything is changed, or nothing is.

use super::{Error, NodeShared, State, unix_mode};
use crate::node::admin_api::reloadable_settings;
use crate::node::build::{Previous, build_parts, load};
use nightjar_base::Wall;
use nightjar_broker::Limits;
use nightjar_cluster::ReloadHandler;
use nightjar_config::{Changes, Config, ConfigErrors, Loaded, Sources};
use nightjar_platform::task;
use nightjar_transport::Tls;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use thiserror::Error as ThisError;

/// How many days before its expiry a certificate causes a warning.
const EXPIRY_WARNING_DAYS: u64 = 14;
/// The day, counted from 1970, on which certificates that expire were logged.
static EXPIRY_TOLD_ON: AtomicU64 = AtomicU64::new(0);
const DAY_MILLIS: u64 = 86_400_000;

/// Why a new configuration was not applied. Nothing has changed then.
#[derive(Debug, ThisError)]
pub enum ReloadError {
    /// The configuration has mistakes.
    #[error(transparent)]
    Mistakes(#[from] ConfigErrors),
    /// The listeners of this node have not opened yet.
    #[error("this node has not let anybody in yet; try again when it is ready")]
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

/// What the files that a configuration names held when it was applied.
pub(super) struct FileContents {
    /// By the setting.
    fingerprints: BTreeMap<String, u64>,
    /// When `cluster.certificate` expires: after that the node stays alone once its connections end.
    pub(super) node_certificate_expires: Option<Wall>,
}

impl FileContents {
    pub(super) fn read(config: &Config) -> Self {
        let (auth, access) = (&config.auth, &config.access);
        let mut files = vec![
            ("access.rules".to_owned(), access.rules.as_slice()),
            ("access.mosquitto_acl".to_owned(), access.mosquitto_acl.as_slice()),
            ("auth.password_file".to_owned(), auth.password_file.as_slice()),
            ("auth.jwt_jwks".to_owned(), auth.jwt_jwks.as_slice()),
            ("auth.jwt_public_key".to_owned(), auth.jwt_public_key.as_slice()),
            ("cluster.ca".to_owned(), config.cluster.ca.as_slice()),
            ("cluster.certificate".to_owned(), config.cluster.certificate.as_slice()),
            ("cluster.key".to_owned(), config.cluster.key.as_slice()),
        ];
        for listener in &config.listeners {
            let lists = [
                ("certificate", &listener.certificate),
                ("key", &listener.key),
                ("intermediates", &listener.intermediates),
                ("client_ca", &listener.client_ca),
                ("crl", &listener.crl),
            ];
            files.extend(lists.map(|(key, paths)| (format!("listeners.{}.{key}", listener.name), &paths[..])));
        }
        let fingerprint = |paths: &[PathBuf]| {
            let mut hasher = DefaultHasher::new();
            let files = paths.iter().flat_map(|path| nightjar_transport::files_at(path));
            files.for_each(|path| std::fs::read(path).unwrap_or_default().hash(&mut hasher));
            hasher.finish()
        };
        Self {
            fingerprints: files.into_iter().map(|(key, paths)| (key, fingerprint(paths))).collect(),
            node_certificate_expires: config.cluster.certificate.as_deref().and_then(nightjar_transport::expiry),
        }
    }

    /// The settings whose files have changed, besides those `known` to have.
    fn changed_since(&self, before: &Self, known: &[String]) -> Vec<String> {
        let has_changed = |(key, now): &(&String, &u64)| before.fingerprints.get(*key).is_some_and(|then| then != *now);
        let changed = self.fingerprints.iter().filter(has_changed).map(|(key, _)| key.clone());
        changed.filter(|key| !known.contains(key)).collect()
    }
}

/// Reloads this node when another one asks for it. That may take a while, so it has a thread of its own.
pub(super) fn for_other_nodes(shared: &Arc<NodeShared>) -> ReloadHandler {
    let shared = Arc::downgrade(shared);
    Box::new(move || {
        let shared = shared.clone();
        Box::pin(async move {
            let reload =
                move || shared.upgrade().ok_or("this node stops".to_owned())?.reload().map_err(|why| why.to_string());
            task::blocking("reload", reload).await.map_err(|error| error.to_string())?.map(drop)
        })
    })
}

impl NodeShared {
    /// Reads the configuration again and applies it. Returns the settings that changed, and which of them did not take effect.
    pub(super) fn reload(&self) -> Result<Changes, ReloadError> {
        let result = self.try_reload();
        if let Ok(changes) = &result
            && !changes.applied.is_empty()
            && let Some(admin) = &*self.admin.lock()
        {
            admin.mark(format!("changed {}", changes.applied.join(" ")));
        }
        match &result {
            Ok(changes) if changes.needs_restart.is_empty() && changes.fixed.is_empty() => {
                tracing::info!(changed = changes.applied.join(" "), "reloaded");
            }
            Ok(Changes { applied, needs_restart, fixed }) => {
                let (changed, restart, fixed) = (applied.join(" "), needs_restart.join(" "), fixed.join(" "));
                tracing::warn!(
                    changed,
                    restart,
                    fixed,
                    "reloaded, but some settings need a restart or can no longer change"
                );
            }
            Err(error) => tracing::error!(%error, "not reloaded: everything stays as it was"),
        }
        result
    }

    fn try_reload(&self) -> Result<Changes, ReloadError> {
        let mut state = self.state.lock();
        let overrides = self.current_overrides(&state)?;
        let sources = Sources { overrides: Some(overrides.clone()), ..self.sources.clone() };
        let loaded = load(&sources, &self.clock)?;
        self.apply_config(&mut state, loaded, |state| state.overrides.write(overrides))
    }

    /// Applies a configuration. `save_overrides` is called after everything else that can fail.
    pub(super) fn apply_config(
        &self,
        state: &mut State,
        loaded: Loaded,
        save_overrides: impl FnOnce(&mut State) -> Result<(), ReloadError>,
    ) -> Result<Changes, ReloadError> {
        if !state.listeners.are_open() {
            // The node is about to open its first listeners, which could conflict with those of the new configuration.
            return Err(ReloadError::NotOpen);
        }
        // What waits for a restart is told as long as it does.
        let applied = state.loaded.config.changes(&loaded.config).applied;
        let mut changes = Changes { applied, ..state.started.changes(&loaded.config) };
        let files = FileContents::read(&loaded.config);
        let known = [&changes.applied[..], &changes.needs_restart].concat();
        changes.applied.extend(files.changed_since(&state.files, &known));
        let access = self.broker.access();
        let previous = Previous { access: &access, tls: state.listeners.tls() };
        let mut new = build_parts(&loaded, &self.clock, Some(&previous))?;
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
        state.listeners.set_console_limits(Arc::new(Limits::new(&loaded.config, None)));
        new.apply(&self.broker);
        self.broker.drop_revoked();
        if let Err(error) = self.bridges.replace(bridges) {
            tracing::error!(%error, "a bridge cannot be started");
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
        if changes.applied.iter().any(|key| key.starts_with("listeners.") || key == "cluster.certificate") {
            warn_of_expiries(state, self.clock.now());
        }
        Ok(changes)
    }

    /// Reloads certificate files that have changed, and warns of certificates that expire soon.
    pub(super) fn reload_certificates(&self) {
        let listeners: Vec<(Arc<str>, Arc<Tls>)> = {
            let state = self.state.lock();
            let with_tls =
                |listener: &Arc<nightjar_broker::Listener>| Some((Arc::clone(&listener.name), listener.tls()?));
            state.listeners.listeners().filter_map(with_tls).collect()
        };
        let now = self.clock.now();
        let mut renewed = false;
        for (name, tls) in listeners {
            match tls.load_if_changed() {
                Ok(None) => {}
                Ok(Some(renewal)) => {
                    renewal.commit();
                    renewed = true;
                    tracing::info!(listener = %name, "certificates read again");
                }
                Err(problem) => tracing::error!(listener = %name, %problem, "certificates stay as they were"),
            }
            if let Some(end) = tls.take_ended_revocation_list(now) {
                let days = now.0.saturating_sub(end.0) / DAY_MILLIS;
                tracing::warn!(listener = %name, days, "a revocation list has ended: what was revoked since is let in");
            }
        }
        if renewed {
            self.broker.drop_revoked();
        }
        // At the start, once a day, and of new ones.
        let today = now.0 / DAY_MILLIS + 1;
        if EXPIRY_TOLD_ON.swap(today, Ordering::Relaxed) != today || renewed {
            warn_of_expiries(&self.state.lock(), now);
        }
    }
}

fn warn_of_expiries(state: &State, now: Wall) {
    if let Some(until) = state.files.node_certificate_expires {
        warn_of_expiry("cluster.certificate", None, until, now);
    }
    for listener in state.listeners.listeners() {
        if let Some(until) = listener.tls().and_then(|tls| tls.expires()) {
            warn_of_expiry(&format!("listeners.{}", listener.name), Some(&listener.name), until, now);
        }
    }
}

fn warn_of_expiry(setting: &str, listener: Option<&str>, until: Wall, now: Wall) {
    let listener = listener.map(tracing::field::display);
    if until <= now {
        tracing::error!(listener, setting, "a certificate has expired");
    } else if until.0 < now.0 + EXPIRY_WARNING_DAYS * DAY_MILLIS {
        let days = (until.0 - now.0) / DAY_MILLIS;
        tracing::warn!(listener, setting, days, "a certificate expires soon");
    }
}
