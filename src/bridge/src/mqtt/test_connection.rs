//! Logs in to a remote broker with a separate client ID, and optionally publishes one message.
//!
//! Some brokers replace the client ID with the user name, so the test may reach the bridge's own session. Unless the
//! bridge itself sets `clean_start`, the test therefore resumes any existing session, and removes only one that it has
//! created.

use crate::connection::{ConnectionError, MqttConnection};
use crate::mqtt::dial::{Dialer, load_password};
use crate::mqtt::link::session_expiry;
use crate::queue::Queue;
use nightjar_config::{Remote, Version as Setting};
use nightjar_mqtt::{
    ConnAck, Connect, Delivery, Disconnect, Packet, PublishParts, QoS, ReasonCode, Version, encode, encode_publish,
};
use nightjar_platform::{entropy, task};
use nightjar_sink::Record;
use std::time::Duration;

const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Tests the bridge's addresses. Succeeds if one of them accepts the login, and also `record` if that is given.
pub(crate) async fn run(queue: &Queue, record: Option<&Record>) -> Result<(), String> {
    let versions: &[Version] = match queue.config.bridge.version {
        Setting::Auto => &[Version::V5, Version::V311],
        Setting::V5 => &[Version::V5],
        Setting::V311 => &[Version::V311],
        Setting::V31 => &[Version::V31],
    };
    let client_id = format!("nightjar-test-{:08x}", entropy::u64() as u32);
    let mut errors = Vec::new();
    for address in &queue.config.bridge.address {
        for &version in versions {
            let login = Login { queue, address, version, client_id: &client_id };
            match login.open(false).await {
                Ok(session) => return login.publish_and_close(session, record).await,
                Err(failure) if failure.may_be_version_mismatch && Some(&version) != versions.last() => {}
                Err(failure) => {
                    let address = queue.config.bridge.substitutions.mask_in_path(address);
                    errors.push(format!("{address}: {}", failure.why));
                    break;
                }
            }
        }
    }
    Err(errors.join("; "))
}

struct LoginFailure {
    why: String,
    /// Whether the login may succeed with an older MQTT version.
    may_be_version_mismatch: bool,
}

impl From<String> for LoginFailure {
    fn from(why: String) -> Self {
        Self { why, may_be_version_mismatch: false }
    }
}

struct Login<'a> {
    queue: &'a Queue,
    address: &'a Remote,
    version: Version,
    client_id: &'a str,
}

struct LoggedInSession {
    connection: MqttConnection,
    input: Vec<u8>,
    connack: ConnAck,
}

impl Login<'_> {
    async fn open(&self, clean_start: bool) -> Result<LoggedInSession, LoginFailure> {
        let bridge = &self.queue.config.bridge;
        let mut connect = Connect::new(self.version, self.client_id);
        (connect.username, connect.password) = (bridge.username.clone(), load_password(bridge)?);
        (connect.clean_start, connect.keep_alive) = (clean_start || bridge.clean_start, bridge.keep_alive);
        connect.properties.session_expiry = if connect.clean_start { 0 } else { session_expiry(bridge) };
        let (mut connection, mut input) = (Dialer::new(self.queue).dial(self.address, self.version).await?, Vec::new());
        encode(&Packet::Connect(Box::new(connect)), self.version, &mut connection.output);
        let (why, may_be_version_mismatch) = match self.flush_and_receive(&mut connection, &mut input).await {
            Ok(Packet::ConnAck(connack)) if !connack.reason.is_error() => {
                return Ok(LoggedInSession { connection, input, connack: *connack });
            }
            Ok(Packet::ConnAck(connack)) => (
                format!("refused: {} (the test used the client ID {})", connack.reason, self.client_id),
                !matches!(connack.reason, ReasonCode::NotAuthorized | ReasonCode::BadUserNameOrPassword),
            ),
            Ok(packet) => (format!("expected CONNACK, but the remote sent {}", packet.kind().name()), false),
            Err(error) => (error.to_string(), true),
        };
        Err(LoginFailure { why, may_be_version_mismatch })
    }

    async fn flush_and_receive(
        &self,
        connection: &mut MqttConnection,
        input: &mut Vec<u8>,
    ) -> Result<Packet, ConnectionError> {
        connection.flush_all().await?;
        connection.receive_packet(self.version, input).await
    }

    async fn publish_and_close(&self, mut session: LoggedInSession, record: Option<&Record>) -> Result<(), String> {
        let result = match record {
            Some(record) => self.publish(&mut session, record).await,
            None => Ok(()),
        };
        let is_new = !session.connack.session_present;
        self.close(session).await;
        // A session that the test created is removed with a clean session. MQTT 3.1 does not report whether it existed.
        if is_new
            && self.version == Version::V311
            && let Ok(session) = self.open(true).await
        {
            self.close(session).await;
        }
        result
    }

    async fn publish(
        &self,
        session: &mut LoggedInSession,
        Record { message, topic, .. }: &Record,
    ) -> Result<(), String> {
        let (properties, payload) = (message.properties(), message.payload());
        let qos = self.queue.config.max_qos().min(QoS::AtLeastOnce);
        let delivery =
            Delivery { qos, retain: message.retain, dup: false, packet_id: 1, identifiers: &[], alias: None };
        let parts = PublishParts { topic: topic.as_bytes(), properties, payload, expiry: None };
        encode_publish(self.version, &parts, &delivery, &mut session.connection.output);
        if qos == QoS::AtMostOnce {
            return Ok(());
        }
        loop {
            match self.flush_and_receive(&mut session.connection, &mut session.input).await {
                Ok(Packet::PubAck(ack)) if ack.reason.is_error() => {
                    return Err(format!("the remote refused the message: {}", ack.reason));
                }
                Ok(Packet::PubAck(_)) => return Ok(()),
                Ok(_) => {}
                Err(error) => return Err(format!("the remote did not acknowledge the message: {error}")),
            }
        }
    }

    async fn close(&self, mut session: LoggedInSession) {
        let mut disconnect = Disconnect { reason: ReasonCode::Success, properties: Default::default() };
        disconnect.properties.session_expiry = (!session.connack.session_present).then_some(0);
        encode(&Packet::Disconnect(disconnect), self.version, &mut session.connection.output);
        let _ = task::timeout(DISCONNECT_TIMEOUT, session.connection.flush_and_await_close()).await;
    }
}
