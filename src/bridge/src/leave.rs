//! A bridge with a new client identifier leaves the session of its old one.
//!
//! Messages may wait there, and go on arriving until the new session has subscriptions of its own. So the bridge subscribes
//! under the new name first, connects once more under the old one, unsubscribes, takes what has waited, and ends the session.
//! `splice::handover` has what becomes of the messages.

use crate::connect_remote::{ConnectError, ConnectParams, RemoteInfo};
use crate::connection::MqttConnection;
use crate::opening::Filters;
use crate::relay::Relay;
use crate::splice::Overlaps;
use crate::task::BridgeTask;
use crate::{connect_remote, connection};
use nightjar_base::{Tick, millis};
use nightjar_config::Mode;
use nightjar_mqtt::{Disconnect, Packet, ReasonCode, Subscribe, Version};
use nightjar_platform::task;
use nightjar_policy::Direction;
use nightjar_telemetry::escape;

/// If the remote accepts the new name so often and the old session is not reached, it is not the line: the remote closes the
/// connection at the old name, or at a filter.
const MAX_ATTEMPTS: u32 = 5;

/// The session of an old client identifier, which a bridge is leaving.
#[derive(Clone, Debug)]
pub(super) struct OldSession {
    pub(super) client_id: String,
    /// The remote had no session of the new identifier.
    is_next_unused: bool,
}

impl BridgeTask {
    /// The client identifier of a session at this remote that the bridge has given up.
    fn abandoned_session(&self, remote: &RemoteInfo) -> Option<String> {
        let last = self.memory.session.as_ref()?;
        let bridge = &self.config.bridge;
        let address = self.address().authority();
        let is_here = last.address == address || (last.node.is_some() && last.node == remote.nightjar);
        let is_abandoned =
            is_here && !last.client_id.is_empty() && last.client_id != self.remote_id() && !bridge.clean_start;
        (is_abandoned && bridge.mode == Mode::Running).then(|| last.client_id.clone())
    }

    /// Whether the data folder was copied since the last connection: the original may still use that session.
    fn is_copy(&self) -> bool {
        let last = self.memory.session.as_ref().and_then(|session| session.place);
        last.zip(self.host.place()).is_some_and(|(last, now)| last != now)
    }

