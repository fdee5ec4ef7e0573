//! Tracks transits: submitted operations that move messages to a group's stored queue, or from one connection of a
//! session to the next.
//!
//! Until such an operation is applied, the store shows the messages in their old location. Meanwhile, the group counts
//! as having a backlog: new messages go to its queue, and the affected session gets no others.

use crate::core::outbound::send_state::PendingResend;
use nightjar_base::{Position, QueueId};
use std::collections::{BTreeSet, HashMap, VecDeque};

/// A move of shared-subscription messages that is submitted to the store, but may not be applied yet.
#[derive(Default)]
pub(crate) struct Transit {
    /// The session that held the messages.
    pub(crate) holding_session: Option<QueueId>,
    /// The messages that the session's new connection has claimed.
    pub(crate) reclaimed_messages: Vec<PendingResend>,
}

/// The pending moves of the messages that one session held.
#[derive(Default)]
pub(crate) struct SessionTransits {
    pub(crate) pending_move_count: usize,
    /// The sequence numbers of the messages in transit that were never sent to the session.
    pub(crate) unsent_sequences: BTreeSet<u64>,
}

/// A shared subscription's moves of messages that are not yet known to be applied.
#[derive(Default)]
pub(crate) struct Transits {
    pub(crate) pending_moves: VecDeque<(Position, Transit)>,
    pub(crate) moves_by_session: HashMap<QueueId, SessionTransits>,
    /// The total number of messages that sessions have returned to the queue without having been sent them.
    pub(crate) returned_message_count: u64,
}

impl Transits {
    /// Whether the session must get no new messages, because some of its earlier messages are still being moved.
    pub(crate) fn blocks_session(&self, session: QueueId) -> bool {
        self.moves_by_session.contains_key(&session)
    }

    /// Whether a message that the store shows as held by the session was never sent to it.
    pub(crate) fn is_unsent(&self, session: QueueId, sequence: u64) -> bool {
        self.moves_by_session.get(&session).is_some_and(|state| state.unsent_sequences.contains(&sequence))
    }

    pub(crate) fn finish_for_session(&mut self, session: QueueId) {
        let Some(state) = self.moves_by_session.get_mut(&session) else { return };
        state.pending_move_count -= 1;
        if state.pending_move_count == 0 {
            self.moves_by_session.remove(&session);
        }
    }
}
