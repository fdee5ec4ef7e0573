//! Sets up and runs the node's cluster membership.

use super::{Error, NodeShared};
use nightjar_base::Owner;
use nightjar_bridge::BridgeConfig;
use nightjar_broker::{Broker, ClusterHandle, Handle, OLDEST_SERVED_PROTOCOL};
use nightjar_cluster::{
    BridgeAssignment, ClusterSettings, InitialMembers, MAX_CACHED_LOG_BYTES, Member, PROTOCOL, RaftTiming,
    RestartForRepair, Security, Status, Tls, TlsFiles, is_restored_after_quarantine, prepare_rejoin, shards_before,
};
use nightjar_config::Config;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_store::{DiscardEffects, RecoveredStore, Store, StoreConfig, StoreError, set_unused_store_aside};
use nightjar_transport::TlsProblem;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// How long a node that is not ready waits before it logs the reason. It checks at the same interval whether the reason
/// has changed.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum time that the listeners stay closed while this node catches up with the cluster's user changes.
const USER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time that the listeners stay closed while the bridges' sessions are being created.
const BRIDGE_SESSIONS_TIMEOUT_MS: u64 = 10_000;
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The node's membership in its cluster, and the thread that runs it.
pub(super) struct Membership {
    pub(super) member: Arc<Member>,
    pub(super) thread: JoinHandle<()>,
    /// Receives the error if the thread fails.
    error: Option<oneshot::Receiver<std::io::Error>>,
}

/// The cluster settings, or `None` for a standalone node.
pub(super) fn cluster_settings(config: &Config) -> Result<Option<ClusterSettings>, TlsProblem> {
    let cluster = &config.cluster;
    let (Some(listen), Some(address)) = (cluster.listen, cluster.advertised()) else { return Ok(None) };
    let security = load_cluster_security(cluster)?;
    let first = match &cluster.dns {
        Some(name) => {
            InitialMembers::Dns { name: name.clone(), count: usize::try_from(cluster.members).unwrap_or(usize::MAX) }
        }
        None if cluster.nodes.is_empty() => InitialMembers::ByOperator,
        None => InitialMembers::Listed(cluster.nodes.clone()),
    };
    Ok(Some(ClusterSettings {
        listen,
        address: address.into(),
        name: cluster.name().into(),
        client_address: cluster.advertise_clients.as_deref().map(Arc::from),
        initial_members: first,
        replicas: cluster.replicas,
        security,
        timing: RaftTiming {
            heartbeat: cluster.heartbeat,
            election_timeout: cluster.election,
            ..RaftTiming::default()
        },
        max_cached_log_bytes: MAX_CACHED_LOG_BYTES,
        folder: config.node.data.clone(),
        protocol: PROTOCOL,
    }))
}

/// The cluster options that are passed separately from [`ClusterSettings`].
pub(super) fn member_options(config: &Config) -> nightjar_cluster::MemberOptions {
    let (cluster, mut options) = (&config.cluster, nightjar_cluster::MemberOptions::default());
    options.grace_period = cluster.grace_period;
    options.drain_delay = cluster.drain_delay;
    options.replace_after = cluster.replace_after;
    options.is_witness = cluster.role == nightjar_config::NodeRole::Witness;
    options
}

/// Loads the credentials for connections between nodes.
fn load_cluster_security(cluster: &nightjar_config::Cluster) -> Result<Security, TlsProblem> {
    let tls = if let Some(path) = &cluster.secret_file {
        Tls::from_secret_file(path)?
    } else if let Some(secret) = &cluster.secret {
        Tls::from_secret(secret.reveal())?
    } else if let (Some(ca), Some(certificate), Some(key)) = (&cluster.ca, &cluster.certificate, &cluster.key) {
        let discovery_name =
            cluster.dns.as_deref().and_then(|dns| dns.rsplit_once(':')).map(|(host, _)| host.to_owned());
        Tls::read(&TlsFiles { ca: ca.clone(), certificate: certificate.clone(), key: key.clone(), discovery_name })?
    } else {
        return Ok(Security::Plain);
    };
    Ok(Security::Tls(tls))
}

