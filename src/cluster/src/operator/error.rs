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
    /// The initial members are set in the configuration.
    #[error("this node finds its cluster through its configuration (cluster.nodes or cluster.dns)")]
    Configured,
    /// The text is not an address.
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
    /// The node was removed before.
    #[error("node {0} has left the cluster or was replaced")]
    Gone(NodeId),
    /// The node is at the wrong stage.
    #[error("node {0} is {1}")]
    Stage(NodeId, &'static str),
    /// The node must be up.
    #[error("node {0} is down: start it first")]
    Down(NodeId),
    /// The node must be down.
    #[error("node {0} is up and cannot be replaced: use `drain` and `leave` to remove a running node")]
    Up(NodeId),
    /// No other node can take over.
    #[error("node {0} is the last active node that is up and accepts clients")]
    Last(NodeId),
    /// The node still has votes or leaderships.
    #[error("node {0} is not drained: {1}")]
    NotDrained(NodeId, String),
    /// Too many other nodes are down.
    #[error("without node {0}, group {1} would have no majority: start the other nodes first")]
    Majority(NodeId, u16),
    /// Both nodes are the same.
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
    /// Another change was committed first.
    #[error("the command was not applied because of a concurrent change: see `nightjar ctl cluster status`")]
    Overtaken,
}
