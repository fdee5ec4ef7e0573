//! Deadlines, ordered by time.

use nightjar_base::{SessionId, Wall};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The event that a deadline triggers. Wills sort first, so a will that is due at its session's expiry precedes that
/// expiry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Deadline {
    Will(SessionId),
    Expiry(SessionId),
    Messages(SessionId),
    Retained(Arc<str>),
}

/// The pending deadlines.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(BTreeSet<(Wall, Deadline)>);

impl Deadlines {
    pub(crate) fn set(&mut self, at: Wall, deadline: Deadline) {
        self.0.insert((at, deadline));
    }

    pub(crate) fn clear(&mut self, at: Wall, deadline: Deadline) {
        self.0.remove(&(at, deadline));
    }

    pub(crate) fn next(&self) -> Option<Wall> {
        self.0.first().map(|&(at, _)| at)
    }

    pub(crate) fn pop(&mut self, now: Wall) -> Option<(Wall, Deadline)> {
        if self.next()? > now {
            return None;
        }
        self.0.pop_first()
    }

    /// Removes the will deadlines in `(after, now]` and returns their sessions.
    pub(crate) fn take_wills(&mut self, after: Wall, now: Wall) -> Vec<SessionId> {
        let first = (Wall(after.0.saturating_add(1)), Deadline::Will(SessionId(0)));
        let late = self.0.range(first..).take_while(|(at, _)| *at <= now);
        let will = |(at, deadline): &(Wall, Deadline)| match deadline {
            Deadline::Will(id) => Some((*at, *id)),
            _ => None,
        };
        let wills: Vec<_> = late.filter_map(will).collect();
        wills.iter().for_each(|&(at, id)| self.clear(at, Deadline::Will(id)));
        wills.into_iter().map(|(_, id)| id).collect()
    }
}
