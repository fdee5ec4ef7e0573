//! Converts the permissions of EMQX, VerneMQ and mosquitto-go-auth. A rule that cannot be applied never widens access.

use super::placeholders::Client;
use crate::permissions::{add_rule, parse_string_list};
use ipnet::IpNet;
use nightjar_config::AuthMethod;
use nightjar_policy::{Grant, Grants};
use serde_json::{Map, Value, json};
use std::net::IpAddr;

/// The fields that describe a rule of EMQX.
const EMQX_RULE_FIELDS: [&str; 6] = ["permission", "action", "topic", "topics", "qos", "retain"];
/// The conditions of EMQX that need regular expressions or zones.
const EMQX_UNSUPPORTED_FIELDS: [&str; 5] = ["username_re", "clientid_re", "zone", "zone_re", "listener_re"];
/// The fields that restrict an entry of VerneMQ.
const VERNEMQ_LIMITS: [&str; 3] = ["allowed_retain", "max_qos", "max_payload_size"];
/// VerneMQ's default for `max_payload_size`, which restricts nothing.
const VERNEMQ_MAX_PAYLOAD_BYTES: u64 = 1 << 28;

/// mosquitto's numbers for receiving, publishing and subscribing.
pub(super) const GO_AUTH_ACCESSES: [(u8, &str); 3] = [(1, "receive"), (2, "publish"), (4, "subscribe")];

/// The permissions that a database gives to one client.
pub(super) struct Permissions<'a> {
    pub(super) grants: Grants,
    pub(super) max_payload_bytes: Option<u64>,
    method: &'static str,
    pub(super) client: &'a Client,
}

impl<'a> Permissions<'a> {
    pub(super) fn new(method: &'static str, client: &'a Client) -> Self {
        Self { grants: Grants::default(), max_payload_bytes: None, method, client }
    }

    /// Runs `add`, and names its rules or its error after `place`.
    fn add_from(&mut self, place: String, add: impl FnOnce(&mut Self) -> Result<(), String>) -> Result<(), String> {
        add(self).map_err(|cause| format!("{place}: {cause}"))?;
        self.grants.name_new_rules(self.method, place);
        Ok(())
    }

    /// Adds one rule of EMQX. An allow rule that cannot be applied is ignored, and any other such rule denies all that
    /// it might mean.
    pub(super) fn add_emqx_rule(&mut self, place: &str, mut rule: Map<String, Value>) -> Result<(), String> {
        rule.retain(|_, value| !value.is_null());
        let show = |name: &&str| {
            let value = as_text(rule.get(*name)?);
            Some(if matches!(*name, "qos" | "retain") { format!("{name}={value}") } else { value })
        };
        let place = format!("{place} ({})", EMQX_RULE_FIELDS.iter().filter_map(show).collect::<Vec<_>>().join(" "));
        self.add_from(place.clone(), |this| {
            let filters = rule.get("topic").or(rule.get("topics")).and_then(|topics| parse_string_list(topics).ok());
            let Some(filters) = filters else { return this.replace_emqx_rule(&place, &rule, "#", "expected a topic") };
            // EMQX accepts an empty filter, which matches nothing.
            filters.into_iter().filter(|filter| !filter.is_empty()).try_for_each(|filter| {
                let filter = this.with_common_name(filter);
                let added = this.add_emqx_filter(&rule, &filter);
                added.or_else(|cause| this.replace_emqx_rule(&place, &rule, &filter, &cause))
            })
        })
    }

    /// Fills in `${cert_common_name}`, if the client has a name that fits into one level.
    fn with_common_name(&self, filter: &str) -> String {
        let name = self.client.certificate_common_name.as_deref().filter(|name| !name.contains(['/', '+', '#', '$']));
        let name = name.filter(|_| !filter.starts_with("eq "));
        name.map_or_else(|| filter.to_owned(), |name| filter.replace("${cert_common_name}", name))
    }

    /// As in EMQX, unknown fields such as `username` are ignored, because the query has already compared them.
    fn add_emqx_filter(&mut self, rule: &Map<String, Value>, filter: &str) -> Result<(), String> {
        if let Some(field) = EMQX_UNSUPPORTED_FIELDS.iter().find(|field| rule.contains_key(**field)) {
            return Err(format!("the condition {field} is not supported"));
        }
        if rule.contains_key("listener") {
            return Err("the condition listener is not supported: compare it with ${listener} in the query".into());
        }
        if let Some(network) = rule.get("ipaddr").map(as_text)
            && !self.is_in_network(&network).ok_or("expected ipaddr to be an IP address or a network")?
        {
            return Ok(());
        }
        let mut rule = rule.clone();
        rule.retain(|name, _| name != "topics" && EMQX_RULE_FIELDS.contains(&name.as_str()));
        rule.insert("topic".to_owned(), filter.into());
        add_rule(&mut self.grants, &Value::Object(rule))
    }

    /// Whether the client's address is in a network. Returns `None` for text that is neither an address nor a network.
    pub(super) fn is_in_network(&self, text: &str) -> Option<bool> {
        let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?;
        Some(self.client.address.is_some_and(|address| network.contains(&address.to_canonical())))
    }