    /// Begins to leave the session of another name, if there is one: subscribes on `connection`, which has the new name, and
    /// ends it. True if the next connection is to have the old name.
    pub(super) async fn begin_to_leave(
        &mut self,
        connection: &mut MqttConnection,
        remote: &RemoteInfo,
    ) -> Result<bool, connection::ConnectionError> {
        let Some(old) = self.abandoned_session(remote).filter(|_| self.leaving.is_none()) else {
            self.attempts_to_leave = 0;
            return Ok(false);
        };
        if self.is_copy() {
            let (bridge, client_id) = (&self.config.bridge.name, escape(&old));
            tracing::warn!(bridge, %client_id, "this data directory is a copy: the original broker's session is left unchanged");
            return Ok(false);
        }
        if self.attempts_to_leave >= MAX_ATTEMPTS {
            self.end_leaving(None).await;
            return Ok(false);
        }
        self.attempts_to_leave += 1;
        let (bridge, version) = (&self.config.bridge, remote.protocol.version);
        tracing::info!(bridge = bridge.name, client_id = %escape(&old), "removing the session of the previous client ID");
        let mut filters = self.config.filters(Direction::In);
        if version != Version::V5 {
            // This brings all retained messages.
            self.unmarked.expect(filters.iter().map(|(filter, _)| filter));
        }
        // With the identifiers that they will have on the next connection, which tell their copies apart.
        let has_identifiers = version == Version::V5 && remote.connack.properties.identifiers_available != Some(false);
        let mut overlaps = if has_identifiers { Overlaps::take_from(&mut filters) } else { Overlaps::default() };
        for filters in filters.chunks(bridge.max_filters.max(1)) {
            subscribe(connection, filters.to_vec(), None, version).await?;
        }
        while let Some((filter, identifier)) = overlaps.next() {
            let is_granted = subscribe(connection, vec![filter.clone()], Some(identifier), version).await?;
            overlaps.on_answer(&filter.0, is_granted);
        }
        self.leaving = Some(OldSession { client_id: old, is_next_unused: !remote.connack.session_present });
        connection.disconnect(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)), version).await?;
        Ok(true)
    }

    /// The session of the old name is left, or cannot be had.
    pub(super) async fn end_leaving(&mut self, version: Option<Version>) {
        match version {
            Some(Version::V5) => {}
            Some(_) => self.end_remote_session().await,
            None => {
                let (bridge, old) = (&self.config.bridge.name, self.memory.session.as_ref());
                let client_id = escape(old.map_or("", |old| &old.client_id));
                tracing::warn!(bridge, %client_id, "cannot remove the previous session: its messages remain queued");
                // This broker may not have taken all that it has brought.
                self.handover.clear();
            }
        }
        self.attempts_to_leave = 0;
        self.memory.left(self.leaving.take().is_some_and(|old| old.is_next_unused));
        self.note_session().await;
    }

    /// Before MQTT 5 a session ends only when a clean one takes its place.
    pub(super) async fn end_remote_session(&self) {
        let mut bridge = self.config.bridge.clone();
        bridge.clean_start = true;
        let address = self.address();
        let variants = connect_remote::protocol_variants(&bridge);
        let params = ConnectParams {
            client_id: &self.remote_id(),
            node: &self.handle.broker_id_hex(),
            state_topic: None,
            form: self.traits.form,
            max_packet: self.limits().largest_packet(),
        };
        let protocol = variants[self.protocol.index % variants.len()];
        if let Ok((mut connection, _)) = connect_remote::connect(&*self.host, &bridge, address, protocol, &params).await
        {
            let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
            let _ = task::timeout(bridge.connect_timeout, connection.disconnect(&disconnect, protocol.version)).await;
        }
    }

    /// Whether the remote refuses the old name, so that there is nothing to leave.
    pub(super) fn cannot_leave(&self, error: &ConnectError) -> bool {
        use ReasonCode::{ConnectionRateExceeded, QuotaExceeded, ServerBusy, ServerUnavailable};
        let may_pass =
            |reason| matches!(reason, ServerUnavailable | ServerBusy | QuotaExceeded | ConnectionRateExceeded);
        self.leaving.is_some() && matches!(error, ConnectError::Refused(reason, _) if !may_pass(*reason))
    }
}

/// Subscribes, and waits for the answer. Returns whether the remote has granted all.
async fn subscribe(
    connection: &mut MqttConnection,
    filters: Filters,
    identifier: Option<u32>,
    version: Version,
) -> Result<bool, connection::ConnectionError> {
    let mut packet = Subscribe { packet_id: 1, properties: Default::default(), filters };
    packet.properties.identifier = identifier;
    connection.send(&Packet::Subscribe(packet), version).await?;
    loop {
        // Messages that come already are not acknowledged, and come again.
        if let Packet::SubAck(answer) = connection.receive(version).await? {
            return Ok(answer.codes.iter().all(|code| !code.is_error()));
        }
    }
}

impl Relay {
    /// Whether this is the session of an old client identifier.
    pub(super) fn leaves(&self) -> bool {
        self.splice.leaving.is_some()
    }

    /// Whether all that has waited in the old session has arrived, and all that was in flight to it is complete.
    pub(super) fn has_left(&self, is_queue_empty: bool, now: Tick) -> bool {
        // On a slow line a message may be half here.
        let is_answered = self.opening.unanswered().is_none() && self.remote.input.is_empty();
        is_answered && self.splice.has_left(is_queue_empty, now, millis(self.config.bridge.ack_timeout))
    }
}
