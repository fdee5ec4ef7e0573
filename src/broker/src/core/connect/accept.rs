//! Accepts sockets, counts them against the connection limits, and serves each socket from its handshake until it is
//! closed.

use crate::Broker;
use crate::core::connect::handshake::receive_connect;
use crate::core::connect::handshake_memory::HandshakeMemory;
use crate::core::connect::permits::ConnectionPermits;
use crate::core::connect::{permits, session};
use crate::core::connection::Connection;
use crate::core::limits::quotas::CountGuard;
use crate::core::listener::{ConnectionIngress, HalfOpenPermit, Listener};
use crate::core::outbound::event_loop::EventLoop;
use crate::core::refusal::{ConnectRefused, cause_of_transport};
use crate::core::stats;
use crate::observe::events::event::EventKind;
use crate::observe::reporting::{ClientEvent, report};
use nightjar_platform::task;
use nightjar_telemetry::LogThrottle;
use nightjar_transport::{AcceptError, ClientAddress, NewSocket};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Throttles the warning about the limit on open files.
static FILE_LIMIT_LOG: LogThrottle = LogThrottle::new(Duration::from_secs(60));

/// Starts serving a new socket, or closes the socket if a connection limit is reached.
pub(crate) fn admit_socket(
    broker: &Arc<Broker>,
    event_loop: &Arc<EventLoop>,
    listener: &Arc<Listener>,
    socket: NewSocket,
) {
    let limits = broker.limits.load();
    let now = broker.clock.tick();
    let half_open = broker.connection_counts.half_open_connections.load(Ordering::Relaxed);
    let permit = if half_open.saturating_sub(broker.connection_counts.waiting_for_disk.load(Ordering::Relaxed))
        >= limits.max_half_open
    {
        Err("too many connections are waiting to send CONNECT")
    } else if broker.registry.connection_count().saturating_add(half_open) >= limits.max_sockets {
        if let Some(held_back) = FILE_LIMIT_LOG.admit(now) {
            tracing::warn!(
                connections = limits.max_sockets,
                held_back,
                "refusing connections: the limit on open files was reached; raise it with ulimit -Hn or LimitNOFILE"
            );
        }
        Err("too many open files")
    } else {
        listener.admit_socket(now)
    };
    match permit {
        Ok(permit) => {
            // Box the handshake future: it is large and short-lived, but the task lives as long as the connection.
            task::spawn_isolated(serve_connection(Box::pin(handshake_or_report_refusal(
                Arc::clone(broker),
                Arc::clone(event_loop),
                Arc::clone(listener),
                permit,
                socket,
            ))));
        }
        Err(why) => {
            stats::add(|s| &s.refused_connections, 1);
            tracing::debug!(listener = %listener.name, why, "refused");
        }
    }
}

/// Runs one socket from its handshake until it is closed.
async fn serve_connection<F: Future<Output = Option<(Box<Connection>, ConnectionPermits)>>>(opening: Pin<Box<F>>) {
    let Some((mut connection, permits)) = opening.await else { return };
    let closing = {
        let end = match connection.handle_initial_input().err() {
            Some(end) => end,
            None => poll_fn(|context| connection.poll_until_end(context)).await,
        };
        // Box this future like the handshake future, so that it does not enlarge the long-lived task.
        Box::pin(connection.close(end))
    };
    closing.await;
    // Release the permits first: a client that sees its socket close may reconnect at once, and must not count twice
    // against a connection limit.
    drop(permits);
    drop(connection);
}

