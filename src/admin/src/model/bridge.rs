//! The status of a bridge, and changes to it.

use nightjar_broker::Reason;
use nightjar_broker::inspect::Time;
use nightjar_cluster::CommandError;
use serde::Serialize;
use serde_json::{Map, Value};

/// All values of [`BridgeStatus::state`].
pub const BRIDGE_STATES: [&str; 9] =
    ["connecting", "connected", "waiting", "idle", "paused", "draining", "drained", "ended", "elsewhere"];

/// The reasons that [`BridgeQueue::dropped`] counts. Other messages become dead letters, or were not meant for the remote.
pub const BRIDGE_DROP_REASONS: [Reason; 3] = [Reason::QueueFull, Reason::Qos0Offline, Reason::Expired];

/// The status of a bridge.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeStatus {
    /// The name of the bridge in the configuration.
    pub name: String,
    /// The current state: `connecting`, `connected`, `waiting` (for the next connection attempt), `idle` (a lazy bridge
    /// with no reason to connect), `paused`, `draining`, `drained`, `ended` (configured to connect only once) or
    /// `elsewhere` (running on another cluster node).
    pub state: &'static str,
    /// When the bridge entered its current state. Changes between `connecting` and `waiting` do not reset it.
    pub since: Time,
    /// The configured mode: `running`, `paused` or `draining`.
    pub mode: &'static str,
    /// The remote address of the current connection or the most recent attempt. `null` before the first attempt.
    pub address: Option<String>,
    /// All configured remote addresses, in order.
    pub addresses: Vec<String>,
    /// The MQTT version in use, or the protocol of a sink. `null` while the bridge is not connected.
    pub speaks: Option<String>,
    /// When the bridge's TLS client certificate expires. `null` if there is no certificate or it cannot be read.
    pub certificate_expires: Option<Time>,
    /// Why the most recent connection failed or was lost. `null` if there is no error to report.
    pub last_error: Option<String>,
    /// When `last_error` occurred. `null` if there is no error to report.
    pub last_error_at: Option<Time>,
    /// When the next connection attempt is due. `null` if none is scheduled.
    pub retry_at: Option<Time>,
    /// The local queue of outgoing messages.
    pub queue: BridgeQueue,
    /// Counts of outgoing messages that the remote broker will never accept (dead letters).
    pub set_aside: SetAside,
    /// Counts of incoming messages that this broker rejected.
    pub not_taken: NotTaken,
    /// The number of QoS 1 and 2 messages acknowledged by the remote broker.
    pub acknowledged: u64,
    /// The number of messages not forwarded because they no longer match a rule.
    pub unmatched: u64,
    /// The number of forwarded messages that the remote broker sent back.
    pub echoes: u64,
    /// The number of incoming messages dropped because they had already arrived by another route.
    pub loops: u64,
    /// The topic of the most recent message counted in `loops`. `null` if `loops` is 0.
    pub loop_topic: Option<String>,
    /// The topic of a message on which the connection has failed more than once. `null` if there is no such message.
    pub suspect: Option<String>,
    /// The number of successful connections to the remote broker.
    pub connects: u64,
    /// The number of failed connection attempts and lost connections.
    pub failures: u64,
    /// The topic filters for which the remote broker rejected the subscription.
    pub refused_filters: Vec<String>,
    /// Features that the bridge does not use because the remote broker does not support or allow them.
    pub limitations: Vec<String>,
    /// The forwarding rules, in configuration order.
    pub rules: Vec<BridgeRule>,
    /// The names of the settings that were changed at run time.
    pub changed: Vec<String>,
}

impl BridgeStatus {
    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.state, "connected" | "draining")
    }

    /// Whether the remote is an HTTP endpoint, a database or Kafka.
    pub(crate) fn is_sink(&self) -> bool {
        self.addresses.iter().any(|address| nightjar_config::is_sink_url(address))
    }

    /// Whether the bridge should be connected but is not. The first connection attempt does not count until it fails.
    pub(crate) fn is_down(&self) -> bool {
        matches!(self.state, "waiting" | "ended") || (self.state == "connecting" && self.last_error.is_some())
    }

    /// Whether the bridge's state matches its configured mode.
    pub(crate) fn state_matches_mode(&self) -> bool {
        match self.mode {
            "paused" => matches!(self.state, "paused" | "elsewhere"),
            "running" => !matches!(self.state, "paused" | "draining" | "drained"),
            _ => true,
        }
    }

    /// Whether the bridge's current connection or latest attempt still uses an address that is no longer configured.
    pub(crate) fn shows_old_address(&self) -> bool {
        let is_dialing = matches!(self.state, "connected" | "connecting" | "waiting");
        is_dialing && self.address.as_ref().is_some_and(|address| !self.addresses.contains(address))
    }
}

