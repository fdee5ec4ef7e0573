//! Batching for one shard: decides when a batch is sent and which operations it contains.

use crate::batch::{Batch, decode_own_ops, encode_batch};
use bytes::Bytes;
use nightjar_base::{SessionId, Tick, Wall};
use nightjar_shard::Op;
use std::collections::VecDeque;

/// The maximum number of operations in a batch.
pub(crate) const MAX_BATCH_OPS: usize = 1024;
/// The maximum size of a batch. A single operation may exceed this limit.
pub(crate) const MAX_BATCH_BYTES: usize = 256 * 1024;
/// The maximum number of in-flight batches per shard. While one is in flight, another is sent only if it is full or has
/// waited for the pipeline delay.
pub(crate) const MAX_IN_FLIGHT_BATCHES: usize = 4;
/// The base delay after which a small batch stops waiting for the previous one. It doubles with each batch in flight.
/// Commits on fast disks take much less time, so their batches stay large.
pub(crate) const PIPELINE_DELAY_MS: u64 = 100;
/// The in-flight bytes above which no further batch is sent. The queues between nodes hold only a few large messages,
/// and an overflow causes all in-flight batches to be resent.
pub(crate) const MAX_IN_FLIGHT_BYTES: usize = 4 * 1024 * 1024;
/// The number of operations at which a batch is full and does not wait for the previous one. Smaller batches wait,
/// because the cost of a batch hardly depends on its size.
pub(crate) const FULL_BATCH_OPS: usize = 128;
/// The size at which a batch is full even if it has fewer than `FULL_BATCH_OPS` operations.
pub(crate) const FULL_BATCH_BYTES: usize = 32 * 1024;
/// The maximum batching delay for up to [`MAX_SMALL_BATCH_OPS`] operations that no client waits for, such as
/// subscribers' acknowledgements. Acknowledged messages remain in their queues during the delay.
pub(crate) const SMALL_ACK_BATCH_MAX_DELAY_MS: u64 = 1_000;
/// The maximum batching delay for more than [`MAX_SMALL_BATCH_OPS`] operations that no client waits for.
pub(crate) const LARGE_ACK_BATCH_MAX_DELAY_MS: u64 = 20;
/// The number of pending operations above which the `LARGE_ACK_BATCH_MAX_DELAY_MS` and `CLIENT_REGROUP_DELAY_MS` limits
/// apply, instead of those for a small batch.
pub(crate) const MAX_SMALL_BATCH_OPS: usize = 8;
/// After a batch is applied, its clients usually send more operations at once. The next batch waits up to this long for
/// the rest of them, so that the clients share one batch instead of alternating between two.
pub(crate) const CLIENT_REGROUP_DELAY_MS: u64 = 2;
/// The minimum resend timeout.
pub(crate) const MIN_RESEND_TIMEOUT_MS: u64 = 1_000;
/// The upper bound for the part of the resend timeout that depends on latency.
const MAX_RESEND_TIMEOUT_MS: u64 = 10_000;
/// Between its bounds, the resend timeout is this many times the latency of the last batch.
const RESEND_LATENCY_FACTOR: u64 = 4;
/// The link bandwidth assumed for the resend timeout, indexed by the number of consecutive timeouts.
const ASSUMED_LINK_BYTES_PER_MS: [u64; 3] = [1_024, 128, 16];
/// The maximum time that the size of the in-flight batches adds to the resend timeout.
const MAX_TRANSFER_MS: u64 = 30_000;

/// A batch that is not applied yet.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    packed_at: Tick,
    pub(crate) sequence: u64,
    pub(crate) encoded_entry: Bytes,
    pub(crate) op_count: usize,
    /// The submissions whose last operation for this shard is in the batch.
    pub(crate) completed_submissions: Vec<u64>,
}

/// The pending operations and in-flight batches of one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardProposals {
    /// The incarnation of this process under which batches are proposed. It changes when the cluster fences the
    /// process.
    pub(crate) incarnation: u64,
    pub(crate) pending_ops: Vec<Op>,
    pub(crate) pending_bytes: usize,
    /// When the oldest pending operation was added.
    pending_since: Tick,
    /// The total number of operations that have been added for this shard.
    added_ops: u64,
    /// The total number of operations that have been packed into batches.
    packed_ops: u64,
    /// The submissions that wait for operations that are not packed yet. Each is paired with the value of `added_ops`
    /// at the last such operation.
    unpacked_submissions: VecDeque<(u64, u64)>,
    last_batch_sequence: u64,
    pub(crate) in_flight_batches: VecDeque<InFlightBatch>,
    /// The number of in-flight batches that have been sent since the last resend was scheduled.
    pub(crate) sent_batches: usize,
    /// The number of times that all in-flight batches were resent.
    pub(crate) resend_round: u64,
    /// The number of timeouts since a batch was last applied or the leader changed.
    pub(crate) consecutive_timeouts: usize,
    /// When the oldest in-flight batch was sent, or when a batch was last applied. The resend timeout counts from this
    /// time.
    pub(crate) last_progress_at: Tick,
    /// The latency of the most recently applied batch, measured from packing it to applying it.
    last_latency_ms: u64,
    /// The expected number of operations in the next batch, assuming that every client in the last batch sends another
    /// one.
    pub(crate) expected_next_batch_ops: usize,
    /// The disks' sync latency in milliseconds if they are slow enough to require pipelining, or `None` otherwise.
    pub(crate) slow_sync_ms: Option<u64>,
}

