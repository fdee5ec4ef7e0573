//! Derives the admin API's settings from the configuration.

use nightjar_admin::{ReloadableSettings, file_token};
use nightjar_config::{Config, Durability};
use std::path::PathBuf;

/// The file that stores the generated admin token.
pub(super) fn admin_token_path(config: &Config) -> PathBuf {
    config.node.data.join("admin.token")
}

/// The Unix socket of the admin API.
pub(super) fn admin_socket_path(config: &Config) -> Option<PathBuf> {
    match config.admin.socket.as_deref() {
        Some("off") => None,
        Some(path) => Some(path.into()),
        None => Some(config.node.data.join("admin.sock")),
    }
}

/// The settings of the admin API that a reload may change.
pub(super) fn reloadable_admin_settings(config: &Config) -> ReloadableSettings {
    let admin = &config.admin;
    let token = admin.token.as_ref().map(|token| token.reveal().to_owned()).or_else(|| {
        let path = admin_token_path(config);
        match file_token(&path) {
            Ok(token) => Some(token),
            // A broker without a data directory or an admin address is not expected to have a token file.
            Err(_) if admin.address.is_none() && config.store.durability == Durability::Memory => None,
            Err(error) => {
                let path = path.display();
                tracing::warn!(%error, %path, "cannot read or create the admin token file; set admin.token instead");
                None
            }
        }
    });
    ReloadableSettings {
        token,
        read_token: admin.read_token.as_ref().map(|token| token.reveal().to_owned()),
        open_metrics: admin.open_metrics,
        page: admin.page,
        max_body: admin.max_body,
    }
}
