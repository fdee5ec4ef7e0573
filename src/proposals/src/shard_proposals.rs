//! The batches of one shard: when to send one, and what goes into it.

use crate::batch::{Batch, encode_batch, own_ops};
use bytes::Bytes;
use nightjar_base::{SessionId, Tick, Wall};
use nightjar_shard::internal::Op;
use std::collections::VecDeque;

/// The largest batch: operations, and their bytes.
pub(crate) const BATCH_OPS: usize = 1024;
pub(crate) const BATCH_BYTES: usize = 256 * 1024;
/// The batches in flight of a shard. Each but the first must be full, or come after a pause.
pub(crate) const MAX_IN_FLIGHT: usize = 4;
/// The time after which a small batch no longer waits for the one before, in milliseconds; twice as long for each in flight.
/// Commits on fast disks take much less, so their batches stay large.
pub(crate) const PIPELINE_DELAY_MS: u64 = 100;
/// The bytes in flight above which no further batch is sent. The queues between nodes hold few large messages, and an
/// overflow has all batches in flight sent again.
pub(crate) const MAX_IN_FLIGHT_BYTES: usize = 4 * 1024 * 1024;
/// The size from which a batch is full, and does not wait for the one before. Smaller ones wait, because a batch costs
/// all nodes much the same whatever it holds.
pub(crate) const FULL_BATCH_OPS: usize = 128;
pub(crate) const FULL_BATCH_BYTES: usize = 32 * 1024;
/// The longest delay of a few operations that no client waits for, and of more, in milliseconds. Until then, the queues hold
/// what was acknowledged.
pub(crate) const MAX_BATCH_DELAY_MS: u64 = 1_000;
pub(crate) const MANY_ACKS_DELAY_MS: u64 = 20;
/// After a batch is applied, its clients usually send more at once. If more than this many operations wait, they wait a
/// little longer for the rest, so that there is one batch instead of two alternating ones.
pub(crate) const FEW_OPS: usize = 8;
pub(crate) const ACK_GROUP_DELAY_MS: u64 = 2;
/// The shortest and the longest time without progress after which batches are sent again, in milliseconds. In between, it is so many
/// times what the last batch took.
pub(crate) const RESEND_AFTER_MS: u64 = 1_000;
const MAX_RESEND_AFTER_MS: u64 = 10_000;
const RESEND_FACTOR: u64 = 4;
/// The bytes that a link is taken to carry in a millisecond: at first, and each time that the batches were overdue.
const BYTES_PER_MS: [u64; 3] = [1_024, 128, 16];
/// The most time that their size adds, in milliseconds.
const MAX_TRANSFER_MS: u64 = 30_000;

/// A batch that is not applied yet.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    packed_at: Tick,
    pub(crate) sequence: u64,
    pub(crate) entry: Bytes,
    pub(crate) op_count: usize,
    /// The submissions whose last operation for this shard is in the batch.
    pub(crate) submissions: Vec<u64>,
}

/// The batches of one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardProposals {
    /// The incarnation that proposes them. It changes when this process is fenced.
    pub(crate) incarnation: u64,
    pub(crate) gathered: Vec<Op>,
    pub(crate) gathered_bytes: usize,
    /// The time when the first waiting operation was added.
    gathered_since: Tick,
    /// The number of operations that were ever added, and of those that are in batches.
    added_ops: u64,
    packed_ops: u64,
    /// The submissions that wait for operations which are in no batch yet, each with the number of its last operation.
    submissions: VecDeque<(u64, u64)>,
    last_sequence: u64,
    pub(crate) in_flight: VecDeque<InFlightBatch>,
    /// The number of batches in flight that were sent since all had to be sent again.
    pub(crate) sent: usize,
    /// The number of times that all had to be sent again.
    pub(crate) round: u64,
    /// The number of times that they were overdue, since one was applied or they went to another leader.
    pub(crate) times_overdue: usize,
    /// The time when the oldest batch was sent, or when one was last applied.
    pub(crate) progress_at: Tick,
    /// The time that the last batch took until it was applied, in milliseconds.
    taken_ms: u64,
    /// The number of operations to expect if all clients of the last batch send more.
    pub(crate) expected_ops: usize,
    /// The time for a sync in milliseconds, if the disks are slow.
    pub(crate) slow_sync_ms: Option<u64>,
}

