//! Deadlines, ordered by time.

use crate::effect::Due;
use crate::shard::Shard;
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

/// The pending deadlines. Wills have their own set, so that they can be found among many deadlines that must wait.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    wills: BTreeSet<(Wall, Deadline)>,
    others: BTreeSet<(Wall, Deadline)>,
}

impl Deadlines {
    fn set_of(&mut self, deadline: &Deadline) -> &mut BTreeSet<(Wall, Deadline)> {
        if matches!(deadline, Deadline::Will(_)) { &mut self.wills } else { &mut self.others }
    }

    pub(crate) fn set(&mut self, at: Wall, deadline: Deadline) {
        self.set_of(&deadline).insert((at, deadline));
    }

    pub(crate) fn clear(&mut self, at: Wall, deadline: Deadline) {
        self.set_of(&deadline).remove(&(at, deadline));
    }

    fn first(&self) -> Option<&(Wall, Deadline)> {
        self.wills.first().into_iter().chain(self.others.first()).min()
    }

    pub(crate) fn earliest(&self) -> Option<Wall> {
        self.first().map(|&(at, _)| at)
    }

    pub(crate) fn pop_due(&mut self, now: Wall) -> Option<(Wall, Deadline)> {
        let (_, deadline) = self.first().filter(|(at, _)| *at <= now)?.clone();
        self.set_of(&deadline).pop_first()
    }

    /// Removes the will deadlines in `(after, now]` and returns their sessions.
    pub(crate) fn take_due_wills(&mut self, after: Wall, now: Wall) -> Vec<SessionId> {
        let bound = |at: Wall| (Wall(at.0.saturating_add(1)), Deadline::Will(SessionId(0)));
        let due = self.wills.extract_if(bound(after)..bound(now.max(after)), |_| true);
        due.filter_map(|(_, deadline)| if let Deadline::Will(id) = deadline { Some(id) } else { None }).collect()
    }
}

impl Shard {
    /// Removes the deadlines that have passed at `now` and appends them to `out`. A session's will precedes its expiry.
    /// Each deadline is reported once, unless it is set again or the shard is reloaded.
    pub fn due(&mut self, now: Wall, out: &mut Vec<Due>) {
        while let Some((at, deadline)) = self.deadlines.pop_due(now) {
            match deadline {
                Deadline::Will(id) => out.extend(self.will_due_event(id)),
                Deadline::Expiry(id) => {
                    let Some(session) = self.sessions.get(&id) else { continue };
                    out.push(Due::Expired { session: id, client_id: session.client_id.clone(), expires: at });
                }
                Deadline::Messages(id) => {
                    let Some((session, _)) = self.sessions.get_mut_without_write(&id) else { continue };
                    session.queue.expiry_deadline = session.queue.next_expiry(now);
                    if let Some(at) = session.queue.expiry_deadline {
                        self.deadlines.set(at, deadline);
                    }
                    out.push(Due::Messages { session: id });
                }
                Deadline::Retained(topic) => {
                    let Some(index) = self.retained.log_index_of(&topic) else { continue };
                    out.push(Due::Retained { topic, index });
                }
            }
        }
    }

    /// Like [`Self::due`], but only for the wills that are due in `(after, now]`.
    pub fn due_wills(&mut self, after: Wall, now: Wall, out: &mut Vec<Due>) {
        let wills = self.deadlines.take_due_wills(after, now);
        out.extend(wills.into_iter().filter_map(|id| self.will_due_event(id)));
    }

    fn will_due_event(&self, id: SessionId) -> Option<Due> {
        let session = self.sessions.get(&id)?;
        let (client_id, message) = (session.client_id.clone(), session.will.as_ref()?.message.clone());
        Some(Due::Will { session: id, client_id, epoch: session.epoch, message })
    }

    /// The time of the earliest pending deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Wall> {
        self.deadlines.earliest()
    }
}
