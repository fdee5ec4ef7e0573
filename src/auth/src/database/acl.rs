//! Converts the permissions of EMQX, VerneMQ and mosquitto-go-auth. A restriction that cannot be enforced is an error.

use super::placeholders::Client;
use crate::permissions::add_rule;
use ipnet::IpNet;
use nightjar_policy::{Grant, Grants};
use serde_json::{Map, Value};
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
    client: &'a Client,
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

    /// Adds one rule of EMQX. As in EMQX, unknown fields such as `username` and `ipaddress` are ignored, because the
    /// query has already compared them.
    pub(super) fn add_emqx_rule(&mut self, place: &str, mut rule: Map<String, Value>) -> Result<(), String> {
        rule.retain(|_, value| !value.is_null());
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let show = |name: &&str| {
            let value = text(rule.get(*name)?);
            Some(if matches!(*name, "qos" | "retain") { format!("{name}={value}") } else { value })
        };
        let shown: Vec<_> = EMQX_RULE_FIELDS.iter().filter_map(show).collect();
        self.add_from(format!("{place} ({})", shown.join(" ")), |this| {
            if let Some(field) = EMQX_UNSUPPORTED_FIELDS.iter().find(|field| rule.contains_key(**field)) {
                return Err(format!("the condition {field} is not supported"));
            }
            if rule.contains_key("listener") {
                return Err("the condition listener is not supported: compare it with ${listener} in the query".into());
            }
            if let Some(network) = rule.get("ipaddr").map(text) {
                let network = network.parse::<IpNet>().or_else(|_| network.parse::<IpAddr>().map(IpNet::from));
                let network = network.map_err(|_| "expected ipaddr to be an IP address or a network")?;
                if !this.client.address.is_some_and(|address| network.contains(&address.to_canonical())) {
                    return Ok(());
                }
            }
            rule.retain(|name, _| EMQX_RULE_FIELDS.contains(&name.as_str()));
            add_rule(&mut this.grants, &Value::Object(rule))
        })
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
                let levels = without_share(pattern.ok_or("expected a pattern")?).split('/');
                let levels = levels.map(|level| if level == "%m" { &*this.client.mount_point } else { level });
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
            // Only SUBSCRIBE carries the prefix of a shared subscription.
            if without_share(filter) != filter {
                (grant.receive, grant.publish) = (Some(false), false);
            }
            this.grants.add(grant, without_share(filter))?;
            // In go-auth, `#` also matches the broker's statistics.
            grant.publish = false;
            if filter == "#" { this.grants.add(grant, "$SYS/#") } else { Ok(()) }
        })
    }
}

/// Removes the prefix of a shared subscription, because rules apply to the filter after it.
fn without_share(filter: &str) -> &str {
    filter.strip_prefix("$share/").and_then(|rest| rest.split_once('/')).map_or(filter, |(_, topics)| topics)
}
