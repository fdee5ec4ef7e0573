//! The names that belong to a bridge: its client identifier, and its topics under `$SYS`.

/// The prefix of bridges' client identifiers. Other clients may not use it.
pub const BRIDGE_PREFIX: &str = nightjar_base::BRIDGE_PREFIX;

/// Whether `client_id` is a bridge's.
#[must_use]
pub fn is_bridge(client_id: &str) -> bool {
    nightjar_base::Owner::bridge_name(client_id).is_some()
}

/// The part of a bridge's state topic before the bridge's name.
const STATE_TOPIC_PREFIX: &str = "$SYS/broker/connection/";
/// The part of a bridge's state topic after the bridge's name.
const STATE_TOPIC_SUFFIX: &str = "/state";

/// The topic on which bridge `name` publishes its state, as in mosquitto. Pass `+` to get the filter for all bridges.
#[must_use]
pub fn bridge_state_topic(name: &str) -> String {
    format!("{STATE_TOPIC_PREFIX}{name}{STATE_TOPIC_SUFFIX}")
}

/// The topic on which bridge `name` stores the known state of its remote session.
#[must_use]
pub fn bridge_session_topic(name: &str) -> String {
    format!("{STATE_TOPIC_PREFIX}{name}/session")
}

/// The topic on which bridge `name` stores one part of its hashes of the remote's retained messages.
#[must_use]
pub fn bridge_values_topic(name: &str, part: usize) -> String {
    format!("{STATE_TOPIC_PREFIX}{name}/values/{part}")
}

/// The topic where the bridge called `name` stores the filters that it has subscribed to at the remote.
#[must_use]
pub fn bridge_subscriptions_topic(name: &str) -> String {
    format!("{STATE_TOPIC_PREFIX}{name}/subscriptions")
}

/// The name of the bridge whose state topic is `topic`, if any.
#[must_use]
pub fn bridge_of(topic: &str) -> Option<&str> {
    let name = topic.strip_circumfix(STATE_TOPIC_PREFIX, STATE_TOPIC_SUFFIX)?;
    Some(name).filter(|name| !name.is_empty() && !name.contains('/'))
}
