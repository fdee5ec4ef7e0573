//! Determines a client's mount point, and the client ID under which the broker knows it.

use crate::access::rules::Access;
use crate::core::limits::Limits;
use nightjar_auth::{Assignment, Identity};
use nightjar_base::ClientId;
use nightjar_config::ClientIdNamespace;
use nightjar_mqtt::{disallowed, topic};
use nightjar_policy::{qualified_client_id, sent_client_id};
use std::sync::Arc;

/// A client's mount point and full client ID, as determined by its listener and credentials.
pub(crate) struct TenantPlacement {
    pub(crate) mount_point: Option<Arc<str>>,
    /// The client ID, including its namespace if there is one.
    pub(crate) client_id: ClientId,
}

/// Determines the mount point and full client ID of a client on the listener with these `limits`.
///
/// # Errors
/// Returns the message for the log if the client cannot be confined as its listener or its credentials require.
pub(crate) fn determine_tenant_placement(
    access: &Access,
    limits: &Limits,
    identity: &Identity,
    sent_id: &str,
) -> Result<TenantPlacement, &'static str> {
    // An unverified name counts only if the broker has no authentication at all.
    let user = identity.user.as_deref().filter(|_| identity.owner().is_some() || access.auth.is_empty());
    let assignment = identity.assignment();
    assignment.map_or(Ok(()), |assignment| check_assignment_enforceable(assignment, limits))?;
    let mount_point = match assignment.and_then(|assignment| assignment.mount_point.clone()) {
        None => {
            limits.mount_point.as_deref().map(|template| expand_mount_point(template, user, sent_id)).transpose()?
        }
        assigned => assigned,
    };
    let namespace = match limits.client_id_namespace {
        _ if assignment.is_some_and(|assignment| assignment.is_separate_tree) => mount_point.as_deref(),
        ClientIdNamespace::Global => None,
        ClientIdNamespace::MountPoint => mount_point.as_deref(),
        ClientIdNamespace::User => user,
    };
    let client_id: ClientId = match namespace {
        Some(namespace) => qualified_client_id(namespace, sent_id).into(),
        None if sent_client_id(sent_id) == sent_id => sent_id.into(),
        None => return Err("the client ID prefix $tenant/ is reserved for namespaces"),
    };
    if client_id.len() > topic::MAX_LENGTH {
        return Err("the client ID and its namespace exceed 65535 bytes");
    }
    Ok(TenantPlacement { mount_point, client_id })
}

fn check_assignment_enforceable(assignment: &Assignment, limits: &Limits) -> Result<(), &'static str> {
    if assignment.max_packet_size.is_some_and(|size| limits.max_packet_bytes as u64 > size) {
        return Err(
            "the login sets max_message_size or max_payload_size: give the listener a max_packet_size that is no larger",
        );
    }
    if assignment.publish_rate.is_some_and(|rate| !(1..=rate).contains(&limits.client_publish_rate.messages)) {
        return Err("the login service sets max_message_rate: give the listener a publish_rate that is no higher");
    }
    // The listener's other clients could read the topics below this client's mount point, unless those clients are
    // confined to another mount point.
    let default_tree =
        limits.mount_point.as_deref().and_then(|template| template.split('%').next()).unwrap_or_default();
    let tree = assignment.mount_point.as_deref().filter(|_| assignment.is_separate_tree);
    if tree.is_some_and(|tree| tree.starts_with(default_tree) || default_tree.starts_with(tree)) {
        return Err(
            "the login service sets a VerneMQ mountpoint: give the listener a different mount_point, such as \"default/\", \
                    for the clients without one",
        );
    }
    Ok(())
}

/// Fills in the placeholders of a listener's mount point. A substituted user name or client ID must stay within one
/// topic level.
///
/// # Errors
/// Returns the message for the log if the client cannot have a mount point of its own.
pub(crate) fn expand_mount_point(
    template: &str,
    user: Option<&str>,
    client_id: &str,
) -> Result<Arc<str>, &'static str> {
    let mut pieces = template.split('%');
    let mut prefix = pieces.next().unwrap_or_default().to_owned();
    // The configuration allows `%` only in `%u/` and `%c/`.
    for piece in pieces {
        let (value, rest) = match piece.strip_prefix('u') {
            Some(rest) => {
                (user.ok_or("the listener's mount_point contains %u, which requires a verified user name")?, rest)
            }
            None => (client_id, piece.trim_prefix('c')),
        };
        let is_reserved = prefix.is_empty() && value.starts_with('$');
        if value.is_empty() || is_reserved || value.contains(['/', '+', '#']) || disallowed::in_text(value.as_bytes()) {
            return Err("the user name or client ID is not a valid topic level for the listener's mount_point");
        }
        prefix.extend([value, rest]);
    }
    Ok(prefix.into())
}

/// The part of a listener's mount point that a user name determines, if the mount point has one.
pub(crate) fn mount_point_of_user(template: &str, user: &str) -> Option<String> {
    let (before, _) = template.split_once("%u")?;
    let levels = template.split_inclusive('/').take(before.matches('/').count() + 1);
    let mount_point = levels.map(|level| if level.contains("%c") { "+/" } else { level }).collect::<String>();
    (!user.contains(['/', '+', '#'])).then(|| mount_point.replace("%u", user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_level_of_a_mount_point() {
        assert_eq!(expand_mount_point("t/%u/%c/", Some("%c"), "$x").as_deref(), Ok("t/%c/$x/"));
        for user in [None, Some(""), Some("a/b"), Some("+"), Some("#"), Some("$SYS"), Some("a\r")] {
            assert!(expand_mount_point("%u/", user, "c").is_err(), "{user:?}");
        }
    }
}
