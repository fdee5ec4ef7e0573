//! Bridges: each forwards the messages in a durable queue of this broker to a remote.
//!
//! ```text
//!   Bridges (manager) ─ commands ─> BridgeTask (one thread per bridge)
//!                                    │      │
//!   this broker <─ socket pair ─> Queue    Destination <─ TCP, TLS, WebSocket ─> remote
//! ```
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `manager` | Starts, changes and stops the bridges of a node |
//! | `task` | Commands, modes and reconnect delays |
//! | `queue` | The session at this broker, the state topic and dead letters |
//! | `edits` | Protects the backlog from an edit of the filter, and reports an edit that stops the messages |
//! | `destination` | The interface between the task and each kind of remote |
//! | `mqtt` | Remotes that are MQTT brokers |
//! | `sink` | Remotes that are HTTP endpoints, databases or Kafka |
//! | `trial` | Tests settings without enabling them |
//! | `look_ahead` | Tests whether failing messages or their remote are at fault |
//! | `parallel` | Selects one of several bridges to the same remote |
//! | `connection` | A buffered socket |
//! | `status`, `counts` | State and statistics for the API |

mod config;
mod connection;
mod counts;
mod destination;
mod edits;
mod look_ahead;
mod manager;
mod mqtt;
mod parallel;
mod queue;
mod sink;
mod status;
mod task;
mod trial;

pub use crate::config::BridgeConfig;
pub use crate::manager::BridgeSnapshot;
pub use crate::mqtt::tls_settings;
pub use crate::sink::check_sink;
pub use crate::trial::{Sample, Trial};
pub(crate) use counts::{Count, Counts};
pub use counts::{RuleCounts, Traffic};
pub use manager::Bridges;
pub use nightjar_expression::Selector;
pub use status::{BridgeActivity, BridgeState};

use nightjar_broker::{AdoptedSocket, Listener};
use nightjar_transport::{DialTls, DialTlsSettings};
use std::sync::Arc;

/// The size limit for a response to a packet that the bridge itself creates, such as CONNACK or SUBACK.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The services that bridges need from the node.
pub trait BridgeHost: Send + Sync {
    /// Handles `client` as a new connection that `listener` accepted.
    fn adopt(&self, client: AdoptedSocket, listener: &Arc<Listener>);

    /// Whether this node is the only one in its cluster that runs `bridge`. `None` while the node has no quorum and
    /// cannot know.
    fn runs_bridge(&self, bridge: &str) -> Option<bool>;

    /// The TLS configuration that was last loaded successfully from these settings. A bridge uses it while its files
    /// are invalid, for example halfway through a renewal.
    fn last_valid_tls(&self, settings: &DialTlsSettings) -> Option<DialTls>;

    /// A value that distinguishes this node's data directory from copies of it. `None` in a cluster, where bridges move
    /// between data directories.
    fn place(&self) -> Option<u32>;
}
