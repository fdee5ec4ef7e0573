//! A simulated node: a real broker and a real member, on a simulated disk and network. Clients connect through socket
//! pairs.

use super::client::{SHARED_SUBSCRIBER_COUNT, client_id};
use super::history::payload_text;
use super::injected_faults::{FaultyClusterHandle, FaultyNetwork, FaultyRequestHandler, InjectedFault, LostRequests};
use crate::member::Member;
use crate::member::request_handler::RequestHandler;
use crate::raft::{Groups, RaftTiming};
use crate::rpc::{PROTOCOL, Security, SimNetwork};
use crate::settings::{ClusterSettings, InitialMembers, MemberOptions};
use nightjar_auth::Auth;
use nightjar_base::{IncarnationId, NodeId, ShardId};
use nightjar_broker::{
    Access, AdoptedSocket, Broker, ClusterHandle as _, DeniedPublish, ForeignSession, Limits, Listener,
    ListenerSettings, Worker, read_backlog_once,
};
use nightjar_config::ListenAddress;
use nightjar_platform::clock::Clock;
use nightjar_platform::net::{self, UnixStream};
use nightjar_platform::task::process::Process;
use nightjar_platform::task::{self};
use nightjar_policy::Policy;
use nightjar_shard::QueueLimits;
use nightjar_store::simulated_disk::SimDisk;
use nightjar_store::{RecoveredStore, Store};
use nightjar_transport::Options;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time for a stopping node to disconnect its clients and to complete their submissions.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The inputs for starting a simulated node.
pub(super) struct NodeParts {
    pub(super) opened_store: RecoveredStore,
    pub(super) clock: Clock,
    /// The address of the node on the simulated network.
    pub(super) name: String,
    pub(super) initial_members: Vec<String>,
    pub(super) replicas: u8,
    pub(super) timing: RaftTiming,
    pub(super) options: MemberOptions,
    pub(super) max_cached_log_bytes: usize,
    pub(super) queue_limits: QueueLimits,
    pub(super) folder: PathBuf,
    pub(super) fault: InjectedFault,
    pub(super) lost_requests: Arc<LostRequests>,
    pub(super) disk: SimDisk,
}

/// One process of a node, from its start until it stops or crashes.
pub(super) struct SimulatedNode {
    pub(super) id: NodeId,
    pub(super) member: Arc<Member>,
    pub(super) store: Store,
    pub(super) broker: Arc<Broker>,
    pub(super) process: Arc<Process>,
    network: Arc<FaultyNetwork>,
    worker: Worker,
    listener: Arc<Listener>,
    /// The error with which the cluster member has exited on its own, if any.
    exit_error: Arc<Mutex<Option<String>>>,
    disk: SimDisk,
}

impl SimulatedNode {
    pub(super) fn start(seed: NodeParts, network: &Arc<SimNetwork>) -> Arc<Self> {
        let NodeParts {
            opened_store: opened,
            clock,
            name,
            initial_members,
            replicas,
            timing,
            options,
            max_cached_log_bytes,
            queue_limits,
            folder,
            fault,
            lost_requests,
            disk,
        } = seed;
        let settings = ClusterSettings {
            listen: ([127, 0, 0, 1], 0).into(),
            address: name.as_str().into(),
            name: name.as_str().into(),
            client_address: Some(format!("{name}:1883").into()),
            initial_members: InitialMembers::Listed(initial_members),
            replicas,
            security: Security::Plain,
            timing,
            max_cached_log_bytes,
            folder,
            protocol: PROTOCOL,
        };
        let store = opened.store().clone();
        let member = Member::new(&opened, settings, clock.clone()).unwrap();
        member.set_options(options);
        let access = Access {
            auth: Auth::new(&nightjar_config::Auth::default(), false, clock.clone(), None).unwrap(),
            policy: Policy::Open,
            exempt_listeners: Vec::new(),
            denied_publish: DeniedPublish::Drop,
            other_user: ForeignSession::Refuse,
            allows_unverified_names: false,
            parent_mount_points: Vec::new(),
        };
        let cluster_handle = FaultyClusterHandle { member: Arc::downgrade(&member), fault };
        let broker =
            Broker::new(store.clone(), clock, Limits::of_queues(queue_limits), access, Some(Arc::new(cluster_handle)));
        member.set_broker(&broker);
        let (process, exit_error) = (Process::new(), Arc::new(Mutex::new(None)));
        let handler = FaultyRequestHandler {
            process: Arc::clone(&process),
            handler: RequestHandler(Arc::clone(&member)),
            store: store.clone(),
            fault,
            proposed_batches: Mutex::default(),
        };
        let endpoint = network.join(member.node.as_peer(), Arc::new(handler));
        let faulty_network = Arc::new(FaultyNetwork {
            endpoint,
            node: member.node.id,
            lost_requests,
            is_stopped: AtomicBool::new(false),
        });
        let worker = process.within(|| broker.start_thread(true, None));
        let running_member = Arc::clone(&member);
        let network = Arc::clone(&faulty_network);
        let reason = Arc::clone(&exit_error);
        process.spawn(async move {
            let task = running_member.run_with_network(network, opened);
            if let Err(error) = running_member.run_until_stopped(task).await {
                *reason.lock() = Some(error.to_string());
            }
        });
        if fault == InjectedFault::Panic {
            process.spawn(async { panic!("injected panic") });
        }
        Arc::new(Self {
            id: member.node.id,
            member,
            store,
            broker,
            process,
            network: faulty_network,
            worker,
            listener: test_listener(queue_limits),
            exit_error,
            disk,
        })
    }