/// Whether a client waits for the operation. No client waits for the acknowledgements of subscribers. They are sent
/// with the next operations, since a batch of their own would cost all nodes as much as a message. The same holds for
/// QoS 0 messages in streams, until so many are `gathered_bytes` that their publishers need backpressure.
fn is_awaited(op: &Op, gathered_bytes: usize) -> bool {
    match op {
        Op::RemoveEntries { .. } => false,
        Op::RecordUnacknowledged { .. } => gathered_bytes >= FULL_BATCH_BYTES,
        _ => true,
    }
}

/// Whether the operation is the broker's own work, which no client repeats, and which may be applied twice. No message is, not even
/// a will: a process may come back when the shards have forgotten that another node published it.
fn is_broker_op(op: &Op) -> bool {
    match op {
        Op::Detach { .. } | Op::WillDone { .. } | Op::DetachIncarnation { .. } => true,
        // `Received` is not among them: the client may have completed the exchange at another node, which would then
        // wait for PUBREL. Without it, the message is sent again under its packet identifier, which the client knows.
        Op::Expire { .. } | Op::RemoveRetained { .. } | Op::RemoveEntries { .. } => true,
        Op::ForgetPublications { numbers, .. } => numbers.is_empty(),
        _ => false,
    }
}

/// An operation without effect. It replaces a dropped one, so that the others keep their positions.
pub(crate) fn no_op() -> Op {
    Op::RemoveEntries { session: SessionId(0), sequences: Vec::new() }
}

