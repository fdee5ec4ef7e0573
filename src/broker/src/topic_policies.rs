//! Applies `mqtt.topic_policies`. The result is part of a topic's route, so it is not computed for each message.

use crate::limits::Limits;
use crate::sys_topics::is_reserved_topic;
use nightjar_mqtt::topic;

/// The options that the policies set for one topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TopicOptions {
    /// Whether a message is retained without the retain flag.
    retains: bool,
    /// The message expiry interval for MQTT 3 publishers, in seconds.
    pub(crate) expiry: Option<u32>,
}

impl TopicOptions {
    /// For each option, the first matching policy that sets it decides.
    pub(crate) fn for_topic(limits: &Limits, name: &str) -> Self {
        let applies = |filter: &str| topic::matches(filter, name) && !is_reserved_topic(name);
        let matching = || limits.topic_policies.iter().filter(|policy| applies(&policy.filter));
        let expiry = matching().find_map(|policy| policy.expiry);
        Self {
            retains: matching().any(|policy| policy.retain),
            expiry: expiry.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX)),
        }
    }

    /// Whether the policy alone retains this message. Only the retain flag makes an empty payload a deletion.
    #[inline]
    pub(crate) fn forces_retain(self, has_retain_flag: bool, payload: &[u8]) -> bool {
        self.retains && !has_retain_flag && !payload.is_empty()
    }
}
