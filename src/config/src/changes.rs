//! Finds the settings that differ between two configurations, and which of them a reload can apply.

use crate::Config;
use crate::effective::all_settings;
use crate::setting::{SettingInfo, When};
use std::collections::BTreeMap;

/// The differences between two configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Changed settings that a reload can apply.
    pub applied: Vec<String>,
    /// Changed settings that take effect only after a restart.
    pub needs_restart: Vec<String>,
    /// Changed settings that cannot take effect once the data directory or the cluster has been created.
    pub fixed: Vec<String>,
}

impl Config {
    /// Lists the settings that differ between this configuration and `new`.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Changes {
        let values = |config: &Self| -> BTreeMap<String, _> {
            let entry =
                |SettingInfo { key, value, masked_text, role, .. }| (key, (role.takes_effect, value, masked_text));
            all_settings(config).into_iter().map(entry).collect()
        };
        let (before, after) = (values(self), values(new));
        let changes_encryption = self.cluster.uses_tls() != new.cluster.uses_tls();
        let mut changes = Changes::default();
        let settings: BTreeMap<_, _> = before.iter().chain(&after).collect();
        for (key, (when, ..)) in settings.into_iter().filter(|(key, _)| before.get(*key) != after.get(*key)) {
            // Report an added or removed table once, not each of its settings.
            let table = key.rsplit_once('.').map_or(key.as_str(), |(table, _)| table);
            let named = |config: &Self| config.has_table(table);
            if table.contains('.') && named(self) != named(new) {
                if changes.applied.last().is_none_or(|last| last != table) {
                    changes.applied.push(table.to_owned());
                }
                continue;
            }
            let list = match when {
                When::DataDirectoryCreation => &mut changes.fixed,
                When::ClusterFormation if self.cluster.listen.is_some() => &mut changes.fixed,
                When::Restart | When::ClusterFormation => &mut changes.needs_restart,
                When::ReloadIfStillEncrypted if changes_encryption => &mut changes.needs_restart,
                When::Reload | When::ReloadIfStillEncrypted => &mut changes.applied,
            };
            list.push(key.clone());
        }
        changes
    }
}
