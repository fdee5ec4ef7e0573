//! The configuration of a node and its cluster.

use crate::raft::RaftTiming;
use crate::rpc::Security;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The size limit of the in-memory log cache of all groups together. Older entries are read from the journal.
pub const MAX_CACHED_LOG_BYTES: usize = 64 << 20;

/// The configuration of this node and its cluster.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The address to listen on for other nodes.
    pub listen: SocketAddr,
    /// The address (`host:port`) at which the other nodes reach this one.
    pub address: Arc<str>,
    /// The name of this node.
    pub name: Arc<str>,
    /// The address (`host:port`) that clients are given to reach this node.
    pub client_address: Option<Arc<str>>,
    /// The nodes that form the cluster.
    pub initial_members: InitialMembers,
    /// The number of voters of each shard.
    pub replicas: u8,
    /// The security of the connections between nodes.
    pub security: Security,
    /// The timing of heartbeats and elections.
    pub timing: RaftTiming,
    /// The size limit of the in-memory log cache: [`MAX_CACHED_LOG_BYTES`], except in tests.
    pub max_cached_log_bytes: usize,
    /// The data directory.
    pub folder: PathBuf,
    /// The protocol version of this program: [`PROTOCOL`](super::PROTOCOL), except in tests.
    pub protocol: u16,
}

/// How a node finds the initial members of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialMembers {
    /// A list of addresses (`host:port`) that includes this node.
    Listed(Vec<String>),
    /// The nodes that a DNS name lists.
    Dns {
        /// The name with a port: `host:port`.
        name: String,
        /// The number of nodes.
        count: usize,
    },
    /// The node waits for an operator's `join` or `form` command.
    ByOperator,
}

/// The optional settings of a cluster member.
#[derive(Clone, Copy, Debug)]
pub struct MemberOptions {
    /// How long clients stay connected to a node that has lost its lease.
    pub grace_period: Duration,
    /// How long a draining node keeps its clients.
    pub drain_delay: Duration,
    /// How long a node must be down before a new node with its address replaces it. With `None`, only an operator can
    /// replace a node.
    pub replace_after: Option<Duration>,
    /// Whether this node only votes and stores data.
    pub is_witness: bool,
}

impl Default for MemberOptions {
    fn default() -> Self {
        let (grace_period, drain_delay) = (Duration::from_secs(15), Duration::from_secs(5));
        Self { grace_period, drain_delay, replace_after: None, is_witness: false }
    }
}
