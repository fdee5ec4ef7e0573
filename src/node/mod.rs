//! The node: builds all parts from the configuration, and starts and stops them in order.
//!
//! - Start: read files, recover the store, load sessions and routes, start threads, detach the sessions that a crash
//!   left attached, start bridges and the admin API, and listen.
//! - Stop: stop bridges, disconnect clients, checkpoint and sync.
//! - Reload: read the new configuration and the files that it names, bind new sockets, and only then change anything.
//!
//! A module may import only earlier modules of this table, and the items that this file defines.
//!
//! | module | purpose |
//! | --- | --- |
//! | `allocator`, `systemd` | tunes the allocator, and returns freed memory; readiness and watchdog |
//! | `private_files` | restricts the files in the data directory to their owner |
//! | `mosquitto` | the configuration and the exports of a node that runs in mosquitto's place |
//! | `source`, `files` | where the configuration comes from; digests of the files that it names |
//! | `file_texts`, `mounts` | detect partly written files and stale bind mounts |
//! | `config_warnings`, `stream_warnings` | warn about settings that are valid but probably unintended |
//! | `disk_budget` | warns when the configured budgets cannot fit the disk |
//! | `peers`, `peer_rules`, `cluster` | requests between nodes; exchanges access rules; the node as part of a cluster |
//! | `admin_settings`, `build` | build the parts from the configuration |
//! | `listeners`, `event_loop`, `bridges` | listeners; the threads that serve connections; bridges |
//! | `deleted_bridges` | finds the queues of bridges that are no longer configured |
//! | `backups` | backups of the running broker, and when they are due |
//! | `rollback_period`, `upgrade` | measures how long the new release has run; finalizes an upgrade |
//! | `watcher` | loads rotated credentials |
//! | `config_status`, `preview` | reports values, failed reloads and unapplied edits; previews a reload |
//! | `revocation` | revokes users although a reload has failed |
//! | `reload`, `config_watch` | applies a new configuration; reloads when the configuration files change |
//! | `cluster_bridges`, `bridge_changes` | applies run-time bridge changes in a cluster; makes and stores them |
//! | `admin_api` | the node operations of the admin API |
//! | `running` | runs a node on its own thread: the only way to start and stop one |
//! | `process` | adds what the program needs: signals, systemd, limits and exit codes |

mod admin_api;
mod admin_settings;
mod allocator;
mod backups;
mod bridge_changes;
mod bridges;
pub(crate) mod build;
mod cluster;
mod cluster_bridges;
mod config_status;
mod config_warnings;
mod config_watch;
mod deleted_bridges;
mod disk_budget;
mod event_loop;
mod file_texts;
mod files;
mod listeners;
pub(crate) mod mosquitto;
mod mounts;
mod peer_rules;
mod peers;
mod preview;
mod private_files;
pub(crate) mod process;
mod reload;
mod revocation;
mod rollback_period;
mod running;
mod source;
mod stream_warnings;
mod systemd;
mod upgrade;
mod watcher;

use crate::node::bridge_changes::OverridesStore;
use crate::node::event_loop::run_event_loop;
pub(crate) use crate::node::listeners::LocalListener;
use crate::node::listeners::{ListenerChange, LoopCommand, MAX_PENDING_COMMANDS, OpenListeners};
pub(crate) use crate::node::running::{Lifecycle, Phase, RunningNode, StopError};
pub(crate) use crate::node::source::ConfigSource;
pub use build::load;
use futures_util::FutureExt as _;
use nightjar_backup::Backups;
use nightjar_bridge::{BridgeConfig, Bridges};
use nightjar_broker::{Broker, Handle, Limits};
use nightjar_cluster::Member;
use nightjar_config::{Config, ConfigErrors, Loaded};
use nightjar_platform::clock::Clock;
use nightjar_platform::{memory, open_files, task};
use nightjar_store::{Durability, Fatal, Store, StoreConfig, StoreError};
use parking_lot::Mutex;
pub use process::run;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::Duration;
use systemd::LoopHeartbeats;
pub(crate) use systemd::notify_failed;
use thiserror::Error;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::watch;

