//! The settings of the admin API.

use std::net::SocketAddr;
use std::path::PathBuf;

/// Addresses and settings of the admin API.
#[derive(Clone, Debug)]
pub struct AdminSettings {
    /// The TCP address.
    pub address: Option<SocketAddr>,
    /// The Unix socket.
    pub socket: Option<PathBuf>,
    /// Settings that a reload can change.
    pub reloadable: ReloadableSettings,
}

/// Settings that a reload can change.
#[derive(Clone)]
pub struct ReloadableSettings {
    /// The shared token for full access. Accounts, API keys and the Unix socket do not depend on it.
    pub token: Option<String>,
    /// The token for read-only access.
    pub read_token: Option<String>,
    /// Whether `/metrics` needs no token.
    pub open_metrics: bool,
    /// Whether the dashboard is served.
    pub page: bool,
    /// Size limit for request bodies.
    pub max_body: usize,
}

impl std::fmt::Debug for ReloadableSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never show the tokens.
        f.debug_struct("Rules").field("page", &self.page).finish_non_exhaustive()
    }
}
