//! Parses the response of VerneMQ's `auth_on_register` webhook. See `vmq_plugin_util.erl` in version 2.1.1.

use super::format::{Verdict, optional_field, wrong_format_error};
use crate::Identity;
use crate::assignment::parse_mount_point;
use nightjar_base::Wall;
use serde_json::Value;

const APPLIED_MODIFIERS: [&str; 7] = [
    "username",
    "subscriber_id",
    "mountpoint",
    "client_id",
    "max_connection_lifetime",
    "max_message_size",
    "max_message_rate",
];

/// Modifiers that only tune sessions and delivery, and so are safe to ignore. The `allow_` flags are not permissions:
/// they apply only during a network partition.
const IGNORED_MODIFIERS: [&str; 16] = [
    "allow_register",
    "allow_publish",
    "allow_subscribe",
    "allow_unsubscribe",
    "clean_session",
    "max_inflight_messages",
    "max_online_messages",
    "max_offline_messages",
    "retry_interval",
    "upgrade_qos",
    "queue_type",
    "shared_subscription_policy",
    "max_drain_time",
    "max_msgs_per_drain_step",
    "properties",
    "reg_view",
];

pub(super) fn parse_verdict(response: &Value, now: Wall) -> Result<Verdict, String> {
    match &response["result"] {
        result if result == "ok" => {}
        result if result == "next" => return Ok(Verdict::UnknownUser),
        result if result == "error" || result.get("error").is_some() => return Ok(Verdict::Deny),
        _ => return Err(wrong_format_error("\"result\" to be ok, next or an error")),
    }
    let modifiers = &response["modifiers"];
    // PHP encodes an empty map as an empty list.
    let is_empty_list = modifiers.as_array().is_some_and(Vec::is_empty);
    let map = if is_empty_list { None } else { optional_field(response, "modifiers", Value::as_object)? };
    let is_known = |name: &str| APPLIED_MODIFIERS.contains(&name) || IGNORED_MODIFIERS.contains(&name);
    if let Some((name, _)) = map.into_iter().flatten().find(|(name, _)| !is_known(name)) {
        return Err(format!("the modifier {name:?} is not supported"));
    }
    optional_field(modifiers, "subscriber_id", Value::as_object)?;
    let limit = |name| optional_field(modifiers, name, Value::as_u64).map(|limit| limit.filter(|limit| *limit > 0));
    let subscriber = |name| {
        let nested = optional_field(&modifiers["subscriber_id"], name, Value::as_str)?;
        optional_field(modifiers, name, Value::as_str)
            .map(|flat| nested.into_iter().chain(flat).find(|text| !text.is_empty()))
    };
    let mut identity = Identity {
        user: optional_field(modifiers, "username", Value::as_str)?.map(Into::into),
        expires: limit("max_connection_lifetime")?.map(|seconds| now.plus_seconds(seconds)),
        ..Identity::default()
    };
    let assignment = identity.assignment_mut();
    assignment.client_id = subscriber("client_id")?.map(Into::into);
    assignment.max_packet_size = limit("max_message_size")?;
    assignment.publish_rate = limit("max_message_rate")?;
    if let Some(tree) = subscriber("mountpoint")? {
        // VerneMQ keeps the mount points `a` and `a/b` separate. As topic prefixes, `a/` would contain `a/b/`.
        if tree.contains('/') {
            return Err("mountpoint: expected a name without a slash".to_owned());
        }
        assignment.mount_point =
            Some(parse_mount_point(&format!("{tree}/")).map_err(|cause| format!("mountpoint: {cause}"))?);
        assignment.is_separate_tree = true;
    }
    Ok(Verdict::Allow(identity))
}
