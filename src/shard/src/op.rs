//! The operations: every change to a shard's durable state, as plain values that carry their own time.
//!
//! The journal holds them and every replica applies them. So variants are only appended, and the fields and meaning of
//! a variant never change.

use crate::assignments::Holder;
use crate::delayed::{DelayedId, DelayedMessage};
use crate::large_messages::{MAX_COPIED, THRESHOLD};
use crate::ledger::{BridgeOptions, Reason};
use crate::login::{Login, Publisher};
use crate::records::RecordChange;
use crate::reserve::QueueKey;
use crate::stored_entry::StoredEntry;
use crate::streams::StreamPosition;
use nightjar_base::{Overflow, SessionId, ShardId, Wall};
use nightjar_dynsec::Command;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Session expiry interval that means "never" (v5 section 3.1.2.11.2).
pub const NEVER: u32 = u32::MAX;

/// The incarnation of a standalone node. In a cluster, an incarnation is the random number of one process.
pub const STANDALONE: u64 = 0;

/// Added to `first_unsent` of [`Op::Detach`]: every entry before it was certainly sent. Without this flag, some may not
/// have been.
pub const FIRST_UNSENT_IS_EXACT: u64 = 1 << 63;

/// One change to a shard's durable state.
///
/// An op that names a session or an epoch that is not there any more is ignored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Op {
    /// Attaches a connection to its session, which is created if there is none.
    Attach {
        /// The client identifier.
        client_id: Arc<str>,
        /// The authenticated user, if there is one.
        user: Option<Arc<str>>,
        /// Whether to end an existing session first.
        clean_start: bool,
        /// Session expiry interval in seconds; [`NEVER`]; 0 ends with the connection (the session then exists only for
        /// its will).
        expiry: u32,
        /// The connection's number. Operations of older connections are refused from now on.
        epoch: u64,
        /// The connection's will.
        will: Option<Will>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// When.
        now: Wall,
    },
    /// The connection with this epoch is over.
    Detach {
        /// Its session.
        session: SessionId,
        /// Its epoch.
        epoch: u64,
        /// The expiry interval, if DISCONNECT changed it.
        expiry: Option<u32>,
        /// Whether the will is not to be sent (normal DISCONNECT, or published in the same submission).
        discard_will: bool,
        /// The first sequence of the queue that was never sent. Entries before it carry DUP if they are sent again
        /// [MQTT-3.3.1-1]. 0: nothing of the queue was sent. See [`FIRST_UNSENT_IS_EXACT`].
        first_unsent: u64,
        /// When.
        now: Wall,
    },
    /// Drops the session with all it has.
    End {
        /// The session.
        session: SessionId,
    },
    /// The session's will has been published (by ops of the same submission).
    WillDone {
        /// The session.
        session: SessionId,
        /// The epoch of the connection that left the will.
        epoch: u64,
    },
    /// Adds or replaces subscriptions.
    Subscribe {
        /// The session.
        session: SessionId,
        /// The subscriptions.
        subscriptions: Vec<Subscription>,
        /// The time, read after the routes were added: messages that are retained later also arrive live.
        now: Wall,
    },
    /// Removes subscriptions.
    Unsubscribe {
        /// The session.
        session: SessionId,
        /// Filters, as they were subscribed.
        filters: Vec<Arc<str>>,
    },
    /// Puts one message into the queues of sessions.
    Enqueue {
        /// The message.
        message: Arc<Message>,
        /// The sessions that get it, with their options.
        targets: Vec<Target>,
        /// When.
        now: Wall,
    },
    /// Removes queue entries: the client has sent PUBACK or PUBCOMP, or the broker has dropped or moved them.
    RemoveEntries {
        /// The session.
        session: SessionId,
        /// The entries.
        sequences: Vec<u64>,
    },
    /// PUBREC seen: from now on PUBREL is sent, never PUBLISH again [MQTT-4.3.3-6].
    PubrecReceived {
        /// The session.
        session: SessionId,
        /// The entries.
        sequences: Vec<u64>,
    },
    /// A QoS 2 PUBLISH of this session was accepted; its packet identifier is remembered.
    InboundReceived {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
    },
    /// PUBREL seen: the packet identifier is free again.
    InboundReleased {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
    },
    /// Makes this the retained message of its topic; an empty payload removes [MQTT-3.3.1-6].
    Retain {
        /// The message.
        message: Arc<Message>,
        /// When.
        now: Wall,
    },
    /// Removes an expired retained message, if it is still the one stored at `index`.
    RemoveRetained {
        /// The topic.
        topic: Arc<str>,
        /// The index at which it was retained.
        index: u64,
    },
    /// Puts a page of retained messages into the queue of a session that subscribed.
    ///
    /// Ignored, entries included, if the subscription was removed or no replay is pending.
    QueueRetained {
        /// The session.
        session: SessionId,
        /// The subscription's filter, as subscribed.
        filter: Arc<str>,
        /// The messages of this page.
        entries: Vec<RetainedDelivery>,
        /// The last topic that was examined; `None` when the replay is finished.
        after: Option<Arc<str>>,
    },
    /// Ends the session if it is still detached and has expired: the answer to `Due::Expired`.
    ///
    /// Safer there than [`Op::End`], since an `Attach` may have come in between.
    Expire {
        /// The session.
        session: SessionId,
        /// When.
        now: Wall,
    },
    /// [`Op::Attach`] in a cluster, with the node of the connection.
    ///
    /// It does nothing as long as the will of the session's last connection must be published: see
    /// [`Session::owes_will`](crate::Session::owes_will).
    AttachFrom {
        /// The process that has the connection.
        incarnation: u64,
        /// The client identifier.
        client_id: Arc<str>,
        /// The authenticated user, if there is one.
        user: Option<Arc<str>>,
        /// Whether to end an existing session first.
        clean_start: bool,
        /// Session expiry interval in seconds; [`NEVER`]; 0 ends with the connection (the session then exists only for
        /// its will).
        expiry: u32,
        /// The connection's number, unique among all incarnations: it alone identifies a connection when it ends or its
        /// will is published.
        epoch: u64,
        /// The connection's will; boxed, to keep operations small.
        will: Option<Box<Will>>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// When.
        now: Wall,
    },
    /// Fences a process that has ended. Its sessions lose their connections, and none of its batches that may still be
    /// in flight is applied.
    DetachIncarnation {
        /// The process.
        incarnation: u64,
        /// When.
        now: Wall,
    },
    /// `Enqueue` with a deduplication id: ignored if this shard has the same id and digest. It may be repeated after a
    /// crash, or by a client that sends its message again.
    ///
    /// It lists all recipients of the shard, since a second one of the same publication would be ignored. Without
    /// recipients it only records the publication, unless the id is known.
    EnqueueOnce {
        /// Which publication it is.
        id: PublicationId,
        /// The digest of the message. Another message under a known id is a new publication.
        digest: u64,
        /// The message.
        message: Arc<Message>,
        /// The sessions that get it, with their options.
        targets: Vec<Target>,
        /// The same for sessions that get it with another expiry.
        variants: Box<[(Arc<Message>, Vec<Target>)]>,
        /// When.
        now: Wall,
    },
    /// `Retain` with a deduplication id, as [`Op::EnqueueOnce`]. The two are remembered separately.
    RetainOnce {
        /// Which publication it is.
        id: PublicationId,
        /// The digest of the message. Another message under a known id is a new publication.
        digest: u64,
        /// The message.
        message: Arc<Message>,
        /// When.
        now: Wall,
    },
    /// Forgets publications of a session that are complete, or whose session has ended: they will not be repeated.
    ForgetPublications {
        /// The session that published them.
        session: (ShardId, SessionId),
        /// The numbers of the publications; empty for all of the session.
        numbers: Vec<u64>,
    },
    /// [`Op::Enqueue`] and [`Op::EnqueueOnce`] with shared subscriptions and reserved places. Used once all nodes of
    /// the cluster know it.
    Publish {
        /// The message.
        message: Arc<Message>,
        /// The sessions that get it, and how.
        targets: Vec<Target>,
        /// All that most messages do without.
        details: Box<PublishDetails>,
        /// When.
        now: Wall,
    },
    /// Assigns waiting messages of a shared subscription to a member. Messages that another member holds are left out.
    Take {
        /// The shared subscription's queue.
        queue: SessionId,
        /// `$share/group/filter`, so that the member gets an answer even if the queue has ended.
        share: Arc<str>,
        /// The member; each message has a packet identifier and a quality of service of its own.
        holder: Box<Holder>,
        /// Sequence, packet identifier and quality of service of each.
        entries: Vec<(u64, u16, QoS)>,
    },
    /// Returns messages of a shared subscription that this connection still holds, so that they wait for another
    /// member. A QoS 2 message that may have been sent is removed instead: no other member may get it [MQTT-4.8.2-5].
    Return {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The process and the connection that held them.
        holder: (u64, u64),
        /// The messages.
        sequences: Vec<u64>,
        /// Whether they may have been sent.
        maybe_sent: bool,
    },
    /// A session has unsubscribed from a shared subscription. It keeps the messages that it holds until they are
    /// complete [MQTT-3.10.4-3].
    Leave {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The session.
        session: (ShardId, SessionId),
    },
    /// Ends the queue of a shared subscription, unless messages have arrived since `next`, or a member holds one.
    EndGroup {
        /// The queue.
        queue: SessionId,
        /// The sequence of its next message at the time when it had no members.
        next: u64,
    },
    /// Sets how many messages the session's connection takes at a time. Without a connection, messages that were sent
    /// count as in flight up to this number.
    SetWindow {
        /// The client identifier.
        client_id: Arc<str>,
        /// The connection's epoch.
        epoch: u64,
        /// How many.
        window: u16,
    },
    /// Other bounds for the queues of sessions.
    SetLimits {
        /// The sessions.
        sessions: Vec<SessionId>,
        /// The bounds from now on.
        limits: QueueLimits,
    },
    /// Removes the messages from a queue that have expired and were not sent.
    DropExpired {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// When.
        now: Wall,
    },
    /// [`Op::InboundReceived`] with a digest of the message: one with the same packet identifier and another digest is
    /// another message. Used, as all that follow, once all nodes of the cluster know it.
    InboundAccepted {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
        /// The digest; 0 if it is unknown.
        digest: u64,
    },
    /// Gives entries other packet identifiers than those that follow from their sequences, which were in use when their
    /// turn came.
    SetPacketIds {
        /// The session.
        session: SessionId,
        /// Sequence and packet identifier of each. Some entries may still have to come.
        packet_ids: Vec<(u64, u16)>,
    },
    /// Changes users, groups and roles: the commands of one request in order, each for itself. Only for shard 0.
    ChangeUsers {
        /// A random number, by which the node that was asked knows the outcome.
        request: u64,
        /// The commands.
        commands: Vec<Command>,
    },
    /// [`Op::AttachFrom`], which does nothing either if the session belongs to another user. That one may have made it after
    /// the node has looked.
    AttachOwn {
        /// The process that has the connection.
        incarnation: u64,
        /// The client identifier.
        client_id: Arc<str>,
        /// The authenticated user, if there is one.
        user: Option<Arc<str>>,
        /// Whether to end an existing session first.
        clean_start: bool,
        /// Session expiry interval in seconds.
        expiry: u32,
        /// The connection's number.
        epoch: u64,
        /// The connection's will.
        will: Option<Box<Will>>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// When.
        now: Wall,
    },
    /// Stores a message until it is due. Requires cluster protocol 4.
    Delay {
        /// The message.
        delayed: Arc<DelayedMessage>,
        /// The id of the publication and the digest of its message, if it may be repeated: see [`Op::EnqueueOnce`].
        publication: Option<(PublicationId, u64)>,
    },
    /// Removes delayed messages that were published or cancelled. Requires cluster protocol 4.
    RemoveDelayed {
        /// The messages.
        ids: Vec<DelayedId>,
    },
    /// From here on, the shard records arrival times, counts undelivered messages, keeps the queues of expired sessions,
    /// and never trims a backlog to a lowered limit. Requires cluster protocol 5, and must precede the operations below.
    EnableLedger,
    /// Records that the client has chosen the expiry interval of its session.
    SetOwnExpiry {
        /// The client identifier.
        client_id: Arc<str>,
        /// The connection's epoch.
        epoch: u64,
    },
    /// Removes undelivered entries and counts them.
    Discard {
        /// The session, or the shared subscription's queue.
        queue: SessionId,
        /// The reason.
        reason: Reason,
        /// The entries.
        sequences: Vec<u64>,
    },
    /// Makes dead letters of the entries that the queue still has.
    SetAside {
        /// The session, or the shared subscription's queue.
        queue: SessionId,
        /// The reason.
        reason: Reason,
        /// The entries, each prepared by [`StoredEntry::leaving`].
        entries: Vec<StoredEntry>,
        /// When.
        now: Wall,
    },
    /// Like [`Op::End`], but the queue becomes a dead-letter queue.
    Retire {
        /// The session.
        session: SessionId,
        /// If set, the operation is ignored once another connection has attached.
        epoch: Option<u64>,
        /// The reason.
        reason: Reason,
        /// When.
        now: Wall,
    },
    /// Like [`Op::EndGroup`], but the queue becomes a dead-letter queue.
    RetireGroup {
        /// The queue.
        queue: SessionId,
        /// The sequence of its next message at the time when it had no members.
        next: u64,
        /// When.
        now: Wall,
    },
    /// Appends replayed dead letters to a queue, whatever its limits. Ignored if the session has ended.
    Requeue {
        /// Their dead-letter queue, if it is in this shard. The entries then move atomically.
        source: Option<SessionId>,
        /// The destination.
        target: QueueKey,
        /// The entries, with their sequences in the dead-letter queue.
        entries: Vec<StoredEntry>,
    },
    /// Removes dead letters.
    RemoveDeadLetters {
        /// The dead-letter queue.
        queue: SessionId,
        /// The entries.
        sequences: Vec<u64>,
        /// How they are counted. `None` if they were replayed to another shard.
        reason: Option<Reason>,
    },
    /// Counts QoS 0 messages that were not queued for a disconnected bridge.
    CountMissed {
        /// The bridge's session.
        session: SessionId,
        /// The number of messages.
        messages: u64,
    },
    /// Stores how messages are queued for a bridge.
    SetBridgeOptions {
        /// The bridge's session.
        session: SessionId,
        /// The options.
        options: BridgeOptions,
    },
    /// Stores the login of a session, unless another connection has attached.
    SetLogin {
        /// The client identifier.
        client_id: Arc<str>,
        /// The connection's epoch.
        epoch: u64,
        /// The login.
        login: Login,
    },
    /// [`Op::Delay`] with the publisher's login.
    DelayFor {
        /// The message.
        delayed: Arc<DelayedMessage>,
        /// The login.
        publisher: Box<Publisher>,
        /// As in [`Op::Delay`].
        publication: Option<(PublicationId, u64)>,
    },
    /// Makes a dead letter of a delayed message that is still pending.
    SetDelayedAside {
        /// The message.
        id: DelayedId,
        /// Its publisher's user name.
        user: Option<Arc<str>>,
        /// The reason.
        reason: Reason,
        /// Its contents, because applying reads no tables.
        delayed: Arc<DelayedMessage>,
        /// When.
        now: Wall,
    },
    /// Keeps a retained message in memory for [`Op::QueuePinned`].
    Pin {
        /// A random number.
        key: u64,
        /// The message.
        message: Arc<Message>,
        /// When.
        now: Wall,
    },
    /// [`Op::QueueRetained`] for one pinned message. The replay continues after its topic.
    QueuePinned {
        /// The session.
        session: SessionId,
        /// The subscription's filter.
        filter: Arc<str>,
        /// The message.
        key: u64,
        /// The quality of service of this delivery.
        qos: QoS,
        /// The subscription identifiers to send along.
        identifiers: Vec<u32>,
        /// When.
        now: Wall,
    },
    /// Removes pins, except those that a replay in progress may use.
    Unpin {
        /// The pins.
        keys: Vec<u64>,
        /// When.
        now: Wall,
    },
    /// Replaces pinned pieces of a payload with the whole message. Does nothing if a piece is missing.
    JoinPins {
        /// The key of the new pin.
        key: u64,
        /// The message without its payload.
        head: Arc<Message>,
        /// The keys of the pieces, in order.
        pieces: Vec<u64>,
        /// When.
        now: Wall,
    },
    /// Stores incoming messages of a bridge that match none of its rules, as dead letters.
    KeepUnmatched {
        /// The name of their dead-letter queue.
        destination: Arc<str>,
        /// The messages, with the remote's topics.
        messages: Vec<Arc<Message>>,
        /// When.
        now: Wall,
    },
    /// Removes the expired records. Then applies all changes if all their conditions hold.
    ChangeRecords {
        /// The changes.
        changes: Vec<RecordChange>,
        /// When.
        now: Wall,
    },
    /// Appends messages to a log, which is created if necessary.
    AppendToLog {
        /// The name of the log.
        log: Arc<str>,
        /// The messages.
        messages: Vec<Arc<Message>>,
        /// The oldest messages beyond this number are removed.
        max_messages: u64,
        /// When.
        now: Wall,
    },
    /// Records a QoS 0 message that enters no queue. Any other message names its streams among its [`Target`]s.
    RecordUnacknowledged {
        /// The stream.
        stream: SessionId,
        /// The message.
        message: Arc<Message>,
        /// Whether the message was retained.
        retain: bool,
        /// When it arrived.
        now: Wall,
    },
    /// Removes the oldest entries of a log or stream.
    TrimLog {
        /// The log.
        log: SessionId,
        /// The first sequence that remains.
        before: u64,
    },
    /// Moves a subscription's position in a stream, and queues the messages that it has passed.
    QueueFromStream {
        /// The session.
        session: SessionId,
        /// The subscription.
        filter: Arc<str>,
        /// The operation is ignored unless the subscription has this position. A new subscription has none.
        from: Option<StreamPosition>,
        /// The new position.
        to: StreamPosition,
        /// The messages.
        entries: Vec<StoredEntry>,
    },
    /// Changes a record and appends messages to a queue, or does neither. The record holds a replay's progress.
    RequeueIf {
        /// The change.
        change: Box<RecordChange>,
        /// The queue.
        session: SessionId,
        /// The messages.
        entries: Vec<StoredEntry>,
        /// When.
        now: Wall,
    },
}

