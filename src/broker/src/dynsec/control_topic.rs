//! Requests on `$CONTROL`: they are taken out of the path of messages, and never reach a subscriber, a queue, a bridge or the
//! retained messages.

use super::requests::Origin;
use crate::Broker;
use crate::connect::listener::Listener;
use crate::connection::{Connection, DisconnectCause};
use crate::outbound::client::ClientHandle;
use crate::outbound::send_state::{AckReason, DeliveryOptions};
use crate::publish::deliver_live;
use crate::publish::message_view::MessageView;
use crate::session::subscriber::Subscriber;
use nightjar_config::ListenAddress;
use nightjar_dynsec::{Act, Endpoint, OpenListener, Reply, answer_about_broker, to_response};
use nightjar_mqtt::{Message, PublishRef, QoS, ReasonCode};
use nightjar_platform::task;
use nightjar_router::Recipient;
use std::sync::Arc;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Requests of one connection that may wait for those before them.
const MAX_WAITING: usize = 32;
/// Bytes of a PUBLISH beside its payload, for an answer.
const HEAD_BYTES: usize = 256;
/// What an asker gets in place of an answer that is larger than it takes.
const TOO_LARGE: &str = r#"{"responses":[{"command":"Unknown command","error":"The answer is larger than the client takes: ask for fewer (count, offset)"}]}"#;

/// The requests of one connection, which are served in order.
pub(crate) type ControlRequests = Sender<(Endpoint, Box<[u8]>)>;

impl Connection {
    /// A PUBLISH on a topic that is reserved for the control of the broker. The acknowledgement says that it was taken.
    pub(crate) fn control_request(
        &mut self,
        publish: &PublishRef<'_>,
        topic: &str,
    ) -> Result<AckReason, DisconnectCause> {
        if !self.subscriber.rights().allows_by_name(Act::Send, topic) {
            return Ok(self.denied()?.into());
        }
        let Some(endpoint) = Endpoint::of(topic) else {
            // Tools ask on other topics too, and cannot read an answer that is none of theirs.
            return Ok(ReasonCode::Success.into());
        };
        let (broker, client) = (&self.broker, &self.client);
        let requests = self.control_requests.get_or_insert_with(|| {
            let (requests, waiting) = channel(MAX_WAITING);
            task::spawn(serve(Arc::clone(broker), Arc::clone(client), waiting));
            requests
        });
        if requests.try_send((endpoint, publish.payload.into())).is_err() {
            return Err(DisconnectCause::Violation(ReasonCode::QuotaExceeded, "too many requests at once"));
        }
        if requests.capacity() == 0 {
            // The client is not read until one of them is done.
            let requests = requests.clone();
            self.pause = Some(Box::pin(async move { drop(requests.reserve().await) }));
        }
        Ok(ReasonCode::Success.into())
    }
}

/// Serves the requests of a connection, and those that it leaves behind.
async fn serve(broker: Arc<Broker>, client: Arc<ClientHandle>, mut requests: Receiver<(Endpoint, Box<[u8]>)>) {
    let user = client.info.identity.user.as_deref().unwrap_or_default();
    let who = format!("user {user}, client {}", client.client_id);
    let origin = Origin { who, address: client.info.ingress.client_address.to_string() };
    while let Some((endpoint, request)) = requests.recv().await {
        // Somebody may have taken its rights while the request waited.
        if !broker.may_control(&client, endpoint) {
            return;
        }
        match endpoint {
            Endpoint::Users => {
                let served = broker.serve_users_request(&request, &origin, client.id).await;
                // Who changes its own rights gets the answer before it is disconnected.
                broker.answer(&client, endpoint, &served.replies);
                broker.settle(served);
            }
            Endpoint::Broker => {
                let listeners: Vec<_> = broker.listeners.all().iter().flat_map(|one| entries_of(one)).collect();
                broker.answer(&client, endpoint, &answer_about_broker(&request, &listeners));
            }
        }
    }
}

/// A listener as mosquitto tells about it, where each has one protocol.
fn entries_of(listener: &Listener) -> Vec<OpenListener> {
    let settings = listener.settings();
    let (port, bind_address, socket_path) = match &settings.address {
        ListenAddress::Ip(address) => (address.port(), Some(address.ip().to_string()), None),
        ListenAddress::Unix(path) => (0, None, Some(path.display().to_string())),
    };
    let transport = &settings.transport;
    let protocols = [("mqtt", transport.mqtt), ("mqtt+websockets", transport.websocket.is_some())];
    let entry = |protocol| OpenListener {
        port,
        protocol,
        bind_address: bind_address.clone(),
        socket_path: socket_path.clone(),
        tls: transport.tls.is_some(),
    };
    protocols.into_iter().filter(|(_, is_served)| *is_served).map(|(protocol, _)| entry(protocol)).collect()
}

impl Broker {
    /// Whether whoever sent a request may do so now.
    fn may_control(&self, client: &ClientHandle, endpoint: Endpoint) -> bool {
        let (access, identity) = (self.access.load(), &client.info.identity);
        access.auth.admits(identity, &client.client_id)
            && access.rights(&client.client_id, identity).allows_by_name(Act::Send, endpoint.topic())
    }

    /// Sends the answer to the connection that asked, if it has subscribed to answers, and otherwise to all that have: a tool
    /// in one window may ask, and one in another listen.
    fn answer(&self, asker: &ClientHandle, endpoint: Endpoint, replies: &[Reply]) {
        let payload = to_response(replies).to_string();
        let topic = endpoint.response_topic();
        let mut receivers = self.router.read().plan(topic, 0).receivers;
        receivers.retain(|receiver| {
            receiver.handle.rights().allows_by_name(Act::Receive, topic) && !receiver.handle.is_bridge_connection()
        });
        let is_asker = |receiver: &Recipient<Arc<Subscriber>>| {
            receiver.handle.client().as_ref().is_some_and(|client| client.id == asker.id)
        };
        if receivers.iter().any(is_asker) {
            receivers.retain(is_asker);
        }
        for receiver in &receivers {
            let Some(client) = receiver.handle.client().clone() else { continue };
            let fits = client.lock().takes(payload.len() + HEAD_BYTES);
            let text = if fits { &payload } else { TOO_LARGE };
            let message = Arc::new(Message::new(topic, &[], text.as_bytes()));
            let source = MessageView::of_message(&message, self.clock.now());
            let identifiers = receiver.identifiers.as_slice();
            let copy = DeliveryOptions { qos: QoS::AtMostOnce, retain: false, identifiers, share: None };
            deliver_live(&client, &source, &copy, false, &self.store);
        }
    }
}
