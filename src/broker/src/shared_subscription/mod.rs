//! Shared subscriptions (`$share/group/filter`): each message goes to one member of the group.
//!
//! | file | what it does |
//! | --- | --- |
//! | `choose_member` | chooses the member for a new message, or puts it into the group's queue |
//! | `local_group` | the groups with members that are connected here, and the messages that each member has |
//! | `roster` | which members are asked for messages that wait, and in which order |
//! | `hand_out` | gives the messages of a group's queue to members with room |
//! | `hand_over` | moves messages that wait in memory to the store, or to another node |
//! | `transit` | keeps messages from overtaking those that are on their way to the queue |
//! | `resume` | sends again what a member was sent before its connection broke |
//! | `cleanup` | gives back what members left behind, and removes unused queues |

pub(crate) mod choose_member;
pub(crate) mod cleanup;
pub(crate) mod hand_out;
mod hand_over;
pub(crate) mod members;
pub(crate) mod resume;
mod transit;
