//! One connected client as the rest of the broker sees it: its socket, its outbox and its send state.
//!
//! A thread with a message for the client locks the state, appends to the outbox and schedules the client. It writes at
//! the end of its event-loop pass (see [`crate::core::outbound::flush`]). The connection's own task reads, and writes
//! after the socket was full.

use crate::core::listener::ConnectionIngress;
use crate::core::outbound::activity::PublishActivity;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::event_loop::EventLoop;
use crate::core::outbound::flush;
use crate::core::outbound::lanes::BacklogReader;
use crate::core::outbound::outbox::Outbox;
use crate::core::outbound::send_state::SendState;
use crate::core::outbound::socket_state::SocketState;
use crate::core::outbound::subscriber::Subscriber;
use crate::observe::trace;
use nightjar_auth::Identity;
use nightjar_base::{ClientId, Position, Wall};
use nightjar_mqtt::{QoS, ReasonCode, Version};
use nightjar_transport::{Socket, TlsInfo};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use tokio::sync::Semaphore;

/// Signals to the connection's task that the connection must close. The task must look up the reason.
const SIGNAL_CLOSED: u8 = 1;
/// Signals to the connection's task that the socket is full. The task must wait until the socket is writable.
const SIGNAL_SOCKET_FULL: u8 = 2;
/// Signals to the connection's task that a deadline may have passed.
const SIGNAL_TIMER: u8 = 4;

/// The maximum number of socket writes in one flush. Any remaining bytes wait for the next pass of the event loop.
const WRITES_PER_FLUSH: usize = 3;

/// A connected client as other threads see it.
///
/// Any thread may deliver to the client: lock its [`SendState`], append to the outbox, and call
/// [`schedule_flush`](Self::schedule_flush). The thread writes what it scheduled at the end of its pass. The handle may
/// outlive the connection's task.
pub(crate) struct ClientHandle {
    /// The connection's ID, unique in this process. It equals the subscriber's ID only for a transient session.
    pub(crate) id: u64,
    pub(crate) client_id: ClientId,
    pub(crate) version: Version,
    pub(crate) kind: ClientKind,
    pub(crate) info: ConnectionInfo,
    pub(crate) stream: Socket,
    /// The event loop that runs the connection's task.
    pub(crate) event_loop: Arc<EventLoop>,
    pub(crate) backlog_reader: Arc<BacklogReader>,
    pub(crate) subscriber: Weak<Subscriber>,
    state: Mutex<SendState>,
    pub(crate) activity: PublishActivity,
    /// The bytes written on this connection. The counter wraps around.
    written_bytes: AtomicU32,
    pending_signal_bits: AtomicU8,
    waker: Mutex<Option<Waker>>,
}

/// The properties of a connection that are fixed at CONNECT, such as its identity, listener and keep alive.
pub(crate) struct ConnectionInfo {
    pub(crate) ingress: ConnectionIngress,
    /// The result of the TLS handshake.
    pub(crate) tls: Option<Box<TlsInfo>>,
    /// The authenticated user, and the method.
    pub(crate) identity: Arc<Identity>,
    /// The prefix of all the client's topics.
    pub(crate) mount_point: Option<Arc<str>>,
    /// The keep alive in force, in seconds.
    pub(crate) keep_alive: u16,
    pub(crate) clean_start: bool,
    /// The Session Present flag of the CONNACK.
    pub(crate) session_present: bool,
    /// The session expiry interval granted at CONNECT, in seconds.
    pub(crate) session_expiry_seconds: u32,
    /// The connection epoch under which the session is attached, or 0 if the store has no session for this connection.
    pub(crate) connection_epoch: u64,
    pub(crate) connected_at: Wall,
}

impl ConnectionInfo {
    /// When the client's credentials or its certificate expire, whichever is first.
    pub(crate) fn auth_expiry(&self, credentials: Option<Wall>) -> Option<Wall> {
        self.tls.as_ref().and_then(|tls| tls.expires()).into_iter().chain(credentials).min()
    }
}

