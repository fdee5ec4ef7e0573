//! The listeners of a running node. Every loop thread accepts on them, and a reload can add, change and close them.
//!
//! A listener is identified by its name, so it keeps its clients when its address changes. Sockets are identified by
//! their address, so they stay open when another listener takes that address.

use crate::node::Error;
use nightjar_auth::Identity;
use nightjar_broker::{AdoptedSocket, Limits, Listener, ListenerSettings};
use nightjar_config::{Config, ListenAddress, TemporaryRefusal};
use nightjar_platform::net::{self, can_reuse_port, ensure_alone, ensure_free};
use nightjar_transport::{Bound, Options, Tls};
use parking_lot::Mutex;
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::sync::watch;

/// The maximum number of the dashboard's MQTT consoles and the admin API's subscriptions and requests, together.
const MAX_CONSOLE_CONNECTIONS: usize = 64;

/// The maximum number of commands in the queue of an event loop thread.
pub(super) const MAX_PENDING_COMMANDS: usize = 64;

/// A timeout so long that it never expires. The write timeout cannot be turned off in any other way.
const NO_WRITE_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// A command to a loop thread.
pub(super) enum LoopCommand {
    /// Accept connections on a socket, until the receiver of the channel is dropped.
    Accept(Bound, Arc<Listener>, watch::Sender<()>),
    /// Serve a connection that another part of the node has accepted.
    Adopt(AdoptedSocket, Arc<Listener>),
}

/// A listener and its sockets, one for each loop thread.
struct OpenListener {
    listener: Arc<Listener>,
    sockets: Vec<Bound>,
    address_claim: Option<AddressClaim>,
    /// The loop threads stop accepting on these sockets when this is dropped.
    _in_use: watch::Receiver<()>,
}

/// The listeners of a node.
#[derive(Default)]
pub(super) struct OpenListeners {
    loop_senders: Vec<Sender<LoopCommand>>,
    listeners: Vec<OpenListener>,
    /// Whether the initial listeners have been opened.
    are_open: bool,
    /// The internal listener for connections from the dashboard's MQTT console.
    console_listener: Option<Arc<Listener>>,
}

/// The changes that a reload makes to the listeners. They take effect with [`OpenListeners::apply`].
pub(super) struct ListenerChange(Vec<PlannedListener>);

struct PlannedListener {
    name: Arc<str>,
    settings: ListenerSettings,
    unix_mode: u32,
    /// The sockets to accept on, or `None` if the listener keeps its current sockets.
    sockets: Option<NewSockets>,
}

/// Sockets that are bound for a listener but do not accept yet, and a second handle to each for the loop threads.
struct NewSockets {
    bound: Vec<Bound>,
    clones_for_threads: Vec<Bound>,
    address_claim: Option<AddressClaim>,
}

/// Reserves an address within this process until the last clone is dropped. Two nodes of one process that start together would
/// otherwise share a port (`SO_REUSEPORT`), because `ensure_alone` detects only other processes.
#[derive(Clone)]
struct AddressClaim {
    _address: Arc<SocketAddr>,
}

impl AddressClaim {
    fn acquire(address: SocketAddr) -> io::Result<Self> {
        static CLAIMED_ADDRESSES: Mutex<Vec<Weak<SocketAddr>>> = Mutex::new(Vec::new());
        let mut claims = CLAIMED_ADDRESSES.lock();
        claims.retain(|claim| claim.strong_count() > 0);
        if address.port() != 0 && claims.iter().filter_map(Weak::upgrade).any(|claimed| *claimed == address) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "another broker in this process uses the address"));
        }
        let address = Arc::new(address);
        claims.push(Arc::downgrade(&address));
        Ok(Self { _address: address })
    }
}

/// The listener for the program that embeds the node. Its clients have all permissions, and are never disconnected for
/// reading slowly.
#[derive(Clone)]
pub(crate) struct LocalListener {
    loop_sender: Sender<LoopCommand>,
    listener: Arc<Listener>,
}

