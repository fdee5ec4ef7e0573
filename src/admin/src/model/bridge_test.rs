//! A test of a bridge's settings.

use nightjar_broker::StoredEntry;
use nightjar_mqtt::Message;
use serde::Serialize;
use serde_json::{Map, Value};

/// The parameters of a bridge test.
pub struct BridgeTest {
    /// Changes to the bridge's settings, for this test only.
    pub settings: Map<String, Value>,
    /// A sample message that the caller has supplied for the test.
    pub given: Option<Message>,
    /// A queued message or a dead letter to use as the test message.
    pub stored: Option<StoredEntry>,
    /// Whether to send the test message to the remote, instead of only previewing it.
    pub sends: bool,
}

/// The result of a bridge test.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct BridgeTested {
    /// Why the connection, the login or the write failed. `null` on success.
    pub error: Option<String>,
    /// Whether the remote has accepted the credentials. A webhook checks them only if the message is sent.
    pub credentials_checked: bool,
    /// `written`, `filtered`, `no_values`, `unmatched`, `expression` or `rejected`. `null` without a message.
    pub outcome: Option<&'static str>,
    /// The request, lines, rows or records for the message, or why there are none. `null` without a message.
    pub preview: Option<String>,
    /// Whether the remote has accepted the message.
    pub sent: bool,
}
