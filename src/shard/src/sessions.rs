//! All sessions of a shard. One that a freeze has still to write is written before it changes.
//!
//! The indexes are B-trees. A hash table moves all its entries when it grows. With a million sessions, that would pause every
//! node at the same log entry, for long enough to lose the quorum.

use crate::freezer::Freezer;
use crate::session::Session;
use nightjar_base::{SessionId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};

#[derive(Debug)]
pub(crate) struct Sessions {
    by_id: BTreeMap<SessionId, Box<Session>>,
    /// The sessions of clients, by the hash of the client ID. Comparing the IDs themselves would miss the CPU cache at each step.
    by_client: BTreeSet<(u64, SessionId)>,
    hasher: RandomState,
    /// Kept apart, so that a late operation for an ended session cannot reach its dead letters.
    pub(crate) dead_letters: BTreeMap<SessionId, Box<Session>>,
    pub(crate) logs: BTreeMap<SessionId, Box<Session>>,
    pub(crate) freezer: Freezer,
    /// The sessions that have a connection. The code that resumes a session adds it.
    pub(crate) attached: BTreeSet<SessionId>,
}

impl Sessions {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_client: BTreeSet::new(),
            hasher: RandomState::new(),
            dead_letters: BTreeMap::new(),
            logs: BTreeMap::new(),
            freezer: Freezer::new(shard),
            attached: BTreeSet::new(),
        }
    }

    pub(crate) fn get(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).map(|session| &**session)
    }

    pub(crate) fn of_client(&self, client_id: &str) -> Option<&Session> {
        let hash = self.hasher.hash_one(client_id);
        let candidates = self.by_client.range((hash, SessionId(0))..).take_while(|(other, _)| *other == hash);
        candidates.filter_map(|(_, id)| self.get(id)).find(|session| *session.client_id == *client_id)
    }

    /// The sessions that have a connection, in the order of their IDs.
    pub(crate) fn connected(&self) -> impl Iterator<Item = &Session> {
        self.attached.iter().filter_map(|id| self.get(id))
    }

    /// For a change: the session's rows are as they were when the freeze began that is under way.
    pub(crate) fn get_mut(&mut self, id: &SessionId) -> Option<&mut Session> {
        let session = self.by_id.get_mut(id)?;
        self.freezer.write_before_change(session);
        Some(session)
    }

    /// For what no row has, and for entries at the end of its queue: the session may still have to be written.
    pub(crate) fn get_unwritten(&mut self, id: &SessionId) -> Option<(&mut Session, &mut Freezer)> {
        Some((self.by_id.get_mut(id)?, &mut self.freezer))
    }

    /// Like [`Self::get_mut`], for a log.
    pub(crate) fn log_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        let log = self.logs.get_mut(&id)?;
        self.freezer.write_before_change(log);
        Some(log)
    }

    /// A session, a dead-letter queue or a log.
    pub(crate) fn stored(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).or_else(|| self.dead_letters.get(id)).or_else(|| self.logs.get(id)).map(|session| &**session)
    }

    /// The same for a freeze.
    pub(crate) fn stored_unwritten(&mut self, id: &SessionId) -> Option<(&mut Session, &mut Freezer)> {
        let queue = self.by_id.get_mut(id).or_else(|| self.dead_letters.get_mut(id)).or_else(|| self.logs.get_mut(id));
        Some((queue?, &mut self.freezer))
    }

    /// Takes a session from its connection of this `epoch`, if that still has it.
    pub(crate) fn detach(&mut self, id: SessionId, epoch: u64) -> Option<&mut Session> {
        let session = self.by_id.get_mut(&id).filter(|session| session.attached && session.epoch == epoch)?;
        self.freezer.write_before_change(session);
        session.attached = false;
        self.attached.remove(&id);
        Some(session)
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Box<Session>) {
        self.attached.extend(session.attached.then_some(id));
        if session.assignments.is_none() && session.dead_letters.is_none() {
            self.by_client.insert((self.hasher.hash_one(&*session.client_id), id));
        }
        self.by_id.insert(id, session);
    }

    pub(crate) fn remove(&mut self, id: &SessionId) -> Option<Box<Session>> {
        let mut session = self.by_id.remove(id)?;
        self.attached.remove(id);
        self.by_client.remove(&(self.hasher.hash_one(&*session.client_id), *id));
        self.freezer.write_before_change(&mut session);
        Some(session)
    }

    /// In the order of their IDs.
    pub(crate) fn values(&self) -> impl Iterator<Item = &Session> {
        self.by_id.values().map(|session| &**session)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Writes the filters of a session that would take long, before a freeze begins. Returns whether that is done.
    pub(crate) fn write_ahead(&mut self, id: &SessionId, most: usize) -> bool {
        let Some(session) = self.by_id.get_mut(id) else { return true };
        self.freezer.write_ahead(session, most)
    }
}