/// How long a stop waits for the last checkpoint.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time that clients have to disconnect, even if stopping the bridges used up the shutdown timeout.
const MIN_DISCONNECT_TIME: Duration = Duration::from_secs(1);
/// How long the listeners stay closed while the initial administrator is being created.
const CREATE_ADMINISTRATOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a node did not start, or failed later.
#[derive(Debug, Error)]
pub enum Error {
    /// The configuration, or a file that it names, has errors.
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
        /// The listener's address.
        address: nightjar_config::ListenAddress,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A thread, a runtime or a signal handler could not be created.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

impl Error {
    /// Whether the node has stopped only because its repair continues at the next start.
    pub(crate) fn asks_for_restart(&self) -> bool {
        matches!(self, Self::System(error) if nightjar_cluster::RestartForRepair::is(error))
    }
}

/// A node that has started.
struct Node {
    shared: Arc<NodeShared>,
    /// The bound address of the first TCP listener.
    address: Option<SocketAddr>,
    /// The bridges and listeners to start once the node is ready for clients.
    pending_bridges_and_listeners: Option<(Vec<BridgeConfig>, ListenerChange)>,
}

/// Everything that must be stopped at shutdown. After a failed start, only some fields are set.
#[derive(Default)]
struct NodeResources {
    store: Option<Store>,
    broker: Option<Arc<Broker>>,
    shared: Option<Arc<NodeShared>>,
    loop_stop_signal: watch::Sender<bool>,
    loop_threads: Vec<JoinHandle<()>>,
    backlog_reader_thread: Option<JoinHandle<()>>,
    presence_thread: Option<JoinHandle<()>>,
    membership: Option<cluster::Membership>,
}

/// The parts of a node that a reload, the admin API and the bridges use.
pub(crate) struct NodeShared {
    pub(crate) broker: Arc<Broker>,
    pub(crate) store: Store,
    /// The tokio runtime of one of the event loop threads.
    event_loop: tokio::runtime::Handle,
    pub(crate) local_listener: LocalListener,
    clock: Clock,
    config_source: ConfigSource,
    /// The process's mount table at startup, for detecting stale bind mounts.
    startup_mounts: mounts::Mounts,
    state: Mutex<NodeState>,
    bridges: Bridges,
    deleted_bridges: Mutex<deleted_bridges::DeletedBridges>,
    /// The node's cluster membership, or `None` for a standalone node.
    member: Option<Arc<Member>>,
    peer_rules: peer_rules::PeerRules,
    admin_server: Mutex<Option<nightjar_admin::Server>>,
    backups: Arc<Backups>,
    upgrade: upgrade::Upgrade,
    heartbeats: LoopHeartbeats,
}

impl NodeShared {
    /// Opens the initial listeners.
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
    async fn create_initial_administrator(&self) {
        let Some(password) = self.state.lock().loaded.config.auth.admin_password.clone() else { return };
        let handle = Handle::new(Arc::clone(&self.broker));
        let creation = task::spawn(async move {
            if let Err(why) = handle.access().ensure_administrator("admin", password.reveal()).await {
                tracing::error!(%why, "cannot create the initial administrator from auth.admin_password");
            }
        });
        if task::timeout(CREATE_ADMINISTRATOR_TIMEOUT, creation).await.is_err() {
            tracing::warn!("the initial administrator is not stored yet: accepting clients without dynamic security");
        }
    }
}

struct NodeState {
    loaded: Loaded,
    /// The configuration at startup. Its values still apply to the settings that a reload cannot change.
    startup_config: Config,
    /// The settings that have changed since startup and take effect at the next restart.
    settings_needing_restart: Vec<String>,
    file_contents: files::FileContents,
    config_status: config_status::ConfigStatus,
    credential_watcher: watcher::CredentialWatcher,
    /// The state of the automatic reload, or `None` unless `node.watch_config` is set.
    config_watch: Option<config_watch::ConfigWatch>,
    /// The users of the last successful reload, if a later one has failed.
    access_before_revocation: Option<Arc<nightjar_broker::Access>>,
    overrides_store: OverridesStore,
    listeners: OpenListeners,
}

impl Node {
    /// Starts the node's components, and adds each to `resources` so that it can be stopped. The store calls `fatal` if
    /// it fails.
    fn start(source: ConfigSource, loaded: Loaded, fatal: Fatal, resources: &mut NodeResources) -> Result<Self, Error> {
        let clock = Clock::machine();
        let config = &loaded.config;
        let mounts = mounts::Mounts::read();
        // Read the files before building the parts, so that a change in between is still detected.
        let files = files::FileContents::read(config);
        let config_watch = config.node.watch_config.then(|| config_watch::ConfigWatch::new(&source, config));
        let (watcher, parts) = watcher::CredentialWatcher::start(config, || build::build_parts(&loaded, &clock, None))?;
        config_warnings::log_warnings(&parts.warnings);
        tracing::info!(limit = open_files::limit(), connections = parts.limits.max_sockets(), "file descriptor limit");
        let period = rollback_period::RollbackPeriod::load(&config.node.data, config.upgrade.finalize_after);
        let (opened, member) =
            cluster::open_store(StoreConfig { fatal, ..store_config(config) }, parts.cluster, &clock)?;
        let upgrade = upgrade::Upgrade::new(period);
        if let Some(member) = &member {
            member.set_options(cluster::member_options(config));
        }
        private_files::restrict_to_owner(&config.node.data);
        let (store, cluster) = (opened.store().clone(), cluster::cluster_handle(member.as_ref()));
        resources.store = Some(store.clone());
        let broker = Broker::new(store.clone(), clock.clone(), parts.limits, parts.access, cluster);
        resources.broker = Some(Arc::clone(&broker));
        config_warnings::log_warnings(&broker.role_warnings());
        let is_closed =
            |listener: &&nightjar_config::Listener| listener.anonymous && broker.access().auth.closes(&listener.name);
        for listener in config.listeners.iter().filter(is_closed) {
            tracing::info!(name = %listener.name, "dynamic security is enabled: this listener accepts only authenticated clients");
        }
        let workers = config.node.worker_count().max(1);
        let (commands, inboxes): (Vec<_>, Vec<_>) = (0..workers).map(|_| channel(MAX_PENDING_COMMANDS)).unzip();
        let local_listener = LocalListener::new(commands[0].clone(), config);
        let mut listeners = OpenListeners::new(commands);
        // The sockets are bound before any thread starts, so an address in use is reported early.
        let listener_change = listeners.prepare_change(parts.listeners, |name| unix_mode(config, name))?;
        match &member {
            Some(member) => {
                resources.membership = Some(cluster::Membership::start(Arc::clone(member), opened, &broker)?)
            }
            None => {
                opened.start_standalone(broker.effect_applier())?;
                detach_sessions_after_crash(&broker, &store, resources.loop_stop_signal.subscribe())?;
            }
        }
        let (event_loop, heartbeats) = resources.start_threads(&broker, config, &clock, inboxes)?;
        listeners.set_console_limits(Arc::new(Limits::for_clients(config, None)));
        let state = Mutex::new(NodeState {
            config_status: Default::default(),
            startup_config: config.clone(),
            overrides_store: OverridesStore::new(config),
            settings_needing_restart: Vec::new(),
            loaded,
            file_contents: files,
            credential_watcher: watcher,
            config_watch,
            access_before_revocation: None,
            listeners,
        });
        let shared = Arc::new_cyclic(|shared| NodeShared {
            broker: Arc::clone(&broker),
            backups: backups::create_backup_service(shared, &store, &broker, member.as_ref(), &clock),
            bridges: Bridges::new(bridges::bridge_host(shared), Handle::new(Arc::clone(&broker)), clock.clone()),
            store,
            event_loop,
            local_listener,
            clock,
            config_source: source,
            startup_mounts: mounts,
            state,
            member,
            admin_server: Mutex::new(None),
            deleted_bridges: Mutex::default(),
            peer_rules: peer_rules::PeerRules::default(),
            upgrade,
            heartbeats,
        });
        if let Some(member) = &shared.member {
            let shared = Arc::downgrade(&shared);
            member.on_reload(move || reload::reload_for_peer(shared.clone()));
        }
        shared.record_config_applied(&mut shared.state.lock(), &parts.broken_bridges);
        resources.shared = Some(Arc::clone(&shared));
        let is_standalone = shared.member.is_none();
        let mut node = Self {
            shared,
            address: listener_change.first_tcp_address(),
            pending_bridges_and_listeners: Some((parts.bridges, listener_change)),
        };
        if !is_standalone {
            // In a cluster no bridge runs here until the cluster assigns it to this node.
            drop(node.shared.bridges.set_assignment(BTreeSet::new(), BTreeSet::new())?);
        }
        if let (true, Some((bridges, _))) = (is_standalone, &mut node.pending_bridges_and_listeners) {
            // Bridges start before clients can publish, or earlier messages would be acknowledged but not forwarded.
            // They also start before the API, because starting them would undo a change made through it.
            node.shared.bridges.start_all(std::mem::take(bridges))?;
            node.shared.update_deleted_bridges(&node.shared.state.lock().loaded.config);
        }
        // The API starts before the listeners, so that it is available as soon as clients can connect.
        crate::node::admin_api::start_admin_api(&node.shared, parts.admin)?;
        if is_standalone && node.shared.state.lock().loaded.config.auth.admin_password.is_none() {
            node.start_serving()?;
        }
        Ok(node)
    }

