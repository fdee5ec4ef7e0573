//! Bridges to other MQTT brokers.
//!
//! [`link::Link`] is a state machine without I/O or a clock. `driver` runs it on sockets, and `model` runs it in
//! simulated networks of brokers.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `driver`, `dial`, `ack_coalescer` | Sockets, timers and calls to the local broker |
//! | `link` | The phases of a connection, and the state that outlives it |
//! | `capabilities` | Detects which features the remote lacks |
//! | `splice`, `echo` | Translates the packets of one side into packets for the other |
//! | `selection` | Applies `exclude` and `filter` |
//! | `test_connection` | Checks the credentials without using the bridge's session |
//! | `memory` | The persisted state of the remote session |
//! | `retained` | Reconciles retained messages |
//! | `overlap` | Selects one copy of a message that matches several filters |
//! | `backlog` | Detects the end of the remote's queue |
//! | `progress` | Timeouts that tolerate slow networks |

mod ack_coalescer;
mod backlog;
mod capabilities;
mod dial;
mod driver;
mod echo;
mod link;
mod memory;
#[cfg(test)]
mod model;
mod overlap;
mod progress;
mod retained;
pub(crate) mod selection;
mod splice;
pub(crate) mod test_connection;

pub use dial::tls_settings;
pub(crate) use driver::MqttRemote;

use nightjar_mqtt::SubscriptionOptions;

/// Topic filters with their options.
type FiltersWithOptions = Vec<(String, SubscriptionOptions)>;

/// The topic on which mosquitto counts the messages that it has dropped because a client's queue was full.
const DROP_COUNTER_TOPIC: &str = "$SYS/broker/publish/messages/dropped";
