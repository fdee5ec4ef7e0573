//! One outbound connection to a node, which reconnects automatically.
//!
//! ```text
//!                 ┌── by a call, or after a pause ──────── Lost
//!                 v                                          ^
//!  new ──> Open, connecting ── ready ───> Open ── lost ─────┤
//!                 │                          ^               │ if it was short
//!                 └── failed ──> Down <─────┼───────────────┘
//!                                  └─ connects again, each time after a longer pause, or once the other node has connected
//! ```
//!
//! Calls fail at once in the state `Down`. In the state `Lost`, they wait for one connection attempt.
//!
//! On a slow link, the keep-alive ping can queue behind large requests and time out. Those requests are then retried,
//! so the next connection extends its keep-alive timeout according to their size. If the link is really down, that
//! attempt fails anyway.
//!
//! A host name can resolve to an old address after its node has moved. A failed attempt is therefore followed by one at
//! the address from which the node last connected. That address may belong to a NAT gateway or a proxy, so a failure
//! there says nothing about the node.

use crate::rpc::api::{CallError, ConnectionClass, Peer, Request};
use crate::rpc::dial::{DialError, dial, grpc_client};
use crate::rpc::grpc::SharedRpcState;
use crate::rpc::handshake::{Handshake, LoggedFailureCauses};
use crate::rpc::pending_calls::{Call, NO_ANSWER_ID, PendingCalls};
use crate::rpc::proto;
use crate::rpc::secret_mismatch::SecretMismatch;
use crate::rpc::send_queue::OutgoingStream;
use crate::rpc::source_addresses::port_of_named_host;
use crate::rpc::stream::ClosedByPeer;
use nightjar_base::NodeId;
use nightjar_platform::clock::Clock;
use nightjar_platform::{entropy, task};
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tonic::Streaming;
use tonic::transport::Channel;

/// The initial delay between connection attempts, which doubles up to `MAX_RETRY_DELAY`.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The retry delay after either side rejects the handshake, which only an operator can fix.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A connection that is lost before this age counts as a failed attempt. Otherwise two nodes that replace each other's
/// connections would reconnect in a tight loop.
const STABLE_AFTER_MS: u64 = 1000;
/// If a connection is lost after this many milliseconds without a response, the next connection assumes a slow link and
/// extends its keep-alive timeout.
const SILENT_AFTER_MS: u64 = 3_000;
/// The assumed throughput of a slow link, which determines the extra keep-alive time, up to `MAX_EXTRA_KEEP_ALIVE`.
const SLOW_BYTES_PER_MS: u64 = 16;
const MAX_EXTRA_KEEP_ALIVE: Duration = Duration::from_secs(300);

/// The outbound connection to one node for one [`ConnectionClass`].
#[derive(Debug)]
pub(crate) struct PeerConnection {
    to: NodeId,
    class: ConnectionClass,
    address: String,
    shared: Arc<SharedRpcState>,
    state: Mutex<ConnectionState>,
    /// Notified to end the backoff between two connection attempts.
    retry_now: Notify,
    /// The address from which the node last opened its own connection of this class.
    source: Mutex<Option<IpAddr>>,
    /// Notified when `source` changes. This cancels an attempt by name, which probably waits for the old address.
    peer_moved: Notify,
    /// Notified whenever the node connects. This cancels an attempt at `source`, which may wait for a NAT gateway.
    peer_connected: Notify,
    clock: Clock,
    pub(crate) closed_by_peer: Mutex<ClosedByPeer>,
    /// The mismatch that made the last connection attempt fail, if the cluster secret was the cause.
    pub(crate) secret_mismatch: Mutex<Option<SecretMismatch>>,
    /// Why the last handshake was rejected, if it was.
    pub(crate) handshake_refusal: Mutex<Option<String>>,
}

#[derive(Debug)]
enum ConnectionState {
    Open(Arc<PendingCalls>),
    Lost,
    Down,
}

impl PeerConnection {
    /// Creates a connection for [`Self::run`] to maintain. Calls wait until the first attempt finishes.
    pub(crate) fn new(to: NodeId, class: ConnectionClass, address: String, shared: Arc<SharedRpcState>) -> Arc<Self> {
        let state = Mutex::new(ConnectionState::Open(PendingCalls::new()));
        Arc::new(Self {
            to,
            class,
            address,
            source: Mutex::new(shared.sources.get(to)),
            peer_moved: Notify::new(),
            peer_connected: Notify::new(),
            shared,
            state,
            retry_now: Notify::new(),
            clock: Clock::machine(),
            closed_by_peer: Mutex::default(),
            secret_mismatch: Mutex::default(),
            handshake_refusal: Mutex::default(),
        })
    }

    /// Queues a request; the returned call receives its answer.
    pub(crate) fn call(&self, request: Request) -> Result<Call, CallError> {
        self.pending_calls()?.call(request, &self.shared.settings)
    }