impl ShardProposals {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self { incarnation, ..Self::default() }
    }

    /// Adds an operation of a submission. Whether it is the first one that the submission waits for in this shard.
    pub(crate) fn add(&mut self, submission: u64, op: Op, now: Tick) -> bool {
        if self.gathered.is_empty() {
            self.gathered_since = now;
        }
        let is_awaited = is_awaited(&op, self.gathered_bytes);
        self.gathered_bytes += op.weight();
        self.gathered.push(op);
        self.added_ops += 1;
        match self.submissions.back_mut() {
            _ if !is_awaited => false,
            Some((last, end)) if *last == submission => {
                *end = self.added_ops;
                false
            }
            _ => {
                self.submissions.push_back((submission, self.added_ops));
                true
            }
        }
    }

    /// Has all batches in flight sent again.
    pub(crate) fn resend(&mut self, times_overdue: usize) {
        (self.sent, self.times_overdue) = (0, times_overdue);
        self.round += 1;
    }

    pub(crate) fn restart_as(&mut self, incarnation: u64, now: Wall) {
        // Batches of the old incarnation may still be committed. Without the fence, a session could be attached
        // elsewhere and its client have published again before such a batch arrives, and the duplicate would not be
        // recognized.
        let fence_op = Op::DetachIncarnation { incarnation: self.incarnation, now };
        self.incarnation = incarnation;
        let (mut ops, mut submissions) = (vec![fence_op], VecDeque::new());
        for batch in self.in_flight.drain(..) {
            ops.extend(own_ops(&batch.entry));
            let end = ops.len() as u64;
            submissions.extend(batch.submissions.into_iter().map(|submission| (submission, end)));
        }
        let (packed, before) = (self.packed_ops, ops.len() as u64);
        submissions.extend(self.submissions.drain(..).map(|(submission, end)| (submission, end - packed + before)));
        ops.append(&mut self.gathered);
        ops.iter_mut().filter(|op| !is_broker_op(op)).for_each(|op| *op = no_op());
        (self.added_ops, self.packed_ops, self.last_sequence, self.sent) = (ops.len() as u64, 0, 0, 0);
        self.gathered_bytes = ops.iter().map(Op::weight).sum();
        (self.gathered, self.submissions) = (ops, submissions);
    }

    /// The time at which the waiting operations are due.
    pub(crate) fn due(&self) -> Option<Tick> {
        if let Some(newest) = self.in_flight.back() {
            let has_room = self.in_flight.len() < MAX_IN_FLIGHT && self.in_flight_bytes() < MAX_IN_FLIGHT_BYTES;
            // A commit takes less than two syncs, so the batches in flight are spread evenly over it.
            let spread_ms = self.slow_sync_ms.map_or(u64::MAX, |sync_ms| 2 * sync_ms / (MAX_IN_FLIGHT as u64 + 1));
            let delay_ms = spread_ms.min(PIPELINE_DELAY_MS << self.in_flight.len());
            return (has_room && !self.submissions.is_empty()).then(|| newest.packed_at.plus_millis(delay_ms));
        }
        let due = match self.gathered.len() {
            count if self.submissions.is_empty() => {
                let delay = if count > FEW_OPS { MANY_ACKS_DELAY_MS } else { MAX_BATCH_DELAY_MS };
                self.gathered_since.plus_millis(delay)
            }
            count if count > FEW_OPS && count < self.expected_ops => self.progress_at.plus_millis(ACK_GROUP_DELAY_MS),
            _ => self.gathered_since,
        };
        (!self.gathered.is_empty()).then_some(due)
    }

    /// Whether there are operations for a batch, and room for it.
    pub(crate) fn may_pack(&self, now: Tick) -> bool {
        let is_worth_it = || self.gathered.len() >= FULL_BATCH_OPS || self.gathered_bytes >= FULL_BATCH_BYTES;
        match self.in_flight.len() {
            0 => is_worth_it() || self.due().is_some_and(|due| now >= due),
            1..MAX_IN_FLIGHT if is_worth_it() => self.in_flight_bytes() < MAX_IN_FLIGHT_BYTES,
            _ => self.due().is_some_and(|due| now >= due),
        }
    }

    /// Records that the oldest batch, which is no longer in flight, was applied.
    pub(crate) fn completed(&mut self, batch: &InFlightBatch, now: Tick) {
        (self.taken_ms, self.times_overdue) = (now.since(batch.packed_at), 0);
        (self.progress_at, self.expected_ops) = (now, self.gathered.len() + batch.op_count);
    }

    /// Whether the batches in flight have made no progress for too long. Their size adds time, and more each time: on a slow link
    /// copies would pile up in front of all that follows.
    pub(crate) fn is_overdue(&self, now: Tick) -> bool {
        let timeout = (RESEND_FACTOR * self.taken_ms).clamp(RESEND_AFTER_MS, MAX_RESEND_AFTER_MS);
        let transfer_ms = self.in_flight_bytes() as u64 / BYTES_PER_MS[self.times_overdue.min(BYTES_PER_MS.len() - 1)];
        self.sent > 0 && now.since(self.progress_at) >= timeout + transfer_ms.min(MAX_TRANSFER_MS)
    }

    /// Since when the oldest operations wait, if a client waits for them or for later ones.
    pub(crate) fn waiting_since(&self) -> Option<Tick> {
        let is_awaited = !self.submissions.is_empty() || self.in_flight.iter().any(|of| !of.submissions.is_empty());
        let unpacked_since = self.gathered_since.max(self.progress_at);
        is_awaited.then(|| self.in_flight.front().map_or(unpacked_since, |oldest| oldest.packed_at))
    }

    /// The bytes of all batches in flight.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|batch| batch.entry.len()).sum()
    }

    /// The number of operations in the next batch: as many as fit, or a single larger one. Adds up the real sizes,
    /// because a few large operations would disappear in an average.
    fn next_batch_len(&self) -> usize {
        let mut bytes = 0;
        let fits = |op: &&Op| {
            bytes += op.weight();
            bytes <= BATCH_BYTES
        };
        self.gathered.iter().take(BATCH_OPS).take_while(fits).count().max(1)
    }

    /// Packs the next batch.
    pub(crate) fn pack(&mut self, now: Tick) {
        self.last_sequence += 1;
        let batch = Batch { incarnation: self.incarnation, sequence: self.last_sequence };
        let mut entry = Vec::new();
        let count = self.next_batch_len();
        encode_batch(batch, &self.gathered[..count], &mut entry);
        self.gathered_bytes -= self.gathered.drain(..count).map(|op| op.weight()).sum::<usize>();
        self.packed_ops += count as u64;
        // A submission whose operations are in several batches waits for the last one, since the operations of a shard
        // keep their order.
        let mut submissions = Vec::new();
        while let Some((submission, _)) = self.submissions.pop_front_if(|(_, end)| *end <= self.packed_ops) {
            submissions.push(submission);
        }
        self.in_flight.push_back(InFlightBatch {
            packed_at: now,
            sequence: self.last_sequence,
            entry: entry.into(),
            op_count: count,
            submissions,
        });
    }
}
