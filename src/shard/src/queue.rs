//! A message queue: the sequence range `[head, next)`, plus a few older entries called stragglers.
//!
//! ```text
//!   stragglers    head            tail_start                 next
//!     |   |        |  pages (rows in the tables)  |  tail (typed, in memory)  |
//!   in flight --------------------> in_flight.end  waiting -------------------->
//! ```
//!
//! A freeze takes the tail and packs it into pages in steps. Until then, reads find those entries in a
//! [`FrozenTail`](crate::frozen_tail::FrozenTail).
//!
//! Each entry's size and existence are always in memory, as a two-byte weight. No decision therefore reads the tables
//! or depends on when a freeze happened.
//!
//! The first entries are *in flight*: they were sent, or the client's send window has room for them. They are never
//! dropped and do not count towards the limits [MQTT-4.4.0-1]. All other entries are *waiting*.
//!
//! A PUBREC moves an entry's sequence to the `received` set and drops its message, which is never sent again
//! [MQTT-4.3.3-6]. A client that goes offline between PUBREC and PUBCOMP therefore keeps no page alive.

mod pages;
mod received;
mod restore;
mod window;

use crate::page::PageRef;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::Wall;
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The state of the in-flight entries, which are all entries before `end`.
#[derive(Clone, Copy, Debug, Default)]
struct InFlight {
    /// The connection's send window, in messages. 0 without a connection, or if unknown.
    window: u16,
    end: u64,
    messages: u64,
    bytes: u64,
}

/// An old entry that is stored separately, because nearly all entries after it were removed.
#[derive(Debug)]
struct Straggler {
    weight: Weight,
    /// `None` once a freeze has taken it.
    entry: Option<StoredEntry>,
}

/// An entry that has left a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Released {
    pub(crate) bytes: u64,
    /// Whether the entry was still in memory, because no freeze had taken it.
    pub(crate) unfrozen: bool,
}

/// A session's queue, or a shared subscription's.
#[derive(Debug)]
pub(crate) struct Queue {
    head: u64,
    next: u64,
    len: u64,
    bytes: u64,
    /// Weights of `head..next`.
    weights: VecDeque<Weight>,
    /// Entries before `head`.
    stragglers: BTreeMap<u64, Straggler>,
    /// The entries of `tail_start..next`; `None` where one was removed.
    tail: VecDeque<Option<StoredEntry>>,
    tail_start: u64,
    /// Bytes of the entries that no freeze has taken.
    unfrozen_bytes: u64,
    received: VecDeque<u64>,
    /// Expiry times of the entries that expire. Some entries may have been removed.
    expiring: BTreeSet<(Wall, u64)>,
    in_flight: InFlight,
    /// Whether the queue has held a message of a shared subscription since it was loaded.
    pub(crate) has_shared: bool,
    /// The sequence after the last QoS 0 entry. That entry may have been removed.
    pub(crate) qos0_end: u64,
    /// The message expiry deadline that is registered for this queue.
    pub(crate) deadline: Option<Wall>,
    /// The queue's pages, including fully consumed pages that the next freeze deletes.
    pub(crate) pages: VecDeque<PageRef>,
}