/// The parts of a publication that most do without.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishDetails {
    /// The id of the publication and the digest of its message, if it may be repeated: see [`Op::EnqueueOnce`].
    pub publication: Option<(PublicationId, u64)>,
    /// The recipients that get it with another expiry.
    pub variants: Vec<(Arc<Message>, Vec<Target>)>,
    /// The shared subscriptions that get it.
    pub groups: Vec<GroupTarget>,
    /// The token under which places were reserved for it: see [`Shard::reserve`](crate::Shard::reserve). 0 if none
    /// were.
    pub reservation_token: u64,
}

/// A shared subscription that gets a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTarget {
    /// `$share/group/filter`.
    pub share: Arc<str>,
    /// The quality of service at which it was published.
    pub qos: QoS,
    /// The bounds of its queue, as of now.
    pub limits: QueueLimits,
    /// The member that has room for it, if one has.
    pub holder: Option<Holder>,
    /// The process whose members should take it, if there is no holder; 0 for any.
    pub incarnation: u64,
}

impl Op {
    /// Bytes that it costs in memory while it waits, roughly.
    #[must_use]
    pub fn weight(&self) -> usize {
        const PLAIN: usize = size_of::<Op>() + 16;
        match self {
            Self::Enqueue { message, targets, .. } => PLAIN + copies(message, targets),
            Self::EnqueueOnce { message, targets, variants, .. } => {
                let variants = variants.iter().map(|(message, targets)| copies(message, targets));
                PLAIN + copies(message, targets) + variants.sum::<usize>()
            }
            Self::Publish { message, targets, details, .. } => {
                let variants = details.variants.iter().map(|(message, targets)| copies(message, targets));
                PLAIN + copies(message, targets) + variants.sum::<usize>() + (details.groups.len() + 1) * 128
            }
            Self::SetDelayedAside { delayed, .. } | Self::Delay { delayed, .. } | Self::DelayFor { delayed, .. } => {
                PLAIN + delayed.message.size() + 64
            }
            Self::SetAside { entries, .. }
            | Self::Requeue { entries, .. }
            | Self::QueueFromStream { entries, .. }
            | Self::RequeueIf { entries, .. } => {
                PLAIN + entries.iter().map(|entry| entry.message.size() + 256).sum::<usize>()
            }
            Self::Discard { sequences, .. } | Self::RemoveDeadLetters { sequences, .. } => PLAIN + sequences.len() * 8,
            Self::ChangeRecords { changes, .. } => {
                let values = changes.iter().filter_map(|change| change.record.as_ref());
                PLAIN + changes.len() * 128 + values.map(|record| record.value.len()).sum::<usize>()
            }
            Self::KeepUnmatched { messages, .. } | Self::AppendToLog { messages, .. } => {
                PLAIN + messages.iter().map(|message| message.size()).sum::<usize>()
            }
            Self::RemoveDelayed { ids } => PLAIN + ids.len() * 16,
            Self::Take { entries, .. } => PLAIN + entries.len() * 16,
            Self::SetPacketIds { packet_ids, .. } => PLAIN + packet_ids.len() * 16,
            Self::SetLimits { sessions, .. } => PLAIN + sessions.len() * 8,
            Self::Retain { message, .. }
            | Self::RetainOnce { message, .. }
            | Self::Pin { message, .. }
            | Self::RecordUnacknowledged { message, .. } => PLAIN + message.size(),
            Self::QueueRetained { entries, .. } => {
                PLAIN + entries.iter().map(|entry| entry.message.size() + 64).sum::<usize>()
            }
            Self::ForgetPublications { numbers, .. } => PLAIN + numbers.len() * 8,
            Self::Subscribe { subscriptions, .. } => {
                PLAIN + subscriptions.iter().map(|of| of.filter.len() + 128).sum::<usize>()
            }
            Self::ChangeUsers { commands, .. } => PLAIN + commands.iter().map(Command::weight).sum::<usize>(),
            Self::Attach { client_id, will, .. } => {
                PLAIN + client_id.len() + will.as_ref().map_or(0, |will| will.message.size())
            }
            Self::AttachFrom { client_id, will, .. } | Self::AttachOwn { client_id, will, .. } => {
                PLAIN + client_id.len() + will.as_ref().map_or(0, |will| will.message.size())
            }
            _ => PLAIN,
        }
    }
}

