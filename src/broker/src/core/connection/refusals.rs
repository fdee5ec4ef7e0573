//! Reports and handles the requests of a connection that the broker refuses.

use crate::core::connection::Connection;
use crate::core::disconnect::DisconnectCause;
use crate::core::limits::reached::LimitReached;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::send_state::AckReason;
use crate::observe::events::event::RequestedAction;
use crate::observe::reporting::{ClientEvent, report};

impl Connection {
    pub(super) fn report_refusal(&self, action: RequestedAction, topic: &str, reason: AckReason) {
        report(&self.broker, ClientEvent::RequestRefused { client: &self.client, action, topic, reason });
    }

    /// Reports the topic of a PUBLISH for which the connection will be closed.
    #[cold]
    pub(super) fn report_violation(&self, topic: &[u8], cause: &DisconnectCause) {
        report(&self.broker, ClientEvent::PublishViolation { client: &self.client, topic, cause });
    }

    /// Closes the connection instead of refusing a request, if another node has room for the request. The client would
    /// discard a refused message, but sends an unanswered message again. The broker's own bridges stay on their node.
    pub(super) fn close_if_other_node_has_room(&self, reason: AckReason) -> Result<(), DisconnectCause> {
        let has_room_elsewhere = reason.limit.is_some_and(LimitReached::is_machine_resource)
            && !self.client.kind.is_own_bridge()
            && self.broker.cluster.others_have_more_room();
        if has_room_elsewhere { Err(DisconnectCause::ClosedByBroker(CloseReason::NoQuorum)) } else { Ok(()) }
    }
}
