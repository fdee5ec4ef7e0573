//! Raft groups: openraft behind types of our own. Nothing else in the crate names openraft.
//!
//! | file | what it does |
//! | --- | --- |
//! | `groups`, `group`, `group_state` | all groups of this node; one group; a member's term and commit index |
//! | `log_store` | a group's log, in the journal that all groups share |
//! | `state_machine` | applies committed entries |
//! | `snapshot_sender`, `snapshot_receiver` | give a member that is too far behind the whole state |
//! | `network`, `codec`, `commit_notices` | requests between members, and their encoding |
//! | `append_pipeline`, `append_pace` | send entries as fast as a follower's disk and link allow |
//! | `runtime`, `watch` | openraft's tasks and random numbers; its watch channel |
//! | `trust`, `positions` | keep a node that has lost data from voting; what it needs to know from the others |
//! | `timing` | heartbeats and elections |
//! | `kept_log` | log retention for members that lag |
//! | `types`, `members` | openraft's type configuration and its encodings; group membership |

mod append_pace;
mod append_pipeline;
mod codec;
mod commit_notices;
mod group;
mod group_state;
mod groups;
mod kept_log;
mod log_store;
mod members;
mod network;
mod positions;
mod runtime;
mod snapshot_progress;
mod snapshot_receiver;
mod snapshot_sender;
mod snapshot_window;
mod state_machine;
#[cfg(test)]
mod tests;
mod timing;
mod trust;
mod types;
mod watch;

/// The initial state of each group when a standalone node with data founds a cluster.
#[must_use]
pub(crate) fn initial_state(node: nightjar_base::NodeId) -> nightjar_store::InitialGroupState {
    types::initial_group_state(node.0)
}

/// Returns the vote to save and the entry to append in order to make `node` the only voter of a group, given the state
/// of that group's log.
///
/// # Errors
/// When the vote in the log cannot be decoded.
pub(super) fn force_single_voter(
    node: nightjar_base::NodeId,
    log: &nightjar_store::LogState,
) -> std::io::Result<(bytes::Bytes, nightjar_store::LogEntry)> {
    types::force_single_voter(node.0, log).map_err(types::invalid_data_error)
}

/// Whether an entry changes the members of its group.
pub(super) fn is_members_entry(entry: &nightjar_store::LogEntry) -> bool {
    entry.content == nightjar_store::Content::Members
}

pub(crate) use crate::raft::state_machine::ApplyHandler;
pub(crate) use group::{Group, GroupError, Leadership};
pub(crate) use group_state::GroupState;
pub use groups::Groups;
pub(crate) use groups::GroupsConfig;
pub(crate) use members::Members;
pub(crate) use positions::LogPosition;
pub(crate) use snapshot_progress::SnapshotProgress;
pub use timing::RaftTiming;
pub(crate) use trust::{LogTrust, Standing};
