//! A listener: its settings, and the number of its connections.

use crate::core::limits::Limits;
use arc_swap::{ArcSwap, Guard};
use nightjar_auth::Identity;
use nightjar_base::Tick;
use nightjar_config::ListenAddress;
use nightjar_policy::Bucket;
use nightjar_transport::{ClientAddress, Tls, TransportKind};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The settings of a listener. A reload may replace them.
pub struct ListenerSettings {
    /// The address to listen on.
    pub address: ListenAddress,
    /// Whether anonymous clients are accepted.
    pub anonymous: bool,
    /// Whether anonymous access is restricted to programs on this machine.
    pub anonymous_is_local: bool,
    /// The identity of clients that have authenticated elsewhere.
    pub known: Option<Arc<Identity>>,
    /// Whether the listener serves only one of this broker's own bridges.
    pub bridge: bool,
    /// The maximum number of concurrent connections.
    pub max_connections: usize,
    /// The maximum number of new connections per second, or 0 for unlimited.
    pub connection_rate: u64,
    /// Whether to enforce the specification where brokers are usually lenient.
    pub strict: bool,
    /// The transport layers below MQTT, such as TLS and WebSocket.
    pub transport: nightjar_transport::Options,
    /// The allowed authentication methods, or `None` for all methods of the node.
    pub methods: Option<Vec<String>>,
    /// The limits for this listener's connections.
    pub limits: Arc<Limits>,
}

impl ListenerSettings {
    /// Whether the listener accepts a client without verified credentials.
    pub(crate) fn accepts_anonymous(&self, is_local: bool) -> bool {
        self.anonymous && (is_local || !self.anonymous_is_local)
    }
}

/// An open listener, shared by its accepting threads and its connections.
pub struct Listener {
    /// The listener's name in the configuration.
    pub name: Arc<str>,
    settings: ArcSwap<ListenerSettings>,
    /// The number of half-open connections.
    half_open_count: AtomicUsize,
    client_count: AtomicUsize,
    connection_rate_bucket: Mutex<Option<Bucket>>,
    closed: AtomicBool,
    on_closed: Notify,
}

impl Listener {
    /// Creates a listener without connections.
    #[must_use]
    pub fn new(name: Arc<str>, settings: ListenerSettings) -> Arc<Self> {
        let rate = Mutex::new(new_token_bucket(settings.connection_rate));
        Arc::new(Self {
            name,
            settings: ArcSwap::from_pointee(settings),
            half_open_count: AtomicUsize::new(0),
            client_count: AtomicUsize::new(0),
            connection_rate_bucket: rate,
            closed: AtomicBool::new(false),
            on_closed: Notify::new(),
        })
    }

    /// The current settings.
    pub fn settings(&self) -> Guard<Arc<ListenerSettings>> {
        self.settings.load()
    }

    /// The current limits for this listener's connections.
    pub(crate) fn limits(&self) -> Arc<Limits> {
        Arc::clone(&self.settings.load().limits)
    }

    /// Replaces the settings. Existing connections stay open.
    pub fn replace(&self, settings: ListenerSettings) {
        if self.settings.load().connection_rate != settings.connection_rate {
            *self.connection_rate_bucket.lock() = new_token_bucket(settings.connection_rate);
        }
        self.settings.store(Arc::new(settings));
    }

    /// Stops accepting connections. An existing connection stays open as long as another listener would accept it.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.on_closed.notify_waiters();
    }

    /// Whether the listener has stopped accepting.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits until the listener stops accepting.
    pub(crate) async fn wait_closed(&self) {
        let closing = self.on_closed.notified();
        tokio::pin!(closing);
        closing.as_mut().enable();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// The current number of connections, including half-open ones.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.half_open_count.load(Ordering::Relaxed) + self.client_count.load(Ordering::Relaxed)
    }

    /// The TLS configuration, if any.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.settings.load().transport.tls.clone()
    }

    /// Counts a new socket. Refuses it if the connection rate is exceeded, or `max_connections` sockets are half-open.
    pub(crate) fn admit_socket(self: &Arc<Self>, now: Tick) -> Result<HalfOpenPermit, &'static str> {
        let permit = HalfOpenPermit(Arc::clone(self));
        if self.half_open_count.fetch_add(1, Ordering::Relaxed) >= self.settings.load().max_connections {
            return Err(TOO_MANY_CONNECTIONS);
        }
        if self.connection_rate_bucket.lock().as_mut().is_some_and(|rate| !rate.try_take(1, now)) {
            return Err("the listener's connection rate limit was reached");
        }
        Ok(permit)
    }
}

/// The listeners that currently accept connections.
#[derive(Default)]
pub(crate) struct OpenListeners(Mutex<Vec<Weak<Listener>>>);

impl OpenListeners {
    /// Registers a listener when a thread starts accepting on it.
    pub(crate) fn register(&self, listener: &Arc<Listener>) {
        let mut all = self.0.lock();
        all.retain(|known| known.strong_count() > 0 && known.as_ptr() != Arc::as_ptr(listener));
        all.push(Arc::downgrade(listener));
    }

    /// The open listeners, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<Listener>> {
        let all = self.0.lock().iter().filter_map(Weak::upgrade).collect::<Vec<_>>();
        let mut open: Vec<_> = all.into_iter().filter(|listener| !listener.is_closed()).collect();
        open.sort_by(|one, other| one.name.cmp(&other.name));
        open
    }
}

const TOO_MANY_CONNECTIONS: &str = "too many connections on this listener (max_connections)";

fn new_token_bucket(rate: u64) -> Option<Bucket> {
    (rate > 0).then(|| Bucket::new(rate, rate))
}

/// A half-open connection, counted until it is dropped.
pub(crate) struct HalfOpenPermit(Arc<Listener>);

impl HalfOpenPermit {
    /// Counts the half-open connection as accepted. If `replaces` is set, the connection takes over another connection,
    /// and may exceed the limit.
    pub(crate) fn promote_to_accepted(self, replaces: bool) -> Result<ConnectionPermit, &'static str> {
        let max_connections = self.0.settings.load().max_connections;
        let increment = |clients| (replaces || clients < max_connections).then_some(clients + 1);
        self.0
            .client_count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, increment)
            .map_err(|_| TOO_MANY_CONNECTIONS)?;
        Ok(ConnectionPermit(Arc::clone(&self.0)))
    }
}

impl Drop for HalfOpenPermit {
    fn drop(&mut self) {
        self.0.half_open_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts an accepted connection against its listener until it is dropped.
pub(crate) struct ConnectionPermit(Arc<Listener>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.client_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How a connection came in: the listener, the client's address and the transport.
#[derive(Clone)]
pub(crate) struct ConnectionIngress {
    pub(crate) listener: Arc<Listener>,
    pub(crate) enforces_spec_strictly: bool,
    pub(crate) client_address: ClientAddress,
    pub(crate) transport: TransportKind,
    /// Whether the client itself is a program on this machine.
    pub(crate) is_local: bool,
    /// Whether the client connected from another machine, to a non-local address.
    pub(crate) is_from_network: bool,
}

impl ConnectionIngress {
    /// Whether the client connected over the network, but its listener has since moved to a local address.
    pub(crate) fn is_remote_on_local_listener(&self) -> bool {
        self.is_from_network && self.listener.settings().address.is_local()
    }
}
