//! Proposes submitted operations to the shard leaders, until they are applied on this node.
//!
//! ```text
//! submitted ─► sorted by shard ─► batch (incarnation, sequence) ─► leader ─► committed ─► applied here ─► completed, in order
//!                                   └── sent again, in order, to a new leader or after a timeout ──┘
//! ```
//! A shard applies an incarnation's batches once and in order, so resending is always safe. This module does no I/O and
//! reads no clock: the owner sends the result of [`ProposalQueue::next_batches`] and reports the outcome.

use crate::batch::Batch;
use crate::shard_proposals::ShardProposals;
use bytes::Bytes;
use nightjar_base::{Position, ShardId, Tick, Wall};
use nightjar_shard::{BatchOutcome, Op};
use std::collections::VecDeque;

/// The submitted operations that are not applied on this node yet.
///
/// Call [`submit`](Self::submit) with submissions, send the result of [`next_batches`](Self::next_batches) to the
/// leader of the shard, and report applied batches with [`applied`](Self::applied). [`completed`](Self::completed)
/// returns the last submission whose operations are all applied.
#[derive(Debug)]
pub struct ProposalQueue {
    shards: Vec<ShardProposals>,
    /// For each submission from `first_open_submission` onwards, the number of batches that it still waits for.
    batches_left_by_submission: VecDeque<u32>,
    first_open_submission: u64,
}

impl ProposalQueue {
    /// Creates an empty queue for the process `incarnation`. Its submissions are numbered from 1.
    #[must_use]
    pub fn new(incarnation: u64, shards: u16) -> Self {
        let shards = (0..shards).map(|_| ShardProposals::new(incarnation)).collect();
        Self { shards, batches_left_by_submission: VecDeque::new(), first_open_submission: 1 }
    }

    /// Sets the sync latency in milliseconds if the disks are slow enough to require pipelining, or `None` otherwise.
    pub fn set_slow_sync_ms(&mut self, sync_ms: Option<u64>) {
        self.shards.iter_mut().for_each(|shard_proposals| shard_proposals.slow_sync_ms = sync_ms);
    }

    /// Adds submissions to the queue. `counts` holds the number of operations in each submission, and `ops` holds all
    /// their operations in order.
    pub fn submit(&mut self, counts: &[usize], ops: &mut VecDeque<(ShardId, Op)>, now: Tick) {
        for &count in counts {
            let submission = self.first_open_submission + self.batches_left_by_submission.len() as u64;
            self.batches_left_by_submission.push_back(0);
            for (shard, op) in ops.drain(..count) {
                if self.shards[usize::from(shard.0)].add_op(submission, op, now) {
                    *self.batches_left_by_submission.back_mut().expect("the submission was pushed above") += 1;
                }
            }
        }
    }

    /// Packs pending operations into batches, within the in-flight limits. Returns the batches of `shard` to send now,
    /// in order.
    pub fn next_batches(&mut self, shard: ShardId, now: Tick) -> Vec<Bytes> {
        let shard_proposals = &mut self.shards[usize::from(shard.0)];
        while shard_proposals.can_pack_batch(now) {
            shard_proposals.pack_next_batch(now);
        }
        if shard_proposals.sent_batches == 0 {
            shard_proposals.last_progress_at = now;
        }
        let unsent = shard_proposals
            .in_flight_batches
            .iter()
            .skip(shard_proposals.sent_batches)
            .map(|batch| batch.encoded_entry.clone())
            .collect();
        shard_proposals.sent_batches = shard_proposals.in_flight_batches.len();
        unsent
    }

    /// Schedules all in-flight batches of `shard` for resending, because the leader may have changed.
    pub fn resend_all(&mut self, shard: ShardId) {
        self.shards[usize::from(shard.0)].schedule_resend(0);
    }

    /// Schedules the in-flight batches of every overdue shard for resending.
    pub fn resend_overdue(&mut self, now: Tick) {
        for shard_proposals in self.shards.iter_mut().filter(|shard_proposals| shard_proposals.is_overdue(now)) {
            shard_proposals.schedule_resend(shard_proposals.consecutive_timeouts + 1);
        }
    }

    /// The number of times that the in-flight batches of `shard` were resent.
    #[must_use]
    pub fn round(&self, shard: ShardId) -> u64 {
        self.shards[usize::from(shard.0)].resend_round
    }

