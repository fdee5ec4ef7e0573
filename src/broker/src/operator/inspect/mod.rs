//! Reports the broker's state, and lets an operator change it: the admin API's side of [`Handle`](super::Handle).
//!
//! Results are plain values, collected without holding a lock for long. Lists are paginated and sorted by client ID or
//! topic, and each page starts after the last item of the previous one. Concurrent changes may be missed, but an unchanged
//! item is never omitted or listed twice.
//!
//! | file | contents |
//! | --- | --- |
//! | `status` | statistics of the whole broker |
//! | `clients`, `sessions`, `subscriptions` | connections, persistent sessions, and their filters |
//! | `disconnected` | clients that have disconnected and not returned |
//! | `retained` | retained messages |
//! | `delayed` | pending delayed messages |
//! | `access` | whether a request would be authorized |
//! | `delivery` | whether a client would receive a message on a topic |
//! | `findings` | facts about a client, user, address or topic |
//! | `events`, `receivers` | parts of `findings`: past incidents; the publishers and subscribers of a topic |
//! | `queues` | queue lengths, and queues and limits that are full |
//! | `accounts` | delivery accounting, and queues that are nearly full |
//! | `troubles` | clients that are repeatedly refused or lose messages |
//! | `topics` | topics with current traffic |
//! | `topic_tree` | retained and live topics by level, and the recent messages of a topic |
//! | `page`, `order`, `search` | pages of lists, their order, and free-text search |

pub(crate) mod access;
pub(crate) mod accounts;
mod clients;
mod delayed;
mod delivery;
mod disconnected;
mod events;
mod findings;
mod order;
mod page;
pub(crate) mod preview;
mod queues;
mod receivers;
pub(crate) mod recorded_levels;
pub(crate) mod retained;
mod search;
mod sessions;
mod status;
mod subscriptions;
mod topic_tree;
mod topics;
mod troubles;

pub use crate::core::time::streak::Streak;
pub use crate::core::time::timestamp::Time;
pub use crate::observe::notices::{Notice, PrefixNotice};
pub use crate::observe::trouble::Trouble;
pub use clients::{ClientDetail, ClientFilter, ClientSearch, ClientSummary, DroppedRun};
pub use delayed::DelayedSummary;
pub use disconnected::DisconnectedClient;
pub use findings::Subject;
pub use order::{Order, SortValue, Sorting};
pub use page::Page;
pub use queues::{FullLimit, FullQueue};
pub use retained::{RetainedDetail, RetainedSummary};
pub use search::Search;
pub(crate) use sessions::WillSummary;
pub use sessions::{SessionDetail, SessionSummary};
pub use status::{Clients, Journal, Memory, Queued, Retained, Snapshot};
pub(crate) use subscriptions::SubscriptionOfClient;
pub use subscriptions::SubscriptionSummary;
pub use topic_tree::{RetainedLevel, TopicMessage, TreeSelection};
pub use topics::{SeenLevels, TopicLevel};
pub use troubles::Troubled;
