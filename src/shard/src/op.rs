//! Operations: every change to a shard's durable state, as a plain value that includes any timestamp it needs.
//!
//! The journal stores operations and every replica applies them. New variants must therefore be appended, and the
//! fields and meaning of a variant must never change.

mod fields;
mod weight;

pub use fields::{
    GroupTarget, PublicationId, PublishDetails, QueueLimits, RetainedDelivery, Subscription, Target, Will,
};

use crate::assignments::Holder;
use crate::delayed::{DelayedId, DelayedMessage};
use crate::ledger::{BridgeOptions, Reason};
use crate::login::{Login, Publisher};
use crate::records::RecordChange;
use crate::reserve::QueueKey;
use crate::stored_entry::StoredEntry;
use crate::streams::StreamPosition;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_dynsec::Command;
use nightjar_mqtt::{Message, QoS};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Session expiry interval that means "never" (v5 section 3.1.2.11.2).
pub const NEVER: u32 = u32::MAX;

/// The process ID ("incarnation") of a standalone node. In a cluster, each process has a random one.
pub const STANDALONE: u64 = 0;

/// A flag bit in `first_unsent` of [`Op::Detach`], which means that every earlier entry was definitely sent. Without
/// the flag, some earlier entries may never have been sent.
pub const FIRST_UNSENT_IS_EXACT: u64 = 1 << 63;