    /// Records that a batch sent in `round` was rejected. Only the first rejection in a round triggers a resend.
    pub fn refused(&mut self, shard: ShardId, round: u64) {
        if self.round(shard) == round {
            self.resend_all(shard);
        }
    }

    /// The shards whose batches in flight have made no progress for too long.
    #[cfg(test)]
    pub(crate) fn overdue(&self, now: Tick) -> impl Iterator<Item = ShardId> {
        self.shards
            .iter()
            .enumerate()
            .filter(move |(_, shard_proposals)| shard_proposals.is_overdue(now))
            .map(|(number, _)| shard_id(number))
    }

    /// The shards that submissions are waiting for, each with the time at which the wait began.
    pub fn waiting(&self) -> impl Iterator<Item = (ShardId, Tick)> {
        self.shards
            .iter()
            .enumerate()
            .filter_map(|(number, proposals)| Some((shard_id(number), proposals.waiting_since()?)))
    }

    /// The total size in bytes of the in-flight batches of `shard`.
    #[must_use]
    pub fn in_flight_bytes(&self, shard: ShardId) -> usize {
        self.shards[usize::from(shard.0)].in_flight_bytes()
    }

    /// Records the outcome of a batch on this node.
    pub fn applied(&mut self, shard: ShardId, batch: Batch, outcome: BatchOutcome, now: Tick) {
        let shard_proposals = &mut self.shards[usize::from(shard.0)];
        if batch.incarnation != shard_proposals.incarnation {
            return;
        }
        match outcome {
            BatchOutcome::Applied | BatchOutcome::Repeated => self.complete_batches_up_to(shard, batch.sequence, now),
            // An earlier batch was lost in a leader change, so resend all in-flight batches.
            BatchOutcome::Gap { .. } => shard_proposals.sent_batches = 0,
            // This process has been fenced. The caller handles that by calling [`Self::restart_as`].
            BatchOutcome::Gone => {}
        }
    }

    /// The incarnation of this process under which batches for `shard` are proposed.
    #[must_use]
    pub fn incarnation(&self, shard: ShardId) -> u64 {
        self.shards[usize::from(shard.0)].incarnation
    }

    /// Continues as `incarnation`, because the cluster has fenced this process. Its pending client operations are
    /// dropped. This is safe: none of them was acknowledged, so the clients will send their messages again. The
    /// broker's own operations are proposed again after the fence; they may be applied twice without harm.
    pub fn restart_as(&mut self, incarnation: u64, now: Wall) {
        self.shards.iter_mut().for_each(|shard_proposals| shard_proposals.restart_as(incarnation, now));
    }

    /// Records that a snapshot contains all batches of `shard` up to `sequence`.
    pub fn caught_up(&mut self, shard: ShardId, sequence: u64, now: Tick) {
        self.complete_batches_up_to(shard, sequence, now);
    }

    fn complete_batches_up_to(&mut self, shard: ShardId, sequence: u64, now: Tick) {
        let shard_proposals = &mut self.shards[usize::from(shard.0)];
        while let Some(batch) = shard_proposals.in_flight_batches.pop_front_if(|batch| batch.sequence <= sequence) {
            shard_proposals.sent_batches = shard_proposals.sent_batches.saturating_sub(1);
            shard_proposals.record_applied_batch(&batch, now);
            for submission in batch.completed_submissions {
                if let Some(pending) = submission
                    .checked_sub(self.first_open_submission)
                    .and_then(|at| self.batches_left_by_submission.get_mut(at as usize))
                {
                    *pending -= 1;
                }
            }
        }
    }

    /// Returns the position of the last submission up to which all operations are applied on this node.
    pub fn completed(&mut self) -> Position {
        while self.batches_left_by_submission.pop_front_if(|pending| *pending == 0).is_some() {
            self.first_open_submission += 1;
        }
        Position(self.first_open_submission - 1)
    }

    /// The time at which the next batch is due, if nothing else happens.
    #[cfg(test)]
    pub(crate) fn due(&self) -> Option<Tick> {
        self.shards.iter().filter_map(ShardProposals::next_batch_due_at).min()
    }

    /// The time at which the next batch is due. Ignores batches that were due by `last`, because those are waiting for
    /// a leader.
    pub fn due_after(&self, last: Tick) -> Option<Tick> {
        self.shards.iter().filter_map(ShardProposals::next_batch_due_at).filter(|due| *due > last).min()
    }

