//! The task of one connection: reads ([`read`]), handles all packets of a read, and collects the [`results`].
//!
//! The code between two waits is synchronous. It turns packets into operations, acknowledgements and deliveries. At the
//! end of a read, the operations are submitted together. Each acknowledgement is sent immediately, or once its
//! operations are durable.

mod bridge_inflow;
pub(crate) mod control;
pub(crate) mod end;
pub(crate) mod flush_outbox;
pub(crate) mod packets;
mod publications;
mod publish;
pub(crate) mod queued_jobs;
pub(crate) mod read;
pub(crate) mod reauthentication;
mod refusals;
mod resolve;
mod results;
pub(crate) mod start;
mod stream_subscriptions;
pub(crate) mod subscribe;
pub(crate) mod timeouts;
pub(crate) mod unfinished;

use crate::Broker;
use crate::core::cluster::api::BoxFuture;
use crate::core::connection::flush_outbox::{discard_input, drain_outbox};
use crate::core::connection::queued_jobs::PendingGroupQueues;
use crate::core::connection::reauthentication::Reauthentication;
use crate::core::connection::results::ReadResults;
use crate::core::connection::unfinished::UnfinishedPacket;
use crate::core::deliver::backlog;
use crate::core::disconnect::DisconnectCause;
use crate::core::groups;
use crate::core::limits::Limits;
use crate::core::limits::quotas::{PublishThrottle, QuotaGuard};
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes::route::RouteCache;
use crate::core::session::SessionBinding;
use crate::observe::event_topics;
use crate::observe::reporting::{ClientEvent, report};
use nightjar_base::Wall;
use nightjar_flow::{Inbound, Liveness};
use nightjar_mqtt::Version;
use nightjar_platform::task;
use nightjar_shard::Will;
use nightjar_telemetry::escape;
use std::collections::HashSet;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// How long a closing connection waits for its final writes.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The task of one client, from CONNACK until its session is detached.
///
/// It stays on the thread that accepted the socket. Other threads reach the client only through its [`ClientHandle`].
/// [`poll_until_end`](Self::poll_until_end) reads, handles all packets of a read without waiting, submits their operations
/// together, and queues the acknowledgements after them.
pub(crate) struct Connection {
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    subscriber: Arc<Subscriber>,
    session_binding: Option<SessionBinding>,
    /// The effective session expiry interval, in seconds.
    session_expiry_seconds: u32,
    /// The session expiry interval that a v5 client requested in CONNECT.
    requested_expiry_seconds: u32,
    inbound: Inbound,
    route_cache: RouteCache,
    /// The shared subscriptions for which this client has published messages that the store has not applied yet.
    pending_group_queues: PendingGroupQueues,

    /// Whether the client has added data to the store, and must therefore pause while the store is congested.
    pauses_on_store_congestion: bool,
    /// Whether the next acknowledgements must also wait for store operations that are already submitted, such as the
    /// one that retains a message.
    waits_for_earlier_ops: bool,
    /// Whether any of the client's messages may have been forwarded live to other nodes.
    may_have_forwarded: bool,

    /// Unhandled input: the packets that are held back, followed by the start of an incomplete packet.
    input_buffer: Vec<u8>,
    /// Counts `input_buffer` against the memory limit for partially received packets.
    partial_packet_charge: UnfinishedPacket,
    /// The length of the held-back packets at the start of `input_buffer`.
    held_back_bytes: usize,
    /// The number of bytes read on this connection. The counter wraps around.
    received_bytes: u32,
    liveness: Liveness,
    /// The time slot in which this connection's deadlines are next checked. See
    /// [`timers`](crate::core::outbound::timers).
    timer_slot: u64,
    will: Option<Will>,
    /// The effective limits. A reload does not change the values that CONNACK announced.
    limits: Arc<Limits>,
    /// The queue of the client's `$CONTROL` requests, created on first use.
    control_requests: Option<crate::access::dynsec::control_topic::ControlRequests>,
    publish_throttle: Option<Box<PublishThrottle>>,
    /// Counts this connection against its user's quota.
    user_quota: Option<Box<QuotaGuard<Arc<str>>>>,
    credentials_expire_at: Option<Wall>,
    /// The state that is needed to re-authenticate the client, if it has used enhanced authentication.
    reauthentication: Option<Box<Reauthentication>>,
    stream_readers: Option<Box<crate::history::streams::readers::ConnectionStreamReaders>>,

