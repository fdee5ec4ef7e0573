//! Shared subscriptions (`$share/group/filter`): each message goes to one member of the group.
//!
//! The state of a group is in [`local_group`](crate::core::outbound::local_group), because clients refer to it.
//!
//! | file | purpose |
//! | --- | --- |
//! | `dispatch` | the rules that select a member, shared by the next three files |
//! | `stored_queue` | dispatches a new message through the group's queue in the store |
//! | `direct` | dispatches a new message directly, or queues it in memory |
//! | `hand_out` | dispatches the backlog to members with room |
//! | `affinity` | chooses the member by a hash of the topic or the publisher instead |
//! | `redistribute` | returns the messages of a leaving member to the group |
//! | `members` | handles joins, leaves, and the store's results for a group's queue |
//! | `hand_over` | moves the in-memory queue to the store, or to another node |
//! | `transit` | resumes dispatch when moved messages have reached the queue |
//! | `resume` | resends a member's unacknowledged messages after it reconnects |
//! | `cleanup` | returns the messages of ended sessions, and removes unused queues |

pub(crate) mod affinity;
mod cleanup;
pub(crate) mod direct;
pub(crate) mod dispatch;
mod hand_out;
mod hand_over;
mod members;
mod redistribute;
mod resume;
mod stored_queue;
mod transit;

pub(crate) use cleanup::{on_shard_replaced, sweep_group_queues};
pub(crate) use direct::{deliver_to_group, deliver_to_member};
pub(crate) use hand_out::{hand_out_all, hand_out_backlog, hand_out_from_disk, hand_out_returned};
pub(crate) use hand_over::return_to_groups;
pub(crate) use members::{
    join_group, leave_all_groups, leave_group, mark_available_in_groups, on_queued_for_group, on_session_ended,
    on_take_result,
};
pub(crate) use redistribute::{redistribute_late_message, redistribute_queue};
pub(crate) use resume::reclaim_held_messages;
pub(crate) use stored_queue::{assign_to_queue_target, queue_limits, stored_queue_limits};
pub(crate) use transit::on_queue_ended;
