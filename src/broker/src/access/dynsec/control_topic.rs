//! Serves requests on `$CONTROL`. They bypass routing, so they never reach a subscriber, a queue, a bridge or the
//! retained messages.

use crate::Broker;
use crate::access::dynsec::requests::{Origin, Requester};
use crate::access::dynsec::{audit, requests};
use crate::core::listener::Listener;
use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::send_state::DeliveryOptions;
use crate::core::outbound::subscriber::Subscriber;
use crate::operator::admin_data::audit::{AuditEntry, AuditLog, append, new_entry, user_changes};
use nightjar_config::ListenAddress;
use nightjar_dynsec::{
    Act, Asked, AskingClient, Endpoint, OpenListener, Refusal, Response, answer_about_broker, read_request,
};
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::task;
use nightjar_router::Recipient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{Receiver, Sender};

/// The number of bytes that are reserved for the headers of a response's PUBLISH packet.
const RESPONSE_HEADER_BYTES: usize = 256;
/// The error response that replaces a response that exceeds the client's maximum packet size.
const TOO_LARGE_ERROR_RESPONSE: &str = r#"{"responses":[{"command":"Unknown command","error":"Response exceeds the client's maximum packet size: use count and offset"}]}"#;

/// How long a response waits for its audit entries to be stored. After a timeout, the entries are stored later only if
/// they were already submitted.
const AUDIT_APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of one connection's `$CONTROL` requests, which are served in order.
pub(crate) type ControlRequests = Sender<(Endpoint, Box<[u8]>)>;

/// Serves the requests of a connection, including those still pending when it closes.
pub(crate) async fn serve_control_requests(
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    mut requests: Receiver<(Endpoint, Box<[u8]>)>,
) {
    let origin = origin_of(&client);
    while let Some((endpoint, request)) = requests.recv().await {
        // The client's rights may have been revoked while the request was queued.
        if !may_send_control_requests(&broker, &client, endpoint) {
            return audit::log_denied_request(&origin, broker.clock.tick());
        }
        // Look up the requester's subscription to responses first, because the request may revoke the requester's own
        // rights.
        let own_subscription =
            response_subscribers(&broker, endpoint).into_iter().find(|receiver| is_same_connection(receiver, &client));
        let response = match endpoint {
            Endpoint::Users => {
                let requester = Requester { origin: &origin, client: Some(&client) };
                let mut commands = read_request(&request);
                let response = requests::serve_request(&broker, &mut commands, requester, false).await;
                append_changes_to_audit(&broker, &client, &commands, &response).await;
                response
            }
            Endpoint::Broker => {
                let listeners: Vec<_> =
                    broker.listeners.all().iter().flat_map(|listener| describe_listener(listener)).collect();
                answer_about_broker(&request, &listeners)
            }
        };
        send_response(&broker, &client, own_subscription, endpoint, response);
        broker.dynsec.on_response_sent(&client);
    }
}

async fn append_changes_to_audit(broker: &Broker, client: &ClientHandle, commands: &[Asked], response: &Response) {
    let user = client.info.identity.user.as_deref().map(nightjar_auth::shown_user).unwrap_or(&client.client_id);
    let address = client.info.ingress.client_address.to_string();
    let entry = |(action, target, result, detail)| {
        let entry = AuditEntry { target, result, detail, ..new_entry(broker, user, "mqtt", &address, action) };
        (AuditLog::Changes, entry.bounded())
    };
    let entries: Vec<_> = user_changes(commands, response).into_iter().map(entry).collect();
    if !entries.is_empty() {
        // This fails only without a quorum. The broker's log has the changes in any case.
        let _ = task::timeout(AUDIT_APPEND_TIMEOUT, append(broker, &entries)).await;
    }
}

pub(crate) fn origin_of(client: &ClientHandle) -> Origin {
    let user = client.info.identity.user.as_deref().map(nightjar_auth::shown_user).unwrap_or_default();
    let who = format!("user {user}, client {}", client.client_id);
    Origin { who, address: client.info.ingress.client_address.to_string() }
}

