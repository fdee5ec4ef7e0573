//! Tracks what this node reports about its configuration: the values in effect, a failed reload, and edits that no reload
//! has applied.

use super::build::{BrokenBridges, Previous, build_bridges, build_parts};
use super::files::{FileContents, digest};
use super::{NodeShared, NodeState};
use nightjar_admin::{ComparedValue, ConfigReport};
use nightjar_base::Tick;
use nightjar_config::{Changes, ConfigErrors, NodeRole, ReferencedFile, SharedValue};
use nightjar_platform::access::shorten;
use nightjar_transport::FileVersions;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Listing the included files requires parsing the configuration, so the list is refreshed only once in this many
/// polls.
const POLLS_PER_FILE_LISTING: u32 = 5;

#[derive(Default)]
pub(super) struct ConfigStatus {
    compared_values: BTreeMap<String, ComparedValue>,
    values_changed_at: Tick,
    reload_error: Option<String>,
    /// The bridges that the last successful reload skipped because of errors.
    broken_bridges: BrokenBridges,
    unapplied_edits: Option<(Tick, String)>,
    /// The config file, its includes and its secret files, as of the last listing.
    config_files: Vec<PathBuf>,
    /// The files that the active configuration names. Listing them visits every setting, which is too slow for each poll.
    referenced_files: Option<Vec<ReferencedFile>>,
    file_versions: Option<FileVersions>,
    poll_count: u32,
}

impl ConfigStatus {
    /// Records that new bridge settings have taken effect. The next poll compares the config files with the active
    /// configuration again.
    pub(super) fn record_bridge_reload(&mut self, broken: &BrokenBridges) {
        (self.broken_bridges, self.referenced_files, self.file_versions) = (broken.clone(), None, None);
    }

    pub(super) fn record_failure(&mut self, error: String) {
        (self.reload_error, self.file_versions) = (Some(shorten(error)), None);
    }
}

impl NodeState {
    pub(super) fn is_witness(&self) -> bool {
        self.startup_config.cluster.role == NodeRole::Witness
    }

    /// Updates the setting values that are compared with those of other nodes. `live` has the current contents of the
    /// files that take effect without a reload.
    pub(super) fn update_compared_values(&mut self, live: &FileContents, now: Tick) {
        let compared = |(key, SharedValue { shown, exact }): (String, SharedValue)| {
            let file_digest = live.digests.get(&key).or(self.file_contents.digests.get(&key)).copied();
            let digest = exact.map_or(0, |exact| file_digest.unwrap_or_else(|| digest([exact.as_str()])));
            (
                key,
                ComparedValue {
                    shown: if file_digest.is_some() { "a file".to_owned() } else { shorten(shown) },
                    digest,
                },
            )
        };
        let values = self.loaded.config.shared_values(&self.startup_config).into_iter().map(compared).collect();
        if values != self.config_status.compared_values {
            (self.config_status.compared_values, self.config_status.values_changed_at) = (values, now);
        }
    }
}

impl NodeShared {
    /// Records that the configuration in `state` has just taken effect.
    pub(super) fn record_config_applied(&self, state: &mut NodeState, broken_bridges: &BrokenBridges) {
        (state.config_status.reload_error, state.config_status.unapplied_edits) = (None, None);
        state.config_status.record_bridge_reload(broken_bridges);
        if self.member.is_some() {
            state.update_compared_values(&FileContents::from_files([]), self.clock.tick());
            self.peer_rules.set_own_rules(state, &self.broker.access());
        }
    }

    pub(super) fn config_status(&self) -> ConfigReport {
        let state = self.state.lock();
        let (status, now) = (&state.config_status, self.clock.tick());
        let is_server = !state.is_witness();
        let broken = status.broken_bridges.values().next().filter(|_| is_server).map(ToString::to_string);
        // If the automatic reload has rejected the edits, a separate alert reports that. Report the age of the edits as
        // 0 then, so that they do not also raise the `config_not_applied` alert.
        let is_rejected = state.config_watch.as_ref().is_some_and(|watch| watch.rejection_alert().is_some());
        ConfigReport {
            values: is_server.then(|| status.compared_values.clone()),
            stable_ms: now.since(status.values_changed_at),
            may_differ: state.loaded.config.cluster.may_differ.clone(),
            error: status.reload_error.clone().or(broken),
            not_applied: status.unapplied_edits.as_ref().map(|(_, text)| text.clone()),
            not_applied_ms: status
                .unapplied_edits
                .as_ref()
                .filter(|_| !is_rejected)
                .map_or(0, |(since, _)| now.since(*since)),
            stray_variables: state.loaded.config.stray_variable_warning(),
            nested_mount_points: self.broker.nested_mount_point_warning(),
        }
    }

    /// If the config files have changed, records which of their edits are not in effect yet.
    pub(super) fn poll_config_status(&self) {
        let state = &mut *self.state.lock();
        let named =
            state.config_status.referenced_files.get_or_insert_with(|| state.loaded.config.referenced_files()).clone();
        let mut paths: BTreeSet<&PathBuf> = named.iter().map(|file| &file.path).chain(&state.loaded.files).collect();
        if !state.listeners.are_open()
            || !self.config_source.can_read_again()
            || paths.iter().any(|path| is_special_file(path))
        {
            return;
        }
        let status = &mut state.config_status;
        if status.poll_count.is_multiple_of(POLLS_PER_FILE_LISTING) {
            status.config_files = self.config_source.files();
        }
        status.poll_count = status.poll_count.wrapping_add(1);
        paths.extend(&status.config_files);
        let versions = FileVersions::of(paths);
        if status.file_versions.replace(versions.clone()) == Some(versions) {
            return;
        }
        if !status.broken_bridges.is_empty() {
            let (_, broken) = build_bridges(&state.loaded);
            status.broken_bridges.retain(|name, _| broken.contains_key(name) || self.bridges.inspect(name).is_none());
        }
        let now = self.clock.tick();
        let edits = self.find_unapplied_edits(state).map_or_else(|errors| errors.to_string(), |keys| keys.join(", "));
        let since = state.config_status.unapplied_edits.take().map_or(now, |(since, _)| since);
        if edits.is_empty() {
            state.config_status.reload_error = None;
        } else {
            state.config_status.unapplied_edits = Some((since, shorten(edits)));
        }
        if self.member.is_some() {
            state.update_compared_values(
                &FileContents::from_files(named.into_iter().filter(ReferencedFile::applies_without_reload)),
                now,
            );
        }
    }

    fn find_unapplied_edits(&self, state: &NodeState) -> Result<Vec<String>, ConfigErrors> {
        let (loaded, _) = self.read_config(state)?;
        let Changes { applied, needs_restart, fixed } = state.loaded.config.changes(&loaded.config);
        let mut edited = [applied, needs_restart, fixed].concat();
        let files = FileContents::from_files(
            loaded
                .config
                .referenced_files()
                .into_iter()
                .filter(|file| !file.applies_without_reload() && !is_special_file(&file.path)),
        );
        edited.extend(files.changed_since(&state.file_contents, &edited));
        if edited.is_empty() && state.config_status.reload_error.is_some() {
            // The last reload may have failed because of a file that is not compared here, such as a certificate.
            build_parts(&loaded, &self.clock, Some(&Previous { access: &self.broker.access(), tls: Vec::new() }))?;
        }
        Ok(edited)
    }
}

/// Whether reading a file could block, as with a pipe.
fn is_special_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| !file.is_file() && !file.is_dir())
}
