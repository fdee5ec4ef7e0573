//! The task of one connection: reads ([`read`]), handles all packets of a read, and collects the results.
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
pub(crate) mod subscribe;
pub(crate) mod timeouts;
pub(crate) mod timers;
pub(crate) mod unfinished;

use crate::cluster::api::BoxFuture;
use crate::connection::flush_outbox::{discard, drain};
use crate::connection::queued_jobs::QueuedJobs;
use crate::connection::reauthentication::Reauthentication;
use crate::connection::subscribe::wait_for_barrier;
use crate::connection::unfinished::UnfinishedPacket;
use crate::deliver::backlog;
use crate::disconnect::DisconnectCause;
use crate::limits::Limits;
use crate::limits::quotas::{QuotaGuard, Throttle};
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::retained_replay::RetainedReplay;
use crate::outbound::send_state;
use crate::outbound::send_state::PendingAck;
use crate::outbound::subscriber::Subscriber;
use crate::routes::route::RouteCache;
use crate::session::SessionBinding;
use crate::{Broker, groups, trace};
use nightjar_base::{Position, ShardId, Wall};
use nightjar_flow::{Inbound, Liveness};
use nightjar_mqtt::Version;
use nightjar_platform::task;
use nightjar_shard::{Op, Will};
use nightjar_store::Waiter;
use nightjar_telemetry::escape;
use std::collections::HashSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// How long the last bytes to a client may take once its connection ends.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the end of a connection waits for its messages to reach other nodes. A dead node is given up after two seconds.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// An acknowledgement of this read, and whether it must wait for the ops of this read.
pub(crate) struct Ack {
    pub(crate) durable: bool,
    pub(crate) pending: PendingAck,
}

/// The task of one client, from CONNACK to the end of its session's attachment.
///
/// It lives on the thread that accepted the socket, and no other thread touches it: they reach the client through its
/// [`ClientHandle`]. [`run`](Self::run) reads, handles all packets of a read without waiting, submits their operations
/// together, and queues the acknowledgements behind them.
pub(crate) struct Connection {
    pub(crate) broker: Arc<Broker>,
    pub(crate) client: Arc<ClientHandle>,
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) binding: Option<SessionBinding>,
    /// The session expiry interval in force, in seconds.
    pub(crate) expiry: u32,
    /// The one that a v5 client asked for at CONNECT.
    pub(crate) connect_expiry: u32,
    pub(crate) inbound: Inbound,
    pub(crate) routes: RouteCache,
    pub(crate) ops: Vec<(ShardId, Op)>,
    pub(crate) acks: Vec<Ack>,
    /// Shared subscriptions in whose queues its messages wait, which is not applied yet.
    pub(crate) queued_jobs: QueuedJobs,
    /// Submitted ahead of this read's ops; its acknowledgements wait for it too.
    pub(crate) waits_for: Option<Position>,
    /// Replays that this read's SUBSCRIBE packets asked for.
    pub(crate) new_replays: Vec<RetainedReplay>,
    /// The client has published something for the store: its packets are held back while the store is behind.
    pub(crate) store_backpressure: bool,
    /// The time of this read.
    pub(crate) now: Wall,
    /// The client has acknowledged something in this read.
    pub(crate) window_opened: bool,
    /// Bytes that were read and not handled: packets that are held back, and the beginning of the next one.
    pub(crate) partial: Vec<u8>,
    /// What `partial` counts among the unfinished packets of all connections.
    pub(crate) unfinished: UnfinishedPacket,
    /// The length of the packets that are held back.
    pub(crate) held: usize,
    /// Bytes read on this connection, from 0 again after the largest number.
    pub(crate) received: u32,
    pub(crate) scratch: Vec<u8>,
    pub(crate) liveness: Liveness,
    /// The slot of this connection's next check, see [`timers`].
    pub(crate) timer_slot: Option<u64>,
    pub(crate) will: Option<Will>,
    /// The limits in force. What CONNACK has promised stays.
    pub(crate) limits: Arc<Limits>,
    /// Its requests to change users, groups and roles. Hardly any client has some.
    pub(crate) control_requests: Option<crate::dynsec::control_topic::ControlRequests>,
    pub(crate) throttle: Option<Box<Throttle>>,
    /// Its share of its user's connections.
    pub(crate) user_quota: Option<Box<QuotaGuard<Arc<str>>>>,
    pub(crate) credentials_expire: Option<Wall>,
    /// The state of an enhanced authentication, for re-authentication.
    pub(crate) renewal: Option<Box<Reauthentication>>,
    /// This read contained a SUBSCRIBE. Hold the SUBACK back until all nodes route to the new subscription.
    pub(crate) needs_barrier: bool,
    /// QoS 2 messages of earlier connections that some shards may lack.
    #[allow(clippy::box_collection, reason = "seldom there")]
    pub(crate) unconfirmed_ids: Option<Box<HashSet<u16>>>,
    /// Whether it is a bridge, of our own or of another broker; and whether it set the bridge flag in CONNECT.
    pub(crate) is_bridge_connection: bool,
    pub(crate) has_bridge_flag: bool,
    /// The last read brought so many packets that other connections go first.
    pub(crate) yield_next: bool,
    /// It has yielded to other connections since its last read.
    pub(crate) yielded: bool,
    /// The connection is about to end: packets that are held back are handled at once.
    pub(crate) ending: bool,
    /// All that follows from its end is done.
    pub(crate) finished: bool,
    /// A wait during which the client's packets are held back: it has published too much, or the store is behind.
    pub(crate) pause: Option<std::pin::Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Whatever ends the task, a panic or the end of its thread: the connection leaves as it should.
