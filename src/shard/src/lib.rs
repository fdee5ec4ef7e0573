//! The shard: a deterministic state machine for durable state.
//!
//! [`Shard::apply`] applies operations in order and returns their effects. The same operations in the same order
//! produce the same state on every node, regardless of when each node *freezes* its changes, that is, encodes them as
//! table rows for a checkpoint. This crate uses no clock or disk, and no state depends on random numbers.
//!
//! In a cluster, operations arrive in batches, which may be duplicated: see [`Shard::apply_batch`].

mod access;
mod added_bytes;
mod apply;
mod assignments;
mod attach;
mod batch_dedup;
mod codec;
mod compression;
mod crowded;
mod dead_letters;
mod deadlines;
mod delayed;
mod dirty;
mod effect;
mod erasure;
mod fan_out;
mod footprint;
mod freeze;
mod freeze_task;
mod freezer;
mod frozen_tail;
mod group_ops;
mod imported;
mod keys;
mod large_messages;
mod ledger;
mod load;
mod loaded;
mod login;
mod logs;
mod op;
mod page;
mod page_encoding;
mod pinned;
mod protocol;
mod publication_dedup;
mod queue;
mod queue_ops;
mod queue_reader;
mod records;
mod reserve;
mod restored;
mod retained;
mod rows;
mod session;
mod sessions;
mod shard;
mod small_map;
mod stored_entry;
mod streams;
mod summary;
mod topic_index;
mod users;
mod weight;

pub use crate::access::{ReadStep, ShardAccess};
pub use crate::dead_letters::{DeadLetterInfo, DeadLetterTotals};
pub use crate::effect::Effect;
pub use crate::freeze_task::FreezeTask;
pub use crate::ledger::{Account, BridgeOptions, Reason, ReasonCounts};
pub use crate::loaded::share_message;
pub use crate::login::{Login, PasswordEntry, Publisher};
pub use crate::op::Op;
pub use crate::protocol::{
    BASE_PROTOCOL, MIGRATION_NOTICE, NEWEST_PROTOCOL, OLDEST_SERVED_PROTOCOL, ROLLBACK_RELEASE, WAITING_FEATURES,
};
pub use crate::records::{Expected, Record, RecordChange, is_housekeeping_record};
pub use crate::stored_entry::{ArrivalTime, History, StoredEntry};
pub use crate::streams::read::{IndexLookup, StreamRead};
pub use crate::streams::topics::TopicQuery;
pub use crate::streams::{StreamPosition, stream_id};
pub use nightjar_base::{Change, Overflow, RowVisitor, Tables, TablesError};

pub use crate::batch_dedup::BatchOutcome;
pub use assignments::Holder;
pub use delayed::{DelayedId, DelayedMessage};
pub use effect::{DropReason, Due, Entry, GroupEntry, TakeResult};
pub use op::{
    FIRST_UNSENT_IS_EXACT, GroupTarget, NEVER, PublicationId, PublishDetails, QueueLimits, RetainedDelivery,
    STANDALONE, Subscription, Target, Will,
};
pub use reserve::{Quantity, QueueKey, QueueOwner, Stored, bytes_in_queue};
pub use retained::{RetainedAge, RetainedMessage, RetainedTopic, STAMP_PROPERTY, stamp_of};
pub use session::{RetainedCursor, Session, SubscriptionState};
pub use shard::Shard;
