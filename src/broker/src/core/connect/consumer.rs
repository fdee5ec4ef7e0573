//! Gives a [`Consumer`](crate::Consumer) its session. The takeover, the permissions and the teardown are those of any
//! client, but there is no socket and no MQTT.

use crate::Broker;
use crate::core::connect::handshake::ConnectRequest;
use crate::core::connect::permits::ConnectionPermits;
use crate::core::connect::session;
use crate::core::connection::{Connection, ConnectionEnd};
use crate::core::consumer::ConsumerRequest;
use crate::core::disconnect::DisconnectCause;
use crate::core::listener::{ConnectionIngress, Listener};
use crate::core::outbound::event_loop::EventLoop;
use nightjar_mqtt::{Connect, Version};
use nightjar_transport::{ClientAddress, Socket, TransportKind};
use std::future::poll_fn;
use std::sync::Arc;

/// Holds the session until the consumer is dropped, or the broker closes it.
pub(crate) async fn serve(
    broker: Arc<Broker>,
    event_loop: Arc<EventLoop>,
    listener: Arc<Listener>,
    request: ConsumerRequest,
) {
    let (mut connection, permits) = match attach(&broker, &event_loop, listener, &request).await {
        Ok(attached) => attached,
        Err(why) => return drop(request.reply.send(Err(why))),
    };
    let (client, subscriber) = connection.client_and_subscriber();
    // If the consumer has given up, `owner` is closed too.
    let _ = request.reply.send(Ok((client, Arc::clone(&subscriber))));
    let end = tokio::select! {
        end = poll_fn(|context| connection.poll_until_end(context)) => end,
        () = request.owner.closed() => ConnectionEnd::Now(DisconnectCause::Disconnected),
    };
    connection.close(end).await;
    drop(permits);
    subscriber.bridge_queue_policy_or_default().end_consumer();
}

async fn attach(
    broker: &Arc<Broker>,
    event_loop: &Arc<EventLoop>,
    listener: Arc<Listener>,
    request: &ConsumerRequest,
) -> Result<(Connection, ConnectionPermits), String> {
    let permit = listener.admit_socket(broker.clock.tick())?;
    let mut connect = Box::new(Connect::new(Version::V5, &request.client_id));
    (connect.clean_start, connect.keep_alive) = (false, 0);
    (connect.properties.session_expiry, connect.properties.receive_maximum) = (u32::MAX, request.window);
    let ingress = ConnectionIngress {
        listener,
        enforces_spec_strictly: false,
        client_address: ClientAddress::Unix,
        transport: TransportKind::Unix,
        is_local: true,
        is_from_network: false,
    };
    let (socket, connect) =
        (Socket::absent(request.owner.clone()), ConnectRequest { connect, bytes_after_connect: Vec::new() });
    let attached = session::handle_connect(broker, socket, ingress, None, event_loop, connect, (permit, None));
    attached.await.map_err(|refused| refused.to_string())
}
