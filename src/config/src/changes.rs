//! Finds the settings that differ between two configurations, and which of them a reload can apply.

use crate::effective::all_settings;
use crate::internal::Config;
use std::collections::BTreeMap;

/// Prefixes of the settings whose changes take effect only after a restart.
const RESTART_KEY_PREFIXES: &[&str] = &[
    "node.",
    "store.",
    "cluster.",
    "admin.address",
    "admin.socket",
    "auth.admin_password",
    "sys.",
    "log.format",
    "log.file",
    "limits.backlog",
];
/// Exceptions to [`RESTART_KEY_PREFIXES`]: a reload applies these settings, as long as connections between nodes stay
/// encrypted.
const NODE_CREDENTIAL_KEYS: &[&str] =
    &["cluster.ca", "cluster.certificate", "cluster.key", "cluster.secret", "cluster.secret_file"];

pub(super) fn needs_restart(key: &str) -> bool {
    RESTART_KEY_PREFIXES.iter().any(|fixed| key.starts_with(fixed))
        && !NODE_CREDENTIAL_KEYS.contains(&key)
        && key != "cluster.may_differ"
}

/// A phrase that says when a change of `key` takes effect, or `None` if a reload applies the change.
pub(super) fn describe_when_effective(key: &str) -> Option<&'static str> {
    match key {
        "store.shards" => Some("when the data directory is created"),
        "cluster.replicas" => Some("when the cluster forms"),
        _ => needs_restart(key).then_some("after a restart"),
    }
}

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
            let mut masked = config.secret_texts_by_key();
            all_settings(config)
                .into_iter()
                .map(|setting| (setting.key.clone(), (setting.value, masked.remove(&setting.key))))
                .collect()
        };
        let (before, after) = (values(self), values(new));
        let changes_encryption = self.cluster.uses_tls() != new.cluster.uses_tls();
        let mut changes = Changes::default();
        let keys: std::collections::BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
            // Report an added or removed table once, not each of its settings.
            let table = key.rsplit_once('.').map_or(key.as_str(), |(table, _)| table);
            let named = |config: &Self| config.has_table(table);
            if table.contains('.') && named(self) != named(new) {
                if changes.applied.last().is_none_or(|last| last != table) {
                    changes.applied.push(table.to_owned());
                }
                continue;
            }
            let is_fixed = key == "store.shards" || (key == "cluster.replicas" && self.cluster.listen.is_some());
            let list = if is_fixed {
                &mut changes.fixed
            } else if needs_restart(key) || (changes_encryption && NODE_CREDENTIAL_KEYS.contains(&key.as_str())) {
                &mut changes.needs_restart
            } else {
                &mut changes.applied
            };
            list.push(key.clone());
        }
        changes
    }
}