impl LocalListener {
    pub(super) fn new(thread: Sender<LoopCommand>, config: &Config) -> Self {
        Self { loop_sender: thread, listener: Listener::new("embedded".into(), Self::settings(config)) }
    }

    pub(super) fn reload(&self, config: &Config) {
        self.listener.replace(Self::settings(config));
    }

    fn settings(config: &Config) -> ListenerSettings {
        let mut config = config.clone();
        (config.limits.write_timeout, config.limits.min_transfer_rate) = (NO_WRITE_TIMEOUT, 1);
        (config.mqtt.server_keep_alive, config.mqtt.max_keep_alive) = (None, None);
        (config.mqtt.allow_empty_client_id, config.mqtt.temporary_refusal) = (true, TemporaryRefusal::ReasonCode);
        unrestricted_listener_settings(
            ListenAddress::Unix("embedded".into()),
            usize::MAX,
            Arc::new(Limits::for_clients(&config, None)),
        )
    }

    pub(crate) fn limits(&self) -> Arc<Limits> {
        Arc::clone(&self.listener.settings().limits)
    }

    /// Opens a connection to the node. Must be called within a runtime.
    pub(crate) async fn connect(&self) -> io::Result<net::UnixStream> {
        let (ours, theirs) = net::socket_pair()?;
        let command = LoopCommand::Adopt(AdoptedSocket::Pair(theirs), Arc::clone(&self.listener));
        self.loop_sender.send(command).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(ours)
    }
}

impl ListenerChange {
    /// The bound address of the first new TCP listener.
    pub(super) fn first_tcp_address(&self) -> Option<SocketAddr> {
        self.0.iter().find_map(|listener| listener.sockets.as_ref()?.bound.first()?.address())
    }

    /// Starts listening on the new sockets.
    pub(super) fn listen(&self, backlog: u16) -> Result<(), Error> {
        for PlannedListener { name, settings, sockets, .. } in &self.0 {
            let Some(NewSockets { bound, .. }) = sockets else { continue };
            // Loop threads share the address (`SO_REUSEPORT`), so the kernel would also let a second process use it.
            // Check before and after, because that process may start listening at the same moment.
            let is_alone = || bound.first().and_then(Bound::address).map_or(Ok(()), ensure_alone);
            let listen = || bound.iter().try_for_each(|socket| socket.listen(backlog));
            let done = is_alone().and_then(|()| listen()).and_then(|()| is_alone());
            done.map_err(|source| Error::Listen { name: Arc::clone(name), address: settings.address.clone(), source })?;
        }
        Ok(())
    }
}

impl OpenListeners {
    pub(super) fn new(threads: Vec<Sender<LoopCommand>>) -> Self {
        Self { loop_senders: threads, listeners: Vec::new(), are_open: false, console_listener: None }
    }

    /// Whether the initial listeners have been opened. A cluster node opens them once it has a quorum.
    pub(super) fn are_open(&self) -> bool {
        self.are_open
    }

    pub(super) fn listeners(&self) -> impl Iterator<Item = &Arc<Listener>> {
        self.listeners.iter().map(|open| &open.listener)
    }

    /// The TLS settings of all listeners.
    pub(super) fn tls_configs(&self) -> Vec<Arc<Tls>> {
        self.listeners().filter_map(|listener| listener.tls()).collect()
    }

    /// Compares the listeners with `wanted` and binds the new sockets without listening on them. Changes nothing else.
    pub(super) fn prepare_change(
        &self,
        wanted: Vec<(Arc<str>, ListenerSettings)>,
        unix_mode: impl Fn(&str) -> u32,
    ) -> Result<ListenerChange, Error> {
        let prepare = |(name, settings): (Arc<str>, ListenerSettings)| {
            let (unix_mode, address) = (unix_mode(&name), &settings.address);
            let is_unchanged = self.listeners().any(|open| open.name == name && open.settings().address == *address);
            let sockets = (!is_unchanged).then(|| self.reuse_or_bind_sockets(address, unix_mode)).transpose();
            let failed = |source| Error::Listen { name: Arc::clone(&name), address: address.clone(), source };
            let sockets = sockets.map_err(failed)?;
            Ok(PlannedListener { name, settings, unix_mode, sockets })
        };
        wanted.into_iter().map(prepare).collect::<Result<_, _>>().map(ListenerChange)
    }

