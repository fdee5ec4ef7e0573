//! All sessions of a shard. One that a freeze has still to write is written before it changes.

use crate::freezer::Freezer;
use crate::session::Session;
use nightjar_base::{SessionId, ShardId};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

/// Hashes session ids. We assign them ourselves, so no client can make them collide.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(self.0 ^ u64::from(byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        // The map takes its buckets from the low bits and its tags from the high ones; an odd factor serves both.
        const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
        const TAG: u64 = 0xff << 56;
        // Eight consecutive ids get adjacent buckets. That saves most cache misses when all sessions are loaded.
        let bucket = (number >> 3).wrapping_mul(FACTOR) << 3 | number & 7;
        self.0 = number.wrapping_mul(FACTOR) & TAG | bucket & !TAG;
    }
}

/// Sessions by id. Never iterated where the order could show.
#[derive(Debug)]
pub(crate) struct Sessions {
    by_id: HashMap<SessionId, Box<Session>, BuildHasherDefault<IdHasher>>,
    /// Kept apart, so that a late operation for an ended session cannot reach its dead letters.
    pub(crate) dead_letters: BTreeMap<SessionId, Box<Session>>,
    pub(crate) freezer: Freezer,
    /// How many of them a connection has. Whoever attaches one that was there counts it.
    pub(crate) attached: usize,
}

impl Sessions {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self { by_id: HashMap::default(), dead_letters: BTreeMap::new(), freezer: Freezer::new(shard), attached: 0 }
    }

    pub(crate) fn get(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).map(|session| &**session)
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

    /// A session or a dead-letter queue.
    pub(crate) fn stored(&self, id: &SessionId) -> Option<&Session> {
        self.by_id.get(id).or_else(|| self.dead_letters.get(id)).map(|session| &**session)
    }

    /// The same for a freeze.
    pub(crate) fn stored_unwritten(&mut self, id: &SessionId) -> Option<(&mut Session, &mut Freezer)> {
        Some((self.by_id.get_mut(id).or_else(|| self.dead_letters.get_mut(id))?, &mut self.freezer))
    }

    /// Takes a session from its connection of this `epoch`, if that still has it.
    pub(crate) fn detach(&mut self, id: SessionId, epoch: u64) -> Option<&mut Session> {
        let session = self.by_id.get_mut(&id).filter(|session| session.attached && session.epoch == epoch)?;
        self.freezer.write_before_change(session);
        session.attached = false;
        self.attached -= 1;
        Some(session)
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Box<Session>) {
        self.attached += usize::from(session.attached);
        self.by_id.insert(id, session);
    }

    pub(crate) fn remove(&mut self, id: &SessionId) -> Option<Box<Session>> {
        let mut session = self.by_id.remove(id)?;
        self.attached -= usize::from(session.attached);
        self.freezer.write_before_change(&mut session);
        Some(session)
    }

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
