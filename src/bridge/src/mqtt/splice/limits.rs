//! The limits of the two brokers.

use nightjar_mqtt::{QoS, Version};

/// The limits and supported features of the remote broker.
#[derive(Clone, Debug)]
pub(crate) struct RemoteLimits {
    pub(crate) version: Version,
    /// The size of the largest packet that the remote accepts, in bytes.
    pub(crate) max_packet_bytes: usize,
    pub(crate) max_qos: QoS,
    /// Whether retain flags are sent: the remote supports retained messages, and no setting forbids it.
    pub(crate) sends_retain: bool,
    /// Whether the remote keeps the newest retained message, as Nightjar does, rather than the last one to arrive.
    pub(crate) keeps_newest_value: bool,
    pub(crate) max_topic_length: usize,
    pub(crate) max_topic_levels: usize,
    /// For how many milliseconds sent messages are remembered, if the remote may send them back.
    pub(crate) echo_window_ms: Option<u64>,
}

impl RemoteLimits {
    /// Whether PUBREL may be sent. A remote without QoS 2 may close the connection when it receives one.
    pub(super) fn supports_pubrel(&self) -> bool {
        self.max_qos == QoS::ExactlyOnce
    }
}

/// The limits and features of this broker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalLimits {
    /// The size of the largest packet that this broker accepts, in bytes.
    pub(crate) max_packet_bytes: usize,
    /// Whether this broker supports retained messages.
    pub(crate) supports_retain: bool,
}