    /// Queues a request that gets no answer.
    pub(crate) fn notify(&self, request: Request) -> Result<(), CallError> {
        self.pending_calls()?.push(NO_ANSWER_ID, request, &self.shared.settings)
    }

    fn pending_calls(&self) -> Result<Arc<PendingCalls>, CallError> {
        let mut state = self.state.lock();
        match &*state {
            ConnectionState::Open(calls) => Ok(Arc::clone(calls)),
            ConnectionState::Lost => {
                let calls = PendingCalls::new();
                *state = ConnectionState::Open(Arc::clone(&calls));
                self.retry_now.notify_one();
                Ok(calls)
            }
            ConnectionState::Down => Err(CallError::Unreachable),
        }
    }

    /// Returns the calls that wait for the next connection attempt, or a new empty set if there are none.
    fn next_pending_calls(&self) -> Arc<PendingCalls> {
        self.pending_calls().unwrap_or_else(|_| PendingCalls::new())
    }

    /// Fails the calls in flight and all later ones.
    pub(crate) fn close(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), ConnectionState::Down);
        if let ConnectionState::Open(calls) = state {
            calls.close();
        }
    }

    /// Ends the backoff between two connection attempts, because the other node has just connected to this one.
    pub(crate) fn retry_now(&self) {
        if !matches!(*self.state.lock(), ConnectionState::Open(_)) {
            self.retry_now.notify_one();
        }
    }

    /// Records the address from which the node has just connected.
    pub(crate) fn set_source(&self, source: Option<IpAddr>) {
        let previous = std::mem::replace(&mut *self.source.lock(), source);
        self.peer_connected.notify_waiters();
        if previous.zip(source).is_some_and(|(previous, source)| previous != source) {
            self.peer_moved.notify_one();
        }
    }

    /// The address to dial if the node's host name does not lead to it.
    fn fallback_address(&self) -> Option<SocketAddr> {
        self.source.lock().zip(port_of_named_host(&self.address)).map(SocketAddr::from)
    }

    /// Connects and reconnects until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut retry_delay = FIRST_RETRY_DELAY;
        let (mut logged_causes, mut extra_keep_alive) = (LoggedFailureCauses::default(), Duration::ZERO);
        let mut last_name: Option<String> = None;
        let mut cluster = self.shared.cluster.subscribe();
        // Wait until this node knows its cluster, or the other node would refuse the connection. The wait cannot fail,
        // because `self` holds the sender.
        let _ = cluster.wait_for(Option::is_some).await;
        loop {
            let extra = std::mem::take(&mut extra_keep_alive);
            let attempt = |fallback| ConnectionAttempt {
                fallback,
                connection: &self,
                calls: self.next_pending_calls(),
                peer: None,
                extra_keep_alive: extra,
            };
            let mut outcome = attempt(None).run(&mut logged_causes, &mut retry_delay, &mut last_name).await;
            if let (Err(_), Some(address)) = (&outcome, self.fallback_address()) {
                let second = attempt(Some(address)).run(&mut logged_causes, &mut retry_delay, &mut last_name).await;
                outcome = second.or(outcome);
            }
            let needs_operator = match outcome {
                Ok(next_grace) => {
                    extra_keep_alive = next_grace;
                    false
                }
                Err(error) => {
                    let why = escape(&error.to_string()).to_string();
                    if logged_causes.insert_if_new(&why) {
                        let (node, class, address) = (self.to, self.class, &self.address);
                        let name = last_name.as_deref().map(tracing::field::display);
                        tracing::warn!(%node, name, lane = %class, address, %why, "cannot connect to another node");
                    }
                    *self.handshake_refusal.lock() = error.is_permanent().then(|| error.to_string());
                    error.is_permanent()
                }
            };
            let wait = if needs_operator { REFUSED_RETRY_DELAY } else { with_jitter(retry_delay) };
            tokio::select! {
                () = task::sleep(wait) => {}
                () = self.retry_now.notified() => {}
            }
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
        }
    }
}

/// Returns a random duration between half and all of `delay`, so that nodes do not all reconnect at the same moment.
fn with_jitter(delay: Duration) -> Duration {
    let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX) / 2;
    Duration::from_nanos(nanos + entropy::u64() % (nanos + 1))
}

/// One connection attempt, and the connection that results from it. Dropping it, or aborting its task, fails its calls.
struct ConnectionAttempt<'a> {
    connection: &'a PeerConnection,
    /// The address to dial instead of resolving the node's host name.
    fallback: Option<SocketAddr>,
    calls: Arc<PendingCalls>,
    /// The node at the other end, once it has identified itself.
    peer: Option<Peer>,
    /// The extra time that the peer gets to answer a keep-alive ping.
    extra_keep_alive: Duration,
}