    /// The packet identifiers of the client's QoS 2 messages from earlier connections that may not have reached every
    /// shard.
    #[allow(clippy::box_collection, reason = "seldom there")]
    unconfirmed_packet_ids: Option<Box<HashSet<u16>>>,
    /// Whether the client is a bridge that may discard a message that this broker refuses. Only the outgoing half of a
    /// Nightjar bridge is known to keep such a message.
    may_discard_refused_messages: bool,
    has_bridge_flag: bool,
    bridge_inflow: Option<Box<bridge_inflow::BridgeInflow>>,
    packet_load: read::PacketLoad,
    /// Whether the task has read since it last yielded, and so must yield before it reads again.
    must_yield_before_read: bool,
    /// Whether the connection is closing. Packets that were held back are then handled immediately, and the client's
    /// acknowledgements cause no further messages to be sent.
    is_closing: bool,
    /// Whether the closing connection's remaining messages are dropped for lack of disk space or memory.
    drops_remaining_messages: bool,
    /// Whether teardown is complete.
    is_torn_down: bool,
    /// Whether [`ClientEvent::Disconnecting`] was reported.
    is_end_reported: bool,
    /// While this future is pending, the client's packets are held back, for example because of a rate limit or a
    /// congested store.
    backpressure_pause: Option<std::pin::Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Completes teardown even if the task panics or its thread stops.
impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_torn_down {
            let end = if self.broker.drain.is_stopping() {
                DisconnectCause::ClosedByBroker(CloseReason::ShuttingDown)
            } else {
                DisconnectCause::Panicked
            };
            tracing::warn!(client = %escape(&self.client.client_id), reason = end.describe(), "connection aborted");
            if !self.is_end_reported {
                report(&self.broker, ClientEvent::Disconnecting { client: &self.client, cause: &end });
            }
            self.tear_down(&end);
            self.release_client_id(&end);
        }
        // Release the user's quota before the client can see the socket close, because it may reconnect at once.
        self.user_quota = None;
        self.client.shutdown_socket();
    }
}

/// When and why a connection ends.
pub(crate) enum ConnectionEnd {
    Now(DisconnectCause),
    /// Another task has closed the connection. The client's remaining input may still have to be handled.
    AfterRemainingInput(DisconnectCause),
}

enum ConnectionEvent {
    Readable,
    /// Packets that were held back may be handled.
    Resumed,
    Timer,
    Closed,
}

impl Connection {
    pub(crate) fn client_and_subscriber(&self) -> (Arc<ClientHandle>, Arc<Subscriber>) {
        (Arc::clone(&self.client), Arc::clone(&self.subscriber))
    }

    /// Closes the connection and completes its teardown.
    pub(crate) async fn close(&mut self, end: ConnectionEnd) {
        let end = match end {
            ConnectionEnd::Now(end) => end,
            ConnectionEnd::AfterRemainingInput(cause) => self.read_remaining_input(cause).await,
        };
        self.send_disconnect(&end).await;
        report(&self.broker, ClientEvent::Disconnecting { client: &self.client, cause: &end });
        self.is_end_reported = true;
        let events_forwarded = event_topics::publish_before_detach(&self.broker);
        // Waiting for the client's forwarded messages also covers its forwarded events.
        if let Some(forwarded) = self.wait_for_forwarded().or(events_forwarded) {
            if matches!(end, DisconnectCause::ClosedByBroker(_)) {
                // Close the socket first: the wait for forwarding can be long, and most clients get no DISCONNECT that
                // would make them reconnect.
                self.client.stream.shutdown();
            }
            forwarded.await;
        }
        self.tear_down(&end);
        report(&self.broker, ClientEvent::Disconnected { client: &self.client, cause: &end });
        // Release the client ID only now, so that the next connection's `connected` log line follows this one's
        // `disconnected`.
        self.release_client_id(&end);
        self.is_torn_down = true;
        if self.should_linger_after_disconnect(&end) {
            // A timeout means that the client has not closed its side in time.
            let _ = task::timeout(DISCONNECT_TIMEOUT, discard_input(Arc::clone(&self.client))).await;
        }
    }

    /// Returns a future that completes when the client's live messages have reached the other nodes. The session stays
    /// attached until then. Otherwise the client's will, or its next messages through another node, could overtake
    /// those live messages.
    fn wait_for_forwarded(&self) -> Option<BoxFuture<()>> {
        if self.may_have_forwarded { self.broker.cluster.wait_for_forwarded() } else { None }
    }

    /// Whether to give the client time to read the DISCONNECT. Closing a socket with unread input, or receiving more
    /// input afterwards, resets the connection, and the client may then lose the packet.
    fn should_linger_after_disconnect(&self, end: &DisconnectCause) -> bool {
        matches!(end, DisconnectCause::Violation(..) | DisconnectCause::Decode(_)) && self.client.version == Version::V5
    }

    /// Handles the packets that followed CONNECT in the same read.
    pub(crate) fn handle_initial_input(&mut self) -> Result<(), ConnectionEnd> {
        // A reload during the handshake may already have closed the connection.
        let cause = self.client.lock().close_reason;
        if let Some(close) = cause.filter(|close| !matches!(close, CloseReason::TakenOver | CloseReason::ShuttingDown))
        {
            return Err(ConnectionEnd::Now(DisconnectCause::ClosedByBroker(close)));
        }
        let result = self.handle_held_back_packets();
        self.schedule_deadline();
        result.map_err(|end| ConnectionEnd::Now(self.handle_held_at_close(end)))
    }

