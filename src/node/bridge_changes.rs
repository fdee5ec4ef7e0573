//! Persistent run-time changes of bridges. A change overrides the configuration file, and is validated like a reload before
//! it is stored and applied. In a cluster, it is replicated first, and each node then applies it.

use crate::node::cluster_bridges::check_on_other_nodes;
use crate::node::reload::{ReloadCause, ReloadError, bridge_config_error};
use crate::node::{NodeShared, NodeState, build};
use nightjar_admin::{BridgeChange, BridgeChangeError};
use nightjar_bridge::BridgeConfig;
use nightjar_broker::Handle;
use nightjar_cluster::Member;
use nightjar_config::{BridgeOverrides, Config, ConfigError, ConfigErrors, Durability, Loaded, Origin, OverridesFile};
use nightjar_platform::task;
use serde_json::{Map, Value};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long a bridge change waits until the node that runs the bridge has applied it.
const BRIDGE_CHANGE_APPLY_TIMEOUT: Duration = Duration::from_secs(5);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stores the overrides of bridge settings. The location is chosen at startup, because the data directory cannot change
/// later.
pub(super) enum OverridesStore {
    /// The overrides are stored in a file in the data directory.
    Directory(PathBuf),
    /// The overrides are kept only in memory, because the broker's store is in memory too.
    Memory(OverridesFile),
}

impl OverridesStore {
    pub(super) fn new(config: &Config) -> Self {
        match config.store.durability {
            Durability::Memory => Self::Memory(OverridesFile { path: "changes in memory".into(), text: String::new() }),
            _ => Self::Directory(config.node.data.clone()),
        }
    }

    /// The path that is reported as the origin of overridden settings.
    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Directory(data) => OverridesFile::path(data),
            Self::Memory(overrides) => overrides.path.clone(),
        }
    }

    /// Reads the stored overrides.
    pub(super) fn read(&self) -> Result<OverridesFile, ConfigErrors> {
        match self {
            Self::Directory(data) => OverridesFile::read(data),
            Self::Memory(overrides) => Ok(overrides.clone()),
        }
    }

    pub(super) fn write(&mut self, new: OverridesFile) -> Result<(), ReloadError> {
        if self.read().is_ok_and(|old| old.text == new.text) {
            return Ok(());
        }
        match self {
            Self::Directory(_) => new.write().map_err(|source| ReloadError::Keep { path: new.path, source }),
            Self::Memory(overrides) => {
                *overrides = new;
                Ok(())
            }
        }
    }
}

/// A requested change to the stored overrides of one bridge.
#[derive(Clone)]
enum BridgeEdit<'a> {
    Change(BridgeChange),
    /// Renames the bridge that has this old name.
    RenameFrom(&'a str),
}

/// Polls until a bridge change has been applied, for at most [`BRIDGE_CHANGE_APPLY_TIMEOUT`]. A timeout is not an
/// error, because the bridge's status and the alerts show the pending change.
async fn wait_until_applied(is_applied: impl Fn() -> bool) {
    let applied = async move {
        while !is_applied() {
            task::sleep(APPLY_POLL_INTERVAL).await;
        }
    };
    let _ = task::timeout(BRIDGE_CHANGE_APPLY_TIMEOUT, applied).await;
}

impl NodeShared {
    /// Changes a bridge, stores the change and applies it. On a standalone broker, a failure at any step leaves
    /// everything unchanged. In a cluster, a committed change remains even if this node then fails to apply it.
    pub(super) async fn change_bridge(&self, name: &str, change: BridgeChange) -> Result<(), BridgeChangeError> {
        let removes = matches!(change, BridgeChange::Remove);
        if !(removes && self.missing_bridges(&self.state.lock().loaded.config).contains_key(name)) {
            self.edit_bridge(name, BridgeEdit::Change(change)).await?;
        }
        if removes {
            // Wait until the bridge has stopped, or the node that runs it would recreate the session.
            wait_until_applied(|| !self.is_bridge_in_cluster(name)).await;
            self.bridges.purge(name).await.map_err(|_| nightjar_cluster::CommandError::NoAgreement)?;
            self.update_deleted_bridges(&self.state.lock().loaded.config);
        }
        Ok(())
    }

    /// Renames a bridge. The queue under the old name remains, and is reported as the queue of a missing bridge.
    pub(super) async fn rename_bridge(&self, old: &str, new: &str) -> Result<(), BridgeChangeError> {
        self.edit_bridge(new, BridgeEdit::RenameFrom(old)).await?;
        wait_until_applied(|| !self.is_bridge_in_cluster(old)).await;
        self.bridges.stopped(old).await;
        Ok(())
    }