fn is_same_connection(receiver: &Recipient<Arc<Subscriber>>, client: &ClientHandle) -> bool {
    receiver.handle.client().as_ref().is_some_and(|connected| connected.id == client.id)
}

/// Describes a listener in mosquitto's format, which has one entry per protocol.
fn describe_listener(listener: &Listener) -> Vec<OpenListener> {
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

/// Whether the client is currently authorized to send requests to `endpoint`.
fn may_send_control_requests(broker: &Broker, client: &ClientHandle, endpoint: Endpoint) -> bool {
    let access = broker.access.load();
    let identity = &client.info.identity;
    access.recheck_login(identity, &client.client_id, &client.info.ingress).is_ok()
        && access.rights_without_address(&client.client_id, identity).allows_by_name(Act::Send, endpoint.topic())
}

/// Identifies the requesting client in the replicated request, so that the shard can check the client's authorization
/// when it applies the request.
pub(super) fn identify_requester(
    broker: &Broker,
    client: &ClientHandle,
    origin: &Origin,
) -> Result<AskingClient, Refusal> {
    let user = client.info.identity.owner().cloned();
    // Read the user's login record before checking the rights, so that a successful check refers to that record.
    let login = user.as_ref().and_then(|user| broker.dynsec.directory.read().login(user));
    if !may_send_control_requests(broker, client, Endpoint::Users) {
        audit::log_denied_request(origin, broker.clock.tick());
        return Err(Refusal::NOT_AUTHORIZED);
    }
    Ok(AskingClient { user, client_id: nightjar_policy::sent_client_id(&client.client_id).into(), login })
}

/// The local subscribers that are authorized to receive the responses of `endpoint`.
fn response_subscribers(broker: &Broker, endpoint: Endpoint) -> Vec<Recipient<Arc<Subscriber>>> {
    let topic = endpoint.response_topic();
    let mut receivers = broker.routes.router().plan(topic, 0).receivers;
    receivers.retain(|receiver| {
        receiver.handle.rights().allows_by_name(Act::Receive, topic) && !receiver.handle.kind.get().is_bridge()
    });
    receivers
}

/// Sends the response to the requester if the requester has subscribed to responses. Otherwise sends it to all
/// subscribers, because one tool may send requests while another listens. `own_subscription` is the requester's
/// subscription at the time of the request.
fn send_response(
    broker: &Broker,
    requester: &ClientHandle,
    own_subscription: Option<Recipient<Arc<Subscriber>>>,
    endpoint: Endpoint,
    response: Response,
) {
    // A private response goes only to the requester, because other subscribers would mistake it for their own.
    let is_private = own_subscription.is_some() || response.is_denied();
    let mut receivers = own_subscription
        .map_or_else(|| response_subscribers(broker, endpoint), |own_subscription| vec![own_subscription]);
    if is_private || receivers.iter().any(|receiver| is_same_connection(receiver, requester)) {
        receivers.retain(|receiver| is_same_connection(receiver, requester));
    }
    let message = |text: &str| Arc::new(Message::new(endpoint.response_topic(), &[], text.as_bytes()));
    let complete = message(&response.to_text());
    let too_large = message(TOO_LARGE_ERROR_RESPONSE);
    drop(response);
    for receiver in &receivers {
        let Some(client) = receiver.handle.client().clone() else { continue };
        let mut state = client.lock();
        let message = if state.accepts_packet_size(complete.payload().len() + RESPONSE_HEADER_BYTES) {
            &complete
        } else {
            &too_large
        };
        let identifiers = receiver.identifiers.as_slice();
        let options = DeliveryOptions {
            qos: QoS::AtMostOnce,
            retain: false,
            subscription_ids: identifiers,
            share: None,
            topic_prefix: None,
        };
        if state.deliver_response(&MessageView::from_message(message, broker.clock.now()), &options) {
            client.schedule_flush(&mut state);
        }
        if state.close_reason.is_some() {
            drop(state);
            client.wake_to_close();
        }
    }
}
