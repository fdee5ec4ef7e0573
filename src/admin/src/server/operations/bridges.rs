//! Bridges and sinks.

use crate::api::{bridge_test, bridges, dead_letters};
#[cfg(feature = "openapi")]
use {super::meanings::*, crate::openapi::AtNode};

operations! {
    "/api/v1/bridges" in bridges {
        /// Lists all bridges. With `nodes=all`, each status comes from the node that runs the bridge.
        get bridges = bridges::list_bridges {
            role = Monitor;
            200: Vec<AtNode<bridges::ListedBridge>> => "The status of each bridge, sorted by name.",
            422 => INVALID_NODES_PARAMETER,
        }
    }
    "/api/v1/bridges/{bridge}" in bridges {
        /// Returns the status of a bridge.
        get bridge = bridges::show_bridge {
            role = Monitor;
            200 => "The bridge's status on this node.",
            404 => BRIDGE_NOT_FOUND,
        }
        /// Adds a bridge. The bridge is stored in the data directory and overrides the configuration file.
        put add = bridges::add_bridge {
            role = Administrator, audit = "change bridge";
            200 => "The bridge was added. It may not be connected yet.",
            409 => "The name belongs to an existing bridge or to a removed bridge in the configuration file, or \
                 the cluster rejected the change.",
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
        /// Changes the given settings of a bridge. `null` restores the value from the configuration file.
        patch set = bridges::update_settings {
            role = Administrator, audit = "change bridge";
            200 => "The settings were stored and applied. `changed` lists all settings that were changed at run time.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
        /// Removes a bridge. A bridge from the configuration file stays removed until its settings are reset.
        delete remove = bridges::remove_bridge {
            role = Administrator, audit = "change bridge";
            204 => "The bridge was removed. Its queued messages are dead letters, as far as their budget allows.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/settings" in bridges {
        /// Lists the settings of a bridge on this node.
        get bridge_settings = bridges::list_bridge_settings {
            role = Monitor;
            200 => "The settings that apply to this kind of bridge, with secrets masked.",
            404 => BRIDGE_NOT_FOUND,
        }
        /// Reverts all run-time changes to a bridge, including its removal.
        delete reset = bridges::reset_bridge {
            role = Administrator, audit = "change bridge";
            200 => "The bridge was reset to its settings in the configuration file.",
            404 => BRIDGE_NOT_FOUND,
            409 => "The configuration file has no bridge with this name, or the cluster rejected the change.",
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/settings/{setting}" in bridges {
        /// Reverts the run-time change to one bridge setting.
        delete reset_one = bridges::reset_setting {
            role = Administrator, audit = "change bridge";
            200 => "The setting was reset to its value in the configuration file, or to its default if the file \
                 has none.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/pause" in bridges {
        /// Pauses a bridge. The bridge disconnects, and outgoing messages are queued.
        post pause = bridges::pause_bridge {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `paused`.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/resume" in bridges {
        /// Reconnects a bridge that is paused or draining.
        post resume = bridges::resume_bridge {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `running`; `state` indicates whether it is connected.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/drain" in bridges {
        /// Drains a bridge. The bridge stops accepting messages, forwards its backlog and then disconnects.
        post drain = bridges::drain_bridge {
            role = Operator, audit = "change bridge";
            200 => "The bridge's `mode` is `draining`; its `state` becomes `drained` when the queue is empty.",
            404 => BRIDGE_NOT_FOUND,
            409 => CHANGE_REFUSED,
            422 => INVALID_BRIDGE_CONFIG,
            503 => COMMIT_TIMED_OUT,
        }
    }
    "/api/v1/bridges/{bridge}/rename" in bridges {
        /// Renames a bridge and moves its backlog. Delete the old bridge afterwards.
        post rename_bridge = dead_letters::rename_bridge {
            role = Administrator, audit = "rename bridge";
            200 => "The number of moved messages, and of those that remain in the old queue.",
            404 => "No bridge with this name has a queue.",
            409 => "The new name cannot be used, or the nodes differ.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/bridges/{bridge}/test" in bridges {
        /// Checks a bridge's connection from this node, and shows what it would write for a message.
        post test_bridge = bridge_test::test_bridge {
            role = Operator, audit = "test bridge";
            200 => "The result, also if the connection failed. The bridge and its queue are unchanged.",
            403 => "Only an administrator may pass `settings`.",
            404 => "There is no such bridge, queued message or dead letter.",
            422 => "The settings or the message are invalid.",
        }
    }
    "/api/v1/bridges/{bridge}/map" in bridges {
        /// Shows how a bridge's current rules map a topic.
        get map = bridges::map_topic {
            role = Monitor;
            200 => "The mapped topic name for each direction in which a rule forwards the topic.",
            404 => BRIDGE_NOT_FOUND,
            422 => "`topic` is not a valid topic name.",
        }
    }
}
