//! The requests and responses of the HTTP service, in Nightjar's format and those of other brokers.

use super::{emqx, vernemq};
use crate::assignment::{parse_mount_point, read_required_mount_point};
use crate::permissions::{add_filters, parse_string_list};
use crate::{ConnectionDetails, Credentials, Identity};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_config::HttpFormat;
use serde_json::{Map, Value};
use std::sync::Arc;

/// The HTTP authentication service's decision about a login.
#[derive(Clone, Debug)]
pub(super) enum Verdict {
    /// The login is accepted. The identity has a user name only if the response contains one.
    Allow(Identity),
    Deny,
    UnknownUser,
    /// The service answered with status 404, which means either an unknown user or a wrong URL.
    NotFound,
}

/// Builds the fields of the authentication request in the given format.
pub(super) fn build_request_fields(
    format: HttpFormat,
    attempt: &Credentials<'_>,
    details: &ConnectionDetails,
) -> Map<String, Value> {
    use HttpFormat::{Auto, Emqx, Emqx4, GoAuthJson, GoAuthStatus, GoAuthText, Nightjar, VerneMq};
    let address = attempt.address.map(|address| address.to_string()).unwrap_or_default();
    let mut fields = Map::new();
    let mut set = |name: &str, value: Value| drop(fields.insert(name.to_owned(), value));
    if matches!(format, Nightjar | Auto) {
        set("client_id", attempt.client_id.into());
        set("user", attempt.user.into());
        set("address", address.as_str().into());
        set("listener", attempt.listener.into());
    }
    if matches!(format, VerneMq | Auto) {
        set("client_id", attempt.client_id.into());
        set("username", attempt.user.into());
        set("password", Value::Null);
        set("peer_addr", address.as_str().into());
        set("peer_port", details.port.into());
        set("mountpoint", "".into());
        set("clean_session", details.clean_start.into());
    }
    if matches!(format, Emqx | Emqx4 | GoAuthJson | GoAuthStatus | GoAuthText | Auto) {
        set("clientid", attempt.client_id.into());
        set("username", attempt.user.unwrap_or_default().into());
        set("password", "".into());
    }
    if format == Emqx4 {
        set("username", attempt.user.unwrap_or("undefined").into());
        set("password", "undefined".into());
        set("ipaddr", address.as_str().into());
    }
    if matches!(format, Emqx | Auto) {
        set("peerhost", address.into());
    }
    if let Some(subject) = &details.certificate_subject {
        set("cert_subject", subject.as_str().into());
    }
    if let Some(name) = &details.certificate_common_name {
        set("cert_common_name", name.as_str().into());
    }
    if let Some(name) = attempt.certificate_user {
        set("cert_user", name.into());
    }
    if let Some(password) = attempt.password {
        match std::str::from_utf8(password) {
            Ok(text) => set("password", text.into()),
            Err(_) => set("password_base64", STANDARD.encode(password).into()),
        }
    }
    fields
}

/// Interprets a response. An error never repeats the body, which may echo the password.
pub(super) fn interpret_response(
    format: HttpFormat,
    mount_point_field: Option<&str>,
    status: u16,
    body: &[u8],
    now: Wall,
) -> Result<Verdict, String> {
    let body = body.trim_prefix(b"\xef\xbb\xbf").trim_ascii();
    let form = || (format == HttpFormat::Emqx).then(|| emqx::parse_form(body));
    let response = serde_json::from_slice(body).ok().or_else(form);
    if response.is_none() && body.windows(10).any(|word| word == b"mountpoint") {
        return Err(wrong_format_error("the mountpoint in valid JSON"));
    }
    let mut verdict = parse_verdict(format, status, body, response.as_ref(), now)?;
    // Read the mount point in every format. Otherwise a wrong `auth.http_format` would put all tenants in one topic
    // tree.
    if let Verdict::Allow(identity) = &mut verdict
        && let Some(prefix) = assigned_mount_point(&response.unwrap_or_default(), mount_point_field)?
    {
        identity.assignment_mut().mount_point = Some(prefix);
    }
    Ok(verdict)
}

fn assigned_mount_point(response: &Value, configured: Option<&str>) -> Result<Option<Arc<str>>, String> {
    if let Some(path) = configured.or((!response["mount_point"].is_null()).then_some("mount_point")) {
        return read_required_mount_point(response, path).map(Some).map_err(|cause| format!("{path}: {cause}"));
    }
    // As in EMQX 4, no slash is appended to `mountpoint`.
    let text = optional_field(response, "mountpoint", Value::as_str)?.filter(|text| !text.is_empty());
    text.map(parse_mount_point).transpose().map_err(|cause| format!("mountpoint: {cause}"))
}