    /// Opens the listeners of a standalone node.
    fn start_serving(&mut self) -> Result<(), Error> {
        if let Some((_, change)) = self.pending_bridges_and_listeners.take() {
            self.shared.open_listeners(change)?;
        }
        Ok(())
    }

    /// Opens the listeners, then applies changes of watched files and of the cluster as they occur. Returns only if the
    /// node cannot continue.
    async fn serve(
        &mut self,
        mut membership: Option<&mut cluster::Membership>,
        lifecycle: &Lifecycle,
    ) -> Result<(), Error> {
        self.shared.poll_credentials();
        let mut polls = task::interval(watcher::FILE_POLL_INTERVAL);
        let mut bridge_polls = task::interval(deleted_bridges::POLL_INTERVAL);
        let member = self.shared.member.clone();
        if member.is_none() && self.pending_bridges_and_listeners.is_some() {
            self.shared.create_initial_administrator().await;
            self.start_serving()?;
        }
        let (bridges, mut change) = self.pending_bridges_and_listeners.take().unzip();
        let prepared =
            cluster::create_bridge_sessions(member.clone(), Arc::clone(&self.shared), bridges.unwrap_or_default());
        let mut prepared = std::pin::pin!(prepared);
        let mut assignment = member.as_ref().map(|member| member.bridge_assignment());
        let mut override_changes = member.as_ref().map(|member| member.bridge_override_changes());
        // Mark the overrides as changed, to apply any that the cluster committed before the listeners opened.
        override_changes.iter_mut().for_each(watch::Receiver::mark_changed);
        let mut membership_end =
            std::pin::pin!(cluster::wait_for_failure(membership.as_mut().map(|membership| membership.take_error())));
        // A cluster node serves clients when it has a quorum.
        if change.is_none() {
            lifecycle.advance(Phase::Serving);
        }
        let shared = Arc::clone(&self.shared);
        let backups = Arc::clone(&shared.backups).run(move || backups::backup_schedule(&shared));
        let mut backups = std::pin::pin!(backups);
        let yield_space =
            Arc::clone(&self.shared.backups).yield_space(|| Some(backups::backup_schedule(&self.shared)?.0));
        let mut disk_care =
            std::pin::pin!(futures_util::future::join(yield_space, self.shared.watch_managed_streams()));
        let mut peer_rules = std::pin::pin!(self.shared.peer_rules.run(member.as_ref(), &self.shared.broker));
        let mut upgrade = std::pin::pin!(self.shared.run_upgrade().fuse());
        loop {
            tokio::select! {
                () = &mut upgrade => {}
                () = &mut peer_rules => {}
                _ = &mut disk_care => {}
                () = &mut backups, if change.is_none() => {}
                outcome = &mut prepared, if change.is_some() => {
                    outcome?;
                    if let Some(change) = change.take() {
                        self.shared.open_listeners(change)?;
                        lifecycle.advance(Phase::Serving);
                    }
                }
                new_assignment = cluster::next_bridge_assignment(&mut assignment) => cluster::apply_bridge_assignment(&self.shared, membership.as_deref(), new_assignment)?,
                () = cluster::wait_for_override_change(&mut override_changes), if change.is_none() => {
                    // Errors are ignored here, because `apply_committed_overrides` logs them.
                    let _ = self.shared.apply_committed_overrides();
                }
                error = &mut membership_end => return Err(error.into()),
                _ = bridge_polls.tick(), if member.is_some() => {
                    self.shared.update_deleted_bridges(&self.shared.state.lock().loaded.config);
                }
                _ = polls.tick() => {
                    self.shared.reload_if_files_changed();
                    self.shared.poll_credentials();
                    self.shared.poll_config_status();
                }
            }
        }
    }
}

impl NodeResources {
    /// Starts the broker's threads, with one event loop for each inbox, and waits until the loops run. Returns one loop.
    fn start_threads(
        &mut self,
        broker: &Arc<Broker>,
        config: &Config,
        clock: &Clock,
        inboxes: Vec<Receiver<LoopCommand>>,
    ) -> Result<(tokio::runtime::Handle, LoopHeartbeats), Error> {
        let (workers, stopped) = (inboxes.len(), self.loop_stop_signal.subscribe());
        broker.publish_presence(config.sys.presence);
        self.presence_thread = {
            let broker = Arc::clone(broker);
            Some(task::thread("presence", move || broker.run_presence())?)
        };
        self.backlog_reader_thread = {
            let broker = Arc::clone(broker);
            Some(task::thread("feeder", move || broker.run_backlog_reader())?)
        };
        let heartbeats = LoopHeartbeats::new(clock.clone(), workers);
        let (prepared, started) = sync_channel(workers);
        for (number, inbox) in inboxes.into_iter().enumerate() {
            let (broker, prepared, stopped) = (Arc::clone(broker), prepared.clone(), stopped.clone());
            let (sys_interval, heartbeats) = (config.sys.interval, heartbeats.clone());
            let body = move || run_event_loop(&broker, number, heartbeats, sys_interval, inbox, prepared, stopped);
            self.loop_threads.push(task::thread(&format!("loop-{number}"), body)?);
        }
        drop(prepared);
        let next_loop =
            || started.recv().map_err(|_| std::io::Error::other("a worker thread exited during startup"))?;
        let event_loop = next_loop()?;
        for _ in 1..workers {
            next_loop()?;
        }
        Ok((event_loop, heartbeats))
    }

