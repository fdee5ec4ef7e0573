//! Connection settings that a token or the login service assigns to a client.

use crate::permissions::find_json_field;
use serde_json::Value;
use std::sync::Arc;

/// Connection settings, other than permissions, that a client's token or the login service assigns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// Replaces the listener's mount point.
    pub mount_point: Option<Arc<str>>,
    /// Whether the mount point denotes a separate topic tree with its own client IDs, as in VerneMQ.
    pub is_separate_tree: bool,
    /// Replaces the client ID.
    pub client_id: Option<Arc<str>>,
    /// The maximum packet size in bytes for this client. The client is refused if the listener's limit is higher.
    pub max_packet_size: Option<u64>,
    /// The maximum number of messages per second for this client. The client is refused if the listener allows more.
    pub publish_rate: Option<u64>,
}

/// Validates a mount point. Placeholders are forbidden, because a tenant named `%c` could otherwise reach any other
/// tenant's topics by choosing its client ID.
pub(crate) fn parse_mount_point(text: &str) -> Result<Arc<str>, String> {
    let is_valid = nightjar_config::is_mount_point(text) && !text.contains('%');
    is_valid
        .then(|| text.into())
        .ok_or_else(|| "expected a mount point without wildcards, placeholders or a leading $".to_owned())
}

/// Reads a mount point that must be present. Appends a slash, so that tenant `a` cannot reach tenant `ab`.
pub(crate) fn read_required_mount_point(object: &Value, path: &str) -> Result<Arc<str>, String> {
    match find_json_field(object, path) {
        Some(Value::String(text)) if !text.is_empty() => parse_mount_point(&format!("{}/", text.trim_suffix('/'))),
        Some(Value::Number(number)) => parse_mount_point(&format!("{number}/")),
        _ => Err("expected the client's mount point".to_owned()),
    }
}
