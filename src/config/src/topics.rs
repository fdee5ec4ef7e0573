//! Value types of the topic-related settings: shared subscriptions, mount points, topic policies and client events.

use crate::reader::Reader;
use crate::value::network::StringList;
use crate::value::{DurationRange, OneOf, RawValue, ValueType};
use crate::{Config, HttpFormat, Listener, Mqtt};
use nightjar_mqtt::{disallowed, topic};
use std::time::Duration;

/// How a shared subscription chooses the member for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedStrategy {
    /// The group's members receive messages in turn.
    RoundRobin,
    /// A hash of the topic selects the member.
    HashTopic,
    /// A hash of the publisher's client ID selects the member.
    HashClientId,
}

pub(crate) const SHARED_STRATEGY_KEYWORDS: OneOf<SharedStrategy> = OneOf(&[
    ("round_robin", SharedStrategy::RoundRobin),
    ("hash_topic", SharedStrategy::HashTopic),
    ("hash_clientid", SharedStrategy::HashClientId),
]);

/// The clients among which a client ID must be unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientIdNamespace {
    /// The client ID must be unique among all clients that have no namespace.
    Global,
    /// The client ID must be unique among the clients with the same mount point.
    MountPoint,
    /// The client ID must be unique among the clients with the same user name.
    User,
}

pub(crate) const CLIENT_ID_NAMESPACE_KEYWORDS: OneOf<ClientIdNamespace> = OneOf(&[
    ("global", ClientIdNamespace::Global),
    ("mount_point", ClientIdNamespace::MountPoint),
    ("user", ClientIdNamespace::User),
]);

/// The receivers for which control characters in MQTT 5 properties are percent-encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EscapeProperties {
    /// Properties are never percent-encoded.
    Never,
    /// Properties are percent-encoded only for bridged brokers other than Nightjar.
    Bridges,
    /// Properties are percent-encoded for all receivers.
    Always,
}

pub(crate) const ESCAPE_PROPERTIES_KEYWORDS: OneOf<EscapeProperties> = OneOf(&[
    ("never", EscapeProperties::Never),
    ("bridges", EscapeProperties::Bridges),
    ("always", EscapeProperties::Always),
]);

/// The treatment of control characters in topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlCharacters {
    /// The broker accepts control characters, and percent-encodes them for subscribers.
    Escape,
    /// The broker accepts control characters and delivers them unchanged.
    Allow,
    /// The broker disconnects a client that publishes to such a topic, and otherwise escapes them.
    Reject,
}

pub(crate) const CONTROL_CHARACTER_KEYWORDS: OneOf<ControlCharacters> = OneOf(&[
    ("escape", ControlCharacters::Escape),
    ("allow", ControlCharacters::Allow),
    ("reject", ControlCharacters::Reject),
]);

/// The topics and payloads of client events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientEventFormat {
    /// Client events are published under `$events`.
    Events,
    /// The kinds of events that EMQX publishes under `$SYS/brokers` are published there.
    Emqx,
    /// Client events are published under both `$events` and `$SYS/brokers`.
    Both,
}

pub(crate) const CLIENT_EVENT_FORMAT_KEYWORDS: OneOf<ClientEventFormat> = OneOf(&[
    ("events", ClientEventFormat::Events),
    ("emqx", ClientEventFormat::Emqx),
    ("both", ClientEventFormat::Both),
]);

pub(crate) const FOREIGN_PREFIX_LIST: StringList = StringList {
    is_valid: |prefix| prefix.starts_with('$') && !prefix.contains('/'),
    description: "first topic levels, such as \"$queue\"",
};

/// Formats `items` as a TOML array of strings.
pub(crate) fn format_toml_list(items: impl Iterator<Item = String>) -> String {
    FOREIGN_PREFIX_LIST.show(&items.collect())
}

/// The value type of a list of `GROUP=STRATEGY` entries.
pub(crate) struct GroupStrategies;

impl ValueType<Vec<(String, SharedStrategy)>> for GroupStrategies {
    fn read(&self, found: &RawValue) -> Option<Vec<(String, SharedStrategy)>> {
        let entry = |text: &String| {
            let (group, strategy) = text.rsplit_once('=').map(|(group, strategy)| (group.trim(), strategy.trim()))?;
            let is_group = !group.is_empty() && !group.contains(['/', '+', '#']);
            is_group.then_some((group.to_owned(), SHARED_STRATEGY_KEYWORDS.read(&RawValue::Text(strategy.to_owned()))?))
        };
        StringList::split(found)?.iter().map(entry).collect()
    }

    fn show(&self, value: &Vec<(String, SharedStrategy)>) -> String {
        format_toml_list(
            value.iter().map(|(group, strategy)| format!("{group}={}", SHARED_STRATEGY_KEYWORDS.keyword(strategy))),
        )
    }

    fn expected(&self) -> String {
        "a list of group names, each with its `mqtt.shared_strategy`, such as [\"workers=hash_topic\"]".to_owned()
    }
}

/// Message options that the broker applies to matching topics, for publishers that cannot set them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPolicy {
    /// The topic filter.
    pub filter: String,
    /// Whether the broker retains messages that lack the retain flag.
    pub retain: bool,
    /// The message expiry interval for MQTT 3 publishers.
    pub expiry: Option<Duration>,
}

const MESSAGE_EXPIRY_RANGE: DurationRange = DurationRange(Duration::from_secs(1), Duration::from_secs(u32::MAX as u64));

