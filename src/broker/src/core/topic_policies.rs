//! Applies `mqtt.topic_policies`. The result is part of a topic's route, so it is not computed for each message.

use crate::core::limits::Limits;
use crate::observe::sys_topics::is_reserved_topic;
use nightjar_mqtt::topic;

/// The options that the policies set for one topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TopicOptions {
    /// Whether a message is retained without the retain flag.
    retains_without_flag: bool,
    /// The message expiry interval for MQTT 3 publishers, in seconds.
    pub(crate) default_expiry_seconds: Option<u32>,
}

impl TopicOptions {
    /// Determines the options of the topic `name`. For each option, the first matching policy that sets the option
    /// decides.
    pub(crate) fn for_topic(limits: &Limits, name: &str) -> Self {
        let applies = |filter: &str| topic::matches(filter, name) && !is_reserved_topic(name);
        let matching = || limits.topic_policies.iter().filter(|policy| applies(&policy.filter));
        let expiry = matching().find_map(|policy| policy.expiry);
        Self {
            retains_without_flag: matching().any(|policy| policy.retain),
            default_expiry_seconds: expiry.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX)),
        }
    }

    /// Whether a topic policy retains this message although it lacks the retain flag. An empty payload is excluded,
    /// because only the retain flag may delete a retained message.
    #[inline]
    pub(crate) fn forces_retain(self, has_retain_flag: bool, payload: &[u8]) -> bool {
        self.retains_without_flag && !has_retain_flag && !payload.is_empty()
    }
}