    /// Handles events until the connection ends.
    pub(crate) fn poll_until_end(&mut self, context: &mut Context<'_>) -> Poll<ConnectionEnd> {
        loop {
            let result = match ready!(self.poll_event(context)) {
                ConnectionEvent::Readable => self.read(),
                ConnectionEvent::Resumed => self.handle_held_back_packets(),
                ConnectionEvent::Timer => self.check_deadlines(),
                ConnectionEvent::Closed => {
                    let cause = self
                        .client
                        .lock()
                        .close_reason
                        .map_or(DisconnectCause::Closed, DisconnectCause::ClosedByBroker);
                    return Poll::Ready(ConnectionEnd::AfterRemainingInput(cause));
                }
            };
            if let Err(end) = result {
                return Poll::Ready(ConnectionEnd::Now(self.handle_held_at_close(end)));
            }
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<ConnectionEvent> {
        let signals = self.client.poll_signals(context);
        if signals.must_close() {
            return Poll::Ready(ConnectionEvent::Closed);
        }
        if signals.must_check_deadlines() {
            return Poll::Ready(ConnectionEvent::Timer);
        }
        if signals.is_socket_full()
            && self.client.poll_flush_when_writable(context).is_pending()
            && self.client.lock().has_too_many_responses()
        {
            // Stop reading from a client that sends requests but does not read the responses.
            return Poll::Pending;
        }
        if self.poll_pause(context).is_pending() {
            if !self.may_read_ahead() {
                return Poll::Pending;
            }
        } else if self.held_back_bytes > 0 {
            return Poll::Ready(ConnectionEvent::Resumed);
        }
        let ready = self.client.stream.poll_read_ready(context).is_ready();
        if ready && !self.must_yield_before_read {
            self.must_yield_before_read = true;
            return Poll::Ready(ConnectionEvent::Readable);
        }
        if ready {
            // A client that sends faster than the broker reads is always readable, so yield to the other ready tasks.
            context.waker().wake_by_ref();
        }
        self.must_yield_before_read = false;
        Poll::Pending
    }

    /// Submits this read's operations, queues its acknowledgements, and sends more messages if the window has opened.
    fn finish_read(&mut self, results: &mut ReadResults) {
        self.route_cache.enforce_memory_budget(&self.broker.memory_budget, self.limits.memory_watermark);
        if !results.is_empty() {
            self.waits_for_earlier_ops = false;
            if let Some(position) = results.submit(&self.broker, &self.client, self.session_binding.as_ref()) {
                self.pending_group_queues.record_submitted_position(position);
            }
        }
        // Send nothing more to a closing client, because a QoS 2 message that was sent cannot be reassigned to another
        // member of a shared subscription.
        if std::mem::take(&mut results.send_window_opened) && !self.is_closing {
            self.on_window_opened();
        }
    }

    /// Sends queued messages after the client's acknowledgements have made room in its send window.
    pub(crate) fn on_window_opened(&mut self) {
        self.stream_readers.iter().for_each(|readers| readers.wake_task());
        let mut state = self.client.lock();
        state.on_exchange_completed();
        if state.has_transient_backlog() && state.send_from_transient_queue(&self.broker.trusted_time) {
            self.client.schedule_flush(&mut state);
        }
        let needs_backlog = state.needs_backlog_reader();
        state.rotate_groups();
        let groups: Vec<_> = state.groups().iter().filter(|group| group.has_backlog()).cloned().collect();
        drop(state);
        groups.iter().for_each(|group| groups::hand_out_backlog(&self.broker, group));
        if needs_backlog {
            backlog::read_next_page(&self.broker, &self.client);
        }
    }

    /// Sends DISCONNECT with a reason to a v5 client, and waits briefly for the outbox to drain.
    async fn send_disconnect(&mut self, end: &DisconnectCause) {
        let is_redirected =
            matches!(end, DisconnectCause::ClosedByBroker(CloseReason::Draining | CloseReason::NoQuorum));
        let referral = is_redirected.then(|| self.broker.drain.redirect_disconnect_packet()).flatten();
        // libmosquitto never reconnects after a DISCONNECT, although other nodes would serve it.
        let node_stops = matches!(end, DisconnectCause::ClosedByBroker(CloseReason::ShuttingDown));
        let is_temporary = (is_redirected || node_stops) && !self.broker.cluster.is_standalone();
        let gets_reason = !is_temporary
            || self.client.kind.is_bridge()
            || self.client.info.ingress.listener.limits().sends_temporary_reasons;
        let plain_disconnect = end.reason_code().filter(|_| gets_reason).map(|reason| [0xe0, 1, reason.as_u8()]);
        {
            let mut state = self.client.lock();
            if self.broker.cluster.is_resuming() {
                state.stop_sending();
            }
            let mut packets =
                referral.as_deref().into_iter().chain(plain_disconnect.as_ref().map(|packet| &packet[..]));
            let packet =
                packets.find(|packet| self.client.version == Version::V5 && state.accepts_packet_size(packet.len()));
            state.close_with_disconnect(packet);
        }
        if !matches!(end, DisconnectCause::Io(_) | DisconnectCause::WriteTimeout) {
            // A timeout means that the client is not reading, so the remaining bytes are dropped.
            let _ = task::timeout(DISCONNECT_TIMEOUT, drain_outbox(Arc::clone(&self.client))).await;
        }
        if self.should_linger_after_disconnect(end) {
            self.client.stream.finish();
        }
    }
}