    /// The configuration that a bridge would have if these changes were applied. Changes nothing.
    pub(super) fn candidate_bridge(
        &self,
        name: &str,
        settings: &Map<String, Value>,
    ) -> Result<BridgeConfig, BridgeChangeError> {
        let old = self.current_overrides(&self.state.lock()).map_err(invalid_config_error)?;
        let mut overrides = BridgeOverrides::parse(&old).map_err(invalid_config_error)?;
        overrides.set(name, settings).map_err(invalid_config_error)?;
        let new = OverridesFile { text: overrides.to_text(), ..old };
        let loaded = self.load_with_overrides(new.clone()).map_err(|errors| invalid_change_error(errors, &new))?;
        let keys: Vec<String> =
            settings.iter().filter(|(_, value)| !value.is_null()).map(|(key, _)| key.clone()).collect();
        let bridge =
            loaded.config.bridges.iter().find(|bridge| bridge.name == name).ok_or(BridgeChangeError::Unknown)?;
        check_change_takes_effect(&loaded, &new, name, &keys).map_err(invalid_config_error)?;
        build::build_bridge(bridge, &loaded.config).map_err(|(key, problem)| {
            BridgeChangeError::InvalidConfig(vec![format!("bridges.{name}.{key}: {problem}")])
        })
    }

    async fn edit_bridge(&self, name: &str, edit: BridgeEdit<'_>) -> Result<(), BridgeChangeError> {
        match &self.member {
            None => self.change_bridge_standalone(name, edit)?,
            Some(member) => self.change_bridge_in_cluster(member, name, edit).await?,
        }
        wait_until_applied(|| self.bridges.is_subscribed(name)).await;
        Ok(())
    }

    async fn change_bridge_in_cluster(
        &self,
        member: &Arc<Member>,
        name: &str,
        change: BridgeEdit<'_>,
    ) -> Result<(), BridgeChangeError> {
        loop {
            let after = member.bridge_overrides().number;
            let (new, _) = self.prepare_bridge_change(&self.state.lock(), name, change.clone())?;
            check_on_other_nodes(member, name, &new.text).await?;
            if member.set_bridge_overrides(after, new.text.into()).await? {
                return self.apply_committed_overrides().map_err(|error| match reload_to_change_error(error) {
                    BridgeChangeError::Failed(why) => BridgeChangeError::Failed(format!(
                        "the cluster has the change, but this node cannot apply it: {why}"
                    )),
                    other => other,
                });
            }
            // A concurrent change was committed first, so prepare this change again on top of it.
        }
    }

    /// The current overrides. In a cluster, replicated overrides replace the local ones as soon as any have been
    /// committed.
    pub(super) fn current_overrides(&self, state: &NodeState) -> Result<OverridesFile, ConfigErrors> {
        let stored = state.overrides_store.read()?;
        let agreed =
            self.member.as_ref().map(|member| member.bridge_overrides()).filter(|overrides| overrides.number > 0);
        Ok(match agreed {
            Some(overrides) => OverridesFile { text: overrides.text.to_string(), ..stored },
            None => stored,
        })
    }

    /// The bridges that a cluster node starts with, including changes made while the node was down. If the cluster has
    /// no overrides yet, it adopts this node's local overrides.
    pub(super) async fn initial_bridges(&self, member: &Member) -> Result<Vec<BridgeConfig>, ConfigErrors> {
        let stored = self.state.lock().overrides_store.read()?;
        if member.bridge_overrides().number == 0 && !stored.text.is_empty() {
            // Storing the overrides fails if another node committed its own first, or if there is no quorum. The next
            // bridge change reports the problem.
            let _ = member.set_bridge_overrides(0, stored.text.into()).await;
        }
        let overrides = self.current_overrides(&self.state.lock())?;
        Ok(build::build_bridges(&self.load_with_overrides(overrides)?).0)
    }

