//! A node's listeners, store, backups, upgrades, configuration and log level.

use crate::api::{backup, config, node, status, store, upgrade};
#[cfg(feature = "openapi")]
use {
    super::meanings::*,
    crate::model::ListenerStatus,
    crate::openapi::{AtNode, Binary},
};

operations! {
    "/api/v1/listeners" in status {
        /// Lists the open listeners.
        get listeners = status::list_listeners {
            role = Monitor;
            200: Vec<AtNode<ListenerStatus>> => "The listeners of this node, or of every reachable node with `nodes=all`.",
            422 => INVALID_NODES_PARAMETER,
        }
    }
    "/api/v1/store" in operate {
        /// Returns the disk usage of this node.
        get store_status = store::store_status {
            role = Monitor;
            200 => "Live and allocated bytes, and the state of the compaction.",
        }
    }
    "/api/v1/store/compact" in operate {
        /// Starts a compaction of this node's database, unless one is running. Clients are served meanwhile.
        post compact_store = store::start_compaction {
            role = Operator, audit = "compact store";
            200 => "The compaction was requested. Poll `GET /api/v1/store` until `compacting` is false.",
        }
    }
    "/api/v1/backup" in operate {
        /// Returns the backup status of this node.
        get backup_status = backup::backup_status {
            role = Monitor;
            200 => "Whether a backup is running, the schedule, and the result of the last backup.",
        }
        /// Creates and streams a full backup. The backup contains all stored messages and bridge passwords.
        post backup = backup::create_backup {
            role = Administrator, audit = "make a backup";
            200: Binary => "A backup file for `nightjar store restore`, which verifies that the file is complete. The \
                 `nightjar-expected-bytes` header gives the approximate size.",
            409 => "Another backup is in progress.",
            503 => "This cluster node may be missing data that other nodes have acknowledged.",
        }
    }
    "/api/v1/upgrade" in operate {
        /// Returns the state of the last upgrade.
        get upgrade_status = upgrade::upgrade_status {
            role = Monitor;
            200 => "The rollback target, the time of the automatic finalization, and the features that wait for it.",
        }
    }
    "/api/v1/upgrade/finalize" in operate {
        /// Finalizes the upgrade on all nodes. Afterwards, the previous release cannot use the data.
        post finalize_upgrade = upgrade::finalize_upgrade {
            role = Administrator, audit = "finalize upgrade";
            200 => "The upgrade is finalized, or already was.",
            409 => "Nothing was changed, because a node is down, runs an older release, or lacks a quorum or disk space.",
            504 => "The change was not confirmed in time, and may still take effect.",
        }
    }
    "/api/v1/config" in operate {
        /// Returns the active configuration.
        get config = node::effective_config {
            role = Monitor;
            200 => "The settings of this node, in configuration file format.",
        }
    }
    "/api/v1/config/diff" in operate {
        /// Compares the configurations of the nodes with each other and with their files.
        get config_diff = config::compare_node_configs {
            role = Monitor;
            200 => "The differences. Secrets and the contents of files are never included.",
        }
    }
    "/api/v1/reload/preview" in operate {
        /// Reports what a reload would do, without changing anything.
        post preview_reload = config::preview_reload {
            role = Operator;
            200 => "The changes or errors of each node.",
        }
    }
    "/api/v1/reload" in operate {
        /// Reloads the configuration and the files that it references. A failed reload only revokes the users that were
        /// removed from the password file, or whose passwords were changed there.
        post reload = node::reload_config {
            role = Operator, audit = "reload";
            200 => "This node reloaded its configuration. The lists name the changed settings, and `others` \
                 gives the result for each other node.",
            422 => "Nothing was changed. Either `nodes` is not `all`, or `mistakes` gives the cause: a \
                 configuration error, an address in use, or a node that is not ready.",
        }
    }
    "/api/v1/log" in operate {
        /// Returns the log level.
        get level = node::log_level {
            role = Monitor;
            200 => "The current log level of this node.",
        }
        /// Sets the log level until the next reload or restart.
        put set_level = node::set_log_level {
            role = Operator, audit = "set log level";
            200 => "The new log level was applied.",
            422 => "The log level is unknown.",
        }
    }
}
