//! Passes `$CONTROL` requests to the task that serves them, instead of routing them.

use crate::access::dynsec::audit;
use crate::access::dynsec::control_topic::{origin_of, serve_control_requests};
use crate::core::connection::Connection;
use crate::core::disconnect::DisconnectCause;
use crate::core::outbound::send_state::AckReason;
use nightjar_dynsec::{Act, Endpoint};
use nightjar_mqtt::{PublishRef, ReasonCode};
use nightjar_platform::task;
use std::sync::Arc;
use tokio::sync::mpsc::channel;

/// The maximum number of queued `$CONTROL` requests per connection.
const MAX_PENDING_REQUESTS: usize = 32;

impl Connection {
    /// Handles a PUBLISH on a `$CONTROL` topic. The acknowledgement confirms only that the request was received.
    pub(crate) fn handle_control_request(
        &mut self,
        publish: &PublishRef<'_>,
        topic: &str,
    ) -> Result<AckReason, DisconnectCause> {
        if !self.subscriber.rights().allows_by_name(Act::Send, topic) {
            if Endpoint::of(topic) == Some(Endpoint::Users) {
                audit::log_denied_request(&origin_of(&self.client), self.broker.clock.tick());
            }
            return Ok(self.deny_publish()?.into());
        }
        let Some(endpoint) = Endpoint::of(topic) else {
            // Ignore the request: tools also try the control topics of other mosquitto plugins, and cannot parse an
            // unexpected response.
            return Ok(ReasonCode::Success.into());
        };
        let (broker, client) = (&self.broker, &self.client);
        let requests = self.control_requests.get_or_insert_with(|| {
            let (requests, receiver) = channel(MAX_PENDING_REQUESTS);
            task::spawn_isolated(serve_control_requests(Arc::clone(broker), Arc::clone(client), receiver));
            requests
        });
        if requests.try_send((endpoint, publish.payload.into())).is_err() {
            return Err(DisconnectCause::Violation(ReasonCode::QuotaExceeded, "too many pending $CONTROL requests"));
        }
        if requests.capacity() == 0 {
            // Pause the client until a request has finished.
            let requests = requests.clone();
            self.backpressure_pause = Some(Box::pin(async move { drop(requests.reserve().await) }));
        }
        Ok(ReasonCode::Success.into())
    }
}
