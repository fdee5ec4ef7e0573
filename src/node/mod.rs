//! The node: builds all parts from the configuration, and starts and stops them in order.
//!
//! Start: read files, recover the store, load sessions and routes, start threads, detach what a crash left attached, listen,
//! start bridges. Stop: end bridges, disconnect clients, checkpoint and sync. Reload: read the new configuration and everything
//! that it names, bind new sockets, and only then change anything.
//!
//! | file | what it does |
//! | --- | --- |
//! | `build` | builds the parts from a configuration |
//! | `listeners`, `bridges`, `cluster` | listeners; bridges; the node as part of a cluster |
//! | `reload`, `bridge_changes` | applies a new configuration; bridge settings that change at run time |
//! | `files`, `watcher`, `mounts` | the files that settings name; loads rotated credentials; detects stale bind mounts |
//! | `backups` | backups of the running broker, and when they are due |
//! | `allocator` | tunes the allocator for large messages |
//! | `private_files` | keeps others from the files of the data folder |
//! | `admin_api`, `systemd` | what the admin API may do; readiness and watchdog |

mod admin_api;
mod allocator;
mod backups;
mod bridge_changes;
mod bridges;
mod build;
mod cluster;
mod files;
mod listeners;
mod mounts;
mod private_files;
mod reload;
mod systemd;
mod watcher;

use crate::node::bridge_changes::OverridesStore;
#[doc(hidden)]
pub use crate::node::build::build_parts as parts;
pub use crate::node::build::{build_parts, load};
use crate::node::listeners::{ListenerChange, LoopCommand, MAX_PENDING_COMMANDS, OpenListeners};
use nightjar_backup::Backups;
use nightjar_bridge::{BridgeConfig, Bridges};
use nightjar_broker::{Broker, Handle, Limits};
use nightjar_cluster::Member;
use nightjar_config::{Config, ConfigErrors, Loaded, Sources};
use nightjar_platform::clock::Clock;
use nightjar_platform::signal::Signal;
use nightjar_platform::{memory, open_files, signal, supervisor, task};
use nightjar_store::{Durability, Store, StoreConfig, StoreError};
use parking_lot::Mutex;
pub use reload::ReloadError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;
pub use systemd::notify_failed;
use systemd::{LoopHeartbeats, Watchdog};
use thiserror::Error;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::watch;

/// How often a cluster node reports its status to systemd.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a stop waits for the last checkpoint.
const LAST_CHECKPOINT_TIME: Duration = Duration::from_secs(3);
/// How long a stop takes at most beyond the time of the clients, which counts as its default if it is shorter. With that a
/// stop ends within Docker's 10 s, even if the system then completes a slow write.
const STOP_MARGIN: Duration = Duration::from_secs(3);
/// What clients have of their time even if bridges took all of it.
const LEAST_CLIENT_TIME: Duration = Duration::from_secs(1);
/// How long clients wait for the first administrator.
const ADMINISTRATOR_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code after a panic, as after a failure of the store (`EX_SOFTWARE`).
const PANIC_EXIT_CODE: i32 = 70;

