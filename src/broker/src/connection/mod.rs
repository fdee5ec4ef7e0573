//! The task of one connection: reads ([`read`]), handles all packets of a read, and collects the [`results`].
//!
//! Everything between two waits is synchronous. Packets become operations, acknowledgements and deliveries. At the end
//! of a read the operations are submitted together, and the acknowledgements are sent at once or when their operations
//! are durable.

pub(crate) mod control;
pub(crate) mod end;
pub(crate) mod flush_outbox;
pub(crate) mod packets;
mod publications;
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

use crate::cluster::api::BoxFuture;
use crate::connection::flush_outbox::{discard, drain};
use crate::connection::queued_jobs::QueuedJobs;
use crate::connection::reauthentication::Reauthentication;
use crate::connection::results::ReadResults;
use crate::connection::unfinished::UnfinishedPacket;
use crate::deliver::backlog;
use crate::disconnect::DisconnectCause;
use crate::event_topics;
use crate::limits::Limits;
use crate::limits::quotas::{QuotaGuard, Throttle};
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::subscriber::Subscriber;
use crate::reporting::{ClientEvent, report};
use crate::routes::route::RouteCache;
use crate::session::SessionBinding;
use crate::{Broker, groups};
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

/// How long the last bytes to a client may take once its connection ends.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The task of one client, from CONNACK to the end of its session's attachment.
///
/// It lives on the thread that accepted the socket, and no other thread touches it: they reach the client through its
/// [`ClientHandle`]. [`poll_end`](Self::poll_end) reads, handles all packets of a read without waiting, submits their operations
/// together, and queues the acknowledgements behind them.
pub(crate) struct Connection {
    broker: Arc<Broker>,
    client: Arc<ClientHandle>,
    subscriber: Arc<Subscriber>,
    binding: Option<SessionBinding>,
    /// The session expiry interval in force, in seconds.
    expiry: u32,
    /// The one that a v5 client asked for at CONNECT.
    connect_expiry: u32,
    inbound: Inbound,
    routes: RouteCache,
    /// Shared subscriptions in whose queues its messages wait, which is not applied yet.
    queued_jobs: QueuedJobs,

    /// The client has published something for the store: its packets are held back while the store is behind.
    store_backpressure: bool,
    /// Something was submitted ahead of the ops of its reads; the next acknowledgements wait for that too.
    waits_for_earlier: bool,
    /// Some of its messages may have gone to other nodes as live messages.
    may_have_forwarded: bool,

    /// Bytes that were read and not handled: packets that are held back, and the beginning of the next one.
    partial: Vec<u8>,
    /// What `partial` counts among the unfinished packets of all connections.
    unfinished: UnfinishedPacket,
    /// The length of the packets that are held back.
    held: usize,
    /// Bytes read on this connection, from 0 again after the largest number.
    received: u32,
    liveness: Liveness,
    /// The slot of this connection's next check, see [`timers`](crate::outbound::timers).
    timer_slot: u64,
    will: Option<Will>,
    /// The limits in force. What CONNACK has promised stays.
    limits: Arc<Limits>,
    /// Its requests to change users, groups and roles. Hardly any client has some.
    control_requests: Option<crate::dynsec::control_topic::ControlRequests>,
    throttle: Option<Box<Throttle>>,
    /// Its share of its user's connections.
    user_quota: Option<Box<QuotaGuard<Arc<str>>>>,
    credentials_expire: Option<Wall>,
    /// The state of an enhanced authentication, for re-authentication.
    renewal: Option<Box<Reauthentication>>,
    readers: Option<Box<crate::streams::readers::Readers>>,