    /// Applies these queue limits, as a reload would.
    pub(super) fn set_queue_limits(&self, queue: QueueLimits) {
        self.process.within(|| self.broker.replace_limits(Limits::of_queues(queue)));
    }

    /// Applies these memory and disk watermarks, as a reload would.
    pub(super) fn set_watermarks(&self, memory: u64, disk: u64) {
        let limits = Limits::of_queues(QueueLimits::UNLIMITED).with_marks(memory, disk);
        self.process.within(|| self.broker.replace_limits(limits));
    }

    /// Whether the current task belongs to this node.
    pub(super) fn owns_current_task(&self) -> bool {
        Process::current().is_some_and(|current| Arc::ptr_eq(&current, &self.process))
    }

    pub(super) fn incarnation(&self) -> IncarnationId {
        self.member.incarnation()
    }

    /// Whether this node started alone as the only voter, and no majority has confirmed its clock yet. Until that
    /// confirmation, stored messages do not expire (docs/dev/failover.md, "Clocks").
    pub(super) fn awaits_clock_confirmation(&self) -> bool {
        let has_one_voter = self.groups().is_some_and(|groups| groups.control().members().voters.len() == 1);
        has_one_voter && self.broker.untrusted_time() > 0
    }

    /// The Raft groups, once the node knows its cluster.
    pub(super) fn groups(&self) -> Option<&Arc<Groups>> {
        self.member.running.get().map(|running| &running.groups)
    }

    /// The error with which the cluster member has exited on its own, if any.
    pub(super) fn exit_error(&self) -> Option<String> {
        self.exit_error.lock().clone()
    }

    /// Connects a client, if the node serves clients.
    pub(super) fn connect_client(&self) -> Option<UnixStream> {
        if !*self.member.readiness().borrow() {
            return None;
        }
        let (client_end, node_end) = net::socket_pair().unwrap();
        self.process.within(|| self.worker.adopt(AdoptedSocket::Pair(node_end), &self.listener));
        Some(client_end)
    }

    /// Whether messages are queued for this client, or for its shared subscription.
    pub(super) fn has_queued_messages(&self, client: usize) -> bool {
        let waits = |shard| self.store.lock(ShardId(shard)).groups().any(|(_, queue)| queue.waiting().0 > 0);
        let id = client_id(client);
        client < SHARED_SUBSCRIBER_COUNT && (0..self.store.shard_count()).any(waits)
            || self
                .store
                .lock(self.store.shard_of(&id))
                .session_by_client(&id)
                .is_some_and(|session| session.queued() > 0)
    }

    /// The wills of all sessions, with the epochs of their connections.
    pub(super) fn wills(&self) -> Vec<(u64, String)> {
        let mut wills = Vec::new();
        for shard in (0..self.store.shard_count()).map(ShardId) {
            let state = self.store.lock(shard);
            let with_will = state.sessions().filter_map(|session| Some((session.epoch(), session.will()?)));
            wills.extend(with_will.map(|(epoch, will)| (epoch, payload_text(&will.message))));
        }
        wills
    }

    /// Runs one step of the broker's task that reads queued messages from disk. Returns whether it has more work.
    pub(super) fn read_backlog(&self) -> bool {
        !self.process.is_paused() && self.process.within(|| read_backlog_once(&self.broker))
    }

    /// Kills the process. Nothing that it does from here on reaches the other nodes.
    pub(super) fn kill(&self, network: &SimNetwork) {
        self.network.is_stopped.store(true, Ordering::SeqCst);
        network.leave(self.id);
        self.process.kill();
    }

    /// Stops the remaining groups and threads of a killed process.
    pub(super) async fn clean_up_after_kill(&self) {
        // Remove the disk latency, so that cleaning up after a crash takes no simulated time.
        self.disk.set_latency(0);
        if let Some(groups) = self.groups() {
            groups.stop().await;
        }
        let store = self.store.clone();
        self.process.run_on_thread(move || store.stop()).await;
        self.process.abort_threads();
    }

    /// Stops the node gracefully.
    pub(super) async fn stop(&self, network: &SimNetwork) {
        self.broker.begin_stop();
        let clients_left = async {
            while self.broker.connected() > 0 {
                task::sleep(POLL_INTERVAL).await;
            }
            self.store.wait_idle().await;
        };
        // Use a timeout, because the clients' submissions never complete without a quorum.
        let _ = task::timeout(STOP_TIMEOUT, clients_left).await;
        self.member.stopping.send_replace(true);
        let disconnected = async {
            while !self.network.is_stopped.load(Ordering::SeqCst) {
                task::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = task::timeout(2 * STOP_TIMEOUT, disconnected).await;
        self.kill(network);
        self.clean_up_after_kill().await;
    }
}

fn test_listener(queue_limits: QueueLimits) -> Arc<Listener> {
    let limits = Limits::of_queues(queue_limits);
    let settings = ListenerSettings {
        address: ListenAddress::Unix("simulated".into()),
        anonymous: true,
        anonymous_is_local: false,
        known: None,
        bridge: false,
        max_connections: usize::MAX,
        connection_rate: 0,
        strict: true,
        transport: Options { mqtt: true, max_first_frame: limits.first_packet(), ..Options::default() },
        methods: None,
        limits: Arc::new(limits),
    };
    Listener::new("simulated".into(), settings)
}
