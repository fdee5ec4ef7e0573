//! Connection settings that a token or the login service assigns to a client.

use crate::permissions::find;
use serde_json::Value;
use std::sync::Arc;

/// What the credentials say about the connection, besides permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// Replaces the listener's mount point.
    pub mount_point: Option<Arc<str>>,
    /// The mount point denotes a separate topic tree with its own client IDs, as in VerneMQ.
    pub is_separate_tree: bool,
    /// Replaces the client ID.
    pub client_id: Option<Arc<str>>,
    /// The listener must not accept larger packets.
    pub max_packet_size: Option<u64>,
    /// The listener must not accept more messages per second.
    pub publish_rate: Option<u64>,
}

/// Validates a mount point. It has no placeholders, because a tenant who chose the name `%c` could enter any other tree.
pub(crate) fn mount_point(text: &str) -> Result<Arc<str>, String> {
    let is_valid = nightjar_config::is_mount_point(text) && !text.contains('%');
    is_valid
        .then(|| text.into())
        .ok_or_else(|| "expected a mount point without wildcards, placeholders or a leading $".to_owned())
}

/// Reads a mount point that must be present. Appends a slash, so that tenant `a` cannot reach tenant `ab`.
pub(crate) fn required_mount_point(object: &Value, path: &str) -> Result<Arc<str>, String> {
    match find(object, path) {
        Some(Value::String(text)) if !text.is_empty() => {
            mount_point(&format!("{}/", text.strip_suffix('/').unwrap_or(text)))
        }
        Some(Value::Number(number)) => mount_point(&format!("{number}/")),
        _ => Err("expected the client's mount point".to_owned()),
    }
}