impl Drop for Connection {
    fn drop(&mut self) {
        if !self.finished {
            let end = if self.broker.drain.is_stopping() {
                DisconnectCause::Told(CloseReason::ShuttingDown)
            } else {
                DisconnectCause::Panicked
            };
            tracing::warn!(client = %escape(&self.client.client_id), reason = end.describe(), "cut off");
            self.finish(&end);
        }
        self.client.shut();
    }
}

enum Event {
    Readable,
    /// Packets that were held back may be handled.
    Resumed,
    Timer,
    Closed,
}

impl Connection {
    /// Lives until the connection ends, then does all that follows from its end.
    pub(crate) async fn run(mut self: Box<Self>) {
        let end = self.run_until_end().await;
        Box::pin(self.send_disconnect(&end)).await;
        self.note_end(&end);
        if let Some(forwarded) = self.forwarded() {
            // After a timeout the link is so slow that the order cannot be kept: the client has to be let in again.
            let _ = Box::pin(task::timeout(FORWARD_TIMEOUT, forwarded)).await;
        }
        self.finish(&end);
        self.finished = true;
        if trace::is_enabled() {
            trace::disconnected(self.broker.clock.now(), self.client.traced(), end.describe());
        }
        tracing::info!(
            client = %escape(&self.client.client_id), address = %self.client.info.ingress.client_address, listener = %self.client.info.ingress.listener.name,
            version = self.client.version as u8, reason = %escape(&end.describe()), "disconnected"
        );
        if self.lingers(&end) {
            // A timeout means that the client does not close, and it had its time.
            let _ = Box::pin(task::timeout(DISCONNECT_TIMEOUT, discard(Arc::clone(&self.client)))).await;
        }
    }

    /// Returns when the client's live messages have reached the other nodes. It keeps its session until then: what it publishes at
    /// another node next, and its will, would overtake them.
    fn forwarded(&self) -> Option<BoxFuture<()>> {
        if self.client.received() > 0 { self.broker.cluster.forwarded() } else { None }
    }

    /// Whether to leave the client time to read the reason. A socket that is closed with bytes unread, or that gets
    /// more afterwards, is reset, and the client may then lose the DISCONNECT.
    fn lingers(&self, end: &DisconnectCause) -> bool {
        matches!(end, DisconnectCause::Violation(..) | DisconnectCause::Decode(_)) && self.client.version == Version::V5
    }