    /// QoS 2 messages of earlier connections that some shards may lack.
    #[allow(clippy::box_collection, reason = "seldom there")]
    unconfirmed_ids: Option<Box<HashSet<u16>>>,
    /// Whether it is a bridge, of our own or of another broker; and whether it set the bridge flag in CONNECT.
    is_bridge_connection: bool,
    /// A bridge that may drop a refused message. Only the outgoing half of a Nightjar bridge is known to keep it.
    drops_refused: bool,
    has_bridge_flag: bool,
    /// The last read brought so many packets that other connections go first.
    yield_next: bool,
    /// It has yielded to other connections since its last read.
    yielded: bool,
    /// The connection is about to end: packets that are held back are handled at once, and open no window.
    ending: bool,
    /// There is no room for its last messages.
    is_shedding: bool,
    /// All that follows from its end is done.
    finished: bool,
    /// Whether [`ClientEvent::Disconnecting`] was reported.
    is_end_reported: bool,
    /// A wait during which the client's packets are held back: it has published too much, or the store is behind.
    pause: Option<std::pin::Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Whatever ends the task, a panic or the end of its thread: the connection leaves as it should.
impl Drop for Connection {
    fn drop(&mut self) {
        if !self.finished {
            let end = if self.broker.drain.is_stopping() {
                DisconnectCause::ClosedByBroker(CloseReason::ShuttingDown)
            } else {
                DisconnectCause::Panicked
            };
            tracing::warn!(client = %escape(&self.client.client_id), reason = end.describe(), "connection aborted");
            if !self.is_end_reported {
                report(&self.broker, ClientEvent::Disconnecting { client: &self.client, cause: &end });
            }
            self.finish(&end);
            self.release_client_id(&end);
        }
        // Released before the client can see the socket close.
        self.user_quota = None;
        self.client.shutdown_socket();
    }
}

/// When a connection ends, and why.
pub(crate) enum End {
    Now(DisconnectCause),
    /// Somebody else has closed it: what its client has sent may still count.
    AfterRest(DisconnectCause),
}

enum Event {
    Readable,
    /// Packets that were held back may be handled.
    Resumed,
    Timer,
    Closed,
}

impl Connection {
    /// Does all that follows from the end of the connection.
    pub(crate) async fn close(&mut self, end: End) {
        let end = match end {
            End::Now(end) => end,
            End::AfterRest(told) => self.read_rest(told).await,
        };
        self.send_disconnect(&end).await;
        report(&self.broker, ClientEvent::Disconnecting { client: &self.client, cause: &end });
        self.is_end_reported = true;
        let events_forwarded = event_topics::publish_before_detach(&self.broker);
        // The wait for the client's messages includes its events.
        if let Some(forwarded) = self.forwarded().or(events_forwarded) {
            if matches!(end, DisconnectCause::ClosedByBroker(_)) {
                // This wait can be long, and most clients get no DISCONNECT that would make them reconnect.
                self.client.stream.shutdown();
            }
            forwarded.await;
        }
        self.finish(&end);
        report(&self.broker, ClientEvent::Disconnected { client: &self.client, cause: &end });
        // Released after the log line, so that a successor's `connected` follows it.
        self.release_client_id(&end);
        self.finished = true;
        if self.lingers(&end) {
            // A timeout means that the client does not close, and it had its time.
            let _ = task::timeout(DISCONNECT_TIMEOUT, discard(Arc::clone(&self.client))).await;
        }
    }

    /// Returns when the client's live messages have reached the other nodes. It keeps its session until then: what it publishes at
    /// another node next, and its will, would overtake them.
    fn forwarded(&self) -> Option<BoxFuture<()>> {
        if self.may_have_forwarded { self.broker.cluster.forwarded() } else { None }
    }

    /// Whether to leave the client time to read the reason. A socket that is closed with bytes unread, or that gets
    /// more afterwards, is reset, and the client may then lose the DISCONNECT.
    fn lingers(&self, end: &DisconnectCause) -> bool {
        matches!(end, DisconnectCause::Violation(..) | DisconnectCause::Decode(_)) && self.client.version == Version::V5
    }

    /// Handles the packets that followed CONNECT in the same read.
    pub(crate) fn begin(&mut self) -> Result<(), End> {
        // A reload during the handshake may have ended it already.
        let told = self.client.lock().close;
        if let Some(close) = told.filter(|close| !matches!(close, CloseReason::TakenOver | CloseReason::ShuttingDown)) {
            return Err(End::Now(DisconnectCause::ClosedByBroker(close)));
        }
        let result = self.handle_held();
        self.schedule_deadline();
        result.map_err(|end| End::Now(self.finish_held(end)))
    }

