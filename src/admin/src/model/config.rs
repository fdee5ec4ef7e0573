//! A node's reports about its configuration and about a planned reload.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum number of affected clients or backlogs that a reload preview lists by name.
const MAX_AFFECTED_EXAMPLES: usize = 100;

/// The state of a node's configuration. Only other nodes receive it, because the digests depend on secrets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigReport {
    /// The non-default values of the settings that should be equal on all nodes. `None` if this node is excluded from
    /// the comparison.
    pub values: Option<BTreeMap<String, ComparedValue>>,
    /// How long `values` have been in effect, in milliseconds.
    pub stable_ms: u64,
    /// The setting `cluster.may_differ`.
    pub may_differ: Vec<String>,
    /// Why the last reload failed, or why it left out a bridge.
    pub error: Option<String>,
    /// The settings whose edits are not in effect, or the error in the edited files.
    pub not_applied: Option<String>,
    /// For how many milliseconds the edits have not been in effect.
    pub not_applied_ms: u64,
    /// A warning about environment variables that resemble settings and are ignored.
    pub stray_variables: Option<String>,
    /// Why a client was recently refused for a nested mount point.
    pub nested_mount_points: Option<String>,
}

/// The value of one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparedValue {
    /// The value with its secrets masked.
    pub shown: String,
    /// A digest of the value, or of the files that it names.
    pub digest: u64,
}

/// What a reload would do on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ReloadPreview {
    /// The name of the node. `null` on a standalone broker.
    pub node: Option<String>,
    /// Why the reload would fail. If there are errors, the other lists are empty.
    pub errors: Vec<String>,
    /// The settings that would change.
    pub applied: Vec<String>,
    /// The changed settings that need a restart.
    pub needs_restart: Vec<String>,
    /// The changed settings that can no longer change.
    pub fixed: Vec<String>,
    /// The protections that would be turned off, by setting.
    pub protections: BTreeMap<String, String>,
    /// The connected clients that would lose access.
    pub clients: Affected,
    /// The backlogs that would be affected.
    pub backlogs: Affected,
    /// Problems that would not prevent the reload.
    pub warnings: Vec<String>,
}

/// The clients or queues that a change affects.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Affected {
    /// Their number.
    count: usize,
    /// What would happen to up to 100 of them, by name.
    examples: BTreeMap<String, String>,
}

impl From<Vec<(String, String)>> for Affected {
    fn from(all: Vec<(String, String)>) -> Self {
        Self { count: all.len(), examples: all.into_iter().take(MAX_AFFECTED_EXAMPLES).collect() }
    }
}