/// Why the broker ends a connection, from outside the connection's own task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// Another connection uses the client identifier [MQTT-3.1.4-3].
    TakenOver,
    /// The broker is shutting down.
    ShuttingDown,
    /// The client's queue overflowed, and its policy is to disconnect.
    QueueFull,
    /// The client's outbox exceeds `max_outbox_bytes`, or too many retained messages were delivered live during a
    /// replay.
    TooSlow,
    /// The buffers of all connections exceed their memory budget, and this connection uses the most.
    OutOfMemory,
    /// The client's Maximum Packet Size is too small for a packet that it must get.
    MaxPacketTooSmall,
    /// Queued or retained messages for the client cannot be read from the store.
    StoreFailed,
    /// The client's credentials are no longer valid.
    Revoked,
    /// The client's credentials have expired.
    Expired,
    /// An operator has disconnected the client.
    Kicked,
    /// An operator has banned the client ID, the user or the address.
    Banned,
    /// The client's user, or one of that user's roles or groups, has changed.
    RightsChanged,
    /// This node has been unable to acknowledge messages for a while, so the client should use another node.
    NoQuorum,
    /// This node is being drained, so the client should use another node.
    Draining,
}

impl CloseReason {
    /// The reason code of the DISCONNECT that an MQTT 5 client gets.
    pub(crate) fn reason_code(self) -> ReasonCode {
        match self {
            Self::TakenOver => ReasonCode::SessionTakenOver,
            Self::ShuttingDown => ReasonCode::ServerShuttingDown,
            Self::QueueFull | Self::TooSlow | Self::OutOfMemory => ReasonCode::QuotaExceeded,
            Self::MaxPacketTooSmall => ReasonCode::PacketTooLarge,
            Self::StoreFailed => ReasonCode::UnspecifiedError,
            Self::Revoked => ReasonCode::NotAuthorized,
            Self::Expired => ReasonCode::MaximumConnectTime,
            Self::Kicked | Self::Banned | Self::RightsChanged => ReasonCode::AdministrativeAction,
            Self::NoQuorum | Self::Draining => ReasonCode::UseAnotherServer,
        }
    }
}

impl ClientHandle {
    #[allow(clippy::too_many_arguments, reason = "called from one place")]
    pub(crate) fn new(
        id: u64,
        client_id: ClientId,
        kind: ClientKind,
        info: ConnectionInfo,
        stream: Socket,
        event_loop: Arc<EventLoop>,
        backlog_reader: Arc<BacklogReader>,
        subscriber: &Arc<Subscriber>,
        state: SendState,
    ) -> Self {
        Self {
            id,
            client_id,
            version: state.version,
            kind,
            info,
            stream,
            event_loop,
            backlog_reader,
            subscriber: Arc::downgrade(subscriber),
            state: Mutex::new(state),
            activity: PublishActivity::default(),
            written_bytes: AtomicU32::new(0),
            pending_signal_bits: AtomicU8::new(0),
            waker: Mutex::new(None),
        }
    }

    /// Locks the send state. Never hold the lock across a system call or an `await`.
    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, SendState> {
        self.state.lock()
    }

    /// The bytes written on this connection. The counter wraps around.
    pub(crate) fn written_bytes(&self) -> u32 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Schedules a flush of the client's outbox at the end of this event-loop pass.
    #[inline]
    pub(crate) fn schedule_flush(self: &Arc<Self>, state: &mut SendState) {
        if !state.is_flush_scheduled {
            state.is_flush_scheduled = true;
            flush::schedule_flush(self);
        }
    }

    /// Releases the send-window slot that was reserved for a shared-subscription message. Another message may be
    /// waiting for the slot.
    pub(crate) fn cancel_shared_reservation(self: &Arc<Self>, packet_id: u16) {
        let mut state = self.lock();
        state.outbound.cancel_shared(packet_id);
        // The message's size is unknown here, so reset the client's total of assigned bytes to zero. If that total is
        // too low, the client merely gets one extra burst of messages.
        state.release_assigned_bytes(usize::MAX);
        self.schedule_flush(&mut state);
    }

    /// Asks the connection's task to close the connection. Only the first call has an effect.
    pub(crate) fn close(&self, close: CloseReason) {
        self.state.lock().close_reason.get_or_insert(close);
        self.signal_task(SIGNAL_CLOSED);
    }

    /// Closes a connection whose session another node may have taken over. The client gets no more messages or
    /// acknowledgements.
    pub(crate) fn fence_and_close(&self) {
        self.state.lock().stop_sending();
        self.close(CloseReason::NoQuorum);
    }

