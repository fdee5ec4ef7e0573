//! The state of an upgrade.

use nightjar_broker::inspect::Time;
use serde::Serialize;

/// Whether the last upgrade is finalized, and if not, what it waits for.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct UpgradeStatus {
    /// The protocol version that decides what is written. It is 0 until a cluster node knows its cluster's state.
    pub active_protocol: u16,
    /// The newest protocol version that this node supports.
    pub supported_protocol: u16,
    /// Whether the newest version is active.
    pub finalized: bool,
    /// The release that can replace this one on any node. `null` if there is none.
    pub rollback_release: Option<&'static str>,
    /// When the upgrade will be finalized if all nodes keep running. `null` if it is finalized or blocked, or if
    /// `upgrade.finalize_after` is `"never"` on a node.
    pub finalizes_at: Option<Time>,
    /// The reasons why the upgrade cannot be finalized now.
    pub blocked_by: Vec<String>,
    /// The features that the active version lacks.
    pub waiting_features: Vec<&'static str>,
}

/// The reason why finalization did not succeed.
#[derive(Debug)]
pub enum FinalizeError {
    /// Nothing was changed, for these reasons.
    Blocked(Vec<String>),
    /// The change was not confirmed in time, and may still take effect.
    Unconfirmed,
}
