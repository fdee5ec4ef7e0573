//! A message queue: the sequence range `[head, next_sequence)`, plus a few older entries called stragglers.
//!
//! ```text
//!   stragglers    head            tail_start_sequence        next_sequence
//!     |   |        |  pages (rows in the tables)  |  tail (typed, in memory)  |
//!   in flight -----------> in_flight.end_sequence  waiting -------------------->
//! ```
//!
//! A freeze takes the tail and packs it into pages in steps. Until then, reads find those entries in a
//! [`FrozenTail`](crate::frozen_tail::FrozenTail).
//!
//! Each entry's size and existence are always in memory, as a weight of up to two bytes. No decision therefore reads
//! the tables or depends on when a freeze happened.
//!
//! The first entries are *in flight*: they were sent, or the client's send window has room for them. They are never
//! dropped and do not count towards the limits [MQTT-4.4.0-1]. All other entries are *waiting*.
//!
//! A PUBREC moves an entry's sequence to the `awaiting_pubcomp` set and drops its message, which is never sent again
//! [MQTT-4.3.3-6]. A client that goes offline between PUBREC and PUBCOMP therefore keeps no page alive.

mod pages;
mod received;
mod restore;
mod weights;
mod window;

use crate::page::PageRef;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::Wall;
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use weights::Weights;

/// The state of the in-flight entries, which are all entries before `end_sequence`.
#[derive(Clone, Copy, Debug, Default)]
struct InFlight {
    /// The connection's send window, in messages. 0 if there is no connection, or if its window is unknown.
    window: u16,
    end_sequence: u64,
    message_count: u64,
    bytes: u64,
}

/// An old queue entry that is stored separately, because nearly all entries after it were removed.
#[derive(Debug)]
struct Straggler {
    weight: Weight,
    /// The queue entry, or `None` once a freeze has taken it to write it to a page.
    entry: Option<StoredEntry>,
}

/// The size and storage state of an entry that was removed from a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReleasedEntry {
    pub(crate) bytes: u64,
    /// Whether the entry was still in memory, because no freeze had taken it.
    pub(crate) was_in_memory: bool,
}

/// The message queue of a session or a shared subscription.
#[derive(Debug)]
pub(crate) struct Queue {
    head: u64,
    next_sequence: u64,
    len: u64,
    bytes: u64,
    /// The weight (size) of each entry in `head..next_sequence`, or `Weight::REMOVED`.
    entry_weights: Weights,
    /// The few old entries that remain before `head`, by sequence.
    stragglers: BTreeMap<u64, Straggler>,
    /// The in-memory entries for the sequences `tail_start_sequence..next_sequence`. An element is `None` if its
    /// entry was removed.
    tail: VecDeque<Option<StoredEntry>>,
    tail_start_sequence: u64,
    /// The bytes of the entries that are only in memory, and that no checkpoint has begun to write.
    unfrozen_bytes: u64,
    awaiting_pubcomp: VecDeque<u64>,
    /// The expiry time and sequence of each entry that expires. May include entries that were already removed.
    expiry_times: BTreeSet<(Wall, u64)>,
    in_flight: InFlight,
    /// Whether this is the queue of a log. A log ignores expiry times and has no stragglers. Its pages, not its row,
    /// show which entries were erased.
    pub(crate) is_log: bool,
    /// Whether the queue has held a message of a shared subscription since it was loaded.
    pub(crate) has_shared_messages: bool,
    /// The sequence after the last QoS 0 entry that was added, even if that entry has since been removed.
    pub(crate) qos0_end_sequence: u64,
    /// The time at which the shard next checks this queue for expired messages, as registered in the shard's deadlines.
    pub(crate) expiry_deadline: Option<Wall>,
    /// The queue's stored pages of entries, including pages without remaining entries, which the next freeze deletes.
    pub(crate) pages: VecDeque<PageRef>,
}

/// The sequence of a new queue's first entry.
pub(crate) const FIRST_SEQUENCE: u64 = 1;
/// A queue's lists are not compacted up to this length, because removed entries use too little memory to matter.
const MIN_COMPACTION_LEN: usize = 256;

impl Queue {
    /// An empty queue.
    pub(crate) fn new() -> Self {
        Self::restore(FIRST_SEQUENCE, FIRST_SEQUENCE, VecDeque::new())
    }

    /// Creates a queue from its row. The caller restores the pages and the removed entries next.
    pub(crate) fn restore(head: u64, next: u64, received: VecDeque<u64>) -> Self {
        Self {
            head,
            next_sequence: next,
            len: 0,
            bytes: 0,
            entry_weights: Weights::default(),
            stragglers: BTreeMap::new(),
            tail: VecDeque::new(),
            tail_start_sequence: next,
            unfrozen_bytes: 0,
            awaiting_pubcomp: received,
            expiry_times: BTreeSet::new(),
            in_flight: InFlight::default(),
            is_log: false,
            has_shared_messages: false,
            qos0_end_sequence: 0,
            expiry_deadline: None,
            pages: VecDeque::new(),
        }
    }