/// A bridge's queue of outgoing messages.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeQueue {
    /// The number of queued messages, including in-flight messages.
    pub messages: u64,
    /// The total size of the queued messages, in bytes.
    pub bytes: u64,
    /// The age of the oldest message in milliseconds, accurate to one second. `null` if the queue is empty.
    pub oldest_ms: Option<u64>,
    /// A description of what the queued messages are waiting for, such as a connection. `null` if the queue is empty.
    pub waits_for: Option<String>,
    /// The number of in-flight messages: sent to the remote broker, but not yet acknowledged.
    pub under_way: usize,
    /// The number of messages dropped because the queue was full, because they had QoS 0 while the bridge was
    /// disconnected, or because they expired. The count survives a restart.
    pub dropped: u64,
}

/// Counts of outgoing messages that the remote broker will never accept (dead letters), by reason.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct SetAside {
    /// Messages that exceeded the remote broker's limit on packet size, topic length or topic levels.
    pub too_large: u64,
    /// Messages that the remote broker rejected with a reason code.
    pub refused: u64,
    /// Messages on which the remote broker repeatedly closed the connection. After a restart, and on other nodes, they
    /// count as `refused`.
    pub closed_at: u64,
}

/// Counts of incoming messages that this broker rejected, by reason.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct NotTaken {
    /// Messages that exceeded this broker's size limits.
    pub too_large: u64,
    /// Messages rejected for any other reason.
    pub refused: u64,
}

/// A forwarding rule and its counters. The counters reset when the broker restarts or the rules change.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeRule {
    /// The rule as written in the configuration.
    pub line: String,
    /// Messages sent to the remote broker, including retransmissions.
    pub sent: Carried,
    /// Messages received from the remote broker, including retransmissions.
    pub received: Carried,
}

/// The traffic forwarded by a rule in one direction.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Carried {
    /// The number of messages.
    pub messages: u64,
    /// The total payload size, in bytes.
    pub bytes: u64,
}

/// How the rules of a bridge map a topic.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MappedTopic {
    /// The topic given in the request.
    pub topic: String,
    /// The outgoing mapping, from this local topic to a remote topic. `null` if no rule forwards the topic outward.
    pub out: Option<Mapped>,
    /// The incoming mapping, from this remote topic to a local topic. `null` if no rule forwards the topic inward.
    #[serde(rename = "in")]
    pub inward: Option<Mapped>,
}

/// The result of mapping a topic in one direction.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Mapped {
    /// The topic name on the receiving broker.
    pub topic: String,
    /// The number of the matching rule, starting at 1.
    pub rule: usize,
    /// The matching rule as written in the configuration.
    pub line: String,
}

/// A change to a bridge's configuration. It is stored in the data directory and overrides the configuration file.
#[derive(Clone, Debug)]
pub enum BridgeChange {
    /// Add a bridge with these settings.
    Add(Map<String, Value>),
    /// Change these settings; `null` restores the value of the config file.
    Set(Map<String, Value>),
    /// Restore this setting, or all settings, from the config file.
    Reset(Option<String>),
    /// Remove the bridge with its queue.
    Remove,
}

/// Why a bridge was not changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BridgeChangeError {
    /// There is no bridge of that name.
    #[error("no such bridge")]
    Unknown,
    /// The change conflicts with the current configuration.
    #[error("{0}")]
    Conflict(String),
    /// The resulting configuration would be invalid.
    #[error("the resulting configuration is invalid")]
    InvalidConfig(Vec<String>),
    /// The cluster did not commit the change.
    #[error(transparent)]
    Cluster(#[from] CommandError),
    /// The change could not be stored or applied.
    #[error("{0}")]
    Failed(String),
}
