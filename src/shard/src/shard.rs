//! The shard's state, and the queries of its sessions.

use crate::added_bytes::AddedBytes;
use crate::batch_dedup::BatchDedup;
use crate::crowded::CrowdedQueues;
use crate::dead_letters::DeadLetterIndex;
use crate::deadlines::Deadlines;
use crate::delayed::DelayedStore;
use crate::dirty::DirtyList;
use crate::erasure::Erasures;
use crate::fan_out::PendingFanOuts;
use crate::freeze::{DeletedRows, FreezeProgress};
use crate::freeze_task::FreezeTask;
use crate::ledger::ShardLedger;
use crate::pinned::PinnedMessages;
use crate::protocol::BASE_PROTOCOL;
use crate::publication_dedup::PublicationDedup;
use crate::records::Records;
use crate::reserve::Reservations;
use crate::retained;
use crate::rows::RowReader;
use crate::session::Session;
use crate::sessions::Sessions;
use crate::topic_index::TopicIndex;
use crate::users::Users;
use nightjar_base::{FrozenRows, SessionId, ShardId, Tables};
use nightjar_dynsec::Directory;
use nightjar_mqtt::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The counts of subscriptions, queued messages and queued bytes, summed over a shard's sessions and shared
/// subscriptions. Dead-letter queues and logs count only towards `unfrozen_bytes`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) subscription_count: u64,
    pub(crate) message_count: u64,
    pub(crate) queued_bytes: u64,
    /// The bytes of the queue entries that no completed freeze has encoded for a checkpoint.
    pub(crate) unfrozen_bytes: u64,
}

/// A deterministic state machine: sessions with their queues, retained messages, and in shard 0 all users, groups and
/// roles.
///
/// [`apply`](Self::apply) takes operations in the order of the log and returns their effects. The same operations give
/// the same state on every node.
#[derive(Debug)]
pub struct Shard {
    pub(crate) id: ShardId,
    pub(crate) applied_index: u64,
    pub(crate) protocol: u16,
    pub(crate) sessions: Sessions,
    /// The queues of shared subscriptions, by `$share/group/filter`. The queues themselves are stored in `sessions`.
    pub(crate) group_queue_ids: BTreeMap<Arc<str>, SessionId>,
    /// The queues of shared subscriptions that may still have messages assigned to sessions that have unsubscribed.
    pub(crate) groups_with_departed_members: BTreeSet<SessionId>,
    pub(crate) next_session_id: u64,
    pub(crate) totals: Totals,
    pub(crate) deadlines: Deadlines,
    /// The bytes of the filters, wills and client identifiers added since the last freeze.
    pub(crate) unfrozen_session_bytes: usize,
    pub(crate) retained: retained::RetainedStore,
    pub(crate) delayed: DelayedStore,
    /// The sessions whose changes the next freeze must write. Some of these sessions may have ended.
    pub(crate) dirty_sessions: DirtyList<SessionId>,
    /// The number of `dirty_sessions` that [`Self::prepare_freeze`] has already processed.
    pub(crate) prepared_session_count: usize,
    /// The freeze in progress.
    pub(crate) freeze_progress: Option<Box<FreezeProgress>>,
    /// The task that the freeze in progress waits for.
    pub(crate) freeze_task: Option<Arc<FreezeTask>>,
    pub(crate) deleted_rows: DeletedRows,
    pub(crate) erasures: Erasures,
    /// The index of each stream that has one.
    pub(crate) topic_indexes: BTreeMap<SessionId, TopicIndex>,
    pub(crate) batch_dedup: BatchDedup,
    pub(crate) publication_dedup: PublicationDedup,
    /// The applied log index that the last freeze captured for a checkpoint.
    pub(crate) last_frozen_index: u64,
    /// The row changes that were captured for a checkpoint, and are not yet known to be in the tables.
    pub(crate) frozen_rows: FrozenRows,
    /// Whether other nodes of a cluster apply the same operations.
    pub(crate) is_replicated: bool,
    /// The number of times that the shard's whole state was replaced, by a reload or a reset.
    pub(crate) generation: u64,
    pub(crate) reservations: Reservations,
    pub(crate) users: Users,
    pub(crate) records: Records,
    /// The counts of undelivered messages and the last arrival time. `None` until [`Op::EnableLedger`](crate::Op).
    pub(crate) ledger: Option<ShardLedger>,
    pub(crate) dead_letters: DeadLetterIndex,
    pub(crate) added_bytes: AddedBytes,
    pub(crate) crowded_queues: CrowdedQueues,
    pub(crate) pending_fan_outs: PendingFanOuts,
    pub(crate) pinned_messages: PinnedMessages,
    /// The placeholder message for entries that await PUBCOMP.
    pub(crate) pubrec_placeholder_message: Arc<Message>,
}