    /// The first sequence of the contiguous range that the queue tracks. The few remaining older entries are in
    /// `stragglers`.
    pub(crate) fn head(&self) -> u64 {
        self.head
    }

    /// The sequence that the next added entry gets.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The number of entries in the queue.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// The total size of the queue's entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes of the entries that are only in memory, and that no checkpoint has begun to write.
    pub(crate) fn unfrozen_bytes(&self) -> u64 {
        self.unfrozen_bytes
    }

    /// The sequences of the few old entries that remain before `head`, in ascending order.
    pub(crate) fn straggler_sequences(&self) -> impl Iterator<Item = u64> {
        self.stragglers.keys().copied()
    }

    /// Clears the in-flight state and the message expiry times, which a dead-letter queue does not need.
    pub(crate) fn clear_delivery_state(&mut self) {
        self.in_flight = InFlight::default();
        self.awaiting_pubcomp.clear();
        self.expiry_times.clear();
        self.expiry_deadline = None;
    }

    /// The lowest sequence that is still queued or awaits PUBCOMP. If there is none, the sequence of the next entry.
    pub(crate) fn first_unfinished_sequence(&self) -> u64 {
        let first = self.first_live_sequence();
        self.awaiting_pubcomp.front().map_or(first, |&received| received.min(first))
    }

    fn first_live_sequence(&self) -> u64 {
        self.stragglers.first_key_value().map_or(self.head, |(&first, _)| first)
    }

    /// Whether there is an entry at `sequence`.
    pub(crate) fn has_entry(&self, sequence: u64) -> bool {
        self.entry_weight(sequence).is_some()
    }

    /// The weight (size) of the entry at `sequence`, if there is one.
    pub(crate) fn entry_weight(&self, sequence: u64) -> Option<Weight> {
        let Some(at) = sequence.checked_sub(self.head) else {
            return self.stragglers.get(&sequence).map(|straggler| straggler.weight);
        };
        self.entry_weights.get(usize::try_from(at).ok()?).filter(|&weight| weight != Weight::REMOVED)
    }

    /// The sequence and weight (size) of each queued entry at or after `from`, in ascending order.
    pub(crate) fn entry_weights_from(&self, from: u64) -> impl Iterator<Item = (u64, Weight)> {
        let stragglers = self.stragglers.range(from..).map(|(&sequence, straggler)| (sequence, straggler.weight));
        let skip = from.saturating_sub(self.head).min(self.entry_weights.len() as u64);
        let first = self.head + skip;
        let dense = (first..).zip(self.entry_weights.iter_from(skip as usize));
        stragglers.chain(dense.filter(|&(_, weight)| weight != Weight::REMOVED))
    }

    /// The removed sequences above `head`, which the queue's row must list.
    pub(crate) fn removed_sequences(&self) -> Vec<u64> {
        let mut missing = if self.is_log { 0 } else { self.entry_weights.len() - self.entry_count_from_head() };
        let mut removed = Vec::with_capacity(missing);
        for (at, weight) in self.entry_weights.iter_from(0).enumerate() {
            if missing == 0 {
                break;
            }
            if weight == Weight::REMOVED {
                removed.push(self.head + at as u64);
                missing -= 1;
            }
        }
        removed
    }

    /// The number of queued entries in `head..next_sequence`, which excludes the stragglers.
    fn entry_count_from_head(&self) -> usize {
        self.len as usize - self.stragglers.len()
    }

    /// Adds an entry, which must carry the sequence `next_sequence`.
    #[inline]
    pub(crate) fn push(&mut self, entry: StoredEntry, weight: Weight) {
        debug_assert_eq!(entry.sequence, self.next_sequence, "entries are numbered in order");
        if self.has_window_room() {
            self.in_flight.end_sequence = self.next_sequence + 1;
            self.in_flight.message_count += 1;
            self.in_flight.bytes += weight.bytes();
        }
        self.has_shared_messages |= entry.share.is_some();
        if entry.qos == QoS::AtMostOnce {
            self.qos0_end_sequence = self.next_sequence + 1;
        }
        self.expiry_times.extend(entry.message.expires.filter(|_| !self.is_log).map(|at| (at, entry.sequence)));
        if self.tail.capacity() == 0 {
            // After a message to all sessions, every offline session has one entry here. The default capacity would
            // double the memory of those lists.
            self.tail.reserve_exact(2);
        }
        self.tail.push_back(Some(entry));
        self.entry_weights.push_back(weight);
        self.next_sequence += 1;
        self.len += 1;
        self.bytes += weight.bytes();
        self.unfrozen_bytes += weight.bytes();
    }

    /// Removes the entry at `sequence`, if there is one. If that frees a slot in the send window, a waiting entry takes
    /// the slot.
    pub(crate) fn remove_and_refill_window(&mut self, sequence: u64) -> Option<ReleasedEntry> {
        let released = self.remove_entry(sequence)?;
        if sequence < self.in_flight.end_sequence {
            self.fill_window();
        }
        Some(released)
    }