    /// Whether the client expects reliable delivery: its session is persistent, or it has a subscription above QoS 0.
    pub(crate) fn expects_reliable_delivery(&self) -> bool {
        let is_reliable = |subscriber: Arc<Subscriber>| {
            subscriber.session.is_some() || subscriber.filters().values().any(|options| options.qos > QoS::AtMostOnce)
        };
        self.subscriber.upgrade().is_some_and(is_reliable)
    }

    /// Wakes the connection's task to end the connection. The caller must have set `SendState::close_reason`.
    pub(crate) fn wake_to_close(&self) {
        self.signal_task(SIGNAL_CLOSED);
    }

    /// Wakes the task to check its deadlines.
    pub(crate) fn wake_for_deadline_check(&self) {
        self.signal_task(SIGNAL_TIMER);
    }

    fn signal_task(&self, signal: u8) {
        self.pending_signal_bits.fetch_or(signal, Ordering::AcqRel);
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// Takes the pending signals and registers the waker. Only the connection's task calls this.
    pub(crate) fn poll_signals(&self, context: &Context<'_>) -> WakeupSignals {
        {
            let mut waker = self.waker.lock();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
        }
        WakeupSignals(self.pending_signal_bits.fetch_and(SIGNAL_SOCKET_FULL, Ordering::AcqRel))
    }

    /// Waits until a full socket is writable, then flushes the outbox. Only the connection's task calls this.
    pub(crate) fn poll_flush_when_writable(self: &Arc<Self>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            match self.stream.poll_write_ready(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(ready) => {
                    self.pending_signal_bits.fetch_and(!SIGNAL_SOCKET_FULL, Ordering::AcqRel);
                    let mut state = self.state.lock();
                    if ready.is_err() {
                        state.socket_state = SocketState::Broken;
                        return Poll::Ready(());
                    }
                    // The signal may be stale, in which case another thread may already be writing.
                    if state.socket_state == SocketState::Blocked {
                        state.socket_state = SocketState::Ready;
                    }
                    drop(state);
                    self.flush();
                    if !self.state.lock().socket_state.is_full() {
                        return Poll::Ready(());
                    }
                }
            }
        }
    }

    /// Retries writing to a full socket. Returns the total bytes written on the connection, or `None` if nothing is
    /// pending. The system reports a socket as writable only when much of its buffer is free, which takes long for a
    /// slow reader.
    pub(crate) fn retry_blocked_write(&self) -> Option<u32> {
        let mut state = self.state.lock();
        if state.socket_state != SocketState::Blocked || self.event_loop.write_gate_if_closed().is_some() {
            return None;
        }
        let mut batch = std::mem::take(&mut state.outbox);
        state.socket_state = SocketState::Retrying;
        drop(state);
        let before = batch.len();
        // The next regular write reports any error.
        while let Ok(count @ 1..) = self.stream.try_write_unannounced(&batch.unsent_io_slices()) {
            batch.advance(count);
        }
        let written = before - batch.len();
        self.written_bytes.fetch_add(written as u32, Ordering::Relaxed);
        crate::core::stats::add(|s| &s.bytes_sent, written as u64);
        batch.compact();
        let mut state = self.state.lock();
        state.socket_state.set(SocketState::Blocked);
        let later = std::mem::replace(&mut state.outbox, batch);
        state.outbox.append(later);
        // Once everything is written, the write timeout does not apply, even if the kernel still buffers bytes.
        (!state.outbox.is_empty() || self.stream.holds_back())
            .then(|| self.stream.written_by_layers().unwrap_or(self.written_bytes.load(Ordering::Relaxed)))
    }

