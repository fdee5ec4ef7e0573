//! The errors of operator commands.

use nightjar_base::NodeId;

/// The reason why a command failed. The command had no effect unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The node belongs to no cluster yet.
    #[error("this node is not in a cluster yet: for manual setup, run `nightjar ctl cluster join` or `form`")]
    NotFormed,
    /// The node belongs to a cluster already.
    #[error("this node already belongs to cluster {0}")]
    Belongs(String),
    /// The command is not allowed, because the configuration lists the cluster's initial members.
    #[error("this node finds its cluster through its configuration (cluster.nodes or cluster.dns)")]
    Configured,
    /// The argument is not of the form `host:port`.
    #[error("{0:?}: expected a host and a port, such as 10.0.0.1:7883")]
    Address(String),
    /// The cluster rejected this node, which keeps retrying.
    #[error("{0}; this node will keep retrying")]
    NotLetIn(String),
    /// No cluster member responds at the address. This node keeps retrying.
    #[error("{0} does not respond as a cluster node; this node will keep retrying")]
    Silent(String),
    /// There is no such node.
    #[error("no node has the id, name or address {0:?}")]
    Unknown(String),
    /// The name belongs to several nodes.
    #[error("several nodes have the name {0:?}: specify an ID or address")]
    Ambiguous(String),
    /// The node has already been removed from the cluster.
    #[error("node {0} has left the cluster or was replaced")]
    Gone(NodeId),
    /// The command is not valid at the node's membership stage, such as joining or draining.
    #[error("node {0} is {1}")]
    Stage(NodeId, &'static str),
    /// The node is down, and the command needs it to be up.
    #[error("node {0} is down: start it first")]
    Down(NodeId),
    /// The node is up, and only a node that is down can be replaced.
    #[error("node {0} is up and cannot be replaced: use `drain` and `leave` to remove a running node")]
    Up(NodeId),
    /// The node is the last one that accepts clients.
    #[error("node {0} is the last active node that is up and accepts clients")]
    Last(NodeId),
    /// The node cannot be removed yet, because it is not draining, is still a voter or leader, or still has clients.
    #[error("node {0} is not drained: {1}")]
    NotDrained(NodeId, String),
    /// Without the node, the Raft group with this number would have no majority.
    #[error("without node {0}, group {1} would have no majority: start the other nodes first")]
    Majority(NodeId, u16),
    /// A node cannot replace itself.
    #[error("node {0} cannot replace itself")]
    Itself(NodeId),
    /// The number of voters is out of range.
    #[error("expected 1 to 7 voters per shard, found {0}")]
    Replicas(u8),
    /// The cluster did not commit the change in time, but may still do so.
    #[error(
        "no majority of the nodes confirmed the change; if they failed during this command, it may still take effect: \
         see `nightjar ctl cluster status`"
    )]
    NoAgreement,
    /// A conflicting change was committed at about the same time as this command.
    #[error("the command was not applied because of a concurrent change: see `nightjar ctl cluster status`")]
    Overtaken,
}