    /// Stops the node. Waits up to `client_time` for clients to disconnect, and up to `checkpoint_time` for the last
    /// checkpoint.
    fn stop(self, client_time: Duration, checkpoint_time: Duration) {
        let clock = Clock::machine();
        let started = clock.tick();
        let elapsed = || Duration::from_millis(clock.tick().since(started));
        if let Some(shared) = &self.shared {
            let admin = shared.admin_server.lock().take();
            if let Some(admin) = admin {
                admin.stop();
            }
            // Bridges stop first, while the broker can still process their disconnects.
            shared.bridges.stop();
            shared.broker.begin_stop();
            shared.state.lock().listeners.close_sockets();
            let until = client_time.max(elapsed() + client_time.min(MIN_DISCONNECT_TIME));
            while shared.broker.connected() > 0 && elapsed() < until {
                std::thread::sleep(Duration::from_millis(10));
            }
            shared.upgrade.save_at_shutdown();
        }
        // The supervisor has already reported any panic.
        let join = |thread: JoinHandle<()>| drop(thread.join());
        self.loop_stop_signal.send_replace(true);
        self.loop_threads.into_iter().for_each(join);
        if let Some(broker) = &self.broker {
            broker.flush_events();
            broker.stop_backlog_reader();
            self.backlog_reader_thread.into_iter().for_each(join);
            broker.stop_presence();
            self.presence_thread.into_iter().for_each(join);
        }
        if let Some(membership) = self.membership {
            membership.member.stop();
            join(membership.thread);
        }
        if let Some(store) = self.store {
            store.close_within(checkpoint_time);
        }
    }
}

/// Marks the sessions that were connected at the time of a crash as disconnected. On a full disk, this continues in the
/// background, so that the node can serve the requests that need no disk space.
fn detach_sessions_after_crash(
    broker: &Arc<Broker>,
    store: &Store,
    mut stopped: watch::Receiver<bool>,
) -> Result<(), Error> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let broker = Arc::clone(broker);
    let detach = async move {
        tokio::select! {
            () = broker.recover_after_restart() => {}
            _ = stopped.wait_for(|stopped| *stopped) => {}
        }
    };
    let detaching = task::thread("detach", move || runtime.block_on(detach))?;
    while !detaching.is_finished() && store.is_writable() {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn unix_mode(config: &Config, listener: &str) -> u32 {
    config.listeners.iter().find(|candidate| candidate.name == listener).map_or(0o660, |candidate| candidate.unix_mode)
}

fn store_config(config: &Config) -> StoreConfig {
    let store = &config.store;
    // Cap these sizes so that together they use a small part of the memory: a checkpoint holds its changes in memory
    // twice, sled has its cache, and recovery reads a whole segment. Changes can grow to twice the checkpoint
    // threshold, plus the pending data.
    let memory_cap = memory::available_bytes() / 16;
    StoreConfig {
        durability: match store.durability {
            nightjar_config::Durability::Sync => Durability::Sync,
            nightjar_config::Durability::Interval => Durability::Interval(store.sync_interval),
            nightjar_config::Durability::Memory => Durability::Memory,
        },
        shards: store.shards,
        segment_bytes: store.segment_size.min(memory_cap),
        journal_budget: store.journal_budget,
        checkpoint_overlay_bytes: usize::try_from(store.checkpoint_size.min(memory_cap / 2)).unwrap_or(usize::MAX),
        checkpoint_interval: store.checkpoint_interval,
        sled_cache_bytes: store.sled_cache.min(memory_cap),
        pending_bytes: usize::try_from(store.pending_size.min(memory_cap / 2)).unwrap_or(usize::MAX),
        free_space_floor: store.free_space_floor,
        reserve_bytes: store.reserve,
        ..StoreConfig::new(&config.node.data)
    }
}