fn parse_verdict(
    format: HttpFormat,
    status: u16,
    body: &[u8],
    response: Option<&Value>,
    now: Wall,
) -> Result<Verdict, String> {
    use HttpFormat::{Auto, Emqx, Emqx4, GoAuthJson, GoAuthStatus, GoAuthText, Nightjar, VerneMq};
    match (status, format) {
        // Earlier releases recommended `go-auth-status` for the services of EMQX 4.
        (200, Emqx4 | GoAuthStatus | Auto) if body == b"ignore" => return Ok(Verdict::UnknownUser),
        // A refusal in the body means that the service uses another format, in which status 200 does not imply
        // approval.
        (200, Emqx4) if response.is_some_and(is_refusal) => {
            return Ok(Verdict::Deny);
        }
        (200, Emqx4 | GoAuthStatus)
            if response.is_some_and(|json| json["modifiers"].is_object() || json["acl"].is_array()) =>
        {
            return Err(wrong_format_error("no acl and no modifiers, which this format cannot enforce"));
        }
        (200, Emqx4) => return Ok(allow_if(true)),
        (400 | 429, Emqx4) | (204 | 404, Emqx4 | VerneMq) => return Ok(Verdict::Deny),
        (200..=299, GoAuthStatus) | (204, Emqx) => return Ok(allow_if(true)),
        (200, GoAuthText) => return Ok(allow_if(body == b"ok")),
        (200, Auto) if body.is_empty() || body == b"ok" => return Ok(allow_if(true)),
        (200, _) => {}
        (204, _) | (400, Emqx) => return Ok(Verdict::UnknownUser),
        (401 | 403, _) | (400, GoAuthJson | GoAuthStatus | GoAuthText | Auto) => return Ok(Verdict::Deny),
        (404, _) => return Ok(Verdict::NotFound),
        _ => return Err(format!("unexpected status {status}")),
    }
    let response = response.ok_or_else(|| wrong_format_error("JSON"))?;
    let format = match (format, &response["result"]) {
        (Auto, _) if response.get("allow").is_some() => Nightjar,
        (Auto, Value::Null) => GoAuthJson,
        (Auto, result) if matches!(result.as_str(), Some("allow" | "deny" | "ignore")) => Emqx,
        (Auto, _) => VerneMq,
        _ => format,
    };
    match format {
        Emqx => emqx::parse_verdict(response, now),
        VerneMq => vernemq::parse_verdict(response, now),
        GoAuthJson => go_auth_verdict(response),
        _ => parse_nightjar_verdict(response, now),
    }
}

fn is_refusal(response: &Value) -> bool {
    let result = &response["result"];
    matches!(result.as_str(), Some("deny" | "ignore" | "next" | "error")) || result.get("error").is_some()
}

fn allow_if(is_allowed: bool) -> Verdict {
    if is_allowed { Verdict::Allow(Identity::default()) } else { Verdict::Deny }
}

pub(super) fn wrong_format_error(expected: &str) -> String {
    format!("expected {expected}; check auth.http_format")
}

/// Reads an optional field. A value of another type is an error.
pub(super) fn optional_field<'v, T>(
    object: &'v Value,
    name: &str,
    read: impl FnOnce(&'v Value) -> Option<T>,
) -> Result<Option<T>, String> {
    let value = object.get(name).filter(|value| !value.is_null());
    value.map(|value| read(value).ok_or_else(|| format!("the field {name:?} has the wrong type"))).transpose()
}

fn parse_nightjar_verdict(response: &Value, now: Wall) -> Result<Verdict, String> {
    if !response["allow"].as_bool().ok_or_else(|| wrong_format_error("\"allow\" to be true or false"))? {
        return Ok(Verdict::Deny);
    }
    let mut grants = None;
    for action in ["publish", "subscribe"] {
        if let Some(filters) = optional_field(response, action, Some)? {
            add_filters(grants.get_or_insert_default(), action, filters)
                .map_err(|cause| format!("{action}: {cause}"))?;
        }
    }
    let groups = optional_field(response, "groups", |groups| parse_string_list(groups).ok())?.unwrap_or_default();
    Ok(Verdict::Allow(Identity {
        user: response["user"].as_str().map(Into::into),
        groups: groups.into_iter().map(Into::into).collect(),
        grants: grants.map(Arc::new),
        expires: optional_field(response, "expires_in", Value::as_u64)?.map(|seconds| now.plus_seconds(seconds)),
        ..Identity::default()
    }))
}

fn go_auth_verdict(response: &Value) -> Result<Verdict, String> {
    // Go matches JSON field names case-insensitively.
    let ok = response.as_object().into_iter().flatten().find(|(name, _)| name.eq_ignore_ascii_case("ok"));
    ok.and_then(|(_, ok)| ok.as_bool()).map(allow_if).ok_or_else(|| wrong_format_error("\"ok\" to be true or false"))
}
