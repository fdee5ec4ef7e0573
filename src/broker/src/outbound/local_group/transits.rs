//! Messages on their way to a group's queue in the store, or from one connection of a session to the next.
//!
//! The store shows them where they were, until the operation is applied. So meanwhile the group is behind: new messages go
//! to its queue, and the session that they were chosen for is given no others.

use crate::outbound::send_state::LeftMessage;
use nightjar_base::{Position, SessionId, ShardId};
use std::collections::{BTreeSet, HashMap, VecDeque};

type SessionKey = (ShardId, SessionId);

/// One submission.
#[derive(Default)]
pub(crate) struct Transit {
    /// The session that had its messages.
    pub(crate) session: Option<SessionKey>,
    /// What the session's new connection has asked for.
    pub(crate) resumed: Vec<LeftMessage>,
}

/// A session with messages in transit.
#[derive(Default)]
pub(crate) struct Unsettled {
    pub(crate) transits: usize,
    /// The sequences of those that it was never sent.
    pub(crate) unsent: BTreeSet<u64>,
}

/// The submissions of a group that are not known to be applied.
#[derive(Default)]
pub(crate) struct Transits {
    pub(crate) open: VecDeque<(Position, Transit)>,
    pub(crate) sessions: HashMap<SessionKey, Unsettled>,
    /// How many messages of sessions were given back so far.
    pub(crate) given_back: u64,
}

impl Transits {
    /// Whether the session has to wait for messages in transit.
    pub(crate) fn holds_up(&self, session: SessionKey) -> bool {
        self.sessions.contains_key(&session)
    }

    /// Whether the session was never sent a message that it seems to hold.
    pub(crate) fn is_unsent(&self, session: SessionKey, sequence: u64) -> bool {
        self.sessions.get(&session).is_some_and(|unsettled| unsettled.unsent.contains(&sequence))
    }

    pub(crate) fn close(&mut self, session: SessionKey) {
        let Some(unsettled) = self.sessions.get_mut(&session) else { return };
        unsettled.transits -= 1;
        if unsettled.transits == 0 {
            self.sessions.remove(&session);
        }
    }
}