/// Opens the store, and prepares the cluster membership if there are cluster settings. Nothing runs yet. A cluster node
/// quarantines damaged data, and then restores it from the other nodes.
pub(super) fn open_store(
    config: StoreConfig,
    settings: Option<ClusterSettings>,
    clock: &Clock,
) -> Result<(RecoveredStore, Option<Arc<Member>>), StoreError> {
    let configured = config.shards;
    let (opened, member) = if let Some(settings) = settings {
        let (opened, member) = match open_store_and_member(&config, &settings, clock) {
            Err(error) if error.is_damage() => {
                prepare_rejoin(&config, error)?;
                open_store_and_member(&config, &settings, clock)?
            }
            opened => opened?,
        };
        (opened, Some(member))
    } else {
        (Store::open(config)?, None)
    };
    let kept = opened.store().shard_count();
    if kept != configured {
        tracing::warn!(configured, kept, "the number of shards is fixed when the data directory is created");
    }
    Ok((opened, member))
}

fn open_store_and_member(
    config: &StoreConfig,
    settings: &ClusterSettings,
    clock: &Clock,
) -> Result<(RecoveredStore, Arc<Member>), StoreError> {
    let shards = shards_before(&config.folder)?.unwrap_or(config.shards);
    let config = StoreConfig { shards, ..config.clone() };
    // A new node takes its version from the cluster, whose upgrade may not be finalized.
    let open = || Store::open_or_create_at(config.clone(), OLDEST_SERVED_PROTOCOL);
    let mut opened = open()?;
    if opened.has_state() {
        // Quarantined nodes wait for a restored founder, even if its backup was empty.
        let is_unused = opened.is_unused() && !is_restored_after_quarantine(opened.store())?;
        // Checkpoint a standalone node's journal into the tables, which the cluster imports.
        opened.start_standalone(Box::new(DiscardEffects))?.stop();
        // Only the founder can bring a written store into a cluster, and every standalone broker writes at startup.
        if is_unused {
            let aside = set_unused_store_aside(&config.folder)?;
            tracing::info!(
                directory = %aside.display(),
                "moved the unused standalone store aside: delete the directory unless you need its audit log"
            );
        }
        opened = open()?;
    }
    let member = Member::new(&opened, settings.clone(), clock.clone())?;
    Ok((opened, member))
}

pub(super) fn cluster_handle(member: Option<&Arc<Member>>) -> Option<Arc<dyn ClusterHandle>> {
    member.map(|member| Arc::clone(member) as _)
}

impl Membership {
    /// Starts the thread that runs this node's cluster member.
    pub(super) fn start(member: Arc<Member>, opened: RecoveredStore, broker: &Arc<Broker>) -> Result<Self, Error> {
        let (error_sender, error) = oneshot::channel();
        let (runner, broker) = (Arc::clone(&member), Arc::clone(broker));
        let thread = task::thread("cluster", move || {
            if let Err(error) = runner.run(opened, &broker) {
                if !RestartForRepair::is(&error) {
                    tracing::error!(%error, "this node cannot run as a member of the cluster, and stops");
                }
                // Sending fails only if the node is stopping, and then nobody waits for the error.
                let _ = error_sender.send(error);
            }
        })?;
        Ok(Self { member, thread, error: Some(error) })
    }

    pub(super) fn take_error(&mut self) -> oneshot::Receiver<std::io::Error> {
        self.error.take().unwrap_or_else(|| oneshot::channel().1)
    }
}

/// Waits for the next assignment of bridges to this node. Never returns on a standalone node.
pub(super) async fn next_bridge_assignment(
    assignment: &mut Option<watch::Receiver<BridgeAssignment>>,
) -> BridgeAssignment {
    if let Some(assignment) = assignment
        && assignment.changed().await.is_ok()
    {
        return assignment.borrow_and_update().clone();
    }
    std::future::pending().await
}