/// Why a node did not start or stopped by itself.
#[derive(Debug, Error)]
pub enum Error {
    /// The configuration, or a file that it names, has mistakes.
    #[error(transparent)]
    Mistakes(#[from] ConfigErrors),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A listener cannot be opened.
    #[error("cannot listen on {address} (listener {name}): {source}")]
    Listen {
        /// The listener's name.
        name: Arc<str>,
        /// Its address.
        address: nightjar_config::ListenAddress,
        /// The error of the system.
        source: std::io::Error,
    },
    /// The system did not provide a thread, a runtime or a signal handler.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

/// Runs a node until SIGTERM or SIGINT, then stops it cleanly. SIGHUP reloads the configuration from `sources`.
///
/// A failure of the store, or a panic in a thread or task that the node depends on, ends the process with exit code 70.
///
/// # Errors
/// When the node cannot start, or when its membership in the cluster ends.
pub fn run(sources: &Sources, loaded: Loaded) -> Result<(), Error> {
    supervisor::set_handler(exit_after_panic);
    let shutdown_timeout = loaded.config.node.shutdown_timeout;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // Signal handlers come first: an early SIGHUP, sent by a log rotation, must not end the process.
    let signals = runtime.block_on(async { signal::Signals::new() })?;
    let starting = systemd::Starting::begin(|| "recovering the data".to_owned())?;
    let mut node = Node::start(sources, loaded)?;
    drop(starting);
    allocator::raise_thresholds();
    let outcome = runtime.block_on(node.run_until_stopped(signals));
    let deadline = shutdown_timeout.max(Config::default().node.shutdown_timeout) + STOP_MARGIN;
    let (done, stopped) = sync_channel(1);
    task::thread("stop", move || {
        node.stop(shutdown_timeout);
        let _ = done.send(());
    })?;
    match stopped.recv_timeout(deadline) {
        Ok(()) => tracing::info!("stopped"),
        // Like a crash, which loses nothing that was acknowledged.
        Err(RecvTimeoutError::Timeout) => {
            tracing::warn!(deadline = %format_args!("{}s", deadline.as_secs_f64()), "shutdown timed out: the next start will recover the data")
        }
        Err(RecvTimeoutError::Disconnected) => return Err(std::io::Error::other("the shutdown failed").into()),
    }
    outcome
}

/// An orderly stop could wait for the part that has panicked. Like any crash, this loses nothing that was acknowledged.
fn exit_after_panic(source: &str, panic: &str) {
    tracing::error!(source, panic, "a background task panicked: stopping the node; this is a bug, please report it");
    nightjar_telemetry::flush();
    std::process::exit(PANIC_EXIT_CODE);
}

/// A running node.
struct Node {
    broker: Arc<Broker>,
    store: Store,
    shared: Arc<NodeShared>,
    heartbeats: LoopHeartbeats,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
    feeder: JoinHandle<()>,
    presence: JoinHandle<()>,
    membership: Option<cluster::Membership>,
    /// The bridges and listeners that start when the node is ready for clients.
    not_opened: Option<(Vec<BridgeConfig>, ListenerChange)>,
}

/// The parts of a node that a reload, the admin API and the bridges use.
struct NodeShared {
    broker: Arc<Broker>,
    clock: Clock,
    sources: Sources,
    /// The mounts at startup.
    mounts: mounts::Mounts,
    state: Mutex<State>,
    bridges: Bridges,
    /// The node's membership in its cluster; `None` for a single node.
    member: Option<Arc<Member>>,
    admin: Mutex<Option<nightjar_admin::Server>>,
    backups: Arc<Backups>,
    heartbeats: LoopHeartbeats,
}

impl NodeShared {
    /// Lets the first clients in.
    fn open_listeners(&self, change: ListenerChange) -> Result<(), Error> {
        let mut state = self.state.lock();
        change.listen(state.loaded.config.limits.backlog)?;
        state.listeners.apply(change);
        Ok(())
    }
}

impl NodeShared {
    /// Creates the initial dynamic-security administrator if `auth.admin_password` is set. Until that user exists, an anonymous
    /// listener would give every client full access.
    async fn make_first_administrator(&self) {
        let Some(password) = self.state.lock().loaded.config.auth.admin_password.clone() else { return };
        let handle = Handle::new(Arc::clone(&self.broker));
        let making = task::spawn(async move {
            if let Err(why) = handle.ensure_administrator("admin", password.reveal()).await {
                tracing::error!(%why, "cannot create the initial administrator from auth.admin_password");
            }
        });
        if task::timeout(ADMINISTRATOR_TIMEOUT, making).await.is_err() {
            tracing::warn!("the initial administrator is not stored yet: accepting clients without dynamic security");
        }
    }
}

struct State {
    loaded: Loaded,
    /// The configuration of the start, which has what a reload cannot change.
    started: Config,
    /// The settings that have changed since, and take effect at a restart.
    needs_restart: Vec<String>,
    files: files::FileContents,
    watcher: watcher::Watcher,
    overrides: OverridesStore,
    listeners: OpenListeners,
}

impl Node {
    fn start(sources: &Sources, loaded: Loaded) -> Result<Self, Error> {
        let clock = Clock::machine();
        let config = &loaded.config;
        open_files::raise_limit();
        let mounts = mounts::Mounts::read();
        let (watcher, parts) = watcher::Watcher::start(config, || build_parts(&loaded, &clock, None))?;
        reload::log_warnings(&parts.warnings);
        tracing::info!(limit = open_files::limit(), connections = parts.limits.max_sockets(), "file descriptor limit");
        parts.access.warn_of_unproved_names();
        let (opened, member) = cluster::open_store(store_config(config), parts.cluster, &clock)?;
        if let Some(member) = &member {
            member.set_options(cluster::member_options(config));
        }
        private_files::protect(&config.node.data);
        let (store, cluster) = (opened.store().clone(), cluster::cluster_handle(member.as_ref()));
        let broker = Broker::new(store.clone(), clock.clone(), parts.limits, parts.access, cluster);
        let is_closed =
            |listener: &&nightjar_config::Listener| listener.anonymous && broker.access().auth.closes(&listener.name);
        for listener in config.listeners.iter().filter(is_closed) {
            tracing::info!(name = %listener.name, "dynamic security is enabled: this listener accepts only authenticated clients");
        }
        let workers = config.node.worker_count();
        let (commands, inboxes): (Vec<_>, Vec<_>) = (0..workers).map(|_| channel(MAX_PENDING_COMMANDS)).unzip();
        let mut listeners = OpenListeners::new(commands);
        // The sockets are bound before any thread starts, so an address in use is reported early.
        let listener_change = listeners.prepare(parts.listeners, |name| unix_mode(config, name))?;
        let membership = match member {
            Some(member) => Some(cluster::Membership::start(member, opened, &broker)?),
            None => {
                opened.start(broker.effect_handler())?;
                detach_all(&broker, &store)?;
                None
            }
        };
        broker.publish_presence(config.sys.presence);
        let presence = {
            let broker = Arc::clone(&broker);
            task::thread("presence", move || broker.run_presence())?
        };
        let feeder = {
            let broker = Arc::clone(&broker);
            task::thread("feeder", move || broker.run_backlog_reader())?
        };
        let heartbeats = LoopHeartbeats::new(clock.clone(), workers);
        let (stop, stopped) = watch::channel(false);
        let (prepared, started) = sync_channel(workers);
        let mut threads = Vec::new();
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let (broker, prepared, stopped) = (Arc::clone(&broker), prepared.clone(), stopped.clone());
            let (sys_interval, heartbeats) = (config.sys.interval, heartbeats.clone());
            let body = move || run_loop(&broker, number, heartbeats, sys_interval, inbox, &prepared, stopped);
            threads.push(task::thread(&format!("loop-{number}"), body)?);
        }
        for _ in 0..workers {
            started.recv().map_err(|_| std::io::Error::other("a worker thread exited during startup"))??;
        }
        listeners.set_console_limits(Arc::new(Limits::new(config, None)));
        let overrides = OverridesStore::new(&loaded.config);
        let files = files::FileContents::read(&loaded.config);
        let (started, needs_restart) = (loaded.config.clone(), Vec::new());
        let state = Mutex::new(State { started, needs_restart, loaded, files, watcher, overrides, listeners });
        let member = membership.as_ref().map(|membership| Arc::clone(&membership.member));
        let shared = Arc::new_cyclic(|shared| NodeShared {
            broker: Arc::clone(&broker),
            backups: backups::make(shared, &store, &broker, member.as_ref(), &clock),
            bridges: Bridges::new(bridges::bridge_host(shared), Handle::new(Arc::clone(&broker)), clock.clone()),
            clock,
            sources: sources.clone(),
            mounts,
            state,
            member,
            admin: Mutex::new(None),
            heartbeats: heartbeats.clone(),
        });
        if let Some(member) = &shared.member {
            let shared = Arc::downgrade(&shared);
            member.on_reload_with_warnings(move || reload::for_other_node(shared.clone()));
        }
        let mut node = Self {
            broker,
            store,
            shared,
            heartbeats,
            stop,
            threads,
            feeder,
            presence,
            membership,
            not_opened: Some((parts.bridges, listener_change)),
        };
        if node.membership.is_some() {
            // In a cluster no bridge runs here until the cluster assigns it to this node.
            drop(node.shared.bridges.set_assignment(BTreeSet::new(), BTreeSet::new())?);
        }
        if let (None, Some((bridges, _))) = (&node.membership, &mut node.not_opened) {
            // Before clients can publish: earlier messages would be acknowledged but not forwarded. And before the API can
            // change bridges, which their start would undo.
            node.shared.bridges.start(std::mem::take(bridges))?;
        }
        // Whoever is let in may ask the API as well.
        crate::node::admin_api::start_admin_api(&node.shared)?;
        if node.membership.is_none() && node.shared.state.lock().loaded.config.auth.admin_password.is_none() {
            node.start_serving()?;
        }
        Ok(node)
    }

    /// Opens the listeners of a standalone node.
    fn start_serving(&mut self) -> Result<(), Error> {
        if let Some((_, change)) = self.not_opened.take() {
            self.shared.open_listeners(change)?;
        }
        Ok(())
    }

    /// Handles signals, certificates and changes from the cluster until the node stops.
    async fn run_until_stopped(&mut self, mut signals: signal::Signals) -> Result<(), Error> {
        self.shared.poll_credentials();
        let (mut credentials, mut status) = (task::interval(watcher::POLL_INTERVAL), task::interval(STATUS_INTERVAL));
        let member = self.membership.as_ref().map(|of| Arc::clone(&of.member));
        let watchdog = Watchdog::new(self.store.clone(), self.heartbeats.clone(), member.clone());
        let mut watchdog_run = std::pin::pin!(watchdog.run());
        if self.membership.is_none() && self.not_opened.is_some() {
            self.shared.make_first_administrator().await;
            self.start_serving()?;
        }
        let (bridges, mut change) = self.not_opened.take().unzip();
        let prepared = cluster::prepare_bridges(member, Arc::clone(&self.shared), bridges.unwrap_or_default());
        let mut prepared = std::pin::pin!(prepared);
        let mut assignment = self.membership.as_ref().map(|of| of.member.bridge_assignment());
        let mut override_changes = self.membership.as_ref().map(|of| of.member.bridge_override_changes());
        // Overrides that were agreed on before the listeners opened are applied afterwards.
        override_changes.iter_mut().for_each(watch::Receiver::mark_changed);
        let mut membership_end =
            std::pin::pin!(cluster::wait_for_end(self.membership.as_mut().map(|of| of.take_error())));
        // In a cluster clients are served when the node has a quorum.
        let mut waiting = match self.shared.member.clone().filter(|_| change.is_some()) {
            Some(member) => Some(systemd::Starting::begin(move || cluster::waiting_for(&member.status()))?),
            None => None,
        };
        if waiting.is_none() {
            systemd::notify_ready();
        }
        let shared = Arc::clone(&self.shared);
        let backups = Arc::clone(&shared.backups).run(move || backups::schedule(&shared));
        let mut backups = std::pin::pin!(backups);
        loop {
            tokio::select! {
                signal = signals.next() => match signal {
                    Signal::Stop(name) => {
                        tracing::info!(signal = name, "stopping");
                        return Ok(());
                    }
                    Signal::Reload => {
                        if waiting.is_none() {
                            systemd::notify_reloading();
                        }
                        // The result is logged.
                        let _ = self.shared.reload();
                        if waiting.is_none() {
                            systemd::notify_ready();
                        }
                    }
                },
                () = &mut watchdog_run => {}
                () = &mut backups, if change.is_none() => {}
                outcome = &mut prepared, if change.is_some() => {
                    outcome?;
                    if let Some(change) = change.take() {
                        self.shared.open_listeners(change)?;
                        waiting = None;
                        systemd::notify_ready();
                    }
                }
                new_assignment = cluster::next_bridge_assignment(&mut assignment) => cluster::apply_bridge_assignment(&self.shared, self.membership.as_ref(), new_assignment)?,
                () = cluster::wait_for_override_change(&mut override_changes), if change.is_none() => {
                    // The result is logged.
                    let _ = self.shared.apply_agreed_overrides();
                }
                error = &mut membership_end => return Err(error.into()),
                _ = credentials.tick() => self.shared.poll_credentials(),
                _ = status.tick() => {
                    if let (Some(member), None) = (&self.shared.member, &waiting) {
                        systemd::notify_serving(member.status().unready().as_deref());
                    }
                }
            }
        }
    }

    fn stop(self, timeout: Duration) {
        systemd::notify_stopping();
        let clock = Clock::machine();
        let begun = clock.tick();
        let elapsed = || Duration::from_millis(clock.tick().since(begun));
        let admin = self.shared.admin.lock().take();
        if let Some(admin) = admin {
            admin.stop();
        }
        // Bridges stop first, while the broker can still process their disconnects.
        self.shared.bridges.stop();
        self.broker.begin_stop();
        self.shared.state.lock().listeners.close_sockets();
        let until = timeout.max(elapsed() + timeout.min(LEAST_CLIENT_TIME));
        while self.broker.connected() > 0 && elapsed() < until {
            std::thread::sleep(Duration::from_millis(10));
        }
        // This fails only if all loop threads have ended already.
        let _ = self.stop.send(true);
        for thread in self.threads {
            let _ = thread.join();
        }
        self.broker.stop_backlog_reader();
        let _ = self.feeder.join();
        self.broker.stop_presence();
        let _ = self.presence.join();
        if let Some(membership) = self.membership {
            membership.member.stop();
            // A panic of the thread was already logged.
            let _ = membership.thread.join();
        }
        self.store.stop_within(LAST_CHECKPOINT_TIME);
    }
}

/// Detaches what a crash has left attached. On a full disk that waits until there is space, and the node serves meanwhile what
/// needs none.
fn detach_all(broker: &Arc<Broker>, store: &Store) -> Result<(), Error> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let broker = Arc::clone(broker);
    let detaching = task::thread("detach", move || runtime.block_on(broker.recover_after_restart()))?;
    while !detaching.is_finished() && store.is_writable() {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Runs a loop thread: its runtime, its sockets and its connections.
fn run_loop(
    broker: &Arc<Broker>,
    number: usize,
    heartbeats: LoopHeartbeats,
    sys_interval: Option<Duration>,
    mut inbox: Receiver<LoopCommand>,
    prepared: &SyncSender<Result<(), Error>>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut serve = |runtime: Runtime| {
        runtime.block_on(async {
            let thread = broker.start_thread(number == 0, sys_interval);
            task::spawn(heartbeats.clone().run(number));
            let _ = prepared.send(Ok(()));
            let open = async {
                while let Some(command) = inbox.recv().await {
                    match command {
                        LoopCommand::Adopt(adopted, listener) => thread.adopt(adopted, &listener),
                        LoopCommand::Accept(socket, listener, in_use) => match socket.start() {
                            Ok(acceptor) => {
                                thread.accept_until(acceptor, listener, async move { in_use.closed().await })
                            }
                            Err(error) => tracing::error!(%error, name = %listener.name, "a worker thread cannot accept connections on this listener"),
                        },
                    }
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = open => {}
                _ = stopped.wait_for(|stopped| *stopped) => {}
            }
        });
        // Connections that did not end in time are dropped here.
        runtime.shutdown_background();
    };
    match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => serve(runtime),
        Err(error) => drop(prepared.send(Err(error.into()))),
    }
}

fn unix_mode(config: &Config, listener: &str) -> u32 {
    config.listeners.iter().find(|of| of.name == listener).map_or(0o660, |of| of.unix_mode)
}

fn store_config(config: &Config) -> StoreConfig {
    let store = &config.store;
    // A checkpoint has its changes in memory twice, sled's cache lies beside them, and a start reads a whole segment: together a
    // small part of what there is. Changes may grow to twice the size that begins a checkpoint, and by what is pending.
    let most = memory::available_bytes() / 16;
    StoreConfig {
        durability: match store.durability {
            nightjar_config::Durability::Sync => Durability::Sync,
            nightjar_config::Durability::Interval => Durability::Interval(store.sync_interval),
            nightjar_config::Durability::Memory => Durability::Memory,
        },
        shards: store.shards,
        segment_bytes: store.segment_size.min(most),
        journal_budget: store.journal_budget,
        checkpoint_overlay_bytes: usize::try_from(store.checkpoint_size.min(most / 2)).unwrap_or(usize::MAX),
        checkpoint_interval: store.checkpoint_interval,
        sled_cache_bytes: store.sled_cache.min(most),
        pending_bytes: usize::try_from(store.pending_size.min(most / 2)).unwrap_or(usize::MAX),
        free_space_floor: store.free_space_floor,
        reserve_bytes: store.reserve,
        ..StoreConfig::new(&config.node.data)
    }
}
