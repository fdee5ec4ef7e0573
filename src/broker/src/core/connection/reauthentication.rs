//! Re-authenticates an open connection with AUTH packets (v5 section 4.12.1).

use crate::core::connection::Connection;
use crate::core::disconnect::DisconnectCause;
use nightjar_auth::{Exchange, Step};
use nightjar_base::Wall;
use nightjar_mqtt::property::AuthProperties;
use nightjar_mqtt::{Auth, Packet, ReasonCode, Version, encode};

/// A connection's authentication method, and its re-authentication exchange if one is in progress.
pub(crate) struct Reauthentication {
    pub(crate) auth_method: String,
    active_exchange: Option<Exchange>,
}

impl Reauthentication {
    pub(crate) fn new(method: String) -> Self {
        Self { auth_method: method, active_exchange: None }
    }
}

impl Connection {
    /// Handles AUTH, which is valid only if the connection used enhanced authentication [MQTT-4.12.1-1].
    pub(crate) fn handle_auth(&mut self, auth: &Auth) -> Result<(), DisconnectCause> {
        let violation = |message| DisconnectCause::Violation(ReasonCode::ProtocolError, message);
        let Some(reauthentication) = &mut self.reauthentication else {
            return Err(violation("AUTH without enhanced authentication"));
        };
        if auth.properties.authentication_method.as_deref() != Some(&reauthentication.auth_method) {
            return Err(violation("AUTH uses a different method than CONNECT [MQTT-4.12.1-1]"));
        }
        match auth.reason {
            ReasonCode::ReAuthenticate => {
                let settings = self.client.info.ingress.listener.settings().clone();
                let exchange = self
                    .broker
                    .access
                    .load()
                    .auth
                    .start_exchange(&reauthentication.auth_method, settings.methods.as_deref());
                reauthentication.active_exchange = exchange.map(|exchange| exchange.for_client(&self.client.client_id));
            }
            ReasonCode::ContinueAuthentication if reauthentication.active_exchange.is_some() => {}
            _ => return Err(violation("unexpected AUTH")),
        }
        let data = auth.properties.authentication_data.as_deref().unwrap_or_default();
        let step = match &mut reauthentication.active_exchange {
            Some(exchange) => {
                let address = self.client.info.ingress.client_address.ip();
                self.broker.access.load().auth.continue_exchange(exchange, address, data).unwrap_or(Step::Failed)
            }
            None => Step::Failed,
        };
        let packet = match step {
            Step::Continue(data) => {
                encode_auth_packet(ReasonCode::ContinueAuthentication, &reauthentication.auth_method, Some(data))
            }
            Step::Done(identity, data) if identity.user == self.client.info.identity.user => {
                reauthentication.active_exchange = None;
                self.credentials_expire_at = self.client.info.auth_expiry(identity.expires);
                encode_auth_packet(ReasonCode::Success, &reauthentication.auth_method, data)
            }
            // A client that fails, or authenticates as another user, is disconnected [MQTT-4.12.1-2].
            _ => return Err(DisconnectCause::Violation(ReasonCode::NotAuthorized, "re-authentication failed")),
        };
        let mut state = self.client.lock();
        state.append_packet(&packet);
        self.client.schedule_flush(&mut state);
        Ok(())
    }

    /// Whether the client's credentials have expired at `now`.
    pub(crate) fn credentials_expired(&self, now: Wall) -> bool {
        self.credentials_expire_at.is_some_and(|at| at <= now)
    }
}

pub(crate) fn encode_auth_packet(reason: ReasonCode, method: &str, data: Option<Vec<u8>>) -> Vec<u8> {
    let properties = AuthProperties {
        authentication_method: Some(method.to_owned()),
        authentication_data: data,
        ..AuthProperties::default()
    };
    let mut bytes = Vec::new();
    encode(&Packet::Auth(Auth { reason, properties }), Version::V5, &mut bytes);
    bytes
}