impl TopicPolicy {
    /// Parses `FILTER [retain] [expiry=DURATION]`. The options are read from the end, because a filter may contain
    /// spaces.
    fn parse(text: &str) -> Option<Self> {
        let (mut filter, mut retain, mut expiry) = (text.trim(), false, None);
        while let Some((rest, option)) = filter.rsplit_once(char::is_whitespace) {
            match option.strip_prefix("expiry=") {
                Some(time) => expiry = Some(MESSAGE_EXPIRY_RANGE.read(&RawValue::Text(time.to_owned()))?),
                None if option == "retain" => retain = true,
                None => break,
            }
            filter = rest.trim_end();
        }
        // A filter with spaces must be quoted. Otherwise a misspelled option would become part of the filter.
        let quoted = filter.strip_circumfix('"', '"');
        let filter = quoted.or(Some(filter).filter(|filter| !filter.contains(char::is_whitespace)))?;
        let is_valid = topic::validate_filter(filter).is_ok() && !topic::is_shared(filter);
        (is_valid && (retain || expiry.is_some())).then(|| Self { filter: filter.to_owned(), retain, expiry })
    }

    fn to_text(&self) -> String {
        let quotes = if self.filter.contains(char::is_whitespace) { "\"" } else { "" };
        let expiry = self.expiry.map(|time| format!(" expiry={}", MESSAGE_EXPIRY_RANGE.show(&time).trim_matches('"')));
        let retain = if self.retain { " retain" } else { "" };
        format!("{quotes}{}{quotes}{retain}{}", self.filter, expiry.unwrap_or_default())
    }
}

/// The value type of a list of `FILTER [retain] [expiry=DURATION]` entries.
pub(crate) struct TopicPolicies;

impl ValueType<Vec<TopicPolicy>> for TopicPolicies {
    fn read(&self, found: &RawValue) -> Option<Vec<TopicPolicy>> {
        StringList::split(found)?.iter().map(|text| TopicPolicy::parse(text)).collect()
    }

    fn show(&self, value: &Vec<TopicPolicy>) -> String {
        format_toml_list(value.iter().map(TopicPolicy::to_text))
    }

    fn expected(&self) -> String {
        "a list of topic filters, each followed by `retain`, `expiry=DURATION` or both, such as [\"sensors/# retain\", \
         \"commands/# expiry=10m\"]"
            .to_owned()
    }
}

/// Whether `text` is a valid value of `listeners.NAME.mount_point`. A slash must follow each placeholder. Otherwise the
/// user `a` could reach the topics of the user `ab`.
#[must_use]
pub fn is_mount_point(text: &str) -> bool {
    let is_placeholder = |rest: &str| rest.starts_with("u/") || rest.starts_with("c/");
    topic::validate_name(text.as_bytes()).is_ok()
        && !disallowed::in_text(text.as_bytes())
        && !text.starts_with('$')
        && !text.contains("${")
        && text.split('%').skip(1).all(is_placeholder)
}

impl Config {
    /// The mount points of the selected listeners. Empty if some topics may be outside them: a selected listener has no
    /// mount point, authentication can assign mount points, or an MQTT bridge has a `local_user`.
    pub fn mount_points(&self, is_selected: impl Fn(&Listener) -> bool) -> Vec<String> {
        let has_others = self.auth.jwt_mount_point_claim.is_some()
            || self.auth.http_mount_point_field.is_some()
            || matches!(self.auth.http_format, HttpFormat::Emqx4 | HttpFormat::VerneMq)
            || self.bridges.iter().any(|bridge| bridge.local_user.is_some() && bridge.sink.is_none());
        let listeners = self.listeners.iter().filter(|listener| !has_others && is_selected(listener));
        listeners.map(|listener| listener.mount_point.clone()).collect::<Option<_>>().unwrap_or_default()
    }
}

/// The value type of a mount point: a topic prefix that may contain placeholders.
pub(crate) struct MountPoint;

impl ValueType<String> for MountPoint {
    fn read(&self, found: &RawValue) -> Option<String> {
        found.text().filter(|text| is_mount_point(text)).map(str::to_owned)
    }

    fn show(&self, value: &String) -> String {
        crate::value::quote(value)
    }

    fn expected(&self) -> String {
        "a topic prefix without wildcards or a leading `$`, such as \"site1/\" or \"tenants/%u/\", with a `/` after each \
         `%u` or `%c`"
            .to_owned()
    }
}

/// Rejects settings that another setting would leave without effect.
pub(crate) fn check_conflicting_settings(mqtt: &Mqtt, reader: &mut Reader) {
    if !mqtt.retain_available && mqtt.topic_policies.iter().any(|policy| policy.retain) {
        reader.report_error("mqtt.topic_policies", "`retain` requires mqtt.retain_available = true".to_owned());
    }
    let lacks_kinds = mqtt.client_events.is_empty() && !reader.is_invalid("mqtt.client_events");
    if mqtt.client_event_format != ClientEventFormat::Events && lacks_kinds {
        let problem = "no events are selected: also set mqtt.client_events = [\"connected\", \"disconnected\"]";
        reader.report_error("mqtt.client_event_format", problem.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_policies_survive_a_round_trip() {
        for text in ["a/# retain", "+/b expiry=10m", "\"hall 1/#\" retain expiry=1h"] {
            assert_eq!(TopicPolicy::parse(text).map(|policy| policy.to_text()).as_deref(), Some(text));
        }
        let wrong = ["a/#", "retain", "a/b retian expiry=1s", "a/#/b retain", "a expiry=10", "$share/g/a retain"];
        assert_eq!(wrong.map(TopicPolicy::parse), [const { None }; 6]);
    }

    #[test]
    fn a_placeholder_must_end_a_level() {
        assert!(["a", "a/", "%u/", "t-%u/%c/x"].into_iter().all(is_mount_point));
        assert!(
            !["", "%u", "%u%c/", "%u-x/", "%U/", "$SYS/", "a/+/", "t/${username}/", "a\r/"]
                .into_iter()
                .any(is_mount_point)
        );
    }
}