/// One change to a shard's durable state.
///
/// An operation for a session or epoch that no longer exists is ignored.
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
        /// The session expiry interval in seconds, or [`NEVER`]. With 0, the session ends with the connection and is
        /// stored only for its will.
        expiry: u32,
        /// The number that identifies the connection. Later operations that carry another number are ignored.
        epoch: u64,
        /// The connection's will.
        will: Option<Will>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// The time of the operation.
        now: Wall,
    },
    /// Detaches the connection with this epoch from its session.
    Detach {
        /// The session.
        session: SessionId,
        /// The number that identifies the connection.
        epoch: u64,
        /// The expiry interval, if DISCONNECT changed it.
        expiry: Option<u32>,
        /// Whether to discard the will. Set after a normal DISCONNECT, or if other operations in the same batch publish
        /// the will.
        discard_will: bool,
        /// The first sequence that was never sent, or 0 if nothing was sent. Earlier entries carry DUP when they are
        /// resent [MQTT-3.3.1-1]. See [`FIRST_UNSENT_IS_EXACT`].
        first_unsent: u64,
        /// The time of the operation.
        now: Wall,
    },
    /// Ends the session, and deletes its queue and subscriptions.
    End {
        /// The session.
        session: SessionId,
    },
    /// Records that the session's will has been published. The operations that publish the will are submitted together
    /// with this operation.
    WillDone {
        /// The session.
        session: SessionId,
        /// The number of the connection that registered the will.
        epoch: u64,
    },
    /// Adds or replaces subscriptions.
    Subscribe {
        /// The session.
        session: SessionId,
        /// The subscriptions.
        subscriptions: Vec<Subscription>,
        /// The time of the subscription, read after its routes were added. Messages that are retained after this time
        /// reach the client through normal routing.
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
        /// The recipient sessions, with their delivery options.
        targets: Vec<Target>,
        /// The time of the operation.
        now: Wall,
    },
    /// Removes queue entries: the client has sent PUBACK or PUBCOMP, or the broker has dropped or moved them.
    RemoveEntries {
        /// The session.
        session: SessionId,
        /// The sequences of the entries.
        sequences: Vec<u64>,
    },
    /// Records PUBREC for entries. From then on the broker sends PUBREL and never resends PUBLISH [MQTT-4.3.3-6].
    PubrecReceived {
        /// The session.
        session: SessionId,
        /// The sequences of the entries.
        sequences: Vec<u64>,
    },
    /// Records the packet identifier of a QoS 2 PUBLISH that was accepted from the session's client.
    InboundReceived {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
    },
    /// Records the client's PUBREL, which frees the packet identifier.
    InboundReleased {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
    },
    /// Stores the topic's retained message. An empty payload removes it [MQTT-3.3.1-6].
    Retain {
        /// The message.
        message: Arc<Message>,
        /// The time of the operation.
        now: Wall,
    },
    /// Removes an expired retained message, unless it has been replaced since the log entry `index`.
    RemoveRetained {
        /// The topic.
        topic: Arc<str>,
        /// The log index at which the message was retained.
        index: u64,
    },
    /// Puts a page of retained messages into the queue of a session that subscribed.
    ///
    /// The whole operation is ignored if the subscription was removed or is not waiting for retained messages.
    QueueRetained {
        /// The session.
        session: SessionId,
        /// The subscription's filter, as subscribed.
        filter: Arc<str>,
        /// The messages of this page.
        entries: Vec<RetainedDelivery>,
        /// The last topic that was examined, after which the next page starts. `None` if this is the last page.
        after: Option<Arc<str>>,
    },
    /// Ends the session if it is still detached and has expired. Submitted in response to `Due::Expired`.
    ///
    /// Unlike [`Op::End`], this is safe if the client has reconnected in the meantime.
    Expire {
        /// The session.
        session: SessionId,
        /// The time of the operation.
        now: Wall,
    },
    /// The cluster form of [`Op::Attach`], which also records the process that has the connection.
    ///
    /// Ignored while the previous connection's will still has to be published: see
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
        /// The session expiry interval in seconds, or [`NEVER`]. With 0, the session ends with the connection and is
        /// stored only for its will.
        expiry: u32,
        /// The number that identifies the connection. It is unique across all processes, because `Detach` and
        /// `WillDone` carry only this number.
        epoch: u64,
        /// The connection's will; boxed, to keep operations small.
        will: Option<Box<Will>>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// The time of the operation.
        now: Wall,
    },
    /// Fences a process that has ended. Its sessions are detached, and its batches that are still in flight are
    /// ignored.
    DetachIncarnation {
        /// The ID of the broker process that has ended.
        incarnation: u64,
        /// The time of the operation.
        now: Wall,
    },
    /// `Enqueue` with a deduplication ID, for a publication that may be repeated after a crash or resent by the client.
    /// Ignored if this shard already knows the same ID and digest.
    ///
    /// The operation must list all recipients in the shard, because a second operation for the publication would be
    /// ignored. If there are no recipients, the operation only records the deduplication ID, unless that ID is already
    /// known.
    EnqueueOnce {
        /// The publication's deduplication ID.
        id: PublicationId,
        /// The digest of the message. A different digest under a known ID is a new publication.
        digest: u64,
        /// The message.
        message: Arc<Message>,
        /// The recipient sessions, with their delivery options.
        targets: Vec<Target>,
        /// Copies of the message with other expiry times, each with its recipients.
        variants: Box<[(Arc<Message>, Vec<Target>)]>,
        /// The time of the operation.
        now: Wall,
    },
    /// `Retain` with a deduplication ID, like [`Op::EnqueueOnce`]. The two operations track their IDs separately.
    RetainOnce {
        /// The publication's deduplication ID.
        id: PublicationId,
        /// The digest of the message. A different digest under a known ID is a new publication.
        digest: u64,
        /// The message.
        message: Arc<Message>,
        /// The time of the operation.
        now: Wall,
    },
    /// Removes the deduplication IDs of publications that cannot be repeated, because they are complete or their
    /// session has ended.
    ForgetPublications {
        /// The session that sent the publications, and its shard.
        session: (ShardId, SessionId),
        /// The [`PublicationId::number`] of each publication. Empty means all publications of the session.
        numbers: Vec<u64>,
    },
    /// Like [`Op::Enqueue`] or [`Op::EnqueueOnce`], with shared subscriptions and reservations. Used only when all
    /// nodes of the cluster support it.
    Publish {
        /// The message.
        message: Arc<Message>,
        /// The recipient sessions, with their delivery options.
        targets: Vec<Target>,
        /// The rarely used fields of this operation, boxed to keep all operations small.
        details: Box<PublishDetails>,
        /// The time of the operation.
        now: Wall,
    },
    /// Assigns waiting messages of a shared subscription to a member. Skips messages that another member holds.
    Take {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The shared subscription's full filter, `$share/group/filter`. Included so that the member gets an answer
        /// even if the queue has been deleted.
        share: Arc<str>,
        /// The member that takes the messages. Its `packet_id` and `qos` are ignored in favour of those in `entries`.
        holder: Box<Holder>,
        /// The sequence, packet identifier and QoS of each message.
        entries: Vec<(u64, u16, QoS)>,
    },
    /// Unassigns messages of a shared subscription from the connection that holds them, so that another member can take
    /// them. A QoS 2 message that may have been sent is removed instead, because no other member may get it
    /// [MQTT-4.8.2-5].
    Return {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The process and connection number of the member that holds the messages.
        holder: (u64, u64),
        /// The sequences of the messages.
        sequences: Vec<u64>,
        /// Whether the messages may have been sent.
        maybe_sent: bool,
    },
    /// Records that a session has unsubscribed from a shared subscription. The session keeps its assigned messages
    /// until they are complete [MQTT-3.10.4-3].
    Leave {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The session.
        session: (ShardId, SessionId),
    },
    /// Deletes the queue of a shared subscription, unless its next sequence is no longer `next`, or a member holds one
    /// of its messages.
    EndGroup {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The queue's next sequence at the time when the group was found to have no members.
        next: u64,
    },
    /// Sets the send window of the session's connection. If the session is already detached, up to this many sent
    /// messages count as in flight.
    SetWindow {
        /// The client identifier.
        client_id: Arc<str>,
        /// The number that identifies the connection.
        epoch: u64,
        /// The maximum number of messages in flight.
        window: u16,
    },
    /// Changes the queue limits of sessions.
    SetLimits {
        /// The sessions.
        sessions: Vec<SessionId>,
        /// The new limits.
        limits: QueueLimits,
    },
    /// Removes from a queue the expired messages that have not been sent.
    DropExpired {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// The time of the operation.
        now: Wall,
    },
    /// [`Op::InboundReceived`] with a digest, which distinguishes different messages with the same packet identifier.
    /// This and all later variants are used only when all nodes of the cluster support them.
    InboundAccepted {
        /// The session.
        session: SessionId,
        /// The packet identifier.
        packet_id: u16,
        /// The hash of the message, or 0 if it is unknown.
        digest: u64,
    },
    /// Assigns explicit packet identifiers to entries whose sequence-derived identifiers were still in use when they
    /// were due to be sent.
    SetPacketIds {
        /// The session.
        session: SessionId,
        /// The sequence and packet identifier of each entry. Some of the entries may not be queued yet.
        packet_ids: Vec<(u64, u16)>,
    },
    /// Applies the commands of one request to users, groups and roles, in order. Each command succeeds or fails
    /// independently. Only for shard 0.
    ChangeUsers {
        /// A random ID with which the requesting node recognizes the result.
        request: u64,
        /// The commands.
        commands: Vec<Command>,
    },
    /// Like [`Op::AttachFrom`], but also ignored if the session belongs to another user. The other user may have
    /// created the session after the node checked who owns the client ID.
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
        /// The number that identifies the connection.
        epoch: u64,
        /// The connection's will.
        will: Option<Box<Will>>,
        /// The bounds of the session's queue.
        limits: QueueLimits,
        /// The time of the operation.
        now: Wall,
    },
    /// Stores a message until it is due. Requires cluster protocol 4.
    Delay {
        /// The message.
        delayed: Arc<DelayedMessage>,
        /// The deduplication ID and the message's digest, if the publication may be repeated: see [`Op::EnqueueOnce`].
        publication: Option<(PublicationId, u64)>,
    },
    /// Removes delayed messages that were published or cancelled. Requires cluster protocol 4.
    RemoveDelayed {
        /// The IDs of the delayed messages.
        ids: Vec<DelayedId>,
    },
    /// Enables the ledger. The shard then records arrival times, counts undelivered messages, keeps the queues of
    /// expired sessions as dead letters, and never trims a backlog to a lowered limit. Requires cluster protocol 5, and
    /// must precede the operations below.
    EnableLedger,
    /// Records that the client has chosen the expiry interval of its session.
    SetOwnExpiry {
        /// The client identifier.
        client_id: Arc<str>,
        /// The number that identifies the connection.
        epoch: u64,
    },
    /// Removes queue entries and counts them as undelivered.
    Discard {
        /// The session, or the shared subscription's queue.
        queue: SessionId,
        /// Why the messages were not delivered.
        reason: Reason,
        /// The sequences of the entries.
        sequences: Vec<u64>,
    },
    /// Moves entries to a dead-letter queue. Skips entries that have already left their queue.
    SetAside {
        /// The session, or the shared subscription's queue.
        queue: SessionId,
        /// Why the messages were not delivered.
        reason: Reason,
        /// The entries, each prepared by [`StoredEntry::leaving`].
        entries: Vec<StoredEntry>,
        /// The time of the operation.
        now: Wall,
    },
    /// Like [`Op::End`], but the queue becomes a dead-letter queue.
    Retire {
        /// The session.
        session: SessionId,
        /// The number of the session's last connection. If set, the operation is ignored once another connection has
        /// attached.
        epoch: Option<u64>,
        /// Why the queued messages were not delivered.
        reason: Reason,
        /// The time of the operation.
        now: Wall,
    },
    /// Like [`Op::EndGroup`], but the queue becomes a dead-letter queue.
    RetireGroup {
        /// The shared subscription's queue.
        queue: SessionId,
        /// The queue's next sequence at the time when the group was found to have no members.
        next: u64,
        /// The time of the operation.
        now: Wall,
    },
    /// Appends replayed dead letters to a queue, ignoring its limits. Ignored if the session has ended.
    Requeue {
        /// The dead-letter queue that holds the entries, if it is in this shard. The entries then move atomically.
        source: Option<SessionId>,
        /// The queue to append to.
        target: QueueKey,
        /// The entries, with their sequences in the dead-letter queue.
        entries: Vec<StoredEntry>,
    },
    /// Removes dead letters.
    RemoveDeadLetters {
        /// The dead-letter queue.
        queue: SessionId,
        /// The sequences of the entries.
        sequences: Vec<u64>,
        /// The reason under which the removals are counted. `None` if the messages were replayed to another shard.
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
        /// The bridge's queueing options.
        options: BridgeOptions,
    },
    /// Stores the login of a session, unless another connection has attached.
    SetLogin {
        /// The client identifier.
        client_id: Arc<str>,
        /// The number that identifies the connection.
        epoch: u64,
        /// The details of the connection's login.
        login: Login,
    },
    /// [`Op::Delay`] with the publisher's login.
    DelayFor {
        /// The message.
        delayed: Arc<DelayedMessage>,
        /// The publisher's login, for authorizing the message again when it is due.
        publisher: Box<Publisher>,
        /// As in [`Op::Delay`].
        publication: Option<(PublicationId, u64)>,
    },
    /// Moves a pending delayed message to a dead-letter queue.
    SetDelayedAside {
        /// The ID of the delayed message.
        id: DelayedId,
        /// The user name of the message's publisher.
        user: Option<Arc<str>>,
        /// Why the message was not published.
        reason: Reason,
        /// The message's contents, because applying an operation never reads the tables.
        delayed: Arc<DelayedMessage>,
        /// The time of the operation.
        now: Wall,
    },
    /// Keeps a large retained message in the shard, so that [`Op::QueuePinned`] can refer to it by key instead of
    /// carrying a copy.
    Pin {
        /// A random key under which the message is kept.
        key: u64,
        /// The message.
        message: Arc<Message>,
        /// The time of the operation.
        now: Wall,
    },
    /// Like [`Op::QueueRetained`], for one message that [`Op::Pin`] stored. The subscription's retained replay
    /// continues after that message's topic.
    QueuePinned {
        /// The session.
        session: SessionId,
        /// The subscription's filter.
        filter: Arc<str>,
        /// The key of the pinned message.
        key: u64,
        /// The quality of service of this delivery.
        qos: QoS,
        /// The subscription identifiers to send along.
        identifiers: Vec<u32>,
        /// The time of the operation.
        now: Wall,
    },
    /// Removes messages that [`Op::Pin`] stored, except those that a subscription's retained replay may still need.
    Unpin {
        /// The keys of the pinned messages.
        keys: Vec<u64>,
        /// The time of the operation.
        now: Wall,
    },
    /// Assembles a message whose payload was [pinned](Op::Pin) in pieces, and replaces the pinned pieces with the whole
    /// message. Does nothing if a piece is missing.
    JoinPins {
        /// The key under which the whole message is pinned.
        key: u64,
        /// The message without its payload.
        head: Arc<Message>,
        /// The keys of the pieces, in order.
        pieces: Vec<u64>,
        /// The time of the operation.
        now: Wall,
    },
    /// Stores messages as dead letters because they arrived through a bridge and match none of the bridge's rules.
    KeepUnmatched {
        /// The destination name of the dead-letter queue that receives the messages.
        destination: Arc<str>,
        /// The messages, with their topics as the remote broker sent them.
        messages: Vec<Arc<Message>>,
        /// The time of the operation.
        now: Wall,
    },
    /// Updates the administrative key-value table: removes expired records, then applies all changes if all their
    /// conditions hold.
    ChangeRecords {
        /// The conditional changes to the key-value records.
        changes: Vec<RecordChange>,
        /// The time of the operation.
        now: Wall,
    },
    /// Appends messages to a log, which is created if necessary.
    AppendToLog {
        /// The name of the log.
        log: Arc<str>,
        /// The messages.
        messages: Vec<Arc<Message>>,
        /// The maximum length of the log. The oldest messages beyond this number are removed.
        max_messages: u64,
        /// The time of the operation.
        now: Wall,
    },
    /// Appends a QoS 0 message to a stream, if the message enters no queue. Any other message reaches its streams by
    /// listing them among its [`Target`]s.
    RecordUnacknowledged {
        /// The stream.
        stream: SessionId,
        /// The message.
        message: Arc<Message>,
        /// Whether the message was retained.
        retain: bool,
        /// When the message arrived.
        now: Wall,
    },
    /// Removes the oldest entries of a log or stream.
    TrimLog {
        /// The log.
        log: SessionId,
        /// The first sequence that remains.
        before: u64,
    },
    /// Advances a subscription's read position in a stream, and queues the messages up to the new position.
    QueueFromStream {
        /// The session.
        session: SessionId,
        /// The subscription's filter.
        filter: Arc<str>,
        /// The operation is ignored unless the subscription has this position. A new subscription has none.
        from: Option<StreamPosition>,
        /// The subscription's new read position in the stream.
        to: StreamPosition,
        /// The messages from the stream to add to the session's queue.
        entries: Vec<StoredEntry>,
    },
    /// Atomically changes a key-value record and appends messages to a queue, if the change's condition holds. The
    /// record tracks the progress of a replay.
    RequeueIf {
        /// The conditional change to the key-value record.
        change: Box<RecordChange>,
        /// The session whose queue receives the messages.
        session: SessionId,
        /// The messages to append to the queue.
        entries: Vec<StoredEntry>,
        /// The time of the operation.
        now: Wall,
    },
    /// Records that the upgrade to a protocol version is finalized. Older releases then reject the shard's rows as
    /// newer, also in a snapshot or a backup.
    ActivateProtocol {
        /// The protocol version.
        version: u16,
    },
    /// Counts messages that were not queued for a deleted bridge, because its queue may not grow any further.
    CountOverflow {
        /// The bridge's session.
        session: SessionId,
        /// The number of messages.
        messages: u64,
    },
    /// Erases messages from a stream or a dead-letter queue, including their stored contents. The other messages keep
    /// their sequences.
    Erase {
        /// The stream or dead-letter queue.
        queue: SessionId,
        /// The sequences of the messages. In a stream, the older messages of their topics must be erased first.
        sequences: Vec<u64>,
    },
    /// Like [`Op::ChangeUsers`], but applies nothing if any of the users cannot be created.
    AddUsers {
        /// A random ID with which the requesting node recognizes the result.
        request: u64,
        /// The sender, and the commands that create users with different names.
        commands: Vec<Command>,
    },
    /// Stores a message as a dead letter, because its publisher was not authorized and cannot be told so.
    KeepDenied {
        /// The publisher's client ID.
        client_id: Arc<str>,
        /// The publisher's user name.
        user: Option<Arc<str>>,
        /// The message.
        message: Arc<Message>,
        /// The time of the operation.
        now: Wall,
    },
}