/// Performs the handshake. If the connection is refused, reports the refusal and returns `None`.
async fn handshake_or_report_refusal(
    broker: Arc<Broker>,
    event_loop: Arc<EventLoop>,
    listener: Arc<Listener>,
    permit: HalfOpenPermit,
    socket: NewSocket,
) -> Option<(Box<Connection>, ConnectionPermits)> {
    let mut remote = socket.remote();
    let name = Arc::clone(&listener.name);
    let mut claimed_user = None;
    let result = handshake(&broker, &event_loop, listener, permit, socket, &mut remote, &mut claimed_user).await;
    match result {
        Ok((connection, permits)) => Some((Box::new(connection), permits)),
        Err(refusal) => {
            let claimed_user = claimed_user.as_deref();
            report(
                &broker,
                ClientEvent::ConnectRefused { address: remote, listener: &name, refusal: &refusal, claimed_user },
            );
            None
        }
    }
}

/// Performs the transport and MQTT handshakes. Sets `remote` and `claimed_user` as soon as they are known, so that the
/// caller can report a refusal.
async fn handshake(
    broker: &Arc<Broker>,
    event_loop: &Arc<EventLoop>,
    listener: Arc<Listener>,
    permit: HalfOpenPermit,
    socket: NewSocket,
    remote: &mut ClientAddress,
    claimed_user: &mut Option<String>,
) -> Result<(Connection, ConnectionPermits), ConnectRefused> {
    let settings = listener.settings().clone();
    let half_open = CountGuard::new(&broker.connection_counts.half_open_connections);
    let peer_address = *remote;
    // A reload may have changed the listener's address since the socket was accepted, so check the socket too.
    let is_from_network = !peer_address.is_local() && (!settings.address.is_local() || !socket.has_local_end());
    // Count the connection against its address before the first `await`. Behind a proxy, the client's address is known
    // only after the handshake.
    let is_proxied = settings.transport.trusts_proxy(&peer_address);
    let address_permit = if is_proxied { None } else { permits::acquire_address_permit(broker, &peer_address)? };
    let memory = HandshakeMemory::new(broker);
    let opening = async {
        let may_hold = |bytes| memory.try_charge(bytes);
        let mut read = Vec::new();
        let accepted = nightjar_transport::accept_within(socket, &settings.transport, &may_hold, Some(&mut read)).await;
        let accepted = accepted.map_err(|refused| match &refused {
            // Report the user name that the rejected certificate claims, as is done for a wrong password.
            AcceptError::Certificate { name, .. } => {
                let cause = cause_of_transport(&refused);
                let reason = refused.to_string();
                ConnectRefused::Denied { client_id: String::new(), user: name.clone(), cause, reason }
            }
            _ => refused.into(),
        })?;
        *remote = accepted.remote;
        let address_permit = if is_proxied { permits::acquire_address_permit(broker, remote)? } else { address_permit };
        let request = receive_connect(&accepted.socket, read, &settings.limits, &memory).await?;
        Ok((accepted, address_permit, request))
    };
    // One deadline covers the proxy header, the transport handshakes and CONNECT. Pinning here avoids copying the
    // future.
    let opened = task::timeout(settings.limits.connect_timeout, pin!(opening)).await;
    let (accepted, address_permit, request) = opened.unwrap_or(Err(ConnectRefused::Timeout))?;
    if broker.client_events.is_recording(EventKind::Denied) {
        let user = request.connect.username.as_deref();
        *claimed_user = user.map(|user| broker.access.load().auth.shown_refused(user).to_owned());
    }
    let ingress = ConnectionIngress {
        listener,
        enforces_spec_strictly: settings.strict,
        client_address: accepted.remote,
        transport: accepted.kind,
        is_local: accepted.is_local,
        is_from_network,
    };
    let established = session::handle_connect(
        broker,
        accepted.socket,
        ingress,
        accepted.tls,
        event_loop,
        request,
        (permit, address_permit),
    )
    .await?;
    drop((half_open, memory));
    Ok(established)
}

#[cfg(test)]
pub(crate) fn connection_task_size() -> usize {
    fn future_size<A, F: Future>(_: impl Fn(A) -> F) -> usize {
        size_of::<F>()
    }
    type HandshakeFuture = std::future::Ready<Option<(Box<Connection>, ConnectionPermits)>>;
    future_size(serve_connection::<HandshakeFuture>)
}
