//! The names that belong to a bridge: its client identifier, and its topics under `$SYS`.

/// The prefix of bridges' client identifiers. Other clients may not use it.
pub const BRIDGE_PREFIX: &str = "$bridge/";

/// Whether `client_id` is a bridge's.
#[must_use]
pub fn is_bridge(client_id: &str) -> bool {
    client_id.starts_with(BRIDGE_PREFIX)
}

/// The beginning and the end of the topic of a bridge's state.
const STATE_BEFORE: &str = "$SYS/broker/connection/";
const STATE_BEHIND: &str = "/state";

/// The topic on which the bridge called `name` tells its state, as mosquitto's bridges do; the filter for all of them, if
/// the name is `+`.
#[must_use]
pub fn bridge_state_topic(name: &str) -> String {
    format!("{STATE_BEFORE}{name}{STATE_BEHIND}")
}

/// The topic where the bridge called `name` stores what it knows of its session at the remote.
#[must_use]
pub fn bridge_session_topic(name: &str) -> String {
    format!("{STATE_BEFORE}{name}/session")
}

/// The topic where the bridge called `name` stores a part of what the remote last had for each topic.
#[must_use]
pub fn bridge_values_topic(name: &str, part: usize) -> String {
    format!("{STATE_BEFORE}{name}/values/{part}")
}

/// The topic where the bridge called `name` stores the filters that it has subscribed to at the remote.
#[must_use]
pub fn bridge_subscriptions_topic(name: &str) -> String {
    format!("{STATE_BEFORE}{name}/subscriptions")
}

/// The bridge that tells its state on `topic`, if it is such a topic.
#[must_use]
pub fn bridge_of(topic: &str) -> Option<&str> {
    let name = topic.strip_prefix(STATE_BEFORE)?.strip_suffix(STATE_BEHIND)?;
    Some(name).filter(|name| !name.is_empty() && !name.contains('/'))
}