/// The sequence of a new queue's first entry.
pub(crate) const FIRST_SEQUENCE: u64 = 1;
/// Up to this length, gaps use too little memory to be worth compacting.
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
            next,
            len: 0,
            bytes: 0,
            weights: VecDeque::new(),
            stragglers: BTreeMap::new(),
            tail: VecDeque::new(),
            tail_start: next,
            unfrozen_bytes: 0,
            received,
            expiring: BTreeSet::new(),
            in_flight: InFlight::default(),
            has_shared: false,
            qos0_end: 0,
            deadline: None,
            pages: VecDeque::new(),
        }
    }

    /// The first sequence of the dense range. Only stragglers precede it.
    pub(crate) fn head(&self) -> u64 {
        self.head
    }

    /// The sequence of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// How many entries there are.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// The bytes of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes of the entries that no freeze has taken.
    pub(crate) fn unfrozen_bytes(&self) -> u64 {
        self.unfrozen_bytes
    }

    /// Entries before the head, ascending.
    pub(crate) fn stragglers(&self) -> impl Iterator<Item = u64> {
        self.stragglers.keys().copied()
    }

    /// Clears the state that dead letters do not need: nothing is in flight, and nothing expires.
    pub(crate) fn clear_delivery_state(&mut self) {
        self.in_flight = InFlight::default();
        self.received.clear();
        self.expiring.clear();
        self.deadline = None;
    }

    /// The lowest sequence that is not finished, including entries with a PUBREC; `next` if there is none.
    pub(crate) fn first_unfinished(&self) -> u64 {
        let first = self.first_live();
        self.received.front().map_or(first, |&received| received.min(first))
    }

    fn first_live(&self) -> u64 {
        self.stragglers.first_key_value().map_or(self.head, |(&first, _)| first)
    }

    /// Whether there is an entry at `sequence`.
    pub(crate) fn is_live(&self, sequence: u64) -> bool {
        self.weight(sequence).is_some()
    }

    /// The weight of the entry at `sequence`, if there is one.
    pub(crate) fn weight(&self, sequence: u64) -> Option<Weight> {
        let Some(at) = sequence.checked_sub(self.head) else {
            return self.stragglers.get(&sequence).map(|straggler| straggler.weight);
        };
        self.weights.get(usize::try_from(at).ok()?).copied().filter(|&weight| weight != Weight::REMOVED)
    }

    /// The entries from `from` on, with their weights, ascending.
    pub(crate) fn live_from(&self, from: u64) -> impl Iterator<Item = (u64, Weight)> {
        let stragglers = self.stragglers.range(from..).map(|(&sequence, straggler)| (sequence, straggler.weight));
        let skip = from.saturating_sub(self.head).min(self.weights.len() as u64);
        let first = self.head + skip;
        let dense = (first..).zip(self.weights.range(skip as usize..).copied());
        stragglers.chain(dense.filter(|&(_, weight)| weight != Weight::REMOVED))
    }

    /// The removed sequences above `head`, which the queue's row must list.
    pub(crate) fn removed_sequences(&self) -> Vec<u64> {
        let mut missing = self.weights.len() - self.dense_len();
        let mut removed = Vec::with_capacity(missing);
        for (at, &weight) in self.weights.iter().enumerate() {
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

    /// How many entries `head..next` has.
    fn dense_len(&self) -> usize {
        self.len as usize - self.stragglers.len()
    }

    /// Adds an entry, which must carry the sequence `next`.
    #[inline]
    pub(crate) fn push(&mut self, entry: StoredEntry, weight: Weight) {
        debug_assert_eq!(entry.sequence, self.next, "entries are numbered in order");
        if self.has_window_room() {
            self.in_flight.end = self.next + 1;
            self.in_flight.messages += 1;
            self.in_flight.bytes += weight.bytes();
        }
        self.has_shared |= entry.share.is_some();
        if entry.qos == QoS::AtMostOnce {
            self.qos0_end = self.next + 1;
        }
        self.expiring.extend(entry.message.expires.map(|at| (at, entry.sequence)));
        if self.tail.capacity() == 0 {
            // After a broadcast, every offline session has a short tail. The default capacity would double their
            // memory.
            self.tail.reserve_exact(2);
        }
        self.tail.push_back(Some(entry));
        self.weights.push_back(weight);
        self.next += 1;
        self.len += 1;
        self.bytes += weight.bytes();
        self.unfrozen_bytes += weight.bytes();
    }

    /// Removes the entry at `sequence`, if there is one. A waiting entry may then enter the window.
    pub(crate) fn release(&mut self, sequence: u64) -> Option<Released> {
        let released = self.remove_entry(sequence)?;
        if sequence < self.in_flight.end {
            self.fill_window();
        }
        Some(released)
    }

    fn remove_entry(&mut self, sequence: u64) -> Option<Released> {
        let (weight, unfrozen) = match self.stragglers.remove(&sequence) {
            Some(Straggler { weight, entry }) => (weight, entry.is_some()),
            None => self.release_dense(sequence)?,
        };
        let bytes = weight.bytes();
        self.len -= 1;
        self.bytes -= bytes;
        self.unfrozen_bytes -= if unfrozen { bytes } else { 0 };
        if sequence < self.in_flight.end {
            self.in_flight.messages -= 1;
            self.in_flight.bytes -= bytes;
        }
        self.advance_head();
        if self.expiring.len() > MIN_COMPACTION_LEN && self.expiring.len() as u64 > 2 * self.len {
            let expiring = std::mem::take(&mut self.expiring);
            self.expiring = expiring.into_iter().filter(|&(_, sequence)| self.is_live(sequence)).collect();
        }
        Some(Released { bytes, unfrozen })
    }

    fn release_dense(&mut self, sequence: u64) -> Option<(Weight, bool)> {
        let weight = self.weight(sequence)?;
        self.weights[(sequence - self.head) as usize] = Weight::REMOVED;
        let in_tail = sequence.checked_sub(self.tail_start);
        if let Some(at) = in_tail {
            self.tail[at as usize] = None;
        }
        Some((weight, in_tail.is_some()))
    }

    /// Moves the head past removed entries, and past the few entries that keep a long gap in memory.
    fn advance_head(&mut self) {
        while let Some(&weight) = self.weights.front() {
            if weight != Weight::REMOVED {
                if self.weights.len() <= MIN_COMPACTION_LEN || self.weights.len() <= 4 * self.dense_len() {
                    break;
                }
                let in_tail = self.head.checked_sub(self.tail_start);
                let entry = in_tail.and_then(|at| self.tail[at as usize].take());
                self.stragglers.insert(self.head, Straggler { weight, entry });
            }
            self.weights.pop_front();
            self.head += 1;
        }
        while self.tail_start < self.head {
            self.tail.pop_front();
            self.tail_start += 1;
        }
        shrink(&mut self.weights);
    }

    /// Skips the next `count` sequences.
    pub(crate) fn skip(&mut self, count: u64) {
        self.next += count;
        if self.dense_len() == 0 {
            (self.head, self.tail_start) = (self.next, self.next);
            self.weights.clear();
            self.tail.clear();
            return;
        }
        if self.tail.is_empty() {
            self.tail_start = self.next;
        }
        self.tail.resize((self.next - self.tail_start) as usize, None);
        self.weights.resize((self.next - self.head) as usize, Weight::REMOVED);
        self.advance_head();
    }

    /// The first time after `now` at which an entry expires.
    pub(crate) fn next_expiry(&self, now: Wall) -> Option<Wall> {
        self.expiring.range((Wall(now.0.saturating_add(1)), 0)..).next().map(|&(at, _)| at)
    }

    /// The entries that have expired at `now`, by time.
    pub(crate) fn expired(&self, now: Wall) -> Vec<u64> {
        let expired = self.expiring.range(..=(now, u64::MAX)).map(|&(_, sequence)| sequence);
        expired.filter(|&sequence| self.is_live(sequence)).collect()
    }

    /// The entries from `from` on that no freeze has taken.
    pub(crate) fn tail_from(&self, from: u64) -> impl Iterator<Item = &StoredEntry> {
        let stragglers = self.stragglers.range(from..).filter_map(|(_, straggler)| straggler.entry.as_ref());
        let skip = from.saturating_sub(self.tail_start).min(self.tail.len() as u64) as usize;
        stragglers.chain(self.tail.range(skip..).flatten())
    }

    /// The bytes of memory that the queue uses, excluding the messages.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.weights.capacity() * size_of::<Weight>()
            + self.stragglers.len() * (size_of::<(u64, Straggler)>() + 8)
            + self.expiring.len() * (size_of::<(Wall, u64)>() + 8)
            + self.tail.capacity() * size_of::<Option<StoredEntry>>()
            + self.pages.capacity() * size_of::<PageRef>()
            + self.received.capacity() * size_of::<u64>()
    }
}

/// Frees the memory of a list that was large and is nearly empty.
fn shrink<T>(items: &mut VecDeque<T>) {
    if items.capacity() > 1024 && items.len() < items.capacity() / 8 {
        items.shrink_to(items.len() * 2);
    }
}