impl ConnectionAttempt<'_> {
    /// Connects, and receives answers until the connection is lost. Returns the extra keep-alive time for the next
    /// attempt. Stores the peer's name in `last_name`, for the log messages of later attempts.
    async fn run(
        mut self,
        logged_causes: &mut LoggedFailureCauses,
        retry_delay: &mut Duration,
        last_name: &mut Option<String>,
    ) -> Result<Duration, DialError> {
        let PeerConnection { class, shared, address, peer_moved, peer_connected, .. } = self.connection;
        let limit = shared.settings.connect_timeout_for(*class);
        let cancel = if self.fallback.is_some() { peer_connected } else { peer_moved };
        let connected = tokio::select! {
            connected = task::timeout(limit, self.connect()) => connected.map_err(|_| DialError::TimedOut)?,
            () = cancel.notified() => Err(DialError::Cancelled),
        };
        // Keep the channel in a variable, because dropping it would close the stream.
        let (peer, _channel, mut answers) = connected?;
        let connected_at = self.connection.clock.tick();
        *self.connection.state.lock() = ConnectionState::Open(Arc::clone(&self.calls));
        self.calls.send_queue().open();
        let (node, name) = (peer.node, escape(&peer.name).to_string());
        *last_name = Some(name.clone());
        if logged_causes.insert_if_new("linked") {
            let via = self.fallback.map(tracing::field::display);
            tracing::info!(%node, %name, lane = %class, address, via, "established a connection to another node");
        }
        self.peer = Some(peer);
        let mut answered_at = connected_at;
        let why = loop {
            match answers.message().await {
                Ok(Some(message)) => {
                    answered_at = self.connection.clock.tick();
                    message.answers.into_iter().for_each(|answer| self.calls.complete(answer));
                }
                Ok(None) => break DialError::HungUp,
                Err(status) => break status.into(),
            }
        };
        let why = escape(&why.to_string()).to_string();
        if self.connection.clock.tick().since(connected_at) >= STABLE_AFTER_MS {
            tracing::warn!(%node, %name, lane = %class, %why, "lost the connection to another node");
            (*logged_causes, *retry_delay) = (LoggedFailureCauses::default(), FIRST_RETRY_DELAY);
            *self.connection.state.lock() = ConnectionState::Lost;
        } else if logged_causes.insert_if_new(&why) {
            tracing::warn!(%node, %name, lane = %class, %why, "lost a new connection to another node");
        }
        let was_silent = self.connection.clock.tick().since(answered_at) >= SILENT_AFTER_MS;
        let stuck_bytes = if was_silent { self.calls.unanswered_bytes() as u64 } else { 0 };
        Ok(Duration::from_millis(stuck_bytes / SLOW_BYTES_PER_MS).min(MAX_EXTRA_KEEP_ALIVE))
    }

    async fn connect(&self) -> Result<(Peer, Channel, Streaming<proto::Answers>), DialError> {
        let PeerConnection { to, class, shared, address, .. } = self.connection;
        let security = shared.security.subscribe();
        // A refusal at the fallback address must not count as the node's exit, which would shorten its grace period.
        let closed_by_peer = match self.fallback {
            Some(_) => ClosedByPeer::default(),
            None => self.connection.closed_by_peer.lock().clone(),
        };
        let channel =
            dial(address, self.fallback, *class, self.extra_keep_alive, security, closed_by_peer.clone()).await;
        if self.fallback.is_none() {
            *self.connection.secret_mismatch.lock() = match channel {
                Err(DialError::Secret(mismatch)) => Some(mismatch),
                _ => None,
            };
        }
        let channel = channel?;
        let cluster = shared.cluster.borrow().clone().unwrap_or_default();
        let handshake = Handshake { local_peer: &shared.local_peer, cluster: &cluster };
        let hello = proto::Requests { hello: Some(handshake.build_hello(*to, *class)), requests: Vec::new() };
        let requests = OutgoingStream::new(hello, Arc::clone(self.calls.send_queue()));
        let mut answers = grpc_client(channel.clone()).link(requests).await?.into_inner();
        let first = answers.message().await?.ok_or(DialError::HungUp)?;
        let (peer, _) = handshake.check_peer_hello(first.hello, Some((*to, *class)))?;
        *self.connection.closed_by_peer.lock() = closed_by_peer;
        *self.connection.secret_mismatch.lock() = None;
        *self.connection.handshake_refusal.lock() = None;
        Ok((peer, channel, answers))
    }
}

impl Drop for ConnectionAttempt<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.connection.state.lock();
            if matches!(&*state, ConnectionState::Open(calls) if Arc::ptr_eq(calls, &self.calls)) {
                *state = ConnectionState::Down;
            }
        }
        self.calls.close();
        if let Some(peer) = &self.peer {
            self.connection.shared.handler.connection_lost(peer, self.connection.class);
        }
    }
}
