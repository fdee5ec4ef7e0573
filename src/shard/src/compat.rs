//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::{
    BatchOutcome, DelayedId, DelayedMessage, DropReason, Entry, GroupEntry, Holder, PublicationId, PublishDetails,
    QueueLimits, RetainedDelivery, Shard, Subscription, TakeResult, Target, Will, internal,
};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_dynsec::{Applied, Command};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Declares a released enum, with conversions from and to the enum of the same name in `internal`.
///
/// The lists below never change: a new variant is only appended to the internal enum.
macro_rules! released {
    (
        $(#[$attribute:meta])+
        $name:ident { $( $variant:ident $({ $($field:ident: $type:ty),+ })? $(($value:ident: $inner:ty))?, )+ }
    ) => {
        $(#[$attribute])+
        #[allow(missing_docs)]
        pub enum $name { $( $variant $({ $($field: $type),+ })? $(($inner))?, )+ }

        impl $name {
            /// Returns `None` for an added variant.
            #[doc(hidden)]
            #[must_use]
            pub fn from_internal(value: internal::$name) -> Option<Self> {
                match value {
                    $( internal::$name::$variant $({ $($field),+ })? $(($value))? => {
                        Some(Self::$variant $({ $($field),+ })? $(($value))?)
                    } )+
                    #[allow(unreachable_patterns)]
                    _ => None,
                }
            }

            #[doc(hidden)]
            #[must_use]
            pub fn into_internal(self) -> internal::$name {
                match self {
                    $( Self::$variant $({ $($field),+ })? $(($value))? => {
                        internal::$name::$variant $({ $($field),+ })? $(($value))?
                    } )+
                }
            }
        }
    };
}

released! {
    /// One change to a shard's durable state, up to cluster protocol 4. This crate's `op.rs` describes each variant.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    Op {
        Attach {
            client_id: Arc<str>, user: Option<Arc<str>>, clean_start: bool, expiry: u32, epoch: u64, will: Option<Will>,
            limits: QueueLimits, now: Wall
        },
        Detach {
            session: SessionId, epoch: u64, expiry: Option<u32>, discard_will: bool, first_unsent: u64, now: Wall
        },
        End { session: SessionId },
        WillDone { session: SessionId, epoch: u64 },
        Subscribe { session: SessionId, subscriptions: Vec<Subscription>, now: Wall },
        Unsubscribe { session: SessionId, filters: Vec<Arc<str>> },
        Enqueue { message: Arc<Message>, targets: Vec<Target>, now: Wall },
        RemoveEntries { session: SessionId, sequences: Vec<u64> },
        PubrecReceived { session: SessionId, sequences: Vec<u64> },
        InboundReceived { session: SessionId, packet_id: u16 },
        InboundReleased { session: SessionId, packet_id: u16 },
        Retain { message: Arc<Message>, now: Wall },
        RemoveRetained { topic: Arc<str>, index: u64 },
        QueueRetained { session: SessionId, filter: Arc<str>, entries: Vec<RetainedDelivery>, after: Option<Arc<str>> },
        Expire { session: SessionId, now: Wall },
        AttachFrom {
            incarnation: u64, client_id: Arc<str>, user: Option<Arc<str>>, clean_start: bool, expiry: u32, epoch: u64,
            will: Option<Box<Will>>, limits: QueueLimits, now: Wall
        },
        DetachIncarnation { incarnation: u64, now: Wall },
        EnqueueOnce {
            id: PublicationId, digest: u64, message: Arc<Message>, targets: Vec<Target>,
            variants: Box<[(Arc<Message>, Vec<Target>)]>, now: Wall
        },
        RetainOnce { id: PublicationId, digest: u64, message: Arc<Message>, now: Wall },
        ForgetPublications { session: (ShardId, SessionId), numbers: Vec<u64> },
        Publish { message: Arc<Message>, targets: Vec<Target>, details: Box<PublishDetails>, now: Wall },
        Take { queue: SessionId, share: Arc<str>, holder: Box<Holder>, entries: Vec<(u64, u16, QoS)> },
        Return { queue: SessionId, holder: (u64, u64), sequences: Vec<u64>, maybe_sent: bool },
        Leave { queue: SessionId, session: (ShardId, SessionId) },
        EndGroup { queue: SessionId, next: u64 },
        SetWindow { client_id: Arc<str>, epoch: u64, window: u16 },
        SetLimits { sessions: Vec<SessionId>, limits: QueueLimits },
        DropExpired { session: SessionId, now: Wall },
        InboundAccepted { session: SessionId, packet_id: u16, digest: u64 },
        SetPacketIds { session: SessionId, packet_ids: Vec<(u64, u16)> },
        ChangeUsers { request: u64, commands: Vec<Command> },
        AttachOwn {
            incarnation: u64, client_id: Arc<str>, user: Option<Arc<str>>, clean_start: bool, expiry: u32, epoch: u64,
            will: Option<Box<Will>>, limits: QueueLimits, now: Wall
        },
        Delay { delayed: Arc<DelayedMessage>, publication: Option<(PublicationId, u64)> },
        RemoveDelayed { ids: Vec<DelayedId> },
    }
}

released! {
    /// One consequence of an applied operation. This crate's `effect.rs` describes each variant.
    #[derive(Clone, Debug, PartialEq)]
    Effect {
        Attached { session: SessionId, client_id: Arc<str>, incarnation: u64, epoch: u64, present: bool },
        NotAttached { incarnation: u64, epoch: u64 },
        Queued { session: SessionId, entry: Entry },
        QueuedForGroup(value: Box<GroupEntry>),
        Taken(value: Box<TakeResult>),
        Returned { share: Arc<str>, sequence: u64 },
        PubrecReceived { session: SessionId, sequence: u64, holder: Option<Box<Holder>> },
        InboundReleased { session: SessionId, packet_id: u16 },
        Dropped { session: SessionId, sequence: Option<u64>, reason: DropReason },
        Ended { session: SessionId, client_id: Arc<str>, subscriptions: Vec<Arc<str>> },
        Subscribed { session: SessionId, filter: Arc<str>, options: SubscriptionOptions },
        Unsubscribed { session: SessionId, filter: Arc<str> },
        Detached { session: SessionId, client_id: Arc<str>, incarnation: u64, epoch: u64 },
        UsersChanged(value: Box<Applied>),
        Orphaned { session: SessionId, entry: Box<Entry> },
    }
}

impl Op {
    /// The approximate memory use of the operation, in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.clone().into_internal().weight()
    }
}

impl Shard {
    /// Applies one op of the batch `index`; the ops of one batch share it, and nothing may be frozen between them.
    ///
    /// Never fails: an op for a session or an epoch that is not there any more does nothing.
    pub fn apply(&mut self, index: u64, op: Op, effects: &mut Vec<Effect>) {
        let mut all = Vec::new();
        self.apply_op(index, op.into_internal(), &mut all);
        effects.extend(all.into_iter().filter_map(Effect::from_internal));
    }

    /// Applies all operations of the batch `sequence` of `incarnation`, or none. `index` counts as applied in any case.
    ///
    /// A standalone node repeats nothing: batches of [`STANDALONE`] are always applied, whatever their sequence.
    pub fn apply_batch(
        &mut self,
        index: u64,
        incarnation: u64,
        sequence: u64,
        ops: impl IntoIterator<Item = Op>,
        effects: &mut Vec<Effect>,
    ) -> BatchOutcome {
        let mut all = Vec::new();
        let outcome = self.apply_ops(index, incarnation, sequence, ops.into_iter().map(Op::into_internal), &mut all);
        effects.extend(all.into_iter().filter_map(Effect::from_internal));
        outcome
    }
}
