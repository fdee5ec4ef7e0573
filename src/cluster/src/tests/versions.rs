//! A rolling upgrade: whole members over sockets, each with a broker that no client uses.

use super::{SHARD_COUNT, TIMEOUT, run, temp_directories, wait_until};
use crate::{ClusterSettings, InitialMembers, MAX_CACHED_LOG_BYTES, Member, RaftTiming, Security};
use nightjar_auth::Auth;
use nightjar_broker::{Access, Broker, DeniedPublish, ForeignSession, Limits};
use nightjar_config::Config;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_policy::Policy;
use nightjar_store::StoreConfig;
use nightjar_store::simulated_disk::{SimDisk, SimTables, open};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// A node's data and address, which outlive its process.
struct NodeSlot {
    /// The directory for the cluster identity file.
    folder: TempDir,
    disk: SimDisk,
    tables: SimTables,
    /// A socket that reserves the node's address without listening on it.
    port_holder: TcpSocket,
}

impl NodeSlot {
    fn new(folder: TempDir) -> Self {
        let port_holder = TcpSocket::new_v4().unwrap();
        port_holder.set_reuseaddr(true).unwrap();
        port_holder.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let disk = SimDisk::new(1);
        let tables = SimTables::new(&disk, 0);
        Self { folder, disk, tables, port_holder }
    }

    fn address(&self) -> SocketAddr {
        self.port_holder.local_addr().unwrap()
    }
}

/// The running process of a node.
struct RunningNode {
    member: Arc<Member>,
    thread: JoinHandle<io::Result<()>>,
}

impl RunningNode {
    /// Starts the node with the index `number`, as a release that supports protocol `version`.
    fn start(slots: &[NodeSlot], number: usize, version: u16) -> Self {
        let (slot, clock) = (&slots[number], Clock::machine());
        let config = StoreConfig {
            shards: SHARD_COUNT,
            segment_bytes: 64 << 10,
            free_space_floor: 0,
            reserve_bytes: 16 << 10,
            fatal: Arc::new(|_| {}),
            ..StoreConfig::new("simulated")
        };
        let disk = slot.disk.next_process();
        let tables = Arc::new(slot.tables.next_process(&disk));
        let opened = open(config, &disk, &tables).unwrap();
        let listen = slot.address();
        let settings = ClusterSettings {
            max_cached_log_bytes: MAX_CACHED_LOG_BYTES,
            listen,
            address: listen.to_string().into(),
            name: format!("n{number}").into(),
            client_address: None,
            initial_members: InitialMembers::Listed(slots.iter().map(|slot| slot.address().to_string()).collect()),
            replicas: 3,
            security: Security::Plain,
            timing: RaftTiming::default(),
            folder: slot.folder.path().to_owned(),
            protocol: version,
        };
        let member = Member::new(&opened, settings, clock.clone()).unwrap();
        let config = Config::default();
        let access = Access {
            auth: Auth::new(&config.auth, false, clock.clone(), None)
                .unwrap_or_else(|_| panic!("the default settings are valid")),
            policy: Policy::Open,
            exempt_listeners: Vec::new(),
            denied_publish: DeniedPublish::Drop,
            other_user: ForeignSession::Refuse,
            allows_unverified_names: false,
            parent_mount_points: Vec::new(),
        };
        let store = opened.store().clone();
        let broker = Broker::new(store.clone(), clock, Limits::for_clients(&config, None), access, None);
        let member_of_thread = Arc::clone(&member);
        let thread = task::isolated_thread(&format!("n{number}-v{version}"), move || {
            let ended = member_of_thread.run(opened, &broker);
            store.stop();
            ended
        });
        Self { member, thread: thread.unwrap() }
    }

    async fn wait_until_ready(&self) {
        let mut readiness = self.member.readiness();
        let is_ready = task::timeout(TIMEOUT, readiness.wait_for(|is_ready| *is_ready)).await.is_ok();
        assert!(is_ready, "the node does not serve: {:?}", self.member.status());
    }

    /// Stops the node, and returns its result.
    fn stop_and_join(self) -> io::Result<()> {
        self.member.stop();
        self.thread.join().unwrap()
    }

    /// Waits until the node stops by itself with this error.
    async fn expect_failure(self, why: &str) {
        wait_until("it ends by itself", || self.thread.is_finished()).await;
        let error = self.thread.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("incompatible with the cluster") && error.contains(why), "{error}");
    }

    fn cluster_protocol(&self) -> u16 {
        self.member.status().protocol
    }
}

#[test]
fn the_protocol_version_rises_when_the_upgrade_is_finalized() {
    // The nodes run on their own threads, so only a global subscriber puts their logs into the report of a failure.
    let log = tracing_subscriber::fmt::layer().with_ansi(false).with_thread_names(true).with_test_writer();
    tracing_subscriber::registry().with(log).with(Targets::new().with_target("nightjar", Level::DEBUG)).init();
    run(async {
        let slots: Vec<NodeSlot> = temp_directories(3).into_iter().map(NodeSlot::new).collect();
        let mut nodes = Vec::new();
        for number in 0..3 {
            nodes.push(RunningNode::start(&slots, number, 6));
        }
        for node in &nodes {
            node.wait_until_ready().await;
        }
        for number in 0..3 {
            assert!(
                nodes.iter().all(|node| node.cluster_protocol() == 6),
                "before node {number} has the newer program"
            );
            assert_eq!(nodes[0].member.finalize_upgrade().await.is_ok(), number == 0, "only version 6 can be active");
            nodes.remove(number).stop_and_join().unwrap();
            let newest = RunningNode::start(&slots, number, 10);
            // The other nodes refuse the node's handshake, so it cannot know whether they have upgraded.
            let why = || newest.member.status().unready().unwrap_or_default();
            wait_until("the node reports why it cannot join", || why().contains("version 10")).await;
            newest.stop_and_join().unwrap();
            nodes.insert(number, RunningNode::start(&slots, number, 7));
            nodes[number].wait_until_ready().await;
        }
        assert!(nodes.iter().all(|node| node.cluster_protocol() == 6), "before the finalization");
        nodes[0].member.finalize_upgrade().await.unwrap();
        wait_until("all speak the newest version", || nodes.iter().all(|node| node.cluster_protocol() == 7)).await;
        let versions = nodes[0].member.status().nodes.iter().map(|node| node.version).collect::<Vec<_>>();
        assert_eq!(versions, [7; 3]);

        nodes.remove(1).stop_and_join().unwrap();
        RunningNode::start(&slots, 1, 6).expect_failure("version 6").await;
        nodes.insert(1, RunningNode::start(&slots, 1, 7));
        nodes[1].wait_until_ready().await;
        nodes.into_iter().for_each(|node| node.stop_and_join().unwrap());
    });
}
