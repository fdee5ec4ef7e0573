//! A delivery of a shared subscription is labelled with `$share/group/filter`. With a hash strategy, the label also contains
//! the key that has chosen the member. Queues and forwarded messages store the label, so any node can choose again.
//!
//! A queued message of a subscription to `$history/` is instead labelled with the levels that precede its topic.

use nightjar_policy::HISTORY_PREFIX;
use std::sync::Arc;

/// Separates the shared subscription from the hash key in a label. No filter contains this character [MQTT-1.5.4-2].
const HASH_KEY_SEPARATOR: char = '\0';

pub(crate) fn label_with_hash_key(share: &str, key: u64) -> Arc<str> {
    format!("{share}{HASH_KEY_SEPARATOR}{key:x}").into()
}

/// Splits a label into its shared subscription and its hash key. Returns `None` if the label has no key.
pub(crate) fn parse(label: &str) -> Option<(&str, u64)> {
    let (share, key) = label.rsplit_once(HASH_KEY_SEPARATOR)?;
    Some((share, u64::from_str_radix(key, 16).ok()?))
}

/// Whether a label belongs to a subscription to `$history/`, and not to a shared subscription.
pub(crate) fn is_topic_prefix(label: &str) -> bool {
    label.starts_with(HISTORY_PREFIX)
}
