//! Ends the remote session of a previous client ID without losing its messages.
//!
//! Messages may be queued in the old session, and more arrive until the new session has its own subscriptions. The link
//! therefore uses one connection for each [`ConnectionRole`], in order. `splice::handover` handles the messages on
//! these connections.

use super::handshake::RemoteInfo;
use super::{EndReason, Link};
use crate::mqtt::splice::{HandoverKeys, SessionDrain};
use nightjar_config::Mode;
use nightjar_mqtt::{ReasonCode, Version};
use nightjar_telemetry::escape;

/// How often the bridge tries to reach the session of its old client ID. If the remote accepts the new client ID each
/// time, the network is not the cause: the remote closes the connection because of the old ID or a filter.
const MAX_OLD_SESSION_ATTEMPTS: u32 = 5;

/// The purpose of a connection to the remote: normal forwarding, or one step of a client ID change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionRole {
    /// Receives the backlog of a session that already exists for the new client ID. That backlog predates the one of
    /// the old session.
    ReceiveBacklog,
    /// Subscribes under the new client ID, and acknowledges no message.
    Subscribe,
    /// Unsubscribes under the old client ID, completes its in-flight messages and receives its backlog.
    DrainOld,
    /// Forwards messages normally, under the configured client ID.
    Forward,
}

impl ConnectionRole {
    /// Whether a connection with this role sends messages from the bridge's queue to the remote.
    pub(super) fn sends_queued_messages(self) -> bool {
        matches!(self, Self::DrainOld | Self::Forward)
    }
}

/// The progress of a client ID change.
#[derive(Debug, Default)]
pub(super) struct ClientIdChange {
    /// The old client ID, if the next connection must use it.
    old_id: Option<String>,
    /// The next connection only ends a remote session. Before MQTT 5, that requires connecting with Clean Session set.
    ends_session: bool,
    /// How often the link has subscribed under the new client ID without reaching the session of the old one.
    old_session_attempts: u32,
    /// The hashes of the messages that were received from the already existing session of the new client ID.
    pub(super) received_keys: HandoverKeys,
}

impl ClientIdChange {
    pub(super) fn old_id(&self) -> Option<&str> {
        self.old_id.as_deref()
    }
}

impl Link {
    /// Whether the next connection only ends a session. The driver opens it even if the bridge was removed.
    pub(crate) fn must_end_session(&self) -> bool {
        self.transient.id_change.ends_session
    }

    pub(super) fn choose_role(&mut self, remote: &RemoteInfo) -> ConnectionRole {
        if self.transient.id_change.old_id.is_some() {
            return ConnectionRole::DrainOld;
        }
        let Some(old) = self.previous_client_id(remote) else { return ConnectionRole::Forward };
        let (bridge, client_id) = (&self.cx.config.bridge.name, escape(old));
        let last_place = self.memory.session.as_ref().and_then(|session| session.data_directory_id);
        if last_place.zip(self.cx.broker.identity().data_directory_id).is_some_and(|(last, current)| last != current) {
            tracing::warn!(bridge, %client_id, "this data directory is a copy: the original broker's session is left unchanged");
            return ConnectionRole::Forward;
        }
        if self.transient.id_change.old_session_attempts >= MAX_OLD_SESSION_ATTEMPTS {
            self.abandon_old_session();
            return ConnectionRole::Forward;
        }
        tracing::info!(bridge, %client_id, "removing the session of the previous client ID");
        self.transient.id_change.old_session_attempts += 1;
        if !remote.connack.session_present {
            (self.prepared_client_id, self.is_new_session_unused) = (Some(remote.attempt.client_id.clone()), true);
        }
        if self.prepared_client_id.as_ref() == Some(&remote.attempt.client_id) {
            ConnectionRole::Subscribe
        } else {
            ConnectionRole::ReceiveBacklog
        }
    }

    /// The previous client ID, if its session is at this remote.
    fn previous_client_id(&self, remote: &RemoteInfo) -> Option<&str> {
        let (last, bridge) = (self.memory.session.as_ref()?, &self.cx.config.bridge);
        let is_here = last.address == self.current_address().authority()
            || (last.broker_id.is_some() && last.broker_id == remote.nightjar_broker_id);
        let has_changed = !last.client_id.is_empty() && last.client_id != remote.attempt.client_id;
        (is_here && has_changed && !bridge.clean_start && bridge.mode == Mode::Running).then_some(&last.client_id)
    }

    /// Advances the client ID change after a connection has ended. `session_drain` has the messages that the connection
    /// received.
    pub(super) fn advance_id_change(
        &mut self,
        remote: &RemoteInfo,
        end: &EndReason,
        session_drain: Option<SessionDrain>,
    ) {
        let received = session_drain.map(SessionDrain::into_handover).unwrap_or_default();
        let is_finished = matches!(end, EndReason::Finished);
        match remote.role {
            ConnectionRole::ReceiveBacklog if is_finished => {
                self.handover.extend(&received);
                (self.prepared_client_id, self.transient.id_change.received_keys) =
                    (Some(remote.attempt.client_id.clone()), received);
            }
            ConnectionRole::Subscribe if is_finished => {
                self.transient.id_change.old_id = self.memory.session.as_ref().map(|session| session.client_id.clone());
            }
            // The messages are recorded even after a failure, because the next connection redelivers those that this
            // broker did not accept.
            ConnectionRole::DrainOld => self.handover.extend(received),
            _ => {}
        }
        if is_finished && remote.role == ConnectionRole::DrainOld || matches!(end, EndReason::Removed) {
            self.transient.id_change.ends_session = true;
            if remote.version() == Version::V5 {
                self.record_session_end_requested();
            }
        }
    }

    /// Records that the bridge has asked the remote to end a session.
    pub(super) fn record_session_end_requested(&mut self) {
        let id_change = std::mem::take(&mut self.transient.id_change);
        if id_change.old_id.is_some() {
            self.forget_old_session();
        }
    }

    /// Handles a failed attempt with the old client ID. Returns whether the link has abandoned that session.
    pub(super) fn handle_old_session_failure(&mut self, end: &EndReason) -> bool {
        use ReasonCode::{ConnectionRateExceeded, QuotaExceeded, ServerBusy, ServerUnavailable};
        match end {
            EndReason::Refused {
                reason: ServerUnavailable | ServerBusy | QuotaExceeded | ConnectionRateExceeded,
                ..
            } => {}
            EndReason::Refused { reason, .. } if *reason != ReasonCode::UnsupportedProtocolVersion => {
                self.abandon_old_session();
                return true;
            }
            // Retry with the new client ID, which shows whether the network is the cause.
            _ => self.transient.id_change.old_id = None,
        }
        false
    }

    fn abandon_old_session(&mut self) {
        let client_id = escape(self.memory.session.as_ref().map_or("", |old| &old.client_id));
        let bridge = &self.cx.config.bridge.name;
        tracing::warn!(bridge, %client_id, "cannot remove the previous session: its messages remain queued");
        // This broker may not have accepted every message of the old session, so their copies must not be dropped.
        self.handover.clear();
        self.transient.id_change = ClientIdChange::default();
        self.forget_old_session();
    }

    fn forget_old_session(&mut self) {
        self.prepared_client_id = None;
        self.memory.record_session_ended(std::mem::take(&mut self.is_new_session_unused));
        self.save_remote_session();
    }
}
