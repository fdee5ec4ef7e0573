//! The connected members of a group, in the order in which they are offered the backlog.
//!
//! The member that has scanned the least of the queue comes first. If it finds nothing new, neither will the others,
//! and each member examines a message only once. Members with a full send window are skipped until they acknowledge a
//! message.
//!
//! When messages are returned, all members restart their scans, but skip the examined messages that were not returned.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The maximum number of messages that are tracked as returned to the queue. If more are returned, members rescan the
/// whole queue.
const MAX_RETURNED_MESSAGES: usize = 1024;

/// The sort key that decides which member of a shared subscription is offered messages first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DispatchRank {
    /// The epoch in which `scan_position` was set. In a later epoch, `scan_position` counts as 0.
    scan_epoch: u64,
    scan_position: u64,
    turn_number: u64,
}

struct RosterEntry {
    subscriber_id: u64,
    rank: DispatchRank,
    /// The highest scan position that the member has reached, and the scan epoch in which it reached that position.
    furthest_position_and_epoch: (u64, u64),
}

/// A connected member of a shared subscription that may have room for another message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) connection_id: u64,
    pub(crate) subscriber_id: u64,
    /// The member cannot take any queued message before this sequence number.
    pub(crate) scan_position: u64,
    rank: DispatchRank,
}

#[derive(Default)]
pub(crate) struct MemberRoster {
    /// The members by connection ID.
    members: BTreeMap<u64, RosterEntry>,
    /// The connection and subscriber IDs of the members that may have room.
    candidates: BTreeMap<DispatchRank, (u64, u64)>,
    scan_epoch: u64,
    /// Scan positions that were recorded before this epoch are invalid.
    first_valid_epoch: u64,
    /// The sequence numbers of the messages that were returned to the queue since `first_valid_epoch`. Each maps to the
    /// scan epoch that began with the message's return.
    return_epoch_by_sequence: BTreeMap<u64, u64>,
    last_turn_number: u64,
    /// The connection that [`Self::next_in_turn`] returned last.
    last_selected_connection: u64,
}

impl MemberRoster {
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the next member, round robin. Members with a full send window are included, because QoS 0 does not use
    /// the window.
    pub(crate) fn next_in_turn(&mut self) -> Option<Candidate> {
        let mut later = self.members.range((Bound::Excluded(self.last_selected_connection), Bound::Unbounded));
        let (&connection, member) = later.next().or_else(|| self.members.first_key_value())?;
        self.last_selected_connection = connection;
        Some(self.candidate_from_entry((&member.rank, &(connection, member.subscriber_id))))
    }

    /// Adds a member to the roster. A member that subscribes again rescans the queue from the start.
    pub(crate) fn join(&mut self, connection: u64, subscriber: u64) {
        self.leave(connection);
        self.last_turn_number += 1;
        let rank = DispatchRank { scan_epoch: self.scan_epoch, scan_position: 0, turn_number: self.last_turn_number };
        self.members.insert(
            connection,
            RosterEntry { subscriber_id: subscriber, rank, furthest_position_and_epoch: (0, self.scan_epoch) },
        );
        self.mark_available(connection);
    }

    pub(crate) fn leave(&mut self, connection: u64) {
        self.mark_window_full(connection);
        self.members.remove(&connection);
    }

    /// Excludes the member from the candidates until [`Self::mark_available`].
    pub(crate) fn mark_window_full(&mut self, connection: u64) {
        if let Some(member) = self.members.get(&connection) {
            self.candidates.remove(&member.rank);
        }
    }

    pub(crate) fn mark_available(&mut self, connection: u64) {
        if let Some(&RosterEntry { subscriber_id: subscriber, rank, .. }) = self.members.get(&connection) {
            self.candidates.insert(rank, (connection, subscriber));
        }
    }

    /// Makes all members rescan the queue, after a change of rights or of the sequence numbering.
    pub(crate) fn reset_backlog_scans(&mut self) {
        self.scan_epoch += 1;
        self.first_valid_epoch = self.scan_epoch;
        self.return_epoch_by_sequence.clear();
    }

    /// Records that the message with `sequence` has returned to the queue.
    pub(crate) fn record_returned_message(&mut self, sequence: u64) {
        if self.return_epoch_by_sequence.len() >= MAX_RETURNED_MESSAGES {
            return self.reset_backlog_scans();
        }
        self.scan_epoch += 1;
        self.return_epoch_by_sequence.insert(sequence, self.scan_epoch);
    }

    /// A counter that increases whenever members must rescan messages.
    pub(crate) fn scan_epoch(&self) -> u64 {
        self.scan_epoch
    }