    async fn run_until_end(&mut self) -> DisconnectCause {
        // A reload during the handshake may have ended it already.
        let told = self.client.lock().close;
        if let Some(close) = told.filter(|close| !matches!(close, CloseReason::TakenOver | CloseReason::ShuttingDown)) {
            return DisconnectCause::Told(close);
        }
        // Packets that followed CONNECT in the same read.
        let mut result = self.handle_held();
        self.schedule_deadline();
        loop {
            if let Err(end) = result {
                return self.finish_held(end);
            }
            result = match poll_fn(|context| self.poll_event(context)).await {
                Event::Readable => self.read(),
                Event::Resumed => self.handle_held(),
                Event::Timer => self.check_deadlines(),
                Event::Closed => {
                    let told = self.client.lock().close.map_or(DisconnectCause::Closed, DisconnectCause::Told);
                    return Box::pin(self.read_rest(told)).await;
                }
            };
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
        if signals.blocked() && self.client.poll_unblock(context).is_pending() && self.client.lock().has_many_answers()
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
    fn finish_read(&mut self) {
        if !self.ops.is_empty() || !self.acks.is_empty() {
            self.submit();
        }
        if std::mem::take(&mut self.window_opened) {
            self.window_opened();
        }
    }

    fn submit(&mut self) {
        let client = &self.client;
        let store = &self.broker.store;
        let needs_barrier = std::mem::take(&mut self.needs_barrier);
        let waits = needs_barrier || self.acks.iter().any(|ack| ack.durable) || !self.new_replays.is_empty();
        let waiter = waits.then(|| Arc::clone(client) as Arc<dyn Waiter>);
        // Held over the submission, so that it cannot become durable before its acknowledgements are lined up.
        let mut state = client.lock();
        let position = match waiter {
            waiter if !self.ops.is_empty() => Some(store.submit(&mut self.ops, waiter)),
            Some(waiter) => Some(store.barrier(waiter)),
            None => None,
        };
        if let Some(position) = position {
            self.queued_jobs.submitted(position);
        }
        self.waits_for = None;
        for ack in self.acks.drain(..) {
            let held = needs_barrier && matches!(ack.pending, PendingAck::Packet(_));
            let position = position.filter(|_| ack.durable || held);
            state.queue_ack(
                position.map(|position| if held { send_state::before_barrier(position) } else { position }),
                ack.pending,
            );
        }
        if let (true, Some(position)) = (needs_barrier, position) {
            let replays = std::mem::take(&mut self.new_replays);
            let session = self.binding.filter(|binding| binding.queue).map(|binding| binding.shard);
            state.replays_at_barrier += 1;
            task::spawn(wait_for_barrier(Arc::clone(&self.broker), Arc::clone(client), session, position, replays));
        }
        for mut replay in self.new_replays.drain(..) {
            replay.wait_for(position.unwrap_or_default());
            state.replays.push_back(replay);
            self.window_opened = true;
        }
        if std::mem::take(&mut state.awaits_replays) {
            state.end_replays();
        }
        if !state.outbox.is_empty() {
            client.schedule(&mut state);
        }
    }

    /// Sends queued messages, now that the client has acknowledged some.
    pub(crate) fn window_opened(&mut self) {
        let mut state = self.client.lock();
        state.note_completed();
        if state.has_waiting() && state.send_queued(&self.broker.time) {
            self.client.schedule(&mut state);
        }
        let needs_backlog = state.needs_backlog();
        let groups: Vec<_> = state.groups().iter().filter(|group| group.has_waiting()).cloned().collect();
        drop(state);
        groups.iter().for_each(|group| groups::hand_out(&self.broker, group));
        if needs_backlog {
            backlog::read_next_page(&self.broker, &self.client);
        }
    }

    /// Tells a v5 client why, and gives the last bytes a chance to leave.
    async fn send_disconnect(&mut self, end: &DisconnectCause) {
        let moves = matches!(end, DisconnectCause::Told(CloseReason::Moved | CloseReason::CutOff));
        let moved = moves.then(|| self.broker.drain.use_another_server());
        {
            let mut state = self.client.lock();
            if let Some(packet) = moved.filter(|packet| self.client.version == Version::V5 && state.takes(packet.len()))
            {
                state.packet(&packet);
            } else if let (Some(reason), Version::V5, true) = (end.reason(), self.client.version, state.takes(3)) {
                state.packet(&[0xe0, 1, reason.as_u8()]);
            }
            // Nothing follows DISCONNECT [MQTT-3.14.4-1].
            state.closed = true;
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