    /// Reuses the sockets of the listener that currently has `address`, or binds new sockets.
    fn reuse_or_bind_sockets(&self, address: &ListenAddress, unix_mode: u32) -> io::Result<NewSockets> {
        let handles = |sockets: &[Bound]| sockets.iter().map(Bound::try_clone).collect::<io::Result<Vec<_>>>();
        let is_any_port = matches!(address, ListenAddress::Ip(address) if address.port() == 0);
        let former = self.listeners.iter().find(|open| open.listener.settings().address == *address && !is_any_port);
        let address_claim = match (former, address) {
            (Some(former), _) => former.address_claim.clone(),
            (None, ListenAddress::Ip(ip)) => Some(AddressClaim::acquire(*ip)?),
            (None, ListenAddress::Unix(_)) => None,
        };
        let bound = match (former, address) {
            (Some(former), _) => handles(&former.sockets)?,
            (None, ListenAddress::Ip(ip)) if !self.listens_on_port(*ip) => {
                ensure_free(*ip).and_then(|()| bind_per_thread(address, self.loop_senders.len(), unix_mode))?
            }
            (None, _) => bind_per_thread(address, self.loop_senders.len(), unix_mode)?,
        };
        Ok(NewSockets { clones_for_threads: handles(&bound)?, bound, address_claim })
    }

    /// Whether this node listens on the port of `address` already, perhaps at another address.
    fn listens_on_port(&self, address: SocketAddr) -> bool {
        self.listeners().any(|listener| {
            let ListenAddress::Ip(own) = listener.settings().address else { return false };
            address.port() != 0 && own.port() == address.port() && own.is_ipv4() == address.is_ipv4()
        })
    }

    /// Opens, updates and closes the listeners as planned. The caller must handle the clients of removed listeners.
    pub(super) fn apply(&mut self, ListenerChange(wanted): ListenerChange) {
        self.are_open = true;
        let mut before = std::mem::take(&mut self.listeners);
        for OpenListener { listener, .. } in &before {
            let (name, address) = (&listener.name, &listener.settings().address);
            if wanted.iter().all(|new| new.name != *name) {
                listener.close();
            }
            if wanted.iter().all(|new| new.settings.address != *address) {
                tracing::info!(%name, %address, "no longer listening");
                remove_socket_file(address);
            }
        }
        for PlannedListener { name, settings, unix_mode, sockets } in wanted {
            if let ListenAddress::Unix(path) = &settings.address
                && let Err(error) = fs::set_permissions(path, Permissions::from_mode(unix_mode))
            {
                tracing::warn!(%name, %error, "cannot apply unix_mode to the socket");
            }
            let old = before.iter().position(|open| open.listener.name == name).map(|at| before.remove(at));
            let listener = match &old {
                Some(old) => {
                    old.listener.replace(settings);
                    Arc::clone(&old.listener)
                }
                None => Listener::new(name, settings),
            };
            let open = sockets.map(|sockets| self.open(listener, sockets)).or(old);
            self.listeners.extend(open);
        }
    }

    /// Makes the loop threads accept connections for `listener`.
    fn open(
        &self,
        listener: Arc<Listener>,
        NewSockets { bound, clones_for_threads, address_claim }: NewSockets,
    ) -> OpenListener {
        let (in_use_sender, in_use) = watch::channel(());
        for (socket, thread) in clones_for_threads.into_iter().zip(&self.loop_senders) {
            // Sending fails only if the thread has ended or its queue is full, which means that the node is stopping.
            let _ = thread.try_send(LoopCommand::Accept(socket, Arc::clone(&listener), in_use_sender.clone()));
        }
        match bound.first().and_then(Bound::address) {
            Some(address) => tracing::info!(name = %listener.name, %address, "listening"),
            None => tracing::info!(name = %listener.name, address = %listener.settings().address, "listening"),
        }
        OpenListener { listener, sockets: bound, address_claim, _in_use: in_use }
    }

