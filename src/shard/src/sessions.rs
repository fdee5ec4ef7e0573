//! All sessions of a shard. If the checkpoint in progress has not captured a session yet, the session is written before
//! it changes.
//!
//! The indexes are B-trees. A hash table moves all its entries when it grows. With a million sessions, that would pause
//! every node at the same log entry, for long enough to lose the quorum.

use crate::freezer::Freezer;
use crate::session::Session;
use nightjar_base::{SessionId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};

#[derive(Debug)]
pub(crate) struct Sessions {
    by_id: BTreeMap<SessionId, Box<Session>>,
    /// The sessions of clients, by the hash of the client ID. Comparing the client IDs themselves would cause a CPU
    /// cache miss at each step of a search.
    by_client_id_hash: BTreeSet<(u64, SessionId)>,
    hasher: RandomState,
    /// The dead-letter queues. They are stored separately from the sessions, because a dead-letter queue may reuse an
    /// ended session's ID, and a late operation for that session must not reach the queue.
    pub(crate) dead_letters: BTreeMap<SessionId, Box<Session>>,
    pub(crate) logs: BTreeMap<SessionId, Box<Session>>,
    pub(crate) freezer: Freezer,
    /// The sessions that have a connection. When a session is resumed, `Shard::attach` must add it here.
    pub(crate) attached_ids: BTreeSet<SessionId>,
}

impl Sessions {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_client_id_hash: BTreeSet::new(),
            hasher: RandomState::new(),
            dead_letters: BTreeMap::new(),
            logs: BTreeMap::new(),
            freezer: Freezer::new(shard),
            attached_ids: BTreeSet::new(),
        }
    }

    pub(crate) fn get(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).map(|session| &**session)
    }

    pub(crate) fn get_by_client(&self, client_id: &str) -> Option<&Session> {
        let hash = self.hasher.hash_one(client_id);
        let candidates = self.by_client_id_hash.range((hash, SessionId(0))..).take_while(|(other, _)| *other == hash);
        candidates.filter_map(|(_, id)| self.get(id)).find(|session| *session.client_id == *client_id)
    }

    /// The sessions that have a connection, in the order of their IDs.
    pub(crate) fn connected(&self) -> impl Iterator<Item = &Session> {
        self.attached_ids.iter().filter_map(|id| self.get(id))
    }

    /// Returns a session for modification, after writing its rows if the freeze in progress still needs them.
    pub(crate) fn get_mut(&mut self, id: &SessionId) -> Option<&mut Session> {
        let session = self.by_id.get_mut(id)?;
        self.freezer.write_before_change(session);
        Some(session)
    }

    /// Returns a session without writing it for the freeze in progress. Use this only to change state that is not
    /// stored, or to append to the queue.
    pub(crate) fn get_mut_without_write(&mut self, id: &SessionId) -> Option<(&mut Session, &mut Freezer)> {
        Some((self.by_id.get_mut(id)?, &mut self.freezer))
    }

    /// Like [`Self::get_mut`], for a log.
    pub(crate) fn log_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        let log = self.logs.get_mut(&id)?;
        self.freezer.write_before_change(log);
        Some(log)
    }

    /// Looks up a session, a dead-letter queue or a log.
    pub(crate) fn get_any_queue(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).or_else(|| self.dead_letters.get(id)).or_else(|| self.logs.get(id)).map(|session| &**session)
    }

    /// Like [`Self::get_mut_without_write`], but also finds dead-letter queues and logs.
    pub(crate) fn any_queue_mut_without_write(&mut self, id: &SessionId) -> Option<(&mut Session, &mut Freezer)> {
        let queue = self.by_id.get_mut(id).or_else(|| self.dead_letters.get_mut(id)).or_else(|| self.logs.get_mut(id));
        Some((queue?, &mut self.freezer))
    }

    /// Detaches a session if its current connection has the number `epoch`.
    pub(crate) fn detach(&mut self, id: SessionId, epoch: u64) -> Option<&mut Session> {
        let session = self.by_id.get_mut(&id).filter(|session| session.attached && session.epoch == epoch)?;
        self.freezer.write_before_change(session);
        session.attached = false;
        self.attached_ids.remove(&id);
        Some(session)
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Box<Session>) {
        self.attached_ids.extend(session.attached.then_some(id));
        if session.assignments.is_none() && session.dead_letter_info.is_none() {
            self.by_client_id_hash.insert((self.hasher.hash_one(&*session.client_id), id));
        }
        self.by_id.insert(id, session);
    }

    pub(crate) fn remove(&mut self, id: &SessionId) -> Option<Box<Session>> {
        let mut session = self.by_id.remove(id)?;
        self.attached_ids.remove(id);
        self.by_client_id_hash.remove(&(self.hasher.hash_one(&*session.client_id), *id));
        self.freezer.write_before_change(&mut session);
        Some(session)
    }

    /// All sessions and shared subscription queues, in ID order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &Session> {
        self.by_id.values().map(|session| &**session)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Writes part of a session's long subscription list before a freeze begins. Returns true when the freeze itself
    /// can write the remaining subscriptions.
    pub(crate) fn write_subscriptions_ahead(&mut self, id: &SessionId, limit: usize) -> bool {
        let Some(session) = self.by_id.get_mut(id) else { return true };
        self.freezer.write_subscriptions_ahead(session, limit)
    }
}
