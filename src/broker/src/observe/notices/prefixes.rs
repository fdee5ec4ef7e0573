//! The topic prefixes that other brokers reserve, and what to use instead.

use crate::Broker;
use crate::core::limits::Limits;
use nightjar_config::ClientEventFormat;
use nightjar_mqtt::topic;
use nightjar_policy::overlaps;

/// A topic prefix that has a special meaning in another broker, but no effect in this broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForeignPrefix {
    pub(crate) name: &'static str,
    /// What the prefix means in the other broker.
    pub(crate) meaning: &'static str,
    pub(crate) advice: &'static str,
}

/// How a client uses a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicUsage {
    Publish,
    Subscribe,
}

const STATISTICS_ADVICE: &str = "Subscribe to $SYS/broker/# instead, or use the Prometheus metrics.";
const DROP_EVENTS_ADVICE: &str =
    "Add \"dropped\" to mqtt.client_events, and subscribe to $events/delivery_dropped instead.";
const QUEUE_PREFIX_ADVICE: &str = "Use a shared subscription, $share/GROUP/FILTER, with a persistent session instead.";
const FILES_ADVICE: &str =
    "Nightjar does not assemble files. Upload them over HTTP, or subscribe to these topics and reply.";
const HASH_STRATEGY_ADVICE: &str =
    "Subscribe to $share/GROUP/FILTER with the strategy hash_topic, which gives each topic to one member.";
const SHARED_SUBSCRIPTION_ADVICE: &str = "Subscribe to $share/GROUP/FILTER instead.";

/// The prefixes that no setting enables: the first topic level, its meaning, and the alternative.
const UNSUPPORTED_PREFIXES: &[(&str, &str, &str)] = &[
    ("$exclusive", "an exclusive subscription in EMQX", HASH_STRATEGY_ADVICE),
    ("$local", "a node-local subscription in older EMQX versions", "Subscribe without the prefix."),
    ("$fastlane", "a QoS 0 subscription in older EMQX versions", "Subscribe without the prefix."),
    ("$q", "a message queue in EMQX 6", QUEUE_PREFIX_ADVICE),
    ("$s", "a message stream in EMQX 6", "Create a stream, and subscribe to $stream/NAME instead."),
    ("$file", "a file transfer in EMQX", FILES_ADVICE),
    ("$file-async", "a file transfer in EMQX", FILES_ADVICE),
    ("$file-response", "a file transfer in EMQX", FILES_ADVICE),
    ("$SETOPTS", "a change of connection options in EMQX 6", "Set the keep alive in CONNECT instead."),
    ("$LINK", "a cluster link in EMQX", "Connect the clusters with a bridge instead."),
    ("$limit", "a limited subscription in RMQTT", SHARED_SUBSCRIPTION_ADVICE),
    ("$oshare", "an ordered shared subscription in BifroMQ", HASH_STRATEGY_ADVICE),
    ("$SharedSubscription", "a shared subscription in Eclipse Amlen", SHARED_SUBSCRIPTION_ADVICE),
    ("$dead", "a copy of messages without subscribers in HiveMQ", "Check for the reason code 0x10 in PUBACK instead."),
    ("$dropped", "a copy of dropped messages in HiveMQ", DROP_EVENTS_ADVICE),
    ("$expired", "a copy of expired messages in HiveMQ", DROP_EVENTS_ADVICE),
];

/// Finds the other broker's prefix that a topic name or filter appears to rely on. Returns `None` if there is none, or
/// if the prefix works with the current settings.
pub(crate) fn find_foreign_prefix(
    broker: &Broker,
    limits: &Limits,
    usage: TopicUsage,
    text: &str,
) -> Option<ForeignPrefix> {
    let text = if usage == TopicUsage::Subscribe { topic::parse_filter(text).ok()?.filter } else { text };
    let (level, rest) = text.starts_with('$').then(|| text.split_once('/'))??;
    if limits.ordinary_prefixes.iter().any(|prefix| prefix == level) {
        return None;
    }
    let second = rest.split('/').next().unwrap_or_default();
    let (name, meaning, advice) = match (level, usage) {
        ("$queue", TopicUsage::Subscribe) if limits.is_queue_prefix_enabled => (
            "$queue",
            "a shared subscription in EMQX",
            "Make the client subscribe again: it subscribed before mqtt.queue_prefix was set. Start a clean session.",
        ),
        ("$queue", TopicUsage::Subscribe) => {
            ("$queue", "a shared subscription in EMQX", "Set mqtt.queue_prefix = true.")
        }
        ("$queue", TopicUsage::Publish) => {
            ("$queue", "a prefix for subscribers in EMQX", "Publish without the prefix.")
        }
        ("$share", TopicUsage::Publish) => ("$share", "a prefix for subscribers", "Publish without $share/GROUP/."),
        ("$delayed", TopicUsage::Publish) if limits.is_delayed_publish_enabled => return None,
        ("$delayed", TopicUsage::Publish) => {
            ("$delayed", "a delayed publish in EMQX", "Set mqtt.delayed_publish = true.")
        }
        ("$delayed", TopicUsage::Subscribe) => {
            ("$delayed", "a prefix for publishers in EMQX", "Subscribe without $delayed/SECONDS/.")
        }
        ("$stream", _) if !broker.stream_catalog.is_empty() => return None,
        ("$stream", _) => {
            ("$stream", "a message stream in EMQX 6", "Create the stream with `nightjar ctl stream set`.")
        }
        ("$events", TopicUsage::Subscribe) if limits.client_events.is_empty() => {
            ("$events", "a source of events in EMQX", "Select the events in mqtt.client_events.")
        }
        ("$CONTROL", TopicUsage::Publish) if !broker.dynsec.is_reserved_control_topic(text) => (
            "$CONTROL",
            "a request to a plugin in mosquitto",
            "Enable dynamic security, or use `nightjar ctl` or the HTTP API.",
        ),
        ("$SYS", TopicUsage::Subscribe) if second == "brokers" && overlaps(text, "$SYS/brokers/+/clients/#") => {
            if limits.client_event_format != ClientEventFormat::Events {
                return None;
            }
            let advice =
                "Set mqtt.client_events = [\"connected\", \"disconnected\"] and mqtt.client_event_format = \"emqx\".";
            ("$SYS/brokers", "a source of client events in EMQX", advice)
        }
        ("$SYS", TopicUsage::Subscribe) if second == "brokers" => {
            ("$SYS/brokers/NODE", "a source of statistics in EMQX", STATISTICS_ADVICE)
        }
        ("$SYS", TopicUsage::Subscribe) if second.contains('@') => {
            ("$SYS/NODE", "a source of statistics in VerneMQ", STATISTICS_ADVICE)
        }
        _ => *UNSUPPORTED_PREFIXES.iter().find(|(name, ..)| *name == level)?,
    };
    Some(ForeignPrefix { name, meaning, advice })
}