/// Whether a client waits for the operation. No client waits for subscribers' acknowledgements, so they are sent with
/// later operations: a separate batch would cost all nodes as much as a message. The same holds for QoS 0 messages in
/// streams, until `pending_bytes` is large enough to require backpressure.
fn is_awaited_by_client(op: &Op, pending_bytes: usize) -> bool {
    match op {
        Op::RemoveEntries { .. } => false,
        Op::RecordUnacknowledged { .. } => pending_bytes >= FULL_BATCH_BYTES,
        _ => true,
    }
}

/// Whether the operation originates in the broker, so that no client repeats it, and is safe to apply twice. This
/// excludes all messages, even wills: a process may return after the shards have forgotten that another node published
/// the will.
fn is_broker_op(op: &Op) -> bool {
    match op {
        Op::Detach { .. } | Op::WillDone { .. } | Op::DetachIncarnation { .. } => true,
        // `PubrecReceived` is excluded: the client may have completed the exchange at another node, which would then
        // wait for PUBREL. Without it, the message is resent under a packet identifier that the client knows.
        Op::Expire { .. } | Op::RemoveRetained { .. } | Op::RemoveEntries { .. } => true,
        Op::ForgetPublications { numbers, .. } => numbers.is_empty(),
        _ => false,
    }
}

/// Creates an operation without effect. It takes the place of a dropped operation, so that the others keep their
/// positions.
pub(crate) fn no_op() -> Op {
    Op::RemoveEntries { session: SessionId(0), sequences: Vec::new() }
}