    /// Handles what happens, until the connection ends.
    pub(crate) fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<End> {
        loop {
            let result = match ready!(self.poll_event(context)) {
                Event::Readable => self.read(),
                Event::Resumed => self.handle_held(),
                Event::Timer => self.check_deadlines(),
                Event::Closed => {
                    let told =
                        self.client.lock().close.map_or(DisconnectCause::Closed, DisconnectCause::ClosedByBroker);
                    return Poll::Ready(End::AfterRest(told));
                }
            };
            if let Err(end) = result {
                return Poll::Ready(End::Now(self.finish_held(end)));
            }
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Event> {
        let signals = self.client.poll_signals(context);
        if signals.closed() {
            return Poll::Ready(Event::Closed);
        }
        if signals.timer() {
            return Poll::Ready(Event::Timer);
        }
        if signals.blocked()
            && self.client.poll_unblock(context).is_pending()
            && self.client.lock().has_too_many_responses()
        {
            // The client continues to send requests, and reads no answers.
            return Poll::Pending;
        }
        if self.poll_pause(context).is_pending() {
            if !self.may_read_ahead() {
                return Poll::Pending;
            }
        } else if self.held > 0 {
            return Poll::Ready(Event::Resumed);
        }
        let ready = self.client.stream.poll_read_ready(context).is_ready();
        if ready && !self.yielded {
            self.yielded = true;
            return Poll::Ready(Event::Readable);
        }
        if ready {
            // A client that sends faster than we read is always readable. It waits behind all tasks that are ready now.
            context.waker().wake_by_ref();
        }
        self.yielded = false;
        Poll::Pending
    }

    /// Submits the ops of this read together, lines up its acknowledgements, and uses the room that it made.
    fn finish_read(&mut self, results: &mut ReadResults) {
        self.routes.enforce_budget(&self.broker.memory, self.limits.memory_mark);
        if !results.is_empty() {
            self.waits_for_earlier = false;
            if let Some(position) = results.submit(&self.broker, &self.client, self.binding.as_ref()) {
                self.queued_jobs.submitted(position);
            }
        }
        // Nothing more is sent to a client that leaves: a job of QoS 2 could go to no other member then.
        if std::mem::take(&mut results.window_opened) && !self.ending {
            self.window_opened();
        }
    }

    /// Sends queued messages, now that the client has acknowledged some.
    pub(crate) fn window_opened(&mut self) {
        self.readers.iter().for_each(|readers| readers.wake());
        let mut state = self.client.lock();
        state.on_exchange_completed();
        if state.has_transient_backlog() && state.send_queued(&self.broker.time) {
            self.client.schedule(&mut state);
        }
        let needs_backlog = state.needs_backlog();
        state.rotate_groups();
        let groups: Vec<_> = state.groups().iter().filter(|group| group.has_backlog()).cloned().collect();
        drop(state);
        groups.iter().for_each(|group| groups::hand_out(&self.broker, group));
        if needs_backlog {
            backlog::read_next_page(&self.broker, &self.client);
        }
    }

    /// Tells a v5 client why, and gives the last bytes a chance to leave.
    async fn send_disconnect(&mut self, end: &DisconnectCause) {
        let moves = matches!(end, DisconnectCause::ClosedByBroker(CloseReason::Draining | CloseReason::NoQuorum));
        let moved = moves.then(|| self.broker.drain.referral()).flatten();
        // libmosquitto never reconnects after a DISCONNECT, although other nodes would serve it.
        let node_stops = matches!(end, DisconnectCause::ClosedByBroker(CloseReason::ShuttingDown));
        let is_temporary = (moves || node_stops) && !self.broker.cluster.is_standalone();
        let gets_reason = !is_temporary
            || self.is_bridge_connection
            || self.client.info.ingress.listener.limits().sends_temporary_reasons;
        let plain = end.reason().filter(|_| gets_reason).map(|reason| [0xe0, 1, reason.as_u8()]);
        {
            let mut state = self.client.lock();
            if self.broker.cluster.is_resuming() {
                state.abandon();
            }
            let mut packets = moved.as_deref().into_iter().chain(plain.as_ref().map(|packet| &packet[..]));
            let packet = packets.find(|packet| self.client.version == Version::V5 && state.accepts_size(packet.len()));
            state.close_with(packet);
        }
        if !matches!(end, DisconnectCause::Io(_) | DisconnectCause::WriteTimeout) {
            // A timeout means that the client does not read, and it is not owed more.
            let _ = task::timeout(DISCONNECT_TIMEOUT, drain(Arc::clone(&self.client))).await;
        }
        if self.lingers(end) {
            self.client.stream.finish();
        }
    }
}
