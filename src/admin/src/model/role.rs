//! The roles of the admin API.

use nightjar_config::AdminRole;
use serde::{Deserialize, Serialize};

/// What a caller may do. Each role includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "AccountRole"))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Reads the state of the broker, without payloads and the audit log.
    Monitor,
    /// Reads everything except secrets and accounts.
    Viewer,
    /// Also manages clients, messages, the modes of bridges, and reloads.
    Operator,
    /// Also manages accounts, MQTT users, bridge settings, cluster membership and backups.
    Administrator,
}

impl From<AdminRole> for Role {
    fn from(role: AdminRole) -> Self {
        match role {
            AdminRole::Monitor => Self::Monitor,
            AdminRole::Viewer => Self::Viewer,
            AdminRole::Operator => Self::Operator,
            AdminRole::Administrator => Self::Administrator,
        }
    }
}

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Administrator => "administrator",
        }
    }

    /// Returns the role's value for the API field `scope`, which older releases used instead of roles.
    pub(crate) fn legacy_scope_name(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Viewer => "read",
            Self::Operator => "operate",
            Self::Administrator => "full",
        }
    }
}