    /// Passes a connection from the dashboard's MQTT console to the first event loop thread.
    pub(super) fn adopt_console_connection(&self, adopted: AdoptedSocket) {
        if let (Some(thread), Some(console)) = (self.loop_senders.first(), &self.console_listener) {
            // If the thread's command queue is full, the connection is closed and the dashboard shows it as
            // disconnected.
            let _ = thread.try_send(LoopCommand::Adopt(adopted, Arc::clone(console)));
        }
    }

    /// Passes a bridge's local connection to an event loop thread. `listener` belongs to that bridge, and each bridge
    /// always gets the same thread.
    pub(super) fn adopt_bridge_connection(&self, client: AdoptedSocket, listener: &Arc<Listener>) {
        let number = listener.name.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        if let Some(thread) = self.loop_senders.get(number % self.loop_senders.len().max(1)) {
            // If the thread's command queue is full, the connection is closed and the bridge reconnects.
            let _ = thread.try_send(LoopCommand::Adopt(client, Arc::clone(listener)));
        }
    }

    /// Sets the limits for connections from the dashboard's MQTT console.
    pub(super) fn set_console_limits(&mut self, limits: Arc<Limits>) {
        let settings = unrestricted_listener_settings(
            ListenAddress::Ip(([127, 0, 0, 1], 0).into()),
            MAX_CONSOLE_CONNECTIONS,
            limits,
        );
        match &self.console_listener {
            Some(console) => console.replace(settings),
            None => self.console_listener = Some(Listener::new("admin".into(), settings)),
        }
    }

    /// Closes all sockets when the node stops, so that clients try another node.
    pub(super) fn close_sockets(&mut self) {
        for open in std::mem::take(&mut self.listeners) {
            remove_socket_file(&open.listener.settings().address);
        }
    }
}

/// The settings of a listener that has no socket, and whose clients have all permissions.
fn unrestricted_listener_settings(
    address: ListenAddress,
    max_connections: usize,
    limits: Arc<Limits>,
) -> ListenerSettings {
    ListenerSettings {
        address,
        anonymous: true,
        anonymous_is_local: false,
        known: Some(Arc::new(Identity::operator())),
        bridge: false,
        max_connections,
        connection_rate: 0,
        strict: false,
        transport: Options { mqtt: true, max_first_frame: limits.first_packet(), ..Options::default() },
        methods: None,
        limits,
    }
}

fn remove_socket_file(address: &ListenAddress) {
    if let ListenAddress::Unix(path) = address {
        // Ignore errors, because the operator may have removed the socket file already.
        let _ = fs::remove_file(path);
    }
}

/// Binds one socket for each of the `threads` event loop threads.
fn bind_per_thread(address: &ListenAddress, threads: usize, mode: u32) -> io::Result<Vec<Bound>> {
    let mut sockets = Vec::with_capacity(threads);
    match address {
        ListenAddress::Ip(address) => {
            let mut address = *address;
            for _ in 0..threads {
                let shared = sockets.first().filter(|_| !can_reuse_port());
                let socket = shared.map_or_else(|| Bound::tcp(address), Bound::try_clone)?;
                // If the configured port is 0, the other sockets must use the port that the system chose for the first
                // one.
                address = socket.address().unwrap_or(address);
                sockets.push(socket);
            }
        }
        ListenAddress::Unix(path) => {
            let first = Bound::unix(path, mode)?;
            for _ in 1..threads {
                sockets.push(first.try_clone()?);
            }
            sockets.push(first);
        }
    }
    Ok(sockets)
}