    fn change_bridge_standalone(&self, name: &str, change: BridgeEdit<'_>) -> Result<(), BridgeChangeError> {
        // The lock is held to the end, so changes and reloads run one after the other.
        let mut state = self.state.lock();
        let removed = matches!(change, BridgeEdit::Change(BridgeChange::Remove)).then(|| name.to_owned());
        let (new, loaded) = self.prepare_bridge_change(&state, name, change)?;
        let changes = self
            .apply_config(&mut state, loaded, ReloadCause::BridgeChange { removed: removed.as_slice() }, |state| {
                state.overrides_store.write(new)
            })
            .map_err(reload_to_change_error)?
            .changes;
        // The list of changes has `bridges.NAME` for an added or removed bridge, and `bridges.NAME.KEY` for a changed
        // setting.
        let (table, prefix) = (format!("bridges.{name}"), format!("bridges.{name}."));
        // The whole configuration was read again, so edits of the config file since the last reload are applied too.
        let other_keys: Vec<String> =
            changes.applied.into_iter().filter(|key| *key != table && !key.starts_with(&prefix)).collect();
        if !(other_keys.is_empty() && changes.needs_restart.is_empty()) {
            let (changed, restart) = (other_keys.join(" "), changes.needs_restart.join(" "));
            tracing::warn!(
                changed,
                restart,
                "changing a bridge also reloaded the configuration file, which had other changes"
            );
        }
        Ok(())
    }

    /// Validates a change. Returns the overrides to store, and the whole configuration with them applied.
    fn prepare_bridge_change(
        &self,
        state: &NodeState,
        name: &str,
        change: BridgeEdit<'_>,
    ) -> Result<(OverridesFile, Loaded), BridgeChangeError> {
        let old = self.current_overrides(state).map_err(invalid_config_error)?;
        let mut overrides = BridgeOverrides::parse(&old).map_err(invalid_config_error)?;
        let removes = matches!(change, BridgeEdit::Change(BridgeChange::Remove));
        let changed_keys = match change {
            BridgeEdit::Change(change) => self.edit_overrides(state, &mut overrides, name, change)?,
            BridgeEdit::RenameFrom(old) => {
                self.rename_bridge_in_overrides(state, &mut overrides, old, name).map(|()| Vec::new())?
            }
        };
        let new = OverridesFile { text: overrides.to_text(), ..old };
        let loaded = if self.member.is_some() {
            self.load_bridges(state, new.clone())
        } else {
            self.load_with_overrides(new.clone())
        };
        let loaded = loaded.map_err(|errors| invalid_change_error(errors, &new))?;
        if let Some(error) = bridge_config_error(state, &loaded, name) {
            return Err(invalid_change_error(ConfigErrors(vec![error]), &new));
        }
        if !removes {
            check_change_takes_effect(&loaded, &new, name, &changed_keys).map_err(invalid_config_error)?;
        }
        Ok((new, loaded))
    }

    fn rename_bridge_in_overrides(
        &self,
        state: &NodeState,
        overrides: &mut BridgeOverrides,
        old: &str,
        new: &str,
    ) -> Result<(), BridgeChangeError> {
        let find = |name: &str| state.loaded.config.bridges.iter().find(|bridge| bridge.name == name);
        let bridge = find(old).ok_or(BridgeChangeError::Unknown)?;
        if find(new).is_some() {
            return Err(BridgeChangeError::Conflict("a bridge with the new name already exists".to_owned()));
        }
        let configured = [old, new].map(|name| self.is_defined_without_overrides(overrides, name));
        overrides.rename(old, new, configured).map_err(BridgeChangeError::Conflict)?;
        if bridge.sink.is_some() || bridge.client_id.is_some() {
            return Ok(());
        }
        // Keep the old default client ID, which contains the bridge's name: the remote broker may hold messages for
        // that session.
        let client_id = format!("{old}.{}", Handle::new(Arc::clone(&self.broker)).operator().lasting_id());
        overrides
            .set(new, &[("client_id".to_owned(), client_id.into())].into_iter().collect())
            .map_err(invalid_config_error)
    }