impl Shard {
    /// An empty shard.
    #[must_use]
    pub fn new(id: ShardId) -> Self {
        Self {
            id,
            applied_index: 0,
            protocol: BASE_PROTOCOL,
            sessions: Sessions::new(id),
            group_queue_ids: BTreeMap::new(),
            groups_with_departed_members: BTreeSet::new(),
            next_session_id: 1,
            totals: Totals::default(),
            deadlines: Deadlines::default(),
            unfrozen_session_bytes: 0,
            retained: retained::RetainedStore::default(),
            delayed: DelayedStore::default(),
            dirty_sessions: DirtyList::default(),
            prepared_session_count: 0,
            freeze_progress: None,
            freeze_task: None,
            deleted_rows: DeletedRows::default(),
            erasures: Erasures::default(),
            topic_indexes: BTreeMap::new(),
            batch_dedup: BatchDedup::default(),
            publication_dedup: PublicationDedup::default(),
            last_frozen_index: 0,
            frozen_rows: FrozenRows::default(),
            is_replicated: false,
            generation: 0,
            reservations: Reservations::default(),
            users: Users::default(),
            records: Records::default(),
            ledger: None,
            dead_letters: DeadLetterIndex::default(),
            added_bytes: AddedBytes::default(),
            crowded_queues: CrowdedQueues::default(),
            pending_fan_outs: PendingFanOuts::new(),
            pinned_messages: PinnedMessages::default(),
            pubrec_placeholder_message: Arc::new(Message::new("", &[], &[])),
        }
    }

    /// Resets the shard to an empty one.
    pub fn clear(&mut self) {
        self.swap(&mut Self::new(self.id));
    }

    /// A counter that changes with each [`Self::clear`] and [`Self::reload`]. Rows read under an earlier generation are
    /// stale.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The shard's ID.
    #[must_use]
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Sets whether other nodes apply the same operations. If so, subscription changes produce effects, because only
    /// the node that handled a SUBSCRIBE has added its route. The state is the same either way.
    pub fn set_replicated(&mut self, replicated: bool) {
        self.is_replicated = replicated;
    }

    /// The index of the last log entry that was applied.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied_index
    }

    /// Whether any log entry was applied since the state was last frozen for a checkpoint.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.applied_index != self.last_frozen_index
    }

    /// The users, groups and roles, if this is shard 0. The handle remains valid when the state is replaced.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.users.directory
    }

    /// The ID of a client's session.
    #[must_use]
    pub fn session_id_by_client(&self, client_id: &str) -> Option<SessionId> {
        self.sessions.get_by_client(client_id).map(Session::id)
    }

    /// The session with this client identifier.
    #[must_use]
    pub fn session_by_client(&self, client_id: &str) -> Option<&Session> {
        self.sessions.get_by_client(client_id)
    }

    /// The session with this ID.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id)
    }

    /// The queue of a shared subscription (`$share/group/filter`). It exists only after a message was queued for the
    /// group.
    #[must_use]
    pub fn group(&self, share: &str) -> Option<&Session> {
        self.session(*self.group_queue_ids.get(share)?)
    }

    /// The queues of shared subscriptions, by `$share/group/filter`.
    pub fn groups(&self) -> impl Iterator<Item = (&Arc<str>, &Session)> {
        self.group_queue_ids.iter().filter_map(|(share, &id)| Some((share, self.session(id)?)))
    }

    /// The shared subscriptions that still have messages assigned to `session`, although it has unsubscribed.
    pub fn left_groups(&self, session: (ShardId, SessionId)) -> impl Iterator<Item = &Arc<str>> {
        let has_some = move |queue: &Session| queue.held_by(session).any(|(_, holder)| holder.left);
        let queues = self.group_queue_ids.iter().filter(|_| !self.groups_with_departed_members.is_empty());
        queues
            .filter(move |(_, id)| {
                self.groups_with_departed_members.contains(id) && self.session(**id).is_some_and(has_some)
            })
            .map(|group| group.0)
    }

    /// All sessions in the order of their ids.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions_where(|_| true)
    }

    /// The sessions that `is_wanted` accepts, in the order of their ids.
    pub fn sessions_where(&self, mut is_wanted: impl FnMut(&&Session) -> bool) -> impl Iterator<Item = &Session> {
        let wanted = self.sessions.values().filter(|session| is_wanted(session) && session.assignments.is_none());
        // Collect the sessions, so that the returned iterator does not capture the predicate.
        wanted.collect::<Vec<_>>().into_iter()
    }

    /// The sessions that are connected to the process `incarnation`, in the order of their IDs.
    pub fn sessions_at(&self, incarnation: u64) -> impl Iterator<Item = &Session> {
        self.connected_sessions().filter(move |session| session.incarnation == incarnation)
    }

    /// The sessions that have a connection. The cost does not depend on the number of disconnected sessions.
    pub fn connected_sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.connected()
    }

    /// The number of sessions that have a connection.
    #[must_use]
    pub fn attached_count(&self) -> usize {
        self.sessions.attached_ids.len()
    }

    /// How many sessions there are.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len() - self.group_queue_ids.len()
    }

    /// The number of entries in all session and shared subscription queues.
    #[must_use]
    pub fn queued_messages(&self) -> u64 {
        self.totals.message_count
    }

    /// The total size of the queued entries.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.totals.queued_bytes
    }

    pub(crate) fn row_reader<'a>(&'a self, tables: &'a dyn Tables) -> RowReader<'a> {
        RowReader { tables, frozen_rows: &self.frozen_rows, current_freeze_rows: Some(&self.sessions.freezer.rows) }
    }
}
