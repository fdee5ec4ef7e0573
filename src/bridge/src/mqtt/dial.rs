//! Opens the transport to a remote broker: TCP, TLS or WebSocket.

use crate::connection::MqttConnection;
use crate::queue::Queue;
use crate::{BridgeHost, MAX_RESPONSE_BYTES};
use nightjar_config::{Bridge, Remote};
use nightjar_mqtt::Version;
use nightjar_platform::task;
use nightjar_transport::{DialTls, DialTlsSettings, Target};
use std::sync::Arc;

/// Dials the addresses of one bridge.
pub(super) struct Dialer {
    host: Arc<dyn BridgeHost>,
    bridge: Bridge,
    /// The largest packet that this broker accepts.
    max_packet_bytes: usize,
}

impl Dialer {
    pub(super) fn new(queue: &Queue) -> Self {
        let max_packet = queue.listener.settings().limits.largest_packet();
        Self { host: Arc::clone(&queue.node.host), bridge: queue.config.bridge.clone(), max_packet_bytes: max_packet }
    }

    /// Connects to `address` within `connect_timeout`.
    pub(super) async fn dial(&self, address: &Remote, version: Version) -> Result<MqttConnection, String> {
        let settings = tls_settings(&self.bridge);
        let load = || DialTls::new(&settings).or_else(|problem| self.host.last_valid_tls(&settings).ok_or(problem));
        let target = Target {
            authority: address.authority(),
            server_name: self.bridge.server_name.clone().unwrap_or_else(|| address.host.clone()),
            tls: address.scheme.tls.then(load).transpose().map_err(|problem| problem.to_string())?,
            path: address.scheme.websocket.then(|| address.path.clone()),
            // An MQTT client must offer the WebSocket subprotocol `mqtt` [MQTT-6.0.0-3]. MQTT 3.1 has its own name.
            subprotocol: if version == Version::V31 { "mqttv3.1" } else { "mqtt" },
            // A remote may put several packets into one frame. A frame is not buffered as a whole, so the limit may be
            // generous.
            max_frame: self.max_packet_bytes.saturating_mul(2).saturating_add(MAX_RESPONSE_BYTES),
        };
        let dialed = task::timeout(self.bridge.connect_timeout, nightjar_transport::dial(&target)).await;
        let socket = dialed.map_err(|_| "connection timed out".to_owned())?.map_err(|error| error.to_string())?;
        let mut connection = MqttConnection::new(socket);
        connection.is_plain_tcp = !address.scheme.tls && !address.scheme.websocket;
        Ok(connection)
    }
}

/// The TLS settings of a bridge.
#[must_use]
pub fn tls_settings(bridge: &Bridge) -> DialTlsSettings {
    DialTlsSettings {
        ca: bridge.ca.clone(),
        pair: bridge.certificate.clone().zip(bridge.key.clone()),
        alpn: bridge.alpn.clone(),
        insecure: bridge.insecure,
        fingerprint: bridge.fingerprint,
        common_name: bridge.common_name,
    }
}

/// The password for the next connection. The file is read each time, so that a renewed token takes effect.
pub(super) fn load_password(bridge: &Bridge) -> Result<Option<Vec<u8>>, String> {
    match (&bridge.password, &bridge.password_file) {
        (Some(password), _) => Ok(Some(password.reveal().as_bytes().to_vec())),
        (None, Some(path)) => match nightjar_config::access::read_password(path) {
            Ok(password) => Ok(Some(password.into_bytes())),
            Err(problem) => Err(format!("{}: {problem}", path.display())),
        },
        (None, None) => Ok(None),
    }
}