    /// The shards that have batches to pack or to send.
    pub fn ready(&self, now: Tick) -> impl Iterator<Item = ShardId> {
        let is_ready = move |shard_proposals: &ShardProposals| {
            shard_proposals.sent_batches < shard_proposals.in_flight_batches.len()
                || shard_proposals.can_pack_batch(now)
        };
        self.shards
            .iter()
            .enumerate()
            .filter(move |(_, shard_proposals)| is_ready(shard_proposals))
            .map(|(number, _)| shard_id(number))
    }
}

fn shard_id(number: usize) -> ShardId {
    ShardId(u16::try_from(number).expect("there are at most 1024 shards"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::batch::decode_own_ops;
    use crate::shard_proposals::{
        CLIENT_REGROUP_DELAY_MS, FULL_BATCH_BYTES, FULL_BATCH_OPS, LARGE_ACK_BATCH_MAX_DELAY_MS, MAX_BATCH_BYTES,
        MAX_BATCH_OPS, MAX_IN_FLIGHT_BATCHES, MAX_IN_FLIGHT_BYTES, MAX_SMALL_BATCH_OPS, MIN_RESEND_TIMEOUT_MS,
        PIPELINE_DELAY_MS, SMALL_ACK_BATCH_MAX_DELAY_MS, no_op,
    };
    use nightjar_base::SessionId;

    /// Enough operations to fill a batch, which then does not wait for the previous batch.
    const FULL_BATCH_SHARDS: [u16; FULL_BATCH_OPS] = [0; FULL_BATCH_OPS];

    fn decode_entry_ops(entry: &Bytes) -> Vec<Op> {
        decode_own_ops(entry).collect()
    }

    fn end_session_op(session: u64) -> Op {
        Op::End { session: SessionId(session) }
    }

    fn fence_op() -> Op {
        Op::DetachIncarnation { incarnation: 7, now: Wall(5) }
    }

    fn retain_op(bytes: usize) -> Op {
        let message = std::sync::Arc::new(nightjar_mqtt::Message::new("a", &[], &vec![0; bytes]));
        Op::Retain { message, now: Wall(0) }
    }

    fn submit(queue: &mut ProposalQueue, submissions: &[&[u16]]) {
        let counts: Vec<usize> = submissions.iter().map(|shards| shards.len()).collect();
        let mut ops = submissions
            .iter()
            .flat_map(|shards| shards.iter().map(|shard| (ShardId(*shard), end_session_op(1))))
            .collect();
        queue.submit(&counts, &mut ops, Tick(0));
    }

    fn apply_batch(queue: &mut ProposalQueue, shard: u16, sequence: u64) -> u64 {
        queue.applied(ShardId(shard), Batch { incarnation: 7, sequence }, BatchOutcome::Applied, Tick(0));
        queue.completed().0
    }

    #[test]
    fn only_the_first_refusal_of_a_round_resends_all_batches() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        for _ in 0..3 {
            submit(&mut queue, &[&FULL_BATCH_SHARDS]);
            assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1);
        }
        let round = queue.round(shard);
        queue.refused(shard, round);
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 3);
        queue.refused(shard, round);
        queue.refused(shard, round);
        assert!(queue.next_batches(shard, Tick(0)).is_empty(), "the batches were already resent");
        queue.refused(shard, queue.round(shard));
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 3);
    }

    #[test]
    fn submissions_complete_in_order_when_all_shards_have_applied_them() {
        let mut queue = ProposalQueue::new(7, 3);
        submit(&mut queue, &[&[0, 1], &[], &[2], &[0]]);
        assert_eq!(queue.ready(Tick(0)).count(), 3);
        for shard in 0..3 {
            assert_eq!(queue.next_batches(ShardId(shard), Tick(0)).len(), 1);
        }
        assert_eq!(apply_batch(&mut queue, 2, 1), 0);
        assert_eq!(apply_batch(&mut queue, 0, 1), 0);
        assert_eq!(apply_batch(&mut queue, 1, 1), 4);
        submit(&mut queue, &[&[1]]);
        assert_eq!(queue.completed().0, 4);
        assert_eq!(queue.next_batches(ShardId(1), Tick(0)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 1, 2), 5);
    }

    #[test]
    fn batches_in_flight_are_bounded() {
        let mut queue = ProposalQueue::new(7, 1);
        let shard = ShardId(0);
        let mut sent_batches = 0;
        for _ in 0..10 {
            submit(&mut queue, &[&FULL_BATCH_SHARDS]);
            sent_batches += queue.next_batches(shard, Tick(0)).len();
        }
        assert_eq!((sent_batches, queue.ready(Tick(0)).count()), (MAX_IN_FLIGHT_BATCHES, 0));
        assert_eq!(apply_batch(&mut queue, 0, 1), 1);
        // All operations that were added meanwhile go in one batch.
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 0, 5), 10);
    }

    #[test]
    fn a_small_batch_waits_for_the_previous_batch() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        submit(&mut queue, &[&[0]]);
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1);
        submit(&mut queue, &[&[0; FULL_BATCH_OPS - 2]]);
        submit(&mut queue, &[&[0]]);
        assert_eq!((queue.ready(Tick(0)).count(), queue.next_batches(shard, Tick(0)).len()), (0, 0));
        assert_eq!(apply_batch(&mut queue, 0, 1), 1);
        assert_eq!(queue.next_batches(shard, Tick(CLIENT_REGROUP_DELAY_MS)).len(), 1);
        queue.submit(&[1], &mut [(shard, retain_op(FULL_BATCH_BYTES))].into(), Tick(0));
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1, "many bytes");
        assert_eq!(apply_batch(&mut queue, 0, 3), 4);
        assert_eq!(queue.shards[0].pending_bytes, 0);
    }

    #[test]
    fn on_a_slow_disk_small_batches_follow_after_a_pause() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        let mut sent_at = Vec::new();
        for now in (0..3_000).step_by(50).map(Tick) {
            submit(&mut queue, &[&[0]]);
            sent_at.extend(queue.next_batches(shard, now).iter().map(|_| now.0));
        }
        assert_eq!(sent_at, [0, 2 * PIPELINE_DELAY_MS, 6 * PIPELINE_DELAY_MS, 14 * PIPELINE_DELAY_MS]);
        // After a slow commit, the resend timeout grows in proportion to the commit latency.
        queue.applied(shard, Batch { incarnation: 7, sequence: 1 }, BatchOutcome::Applied, Tick(2_000));
        assert_eq!(queue.overdue(Tick(9_999)).count(), 0);
        assert_eq!(queue.overdue(Tick(10_000)).count(), 1);
    }

    #[test]
    fn acks_wait_for_the_next_op_or_a_second() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        let acknowledge = |sequence| Op::RemoveEntries { session: SessionId(9), sequences: vec![sequence] };
        queue.submit(&[1], &mut [(shard, acknowledge(1))].into(), Tick(5));
        assert_eq!(queue.completed().0, 1, "nobody waits for it");
        assert_eq!((queue.ready(Tick(5)).count(), queue.due()), (0, Some(Tick(5 + SMALL_ACK_BATCH_MAX_DELAY_MS))));
        submit(&mut queue, &[&[0]]);
        let batches = queue.next_batches(shard, Tick(6));
        assert_eq!(decode_entry_ops(&batches[0]), [acknowledge(1), end_session_op(1)], "in its order");
        queue.submit(&[1], &mut [(shard, acknowledge(2))].into(), Tick(7));
        assert_eq!(queue.due(), None, "acks always wait for the batch in flight");
        assert_eq!(apply_batch(&mut queue, 0, 1), 3);
        assert!(queue.next_batches(shard, Tick(6 + SMALL_ACK_BATCH_MAX_DELAY_MS)).is_empty());
        assert_eq!(queue.next_batches(shard, Tick(7 + SMALL_ACK_BATCH_MAX_DELAY_MS)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 0, 2), 3);
        // A large number of acknowledgements is sent sooner, because acknowledged messages count against the queue
        // limits until then.
        for sequence in 0..=MAX_SMALL_BATCH_OPS as u64 {
            queue.submit(&[1], &mut [(shard, acknowledge(sequence))].into(), Tick(9));
        }
        assert_eq!(queue.due(), Some(Tick(9 + LARGE_ACK_BATCH_MAX_DELAY_MS)));
    }

    #[test]
    fn ops_wait_2_ms_for_the_clients_of_the_last_batch() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        let few: &[u16] = &[0; MAX_SMALL_BATCH_OPS];
        submit(&mut queue, &[few, few]);
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1, "there is no previous batch");
        submit(&mut queue, &[few, &[0]]);
        assert_eq!(apply_batch(&mut queue, 0, 1), 2);
        assert_eq!((queue.ready(Tick(1)).count(), queue.due()), (0, Some(Tick(CLIENT_REGROUP_DELAY_MS))));
        submit(&mut queue, &[few]);
        assert_eq!(queue.ready(Tick(1)).count(), 0, "only half of the clients are back");
        submit(&mut queue, &[few]);
        assert_eq!(queue.next_batches(shard, Tick(1)).len(), 1);
        submit(&mut queue, &[few, &[0]]);
        assert_eq!(apply_batch(&mut queue, 0, 2), 6);
        assert_eq!(queue.ready(Tick(CLIENT_REGROUP_DELAY_MS - 1)).count(), 0);
        assert_eq!(queue.next_batches(shard, Tick(CLIENT_REGROUP_DELAY_MS)).len(), 1, "the delay has expired");
        assert_eq!(apply_batch(&mut queue, 0, 3), 8);
        submit(&mut queue, &[few]);
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1, "a few ops are sent at once");
    }

    #[test]
    fn a_submission_waits_for_all_its_batches() {
        let mut queue = ProposalQueue::new(7, 1);
        submit(&mut queue, &[&[0; MAX_BATCH_OPS + 1]]);
        assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 0, 1), 0);
        assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 0, 2), 1);
    }

    #[test]
    fn large_ops_get_batches_of_their_own() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        let large = [(shard, retain_op(MAX_BATCH_BYTES)), (shard, retain_op(MAX_BATCH_BYTES))];
        let small = (0..FULL_BATCH_OPS as u64).map(|session| (shard, end_session_op(session)));
        queue.submit(&[2 + FULL_BATCH_OPS], &mut large.into_iter().chain(small).collect(), Tick(0));
        let batches = queue.next_batches(shard, Tick(0));
        let counts: Vec<usize> = batches.iter().map(|batch| decode_entry_ops(batch).len()).collect();
        assert_eq!(counts, [1, 1, FULL_BATCH_OPS]);
        // A large batch gets a longer resend timeout.
        let in_flight_bytes = batches.iter().map(Bytes::len).sum::<usize>() as u64;
        assert_eq!(queue.overdue(Tick(MIN_RESEND_TIMEOUT_MS + in_flight_bytes / 1024 - 1)).count(), 0);
        assert_eq!(queue.overdue(Tick(MIN_RESEND_TIMEOUT_MS + in_flight_bytes / 1024)).count(), 1);
    }

    #[test]
    fn copies_of_a_large_batch_do_not_pile_up_on_a_slow_link() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        queue.submit(&[1], &mut [(shard, retain_op(100_000))].into(), Tick(0));
        let is_sent = |now: &u64| {
            queue.resend_overdue(Tick(*now));
            !queue.next_batches(shard, Tick(*now)).is_empty()
        };
        let sent_at: Vec<u64> = (0..20_000).step_by(100).filter(is_sent).collect();
        assert_eq!(sent_at, [0, 1_100, 2_900, 10_200, 17_500]);
    }

    #[test]
    fn no_batch_follows_a_very_large_one_in_flight() {
        let (mut queue, shard) = (ProposalQueue::new(7, 1), ShardId(0));
        let small = FULL_BATCH_SHARDS.iter().map(|_| (shard, end_session_op(1)));
        let ops = std::iter::once((shard, retain_op(MAX_IN_FLIGHT_BYTES))).chain(small).collect();
        queue.submit(&[1, FULL_BATCH_SHARDS.len()], &mut { ops }, Tick(0));
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1);
        assert_eq!(apply_batch(&mut queue, 0, 1), 1);
        assert_eq!(queue.next_batches(shard, Tick(0)).len(), 1);
    }

    #[test]
    fn lost_batches_are_sent_again_in_order() {
        let mut queue = ProposalQueue::new(7, 1);
        let shard = ShardId(0);
        let mut first = Vec::new();
        for _ in 0..3 {
            submit(&mut queue, &[&FULL_BATCH_SHARDS]);
            first.extend(queue.next_batches(shard, Tick(0)));
        }
        let is_overdue = MIN_RESEND_TIMEOUT_MS + first.iter().map(Bytes::len).sum::<usize>() as u64 / 1024;
        assert_eq!(queue.overdue(Tick(is_overdue - 1)).count(), 0);
        assert_eq!(queue.overdue(Tick(is_overdue)).collect::<Vec<_>>(), [shard]);
        // The first batch was committed before the leader was lost, the second was not.
        assert_eq!(apply_batch(&mut queue, 0, 1), 1);
        queue.applied(shard, Batch { incarnation: 7, sequence: 3 }, BatchOutcome::Gap { expected: 2 }, Tick(5));
        assert_eq!(queue.next_batches(shard, Tick(5)), first[1..]);
        assert_eq!(apply_batch(&mut queue, 0, 2), 2);
        // Duplicate outcomes and those for another incarnation are ignored.
        queue.applied(shard, Batch { incarnation: 7, sequence: 2 }, BatchOutcome::Repeated, Tick(6));
        queue.applied(shard, Batch { incarnation: 8, sequence: 3 }, BatchOutcome::Applied, Tick(6));
        assert_eq!(queue.completed().0, 2);
        assert_eq!(apply_batch(&mut queue, 0, 3), 3);
    }

    #[test]
    fn pubrec_received_is_dropped_after_fencing() {
        let mut queue = ProposalQueue::new(7, 1);
        let received = Op::PubrecReceived { session: SessionId(9), sequences: vec![78] };
        let acknowledged = Op::RemoveEntries { session: SessionId(9), sequences: vec![77] };
        let ops = [(ShardId(0), received), (ShardId(0), acknowledged.clone())];
        queue.submit(&[2], &mut ops.into(), Tick(0));
        assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), 1);
        queue.restart_as(8, Wall(5));
        let batches = queue.next_batches(ShardId(0), Tick(1));
        assert_eq!(decode_entry_ops(&batches[0]), [fence_op(), no_op(), acknowledged]);
    }

    #[test]
    fn a_fenced_process_proposes_only_the_brokers_own_ops_again() {
        let mut queue = ProposalQueue::new(7, 2);
        let done = || Op::WillDone { session: SessionId(9), epoch: 3 };
        let received = || Op::PubrecReceived { session: SessionId(9), sequences: vec![1] };
        let all = || [(ShardId(0), received()), (ShardId(0), done()), (ShardId(1), end_session_op(2))];
        for number in 0..5 {
            queue.submit(&[2, 1], &mut all().into(), Tick(0));
            assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), usize::from(number == 0));
        }
        assert_eq!(apply_batch(&mut queue, 0, 1), 1);
        assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), 1);
        queue.submit(&[2, 1], &mut all().into(), Tick(0));
        queue.applied(ShardId(0), Batch { incarnation: 7, sequence: 2 }, BatchOutcome::Gone, Tick(1));
        queue.restart_as(8, Wall(5));
        assert_eq!((queue.incarnation(ShardId(0)), queue.incarnation(ShardId(1))), (8, 8));
        let batches = queue.next_batches(ShardId(0), Tick(1));
        assert_eq!(batches.len(), 1, "all ops share one batch");
        let ops = decode_entry_ops(&batches[0]);
        assert_eq!((ops.len(), &ops[0]), (1 + 2 * 5, &fence_op()), "the fence comes first");
        assert!(ops[1..].chunks(2).all(|ops| ops[0] == no_op() && ops[1] == done()));
        // Outcomes of the former incarnation are ignored.
        queue.applied(ShardId(0), Batch { incarnation: 7, sequence: 3 }, BatchOutcome::Gone, Tick(1));
        queue.applied(ShardId(0), Batch { incarnation: 8, sequence: 1 }, BatchOutcome::Applied, Tick(1));
        assert_eq!(queue.completed().0, 1);
        assert_eq!(queue.next_batches(ShardId(1), Tick(1)).len(), 1);
        queue.applied(ShardId(1), Batch { incarnation: 8, sequence: 1 }, BatchOutcome::Applied, Tick(1));
        assert_eq!(queue.completed().0, 2 * 6);
    }

    #[test]
    fn a_snapshot_completes_the_batches_that_it_contains() {
        let mut queue = ProposalQueue::new(7, 2);
        submit(&mut queue, &[&[0], &[0, 1]]);
        assert_eq!(queue.next_batches(ShardId(0), Tick(0)).len(), 1);
        assert_eq!(queue.next_batches(ShardId(1), Tick(0)).len(), 1);
        queue.caught_up(ShardId(0), 1, Tick(1));
        assert_eq!(queue.completed().0, 1);
        assert_eq!(apply_batch(&mut queue, 1, 1), 2);
    }
}
