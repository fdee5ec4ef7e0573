//! Reports the broker's state, and lets an operator change it: the admin API's side of [`Handle`](super::Handle).
//!
//! Everything is plain values, collected without holding a lock for long. Lists come a page at a time, sorted by client
//! identifier or topic, and a page begins behind the last item of the one before. Changes in between may be missed, but
//! nothing that stays is left out or listed twice.
//!
//! | file | contents |
//! | --- | --- |
//! | `status` | figures of the whole broker |
//! | `clients`, `sessions`, `subscriptions` | connections, persistent sessions, and their filters |
//! | `retained` | retained messages |
//! | `explain` | why a client does or does not get a message |
//! | `story` | what is known of a client, a user, an address or a topic, in sentences |
//! | `events`, `receivers` | its parts: what has happened; who receives a topic, and what has matched a filter |
//! | `queues` | queues and limits that are full |
//! | `troubles` | clients that are refused or lose messages again and again |
//! | `topics` | what moves at the moment |
//! | `page`, `order` | pages of lists, and their order |

mod clients;
mod events;
mod explain;
mod order;
mod page;
mod queues;
mod receivers;
mod retained;
mod sessions;
mod status;
mod story;
mod subscriptions;
mod topics;
mod troubles;

pub use crate::names::{messages, named};
pub use crate::time::streak::Streak;
pub use crate::time::timestamp::Time;
pub use crate::trouble::Trouble;
pub use clients::{ClientDetail, ClientFilter, ClientLimits, ClientSummary, DroppedRun, SessionOfClient};
pub use explain::{Explanation, Step};
pub use order::{Order, SortValue, Sorting};
pub use page::Page;
pub use queues::{FullLimit, FullQueue, queue_settings};
pub use receivers::Unnamed;
pub use retained::{RetainedDetail, RetainedSummary, UserProperty};
pub use sessions::{SessionDetail, SessionSummary, WillSummary};
pub use status::{Clients, Journal, Memory, Queued, Retained, Snapshot};
pub use story::{Sentence, Story, Subject};
pub use subscriptions::{SubscriptionOfClient, SubscriptionSummary};
pub use topics::{MovingTopic, SeenLevels, TopicLevel};
pub use troubles::Troubled;
