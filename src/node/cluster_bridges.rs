//! Validates and applies the run-time bridge changes of a cluster.
//!
//! Only the bridges change. The operator has not reviewed the config files on the other nodes, so pending edits in
//! those files must neither take effect nor block the bridge change.

use super::build::build_bridges;
use super::files::FileContents;
use super::reload::{ReloadError, ReloadOutcome, bridge_config_error};
use super::watcher::CredentialWatcher;
use super::{NodeShared, NodeState, peers};
use futures_util::future::join_all;
use nightjar_admin::BridgeChangeError;
use nightjar_cluster::Member;
use nightjar_config::{ConfigError, ConfigErrors, Loaded, OverridesFile};
use std::sync::Arc;

/// Whether `key` is a bridge setting. Also matches the misspelled table `[bridge.NAME]`.
fn is_bridge_key(key: &str) -> bool {
    key.starts_with("bridge")
}

impl NodeShared {
    /// Returns the configuration in effect, with only its bridges reloaded from the config files and `overrides`.
    pub(super) fn load_bridges(&self, state: &NodeState, overrides: OverridesFile) -> Result<Loaded, ConfigErrors> {
        let (new, mut errors) = self.config_source.load_partly(Some(overrides))?;
        errors.0.retain(|error| error.key.is_empty() || is_bridge_key(&error.key));
        if !errors.0.is_empty() {
            return Err(errors);
        }
        let mut loaded = state.loaded.clone();
        loaded.config.bridges = new.config.bridges;
        loaded.origins.retain(|key, _| !is_bridge_key(key));
        loaded.origins.extend(new.origins.into_iter().filter(|(key, _)| is_bridge_key(key)));
        state.check_unconfirmed_edits(&self.config_source, &loaded)?;
        Ok(loaded)
    }

    /// Checks that this node could apply the overrides in `text`, which change the bridge `name`.
    pub(super) fn check_bridge_change(&self, name: &str, text: &str) -> Result<(), ConfigErrors> {
        let state = self.state.lock();
        if state.is_witness() {
            return Ok(());
        }
        let loaded =
            self.load_bridges(&state, OverridesFile { path: state.overrides_store.path(), text: text.to_owned() })?;
        bridge_config_error(&state, &loaded, name)
            .map_or(Ok(()), |error| Err(ConfigErrors(vec![ConfigError { origin: None, ..error }])))
    }

    /// Applies the overrides that the cluster has committed, unless they are already in effect.
    pub(super) fn apply_committed_overrides(&self) -> Result<(), ReloadError> {
        let is_new = {
            let state = self.state.lock();
            self.current_overrides(&state)?.text != state.overrides_store.read()?.text
        };
        if is_new { self.reload_with(Self::reload_bridges).map(drop) } else { Ok(()) }
    }

    fn reload_bridges(&self, state: &mut NodeState) -> Result<ReloadOutcome, ReloadError> {
        if !state.listeners.are_open() {
            return Err(ReloadError::NotOpen);
        }
        let overrides = self.current_overrides(state)?;
        let loaded = self.load_bridges(state, overrides.clone())?;
        let files = FileContents::from_files(
            loaded.config.referenced_files().into_iter().filter(|file| is_bridge_key(&file.setting)),
        );
        let changes = state.config_changes(&loaded.config, &files);
        let (watcher, (bridges, broken)) = CredentialWatcher::start(&loaded.config, || {
            state.overrides_store.write(overrides).map(|()| build_bridges(&loaded))
        })?;
        self.replace_bridges(&loaded.config, bridges, &broken, &[]);
        state.credential_watcher.replace_bridges(watcher);
        state.file_contents.digests.extend(files.digests);
        state.loaded = loaded;
        state.config_status.record_bridge_reload(&broken);
        state.update_compared_values(&FileContents::from_files([]), self.clock.tick());
        Ok(ReloadOutcome { changes, warnings: Vec::new() })
    }
}

/// Validates new overrides on every other node that responds.
pub(super) async fn check_on_other_nodes(
    member: &Arc<Member>,
    name: &str,
    text: &str,
) -> Result<(), BridgeChangeError> {
    let request = serde_json::json!({"kind": "check_bridge", "bridge": name, "overrides": text});
    let nodes = peers::reachable_peers(member);
    let responses = join_all(nodes.iter().map(|node| peers::send_config_request(member, node, &request))).await;
    let mut errors = Vec::new();
    for (node, response) in nodes.iter().zip(responses) {
        let lines: Vec<String> = response.and_then(|lines| serde_json::from_value(lines).ok()).unwrap_or_default();
        errors.extend(lines.iter().map(|line| format!("node {}: {line}", node.name)));
    }
    if errors.is_empty() { Ok(()) } else { Err(BridgeChangeError::InvalidConfig(errors)) }
}