/// Waits until the cluster commits new bridge overrides. Never returns on a standalone node.
pub(super) async fn wait_for_override_change(changes: &mut Option<watch::Receiver<u64>>) {
    if let Some(changes) = changes
        && changes.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Runs the assigned bridges and stops the others. Reports each bridge that has stopped to the cluster, so that another
/// node can start it.
pub(super) fn apply_bridge_assignment(
    shared: &NodeShared,
    membership: Option<&Membership>,
    assignment: BridgeAssignment,
) -> Result<(), Error> {
    let Some(Membership { member, .. }) = membership else { return Ok(()) };
    for (name, stopped) in shared.bridges.set_assignment(assignment.run, assignment.release)? {
        let member = Arc::clone(member);
        task::spawn(async move {
            stopped.closed().await;
            member.bridge_stopped(name);
        });
    }
    Ok(())
}

/// Waits until the cluster member's thread fails, and returns the error. Never returns on a standalone node.
pub(super) async fn wait_for_failure(error: Option<oneshot::Receiver<std::io::Error>>) -> std::io::Error {
    match error {
        Some(error) => match error.await {
            Ok(error) => error,
            Err(_) => std::future::pending().await,
        },
        None => std::future::pending().await,
    }
}

/// Describes what the node is waiting for before it can serve clients.
pub(super) fn describe_readiness_wait(status: &Status) -> String {
    status.waiting_for.clone().unwrap_or_else(|| "waiting for a majority of the cluster's nodes".to_owned())
}

/// Waits until this node has a quorum, then asks the cluster to run these bridges. Returns when each bridge has a
/// session, so that it receives everything that is published from then on.
pub(super) async fn create_bridge_sessions(
    member: Option<Arc<Member>>,
    shared: Arc<NodeShared>,
    bridges: Vec<BridgeConfig>,
) -> Result<(), Error> {
    let Some(member) = member else { return std::future::pending().await };
    let mut readiness = member.readiness();
    let mut last_logged = String::new();
    loop {
        match task::timeout(WAITING_LOG_INTERVAL, readiness.wait_for(|ready| *ready)).await {
            Ok(Ok(_)) => break,
            Ok(Err(_)) => return std::future::pending().await,
            Err(_) => {
                let status = member.status();
                let (nodes, up, what) = (status.nodes.len(), status.nodes_up(), describe_readiness_wait(&status));
                if last_logged != what {
                    tracing::warn!(nodes, up, "{what}; not accepting clients yet");
                    last_logged = what;
                }
            }
        }
    }
    let bridges = shared.initial_bridges(&member).await.unwrap_or_else(|errors| {
        tracing::error!(mistakes = %errors, "cannot apply the bridge settings that were changed while this node was down");
        bridges
    });
    let names: BTreeSet<String> = bridges.iter().map(|bridge_config| bridge_config.bridge.name.clone()).collect();
    let handle = Handle::new(Arc::clone(&shared.broker));
    shared.bridges.reconfigure(bridges, &[])?;
    member.want_bridges(names.clone());
    let started = shared.clock.tick();
    let has_session = |name: &String| handle.bridging().has_session(&Owner::Bridge(name).client_id());
    while !names.iter().all(has_session) && shared.clock.tick().since(started) < BRIDGE_SESSIONS_TIMEOUT_MS {
        task::sleep(SESSION_POLL_INTERVAL).await;
    }
    if !handle.access().catch_up_with_users(USER_CATCH_UP_TIMEOUT).await {
        tracing::warn!("this node has not caught up with the cluster: its users, groups and roles may be outdated");
    }
    shared.peer_rules.announce_own_rules();
    shared.peer_rules.wait_until_announced(super::peer_rules::AnnouncementProgress::ToReachable).await;
    shared.create_initial_administrator().await;
    Ok(())
}