    /// Writes as much of the outbox as the socket accepts.
    pub(crate) fn flush(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.is_flush_scheduled = false;
        if state.socket_state != SocketState::Ready {
            if state.socket_state.is_full() {
                self.backlog_reader.record_backlog_growth(state.outbox.take_new_memory());
            }
            return;
        }
        for _ in 0..WRITES_PER_FLUSH {
            // A transport layer may have buffered bytes to flush even if the outbox is empty.
            if state.outbox.is_empty() && !self.stream.holds_back() {
                break;
            }
            if let Some(gate) = self.event_loop.write_gate_if_closed().filter(|_| !state.closed) {
                state.is_flush_scheduled = true;
                return gate.defer_flush(self);
            }
            let mut batch = std::mem::take(&mut state.outbox);
            state.socket_state.set(SocketState::Writing);
            drop(state);
            let before = batch.len();
            let result = self.write(&mut batch);
            state = self.state.lock();
            state.socket_state.set(SocketState::Ready);
            self.written_bytes.fetch_add((before - batch.len()) as u32, Ordering::Relaxed);
            match result {
                Ok(()) => batch.recycle_buffer(),
                Err(error) => {
                    batch.compact();
                    let later = std::mem::replace(&mut state.outbox, batch);
                    state.outbox.append(later);
                    self.backlog_reader.record_backlog_growth(state.outbox.take_new_memory());
                    let signals = if state.is_outbox_overfull() {
                        state.close_reason.get_or_insert(CloseReason::TooSlow);
                        SIGNAL_SOCKET_FULL | SIGNAL_CLOSED
                    } else {
                        SIGNAL_SOCKET_FULL
                    };
                    let is_full = error.kind() == io::ErrorKind::WouldBlock;
                    state.socket_state.set(if is_full { SocketState::Blocked } else { SocketState::Broken });
                    drop(state);
                    self.signal_task(signals);
                    return;
                }
            }
        }
        state.on_bytes_written();
        if state.take_slow_mark() {
            state
                .groups()
                .iter()
                .for_each(|group| crate::core::outbound::lanes::request_dispatch(&self.backlog_reader, group));
        }
        if !state.outbox.is_empty() {
            self.schedule_flush(&mut state);
        } else if state.needs_backlog_reader() {
            crate::core::outbound::lanes::request_backlog_read(self, &mut state);
        }
    }

    fn write(&self, batch: &mut Outbox) -> io::Result<()> {
        while !batch.is_empty() {
            let count = match batch.contiguous_unsent_bytes() {
                Some(bytes) => self.stream.try_write(bytes)?,
                None => self.stream.try_write_vectored(&batch.unsent_io_slices())?,
            };
            crate::core::stats::add(|s| &s.bytes_sent, count as u64);
            batch.advance(count);
        }
        self.stream.try_flush()
    }

    /// Reads available bytes into `buffer`; `Ok(0)` is the end of the stream.
    pub(crate) fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.try_read(buffer)
    }

    /// Records that the connection's task has finished its cleanup, and wakes the tasks that wait for it.
    pub(crate) fn mark_cleaned_up(&self) {
        let mut state = self.lock();
        state.is_cleaned_up = true;
        state.cleanup_signal.iter().for_each(|signal| signal.close());
    }

    /// Closes the socket now, even if other threads still hold this handle.
    pub(crate) fn shutdown_socket(self: &Arc<Self>) {
        if Arc::strong_count(self) > 1 {
            self.stream.shutdown();
        }
    }

    /// Waits until [`Self::mark_cleaned_up`] was called.
    pub(crate) async fn wait_closed(&self) {
        let signal = {
            let mut state = self.lock();
            if state.is_cleaned_up {
                return;
            }
            Arc::clone(state.cleanup_signal.get_or_insert_with(|| Arc::new(Semaphore::new(0))))
        };
        // An error means that the semaphore was closed, which is the signal.
        let _ = signal.acquire().await;
    }

    /// The client's details for trace events.
    pub(crate) fn trace_info(&self) -> trace::TracedClient<'_> {
        trace::TracedClient { client_id: &self.client_id, identity: &self.info.identity, ingress: &self.info.ingress }
    }
}

/// The reasons why a connection's task was woken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WakeupSignals(u8);

impl WakeupSignals {
    pub(crate) fn must_close(self) -> bool {
        self.0 & SIGNAL_CLOSED != 0
    }

    pub(crate) fn is_socket_full(self) -> bool {
        self.0 & SIGNAL_SOCKET_FULL != 0
    }

    pub(crate) fn must_check_deadlines(self) -> bool {
        self.0 & SIGNAL_TIMER != 0
    }
}

impl nightjar_store::Waiter for ClientHandle {
    /// Sends the acknowledgements that were waiting for the store position `position` to become durable.
    fn durable(self: Arc<Self>, position: Position) {
        let mut state = self.lock();
        state.on_position_durable(position);
        if state.release_acks(position) {
            self.schedule_flush(&mut state);
        }
        if state.needs_backlog_reader() {
            crate::core::outbound::lanes::request_backlog_read(&self, &mut state);
        }
    }
}