    /// Returns the first sequence number, starting at `from`, that the member must still examine. That includes
    /// messages that were returned to the queue after the member examined them.
    pub(crate) fn first_unexamined_sequence(&self, connection: u64, from: u64) -> u64 {
        let furthest = self.members.get(&connection).map(|member| member.furthest_position_and_epoch);
        let Some((end, epoch)) = furthest.filter(|&(end, epoch)| from < end && epoch >= self.first_valid_epoch) else {
            return from;
        };
        self.return_epoch_by_sequence
            .range(from..end)
            .find(|(_, since)| **since > epoch)
            .map_or(end, |(&sequence, _)| sequence)
    }

    /// The candidate after `last`, or the first one.
    pub(crate) fn candidate_after(&self, last: Option<Candidate>) -> Option<Candidate> {
        let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.rank));
        self.candidates.range((from, Bound::Unbounded)).next().map(|listed| self.candidate_from_entry(listed))
    }

    /// The candidate that has scanned furthest into the queue.
    pub(crate) fn furthest_scanned_candidate(&self) -> Option<Candidate> {
        self.candidates.last_key_value().map(|listed| self.candidate_from_entry(listed))
    }

    /// The lowest scan position of all members. No member can take any queued message before this sequence number.
    pub(crate) fn min_scan_position(&self) -> u64 {
        self.members.values().map(|member| self.scan_position(member.rank)).min().unwrap_or(0)
    }

    fn scan_position(&self, rank: DispatchRank) -> u64 {
        if rank.scan_epoch == self.scan_epoch { rank.scan_position } else { 0 }
    }

    fn candidate_from_entry(&self, (&rank, &(connection, subscriber)): (&DispatchRank, &(u64, u64))) -> Candidate {
        Candidate {
            connection_id: connection,
            subscriber_id: subscriber,
            scan_position: self.scan_position(rank),
            rank,
        }
    }

    /// Records that a member has scanned the queue up to the sequence number `next`. If `was_served` is set, the member
    /// is ranked after the other members with the same scan position.
    pub(crate) fn advance_scan_position(&mut self, connection: u64, next: u64, was_served: bool) {
        let Some(RosterEntry { rank, furthest_position_and_epoch: furthest, .. }) = self.members.get_mut(&connection)
        else {
            return;
        };
        if next >= furthest.0 || furthest.1 < self.first_valid_epoch {
            *furthest = (next, self.scan_epoch);
        }
        self.last_turn_number += u64::from(was_served);
        let new = DispatchRank {
            scan_epoch: self.scan_epoch,
            scan_position: next,
            turn_number: if was_served { self.last_turn_number } else { rank.turn_number },
        };
        if let Some(candidate) = self.candidates.remove(&std::mem::replace(rank, new)) {
            self.candidates.insert(new, candidate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates_in_order(roster: &MemberRoster) -> Vec<(u64, u64)> {
        let candidates =
            std::iter::successors(roster.candidate_after(None), |last| roster.candidate_after(Some(*last)));
        candidates.map(|candidate| (candidate.connection_id, candidate.scan_position)).collect()
    }

    #[test]
    fn members_are_ordered_by_scan_position_then_turn() {
        let mut roster = MemberRoster::default();
        (1..=3).for_each(|connection| roster.join(connection, 0));
        roster.advance_scan_position(1, 5, true);
        roster.advance_scan_position(2, 5, false);
        assert_eq!(candidates_in_order(&roster), [(3, 0), (2, 5), (1, 5)]);
        roster.reset_backlog_scans();
        roster.advance_scan_position(3, 2, false);
        assert_eq!(candidates_in_order(&roster), [(2, 0), (1, 0), (3, 2)]);
    }

    #[test]
    fn a_member_rescans_only_returned_messages() {
        let mut roster = MemberRoster::default();
        roster.join(1, 0);
        roster.record_returned_message(2);
        roster.advance_scan_position(1, 100, false);
        [7, 50, 120].into_iter().for_each(|sequence| roster.record_returned_message(sequence));
        // The member takes the first returned message, and has no room for more.
        roster.advance_scan_position(1, 8, true);
        assert_eq!([0, 8, 51, 110].map(|from| roster.first_unexamined_sequence(1, from)), [7, 50, 100, 110]);
        roster.advance_scan_position(1, 100, true);
        assert_eq!(roster.first_unexamined_sequence(1, 0), 100);
        roster.reset_backlog_scans();
        assert_eq!(roster.first_unexamined_sequence(1, 0), 0);
    }

    #[test]
    fn a_full_member_is_skipped_and_keeps_its_position() {
        let mut roster = MemberRoster::default();
        (1..=2).for_each(|connection| roster.join(connection, 0));
        roster.mark_window_full(1);
        roster.advance_scan_position(1, 7, true);
        assert_eq!(candidates_in_order(&roster), [(2, 0)]);
        roster.leave(2);
        (1..=2).for_each(|connection| roster.mark_available(connection));
        assert_eq!(candidates_in_order(&roster), [(1, 7)]);
    }
}