impl ShardProposals {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self { incarnation, ..Self::default() }
    }

    /// Adds an operation of a submission. Returns whether it is the first one that the submission waits for in this
    /// shard.
    pub(crate) fn add_op(&mut self, submission: u64, op: Op, now: Tick) -> bool {
        if self.pending_ops.is_empty() {
            self.pending_since = now;
        }
        let is_awaited = is_awaited_by_client(&op, self.pending_bytes);
        self.pending_bytes += op.weight();
        self.pending_ops.push(op);
        self.added_ops += 1;
        match self.unpacked_submissions.back_mut() {
            _ if !is_awaited => false,
            Some((last, end)) if *last == submission => {
                *end = self.added_ops;
                false
            }
            _ => {
                self.unpacked_submissions.push_back((submission, self.added_ops));
                true
            }
        }
    }

    /// Schedules all in-flight batches for resending.
    pub(crate) fn schedule_resend(&mut self, consecutive_timeouts: usize) {
        (self.sent_batches, self.consecutive_timeouts) = (0, consecutive_timeouts);
        self.resend_round += 1;
    }

    pub(crate) fn restart_as(&mut self, incarnation: u64, now: Wall) {
        // Batches of the old incarnation may still be committed, so first propose an operation that makes the shard
        // reject them. Otherwise such a batch could arrive after its client has reconnected to another node and
        // published the message again, and the duplicate would not be recognized.
        let fence_op = Op::DetachIncarnation { incarnation: self.incarnation, now };
        self.incarnation = incarnation;
        let (mut ops, mut submissions) = (vec![fence_op], VecDeque::new());
        for batch in self.in_flight_batches.drain(..) {
            ops.extend(decode_own_ops(&batch.encoded_entry));
            let end = ops.len() as u64;
            submissions.extend(batch.completed_submissions.into_iter().map(|submission| (submission, end)));
        }
        let (packed, before) = (self.packed_ops, ops.len() as u64);
        submissions
            .extend(self.unpacked_submissions.drain(..).map(|(submission, end)| (submission, end - packed + before)));
        ops.append(&mut self.pending_ops);
        ops.iter_mut().filter(|op| !is_broker_op(op)).for_each(|op| *op = no_op());
        (self.added_ops, self.packed_ops, self.last_batch_sequence, self.sent_batches) = (ops.len() as u64, 0, 0, 0);
        self.pending_bytes = ops.iter().map(Op::weight).sum();
        (self.pending_ops, self.unpacked_submissions) = (ops, submissions);
    }

    /// When the pending operations should be packed into a batch.
    pub(crate) fn next_batch_due_at(&self) -> Option<Tick> {
        if let Some(newest) = self.in_flight_batches.back() {
            let has_room =
                self.in_flight_batches.len() < MAX_IN_FLIGHT_BATCHES && self.in_flight_bytes() < MAX_IN_FLIGHT_BYTES;
            // A commit takes less than two syncs. Spread the in-flight batches evenly over that time.
            let spread_ms =
                self.slow_sync_ms.map_or(u64::MAX, |sync_ms| 2 * sync_ms / (MAX_IN_FLIGHT_BATCHES as u64 + 1));
            let delay_ms = spread_ms.min(PIPELINE_DELAY_MS << self.in_flight_batches.len());
            return (has_room && !self.unpacked_submissions.is_empty()).then(|| newest.packed_at.plus_millis(delay_ms));
        }
        let due = match self.pending_ops.len() {
            count if self.unpacked_submissions.is_empty() => {
                let delay = if count > MAX_SMALL_BATCH_OPS {
                    LARGE_ACK_BATCH_MAX_DELAY_MS
                } else {
                    SMALL_ACK_BATCH_MAX_DELAY_MS
                };
                self.pending_since.plus_millis(delay)
            }
            count if count > MAX_SMALL_BATCH_OPS && count < self.expected_next_batch_ops => {
                self.last_progress_at.plus_millis(CLIENT_REGROUP_DELAY_MS)
            }
            _ => self.pending_since,
        };
        (!self.pending_ops.is_empty()).then_some(due)
    }

    /// Whether a new batch is due and fits within the in-flight limits.
    pub(crate) fn can_pack_batch(&self, now: Tick) -> bool {
        let is_full = || self.pending_ops.len() >= FULL_BATCH_OPS || self.pending_bytes >= FULL_BATCH_BYTES;
        match self.in_flight_batches.len() {
            0 => is_full() || self.next_batch_due_at().is_some_and(|due| now >= due),
            1..MAX_IN_FLIGHT_BATCHES if is_full() => self.in_flight_bytes() < MAX_IN_FLIGHT_BYTES,
            _ => self.next_batch_due_at().is_some_and(|due| now >= due),
        }
    }

    /// Records that the oldest batch, which is no longer in flight, was applied.
    pub(crate) fn record_applied_batch(&mut self, batch: &InFlightBatch, now: Tick) {
        (self.last_latency_ms, self.consecutive_timeouts) = (now.since(batch.packed_at), 0);
        (self.last_progress_at, self.expected_next_batch_ops) = (now, self.pending_ops.len() + batch.op_count);
    }

    /// Whether the in-flight batches have made no progress for too long. The timeout grows with their size and with
    /// each retry, because on a slow link duplicates would delay all later traffic.
    pub(crate) fn is_overdue(&self, now: Tick) -> bool {
        let timeout =
            (RESEND_LATENCY_FACTOR * self.last_latency_ms).clamp(MIN_RESEND_TIMEOUT_MS, MAX_RESEND_TIMEOUT_MS);
        let transfer_ms = self.in_flight_bytes() as u64
            / ASSUMED_LINK_BYTES_PER_MS[self.consecutive_timeouts.min(ASSUMED_LINK_BYTES_PER_MS.len() - 1)];
        self.sent_batches > 0 && now.since(self.last_progress_at) >= timeout + transfer_ms.min(MAX_TRANSFER_MS)
    }

    /// When the oldest operations began to wait, or `None` if no client waits for any operation.
    pub(crate) fn waiting_since(&self) -> Option<Tick> {
        let is_awaited = !self.unpacked_submissions.is_empty()
            || self.in_flight_batches.iter().any(|batch| !batch.completed_submissions.is_empty());
        let unpacked_since = self.pending_since.max(self.last_progress_at);
        is_awaited.then(|| self.in_flight_batches.front().map_or(unpacked_since, |oldest| oldest.packed_at))
    }

    /// The bytes of all batches in flight.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight_batches.iter().map(|batch| batch.encoded_entry.len()).sum()
    }

    /// The number of operations in the next batch: as many as fit, but at least one. This sums the actual sizes,
    /// because an average would hide a few large operations.
    fn next_batch_len(&self) -> usize {
        let mut bytes = 0;
        let fits = |op: &&Op| {
            bytes += op.weight();
            bytes <= MAX_BATCH_BYTES
        };
        self.pending_ops.iter().take(MAX_BATCH_OPS).take_while(fits).count().max(1)
    }

    /// Packs pending operations into the next batch, and adds that batch to the in-flight list.
    pub(crate) fn pack_next_batch(&mut self, now: Tick) {
        self.last_batch_sequence += 1;
        let batch = Batch { incarnation: self.incarnation, sequence: self.last_batch_sequence };
        let mut entry = Vec::new();
        let count = self.next_batch_len();
        encode_batch(batch, &self.pending_ops[..count], &mut entry);
        self.pending_bytes -= self.pending_ops.drain(..count).map(|op| op.weight()).sum::<usize>();
        self.packed_ops += count as u64;
        // A submission whose operations are in several batches waits for the last one, since the operations of a shard
        // keep their order.
        let mut submissions = Vec::new();
        while let Some((submission, _)) = self.unpacked_submissions.pop_front_if(|(_, end)| *end <= self.packed_ops) {
            submissions.push(submission);
        }
        self.in_flight_batches.push_back(InFlightBatch {
            packed_at: now,
            sequence: self.last_batch_sequence,
            encoded_entry: entry.into(),
            op_count: count,
            completed_submissions: submissions,
        });
    }
}
