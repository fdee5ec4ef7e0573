//! The connected members of a group, in the order in which they are asked for messages that wait.
//!
//! Whoever has seen least of the queue comes first. So if nothing waits for the first, nothing waits for the others, and each
//! member looks at a message once. Members whose window is full are not asked until they acknowledge something.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

/// Where a member stands in the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// `next` counts only in the present epoch.
    epoch: u64,
    next: u64,
    turn: u64,
}

/// A member that may have room.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) connection: u64,
    pub(crate) subscriber: u64,
    /// What waits before this sequence is not for it.
    pub(crate) next: u64,
    rank: Rank,
}

#[derive(Default)]
pub(crate) struct Roster {
    /// By connection: the number of its subscriber, and its rank.
    members: HashMap<u64, (u64, Rank)>,
    /// Connection and subscriber of those that may have room.
    candidates: BTreeMap<Rank, (u64, u64)>,
    epoch: u64,
    turns: u64,
}

impl Roster {
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Adds a member. One that subscribes again begins anew.
    pub(crate) fn join(&mut self, connection: u64, subscriber: u64) {
        self.leave(connection);
        self.turns += 1;
        self.members.insert(connection, (subscriber, Rank { epoch: self.epoch, next: 0, turn: self.turns }));
        self.note_room(connection);
    }

    pub(crate) fn leave(&mut self, connection: u64) {
        self.note_full(connection);
        self.members.remove(&connection);
    }

    /// The member is not asked until [`Self::note_room`].
    pub(crate) fn note_full(&mut self, connection: u64) {
        if let Some((_, rank)) = self.members.get(&connection) {
            self.candidates.remove(rank);
        }
    }

    pub(crate) fn note_room(&mut self, connection: u64) {
        if let Some(&(subscriber, rank)) = self.members.get(&connection) {
            self.candidates.insert(rank, (connection, subscriber));
        }
    }

    /// What was passed is looked at again: messages came back, or rights have changed.
    pub(crate) fn look_again(&mut self) {
        self.epoch += 1;
    }

    /// Changes with each [`Self::look_again`].
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The candidate behind `last`, or the first one.
    pub(crate) fn behind(&self, last: Option<Candidate>) -> Option<Candidate> {
        let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.rank));
        let (&rank, &(connection, subscriber)) = self.candidates.range((from, Bound::Unbounded)).next()?;
        Some(Candidate { connection, subscriber, next: if rank.epoch == self.epoch { rank.next } else { 0 }, rank })
    }

    /// A member has seen what waits before `next`. If it `was_served`, the others that have seen as much come first.
    pub(crate) fn advance(&mut self, connection: u64, next: u64, was_served: bool) {
        let Some((_, rank)) = self.members.get_mut(&connection) else { return };
        self.turns += u64::from(was_served);
        let new = Rank { epoch: self.epoch, next, turn: if was_served { self.turns } else { rank.turn } };
        if let Some(candidate) = self.candidates.remove(&std::mem::replace(rank, new)) {
            self.candidates.insert(new, candidate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(roster: &Roster) -> Vec<(u64, u64)> {
        let candidates = std::iter::successors(roster.behind(None), |last| roster.behind(Some(*last)));
        candidates.map(|candidate| (candidate.connection, candidate.next)).collect()
    }

    #[test]
    fn who_has_seen_least_comes_first_and_then_each_in_turn() {
        let mut roster = Roster::default();
        (1..=3).for_each(|connection| roster.join(connection, 0));
        roster.advance(1, 5, true);
        roster.advance(2, 5, false);
        assert_eq!(order(&roster), [(3, 0), (2, 5), (1, 5)]);
        roster.look_again();
        roster.advance(3, 2, false);
        assert_eq!(order(&roster), [(2, 0), (1, 0), (3, 2)]);
    }

    #[test]
    fn a_full_member_is_not_asked_and_keeps_what_it_has_seen() {
        let mut roster = Roster::default();
        (1..=2).for_each(|connection| roster.join(connection, 0));
        roster.note_full(1);
        roster.advance(1, 7, true);
        assert_eq!(order(&roster), [(2, 0)]);
        roster.leave(2);
        (1..=2).for_each(|connection| roster.note_room(connection));
        assert_eq!(order(&roster), [(1, 7)]);
    }
}