    fn replace_emqx_rule(
        &mut self,
        place: &str,
        rule: &Map<String, Value>,
        filter: &str,
        cause: &str,
    ) -> Result<(), String> {
        if rule.get("permission").is_some_and(|permission| as_text(permission).eq_ignore_ascii_case("allow")) {
            self.grants.add_note(format!("{place} is ignored: {cause}"));
            return Ok(());
        }
        let action = rule.get("action").and_then(Value::as_str);
        let action =
            action.filter(|action| matches!(*action, "publish" | "pub" | "subscribe" | "sub")).unwrap_or("all");
        let topic = widest_reading(filter);
        self.grants.add_note(format!("{place} is read as deny {action} {topic}: {cause}"));
        add_rule(&mut self.grants, &json!({"permission": "deny", "action": action, "topic": topic}))
    }

    /// Adds VerneMQ's column `publish_acl` or `subscribe_acl`.
    pub(super) fn add_vernemq_acl(&mut self, column: &str, json: &[u8]) -> Result<(), String> {
        let entries: Option<Vec<Map<String, Value>>> =
            serde_json::from_slice(json).map_err(|_| format!("{column}: expected a JSON list of objects"))?;
        for (number, entry) in (1..).zip(entries.into_iter().flatten()) {
            let pattern = entry.get("pattern").and_then(Value::as_str);
            let limits = VERNEMQ_LIMITS.iter().filter_map(|name| Some(format!(" {name}={}", entry.get(*name)?)));
            let place =
                format!("{column} entry {number} ({}{})", pattern.unwrap_or_default(), String::from_iter(limits));
            self.add_from(place, |this| {
                let mut grant = Grant::default();
                (grant.publish, grant.relative) = (column == "publish_acl", true);
                grant.subscribe = !grant.publish;
                entry.iter().try_for_each(|(name, value)| this.apply_vernemq_field(&mut grant, name, value))?;
                (grant.includes_share_prefix, grant.has_escapes) = (true, true);
                // In VerneMQ, a placeholder is a whole level.
                let levels = pattern.ok_or("expected a pattern")?.split('/').map(|level| match level {
                    "%u" | "%c" => level.to_owned(),
                    "%m" => this.client.mount_point.replace('%', "%%"),
                    _ => level.replace('%', "%%"),
                });
                this.grants.add(grant, &levels.collect::<Vec<_>>().join("/"))
            })?;
        }
        Ok(())
    }

    fn apply_vernemq_field(&mut self, grant: &mut Grant, name: &str, value: &Value) -> Result<(), String> {
        match (name, value, value.as_u64()) {
            ("pattern", ..) | ("allowed_retain", Value::Bool(true), _) | ("modifiers", Value::Null, _) => {}
            ("modifiers", Value::Object(modifiers), _) if modifiers.is_empty() => {}
            ("allowed_retain", Value::Bool(false), _) => grant.retain = Some(false),
            ("max_qos", _, Some(max @ 0..=2)) => grant.qos = Some([0, 1, 2].map(|level| level <= max)),
            ("max_payload_size", _, Some(VERNEMQ_MAX_PAYLOAD_BYTES..)) => {}
            ("max_payload_size", _, Some(max)) => {
                self.max_payload_bytes = Some(self.max_payload_bytes.map_or(max, |other| other.min(max)));
            }
            _ if VERNEMQ_LIMITS.contains(&name) => return Err(format!("{name} has a wrong value")),
            _ => return Err(format!("the field {name:?} is not supported")),
        }
        Ok(())
    }

    /// Allows mosquitto-go-auth's `filter` for each of the [`GO_AUTH_ACCESSES`] in the bit set `access`.
    pub(super) fn add_go_auth_filter(&mut self, place: &str, access: u8, filter: &str) -> Result<(), String> {
        let actions: Vec<_> = GO_AUTH_ACCESSES.iter().filter(|(bit, _)| access & bit != 0).map(|one| one.1).collect();
        self.add_from(format!("{place} (allow {} {filter})", actions.join(", ")), |this| {
            let mut grant = Grant::default();
            (grant.receive, grant.publish, grant.subscribe) = (Some(access & 1 != 0), access & 2 != 0, access & 4 != 0);
            // Only the SQL backends of go-auth have placeholders.
            (grant.includes_share_prefix, grant.has_escapes) = (true, this.method == AuthMethod::Ldap.name());
            this.grants.add(grant, &if grant.has_escapes { filter.replace('%', "%%") } else { filter.to_owned() })?;
            // In go-auth, `#` also matches the broker's statistics.
            grant.publish = false;
            if filter == "#" { this.grants.add(grant, "$SYS/#") } else { Ok(()) }
        })
    }
}

fn as_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// `filter`, with `#` in place of everything from its first level that is invalid or has an unknown placeholder.
fn widest_reading(filter: &str) -> String {
    let is_usable = |level: &&str| {
        let text = level.replace("${username}", "").replace("${clientid}", "");
        *level == "+" || !(text.contains(['+', '#', '\0']) || text.contains("${"))
    };
    let levels: Vec<_> = filter.trim_prefix("eq ").split('/').collect();
    let usable = levels.iter().copied().take_while(is_usable).count();
    if usable == levels.len() { levels.join("/") } else { [&levels[..usable], &["#"]].concat().join("/") }
}

#[cfg(test)]
#[test]
fn a_filter_is_widened_from_its_first_unusable_level() {
    let filters = ["a/+/${username}", "a/${zone}/b", "a/#/b", "a#", "eq a/#"];
    assert_eq!(filters.map(widest_reading), ["a/+/${username}", "a/#", "a/#", "#", "a/#"]);
}