fn copies(message: &Message, targets: &[Target]) -> usize {
    // A checkpoint writes a small one into each queue.
    let written = if message.size() <= THRESHOLD { message.size() * targets.len() } else { 0 };
    message.size().max(written.min(MAX_COPIED)) + targets.len() * 64
}

/// Identifies a publication that may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicationId {
    /// The session that published it, of this or another shard.
    pub session: (ShardId, SessionId),
    /// The number of the publication within the session: the packet identifier, or a number for a will.
    pub number: u64,
}

/// A will: the message that is published when a connection ends without a normal DISCONNECT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    /// The message; quality of service and retain flag inside.
    pub message: Arc<Message>,
    /// Will delay interval in seconds.
    pub delay: u32,
}

impl Will {
    /// For how many seconds after the end of its connection it waits, in a session that ends after `expiry` seconds: for
    /// its delay or the end of the session, whichever is first [MQTT-3.1.2-8], [MQTT-3.1.3-9].
    #[must_use]
    pub fn due_after(&self, expiry: u32) -> u32 {
        self.delay.min(expiry)
    }
}

/// One subscription, as a client asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The filter as sent, `$share/…/` included.
    pub filter: Arc<str>,
    /// Its options.
    pub options: SubscriptionOptions,
    /// Whether to send retained messages: starts (or restarts) the replay.
    pub replay: bool,
}

/// One session that gets a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The session.
    pub session: SessionId,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The retain flag of this delivery.
    pub retain: bool,
    /// The subscription identifiers to send along.
    pub identifiers: Vec<u32>,
    /// `$share/group/filter`, if it came by a shared subscription.
    pub share: Option<Arc<str>>,
}

/// One retained message for a session that subscribed; its retain flag is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedDelivery {
    /// The message.
    pub message: Arc<Message>,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The subscription identifiers to send along.
    pub identifiers: Vec<u32>,
}

/// The bounds of one session's queue; `u64::MAX` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLimits {
    /// Most entries.
    pub messages: u64,
    /// Most bytes.
    pub bytes: u64,
    /// The policy for a full queue.
    pub policy: Overflow,
}

impl QueueLimits {
    /// No bounds.
    pub const UNLIMITED: Self = Self { messages: u64::MAX, bytes: u64::MAX, policy: Overflow::DropNewest };
}