    /// Applies the change to `overrides`. Returns the keys that the change sets.
    fn edit_overrides(
        &self,
        state: &NodeState,
        overrides: &mut BridgeOverrides,
        name: &str,
        change: BridgeChange,
    ) -> Result<Vec<String>, BridgeChangeError> {
        let exists = state.loaded.config.bridges.iter().any(|bridge| bridge.name == name);
        let require_bridge = || if exists { Ok(()) } else { Err(BridgeChangeError::Unknown) };
        if let (BridgeChange::Reset(None), Some(new)) = (&change, overrides.new_name(name)) {
            return Err(BridgeChangeError::Conflict(format!(
                "this bridge is now called {new}: rename it back instead"
            )));
        }
        match change {
            BridgeChange::Add(_) if exists => {
                return Err(BridgeChangeError::Conflict(
                    "a bridge with this name already exists: change its settings instead".to_owned(),
                ));
            }
            BridgeChange::Add(_)
                if overrides.is_removed(name) && self.is_defined_without_overrides(overrides, name) =>
            {
                let why = "the configuration file defines a bridge with this name, which was removed at run time: \
                     reset the bridge to restore it";
                return Err(BridgeChangeError::Conflict(why.to_owned()));
            }
            BridgeChange::Add(settings) => {
                // A new bridge must not inherit overrides from an earlier bridge with the same name.
                overrides.remove(name, false);
                overrides.set(name, &settings).map_err(invalid_config_error)?;
                return Ok(settings.into_iter().map(|(key, _)| key).collect());
            }
            BridgeChange::Set(settings) => {
                require_bridge()?;
                overrides.set(name, &settings).map_err(invalid_config_error)?;
                return Ok(settings.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, _)| key).collect());
            }
            BridgeChange::Reset(Some(key)) => {
                require_bridge()?;
                overrides.reset(name, Some(&key)).map_err(invalid_config_error)?;
            }
            BridgeChange::Reset(None) if overrides.has(name) && !self.is_defined_without_overrides(overrides, name) => {
                let why =
                    "this bridge is not in the configuration file, so it cannot be reset: change or remove it instead";
                return Err(BridgeChangeError::Conflict(why.to_owned()));
            }
            BridgeChange::Reset(None) if overrides.has(name) => {
                overrides.reset(name, None).map_err(invalid_config_error)?
            }
            BridgeChange::Reset(None) => require_bridge()?,
            BridgeChange::Remove => {
                require_bridge()?;
                overrides.remove(name, self.is_defined_without_overrides(overrides, name));
            }
        }
        Ok(Vec::new())
    }

    fn load_with_overrides(&self, overrides: OverridesFile) -> Result<Loaded, ConfigErrors> {
        let (loaded, errors) = self.config_source.load_partly(Some(overrides))?;
        if errors.0.is_empty() { Ok(loaded) } else { Err(errors) }
    }

    /// Whether the configuration defines the bridge `name` even without its run-time overrides. Returns `true` if the
    /// configuration cannot be loaded.
    fn is_defined_without_overrides(&self, overrides: &BridgeOverrides, name: &str) -> bool {
        let mut without = overrides.clone();
        without.remove(name, false);
        let loaded = self.load_with_overrides(OverridesFile { path: PathBuf::new(), text: without.to_text() });
        loaded.map_or(true, |loaded| loaded.config.bridges.iter().any(|bridge| bridge.name == name))
    }
}

/// Converts validation errors for the API. Omits their locations in `unsaved`, because that file is not written yet.
fn invalid_change_error(mut errors: ConfigErrors, unsaved: &OverridesFile) -> BridgeChangeError {
    let is_new = |origin: &mut Origin| matches!(origin, Origin::File { path, .. } if *path == unsaved.path);
    errors.0.iter_mut().for_each(|error| drop(error.origin.take_if(is_new)));
    invalid_config_error(errors)
}

fn invalid_config_error(errors: ConfigErrors) -> BridgeChangeError {
    BridgeChangeError::InvalidConfig(errors.lines())
}

fn reload_to_change_error(error: ReloadError) -> BridgeChangeError {
    match error {
        ReloadError::Mistakes(errors) => invalid_config_error(errors),
        other => BridgeChangeError::Failed(other.to_string()),
    }
}

/// Checks that the change has an effect: the bridge exists and its settings come from the overrides.
fn check_change_takes_effect(
    loaded: &Loaded,
    overrides: &OverridesFile,
    name: &str,
    changed_keys: &[String],
) -> Result<(), ConfigErrors> {
    if !loaded.config.bridges.iter().any(|bridge| bridge.name == name) {
        let key = format!("bridges.{name}.address");
        let problem = "missing: a bridge requires an address and topics".to_owned();
        return Err(ConfigErrors(vec![ConfigError { origin: None, key, problem }]));
    }
    let errors: Vec<ConfigError> =
        changed_keys.iter().filter_map(|field| shadowed_override_error(loaded, overrides, name, field)).collect();
    if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
}

/// The error for a setting that comes from a source with higher precedence, such as the command line. An override would
/// have no effect.
fn shadowed_override_error(loaded: &Loaded, overrides: &OverridesFile, name: &str, field: &str) -> Option<ConfigError> {
    let key = format!("bridges.{name}.{field}");
    let origin = loaded.origins.get(&key)?;
    let is_override = matches!(origin, Origin::File { path, .. } if *path == overrides.path);
    let problem =
        "the setting cannot be changed at run time, because this source overrides it: change it there".to_owned();
    (!is_override).then(|| ConfigError { origin: Some(origin.clone()), key, problem })
}
