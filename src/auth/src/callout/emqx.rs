//! Parses the response of an HTTP authenticator written for EMQX 5. See `emqx_authn_http.erl` in version 5.8.6.

use super::format::{Verdict, optional_field, wrong_format_error};
use crate::Identity;
use crate::permissions::{add_acl, is_superuser};
use nightjar_base::Wall;
use nightjar_policy::Grants;
use serde_json::Value;
use std::sync::Arc;

/// Reads a form-encoded body as an object of strings.
pub(super) fn parse_form(body: &[u8]) -> Value {
    form_urlencoded::parse(body).collect()
}

pub(super) fn parse_verdict(response: &Value, now: Wall) -> Result<Verdict, String> {
    match response["result"].as_str() {
        Some("allow") => {}
        Some("deny") => return Ok(Verdict::Deny),
        Some("ignore") => return Ok(Verdict::UnknownUser),
        _ => return Err(wrong_format_error("\"result\" to be allow, deny or ignore")),
    }
    if optional_field(response, "zone_override", Value::as_str)?.is_some_and(|zone| !zone.is_empty()) {
        return Err("zone_override cannot be enforced; use a listener with the zone's limits instead".to_owned());
    }
    let mut grants: Option<Grants> = None;
    if is_superuser(&response["is_superuser"]) {
        grants = Some(Grants::superuser());
    } else if let Some(acl) = optional_field(response, "acl", Some)? {
        add_acl(grants.get_or_insert_default(), acl).map_err(|cause| format!("acl: {cause}"))?;
    }
    let expires = match optional_field(response, "expire_at", Value::as_u64)? {
        Some(seconds) if seconds > now.0 / 2 => return Err("expire_at: expected seconds, not milliseconds".to_owned()),
        seconds => seconds.map(|seconds| Wall(0).plus_seconds(seconds)),
    };
    let mut identity = Identity { grants: grants.map(Arc::new), expires, ..Identity::default() };
    if let Some(client_id) = optional_field(response, "clientid_override", Value::as_str)?.filter(|id| !id.is_empty()) {
        identity.assignment_mut().client_id = Some(client_id.into());
    }
    Ok(Verdict::Allow(identity))
}