    fn remove_entry(&mut self, sequence: u64) -> Option<ReleasedEntry> {
        let (weight, was_in_memory) = match self.stragglers.remove(&sequence) {
            Some(Straggler { weight, entry }) => (weight, entry.is_some()),
            None => self.release_from_contiguous_range(sequence)?,
        };
        let bytes = weight.bytes();
        self.len -= 1;
        self.bytes -= bytes;
        self.unfrozen_bytes -= if was_in_memory { bytes } else { 0 };
        if sequence < self.in_flight.end_sequence {
            self.in_flight.message_count -= 1;
            self.in_flight.bytes -= bytes;
        }
        self.advance_head();
        if self.expiry_times.len() > MIN_COMPACTION_LEN && self.expiry_times.len() as u64 > 2 * self.len {
            let expiring = std::mem::take(&mut self.expiry_times);
            self.expiry_times = expiring.into_iter().filter(|&(_, sequence)| self.has_entry(sequence)).collect();
        }
        Some(ReleasedEntry { bytes, was_in_memory })
    }

    fn release_from_contiguous_range(&mut self, sequence: u64) -> Option<(Weight, bool)> {
        let weight = self.entry_weight(sequence)?;
        self.entry_weights.mark_removed((sequence - self.head) as usize);
        let in_tail = sequence.checked_sub(self.tail_start_sequence);
        if let Some(at) = in_tail {
            self.tail[at as usize] = None;
        }
        Some((weight, in_tail.is_some()))
    }

    /// Advances `head` past removed entries. If few entries remain in a long range of sequences, moves the oldest
    /// entries to `stragglers`, so that the range's memory can be freed.
    fn advance_head(&mut self) {
        while let Some(weight) = self.entry_weights.get(0) {
            if weight != Weight::REMOVED {
                if self.entry_weights.len() <= MIN_COMPACTION_LEN
                    || self.entry_weights.len() <= 4 * self.entry_count_from_head()
                    || self.is_log
                {
                    break;
                }
                let in_tail = self.head.checked_sub(self.tail_start_sequence);
                let entry = in_tail.and_then(|at| self.tail[at as usize].take());
                self.stragglers.insert(self.head, Straggler { weight, entry });
            }
            self.entry_weights.pop_front();
            self.head += 1;
        }
        while self.tail_start_sequence < self.head {
            self.tail.pop_front();
            self.tail_start_sequence += 1;
        }
        self.entry_weights.shrink();
    }

    /// Skips the next `count` sequences.
    pub(crate) fn skip_sequences(&mut self, count: u64) {
        self.next_sequence += count;
        if self.entry_count_from_head() == 0 {
            (self.head, self.tail_start_sequence) = (self.next_sequence, self.next_sequence);
            self.entry_weights = Weights::default();
            self.tail.clear();
            return;
        }
        if self.tail.is_empty() {
            self.tail_start_sequence = self.next_sequence;
        }
        self.tail.resize((self.next_sequence - self.tail_start_sequence) as usize, None);
        self.entry_weights.pad_to((self.next_sequence - self.head) as usize);
        self.advance_head();
    }

    /// The first time after `now` at which an entry expires.
    pub(crate) fn next_expiry(&self, now: Wall) -> Option<Wall> {
        self.expiry_times.range((Wall(now.0.saturating_add(1)), 0)..).next().map(|&(at, _)| at)
    }

    /// The sequences of the entries that have expired at `now`, ordered by expiry time.
    pub(crate) fn expired_sequences(&self, now: Wall) -> Vec<u64> {
        let expired = self.expiry_times.range(..=(now, u64::MAX)).map(|&(_, sequence)| sequence);
        expired.filter(|&sequence| self.has_entry(sequence)).collect()
    }

    /// The entries at or after the sequence `from` that are only in memory, and that no checkpoint has begun to write.
    pub(crate) fn in_memory_entries_from(&self, from: u64) -> impl Iterator<Item = &StoredEntry> {
        let stragglers = self.stragglers.range(from..).filter_map(|(_, straggler)| straggler.entry.as_ref());
        let skip = from.saturating_sub(self.tail_start_sequence).min(self.tail.len() as u64) as usize;
        stragglers.chain(self.tail.range(skip..).flatten())
    }

    /// The bytes of memory that the queue uses, excluding the messages.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.entry_weights.memory_bytes()
            + self.stragglers.len() * (size_of::<(u64, Straggler)>() + 8)
            + self.expiry_times.len() * (size_of::<(Wall, u64)>() + 8)
            + self.tail.capacity() * size_of::<Option<StoredEntry>>()
            + self.pages.capacity() * size_of::<PageRef>()
            + self.awaiting_pubcomp.capacity() * size_of::<u64>()
    }
}

/// Frees the memory of a list that was large and is nearly empty.
fn shrink_if_mostly_empty<T>(items: &mut VecDeque<T>) {
    if items.capacity() > 1024 && items.len() < items.capacity() / 8 {
        items.shrink_to(items.len() * 2);
    }
}
