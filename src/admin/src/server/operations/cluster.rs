//! Cluster status and membership.

#[cfg(feature = "openapi")]
use super::meanings::*;
use crate::api::{cluster, nodes};

operations! {
    "/api/v1/nodes" in cluster {
        /// Lists all nodes with their statistics.
        get nodes = nodes::list_nodes {
            role = Monitor;
            200 => "One item per node, including unreachable nodes. A standalone node returns one item.",
        }
    }
    "/api/v1/cluster" in cluster {
        /// Returns the cluster status as seen by this node.
        get cluster = cluster::cluster_status {
            role = Monitor;
            200 => "The cluster's nodes and shards, with recommended actions. Also available while the node is \
                 waiting for its cluster.",
            404 => NODE_IS_STANDALONE,
        }
    }
    "/api/v1/cluster/join" in cluster {
        /// Joins the cluster at an address. This node must be waiting for manual cluster formation.
        post join = cluster::join_cluster {
            role = Administrator, audit = "join cluster";
            200 => "The cluster accepted this node. `state` shows its progress.",
            404 => NODE_IS_STANDALONE,
            409 => "This node already belongs to a cluster or is configured for one, or the cluster rejected it. \
                 A rejected node keeps retrying.",
            422 => "`address` is not a valid host and port.",
            503 => "No cluster node responds at the address. This node keeps retrying.",
        }
    }
    "/api/v1/cluster/form" in cluster {
        /// Forms a new cluster with this node's data. This node must be waiting for manual cluster formation.
        post form = cluster::form_cluster {
            role = Administrator, audit = "form cluster";
            200 => "The cluster was formed, and other nodes can join.",
            404 => NODE_IS_STANDALONE,
            409 => "This node already belongs to a cluster or is configured for one.",
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/cluster/replicas" in cluster {
        /// Sets how many nodes vote on each shard.
        post replicas = cluster::set_replicas {
            role = Administrator, audit = "set replicas";
            200 => "The replica count was committed. Voters are reassigned in the background.",
            404 => NODE_IS_STANDALONE,
            409 => "This node does not belong to a cluster yet, or a concurrent change was committed first.",
            422 => "`replicas` is not between 1 and 7.",
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/cluster/nodes/{node}/drain" in cluster {
        /// Drains a node. Its leader roles, votes and clients move to other nodes.
        post drain_node = cluster::drain_node {
            role = Operator, audit = "drain node";
            200 => "The node's `stage` is `draining`. The drain is complete when `drained` is true.",
            404 => NODE_NOT_FOUND,
            409 => "The node cannot be drained, for example because it is still joining or is the last active \
                 node online.",
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/cluster/nodes/{node}/resume" in cluster {
        /// Cancels a drain and returns the node to service.
        post resume_node = cluster::resume_node {
            role = Operator, audit = "resume node";
            200 => "The node's `stage` is `active`.",
            404 => NODE_NOT_FOUND,
            409 => "The node cannot become active, for example because it is down or still joining.",
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/cluster/nodes/{node}/leave" in cluster {
        /// Permanently removes a drained or offline node from the cluster.
        post leave = cluster::remove_node {
            role = Administrator, audit = "remove node";
            200 => "The node has left the cluster and is no longer listed in `nodes`.",
            404 => NODE_NOT_FOUND,
            409 => "The node cannot leave, for example because it is online and not drained, or the cluster \
                 would lose quorum.",
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/cluster/nodes/{node}/replace" in cluster {
        /// Permanently replaces an offline node with another node.
        post replace = cluster::replace_node {
            role = Administrator, audit = "replace node";
            200 => "With `by`, the old node was removed. Otherwise, it is marked `replaceable`, and the next new \
                 node at its address replaces it.",
            404 => NODE_NOT_FOUND,
            409 => "The node cannot be replaced, for example because it is online, or the node named in `by` is \
                 down or draining.",
            503 => COMMIT_TIMED_OUT,
        }
    }
}
