//! A message queue: the sequence range `[head, next)`, plus a few older entries called stragglers.
//!
//! ```text
//!   stragglers    head            tail_start                 next
//!     |   |        |  pages (rows in the tables)  |  tail (typed, in memory)  |
//!   in flight --------------------> in_flight.end  waiting -------------------->
//! ```
//!
//! A freeze takes the tail and packs it into pages in steps. Until then, reads find those entries in a [`FrozenTail`].
//!
//! Each entry's size and existence are always in memory, as a two-byte weight. No decision therefore reads the tables
//! or depends on when a freeze happened.
//!
//! The first entries are *in flight*: they were sent, or the client's send window has room for them. They are never
//! dropped and do not count towards the limits [MQTT-4.4.0-1]. All other entries are *waiting*.
//!
//! A PUBREC moves an entry's sequence to the `received` set and drops its message, which is never sent again
//! [MQTT-4.3.3-6]. A client that goes offline between PUBREC and PUBCOMP therefore keeps no page alive.

use crate::frozen_tail::FrozenTail;
use crate::page::PageRef;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::Wall;
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::replace;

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

    /// Appends a page. Most queues never have a second one, so the first gets no spare capacity.
    pub(crate) fn add_page(&mut self, page: PageRef) {
        if self.pages.is_empty() {
            self.pages.reserve_exact(1);
        }
        self.pages.push_back(page);
    }

    /// Restores the stragglers and the in-flight state during a load.
    pub(crate) fn restore_in_flight(&mut self, stragglers: &[u64], window: u16, end: u64) {
        let known = |&sequence| (sequence, Straggler { weight: Weight::REMOVED, entry: None });
        self.stragglers = stragglers.iter().map(known).collect();
        self.in_flight = InFlight { window, end, messages: 0, bytes: 0 };
    }

    /// Restores a page entry's weight and expiry time during a load. Must be called in ascending sequence order.
    pub(crate) fn restore_entry(&mut self, sequence: u64, weight: Weight, expires: Option<Wall>) {
        if sequence >= self.next {
            return;
        }
        if sequence < self.head {
            let Some(straggler) = self.stragglers.get_mut(&sequence) else { return };
            straggler.weight = weight;
        } else {
            let at = (sequence - self.head) as usize;
            while self.weights.len() < at {
                self.weights.push_back(Weight::REMOVED);
            }
            self.weights.push_back(weight);
        }
        self.len += 1;
        self.bytes += weight.bytes();
        if sequence < self.in_flight.end {
            self.in_flight.messages += 1;
            self.in_flight.bytes += weight.bytes();
        }
        self.expiring.extend(expires.map(|at| (at, sequence)));
    }

    /// Removes the entries that were removed out of order, at the end of a load.
    pub(crate) fn restore_removed(&mut self, removed: &[u64]) {
        self.weights.resize((self.next - self.head) as usize, Weight::REMOVED);
        for &sequence in removed {
            self.remove_entry(sequence);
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

    /// The sequence before which all entries are in flight.
    pub(crate) fn in_flight_end(&self) -> u64 {
        self.in_flight.end
    }

    /// The send window and the end of the in-flight range, as stored for [`Self::restore_in_flight`].
    pub(crate) fn stored_in_flight(&self) -> (u16, u64) {
        let InFlight { window, end, messages, .. } = self.in_flight;
        if window == 0 && messages == 0 && end != FIRST_SEQUENCE { (0, 0) } else { (window, end) }
    }

    /// If nothing is in flight, records that explicitly. An end of 0 is ambiguous, because older versions stored no
    /// in-flight state.
    pub(crate) fn record_nothing_in_flight(&mut self) {
        if self.in_flight.messages == 0 {
            self.in_flight.end = FIRST_SEQUENCE;
        }
    }

    /// Marks all entries before `end` as in flight.
    pub(crate) fn extend_in_flight(&mut self, end: u64) {
        let added = self.live_from(self.in_flight.end).take_while(|(at, _)| *at < end);
        let (messages, bytes) =
            added.fold((0, 0), |(messages, bytes), (_, weight)| (messages + 1, bytes + weight.bytes()));
        self.in_flight.messages += messages;
        self.in_flight.bytes += bytes;
        self.in_flight.end = self.in_flight.end.max(end);
    }

    /// The number of waiting entries, and their bytes.
    pub(crate) fn waiting(&self) -> (u64, u64) {
        (self.len - self.in_flight.messages, self.bytes - self.in_flight.bytes)
    }

    /// The oldest waiting entry.
    pub(crate) fn oldest_waiting(&self) -> Option<u64> {
        self.live_from(self.in_flight.end).next().map(|(sequence, _)| sequence)
    }

    /// Starts later searches for a waiting entry after `sequence`. Called when the oldest waiting entry is removed.
    pub(crate) fn advance_past(&mut self, sequence: u64) {
        self.in_flight.end = self.in_flight.end.max(sequence + 1);
    }

    /// Whether a new entry would be in flight immediately.
    pub(crate) fn has_window_room(&self) -> bool {
        self.len == self.in_flight.messages && self.free_window() > 0
    }

    /// The number of free slots in the send window.
    pub(crate) fn free_window(&self) -> u64 {
        u64::from(self.in_flight.window).saturating_sub(self.in_flight.messages + self.received.len() as u64)
    }

    /// Sets the send window of a connection, and fills it with waiting entries.
    pub(crate) fn open_window(&mut self, window: u16) {
        self.in_flight.window = window;
        self.fill_window();
    }

    /// Closes the send window on disconnect. In-flight entries from `first_unsent` on return to the waiting state.
    pub(crate) fn close_window(&mut self, first_unsent: u64) {
        self.in_flight.window = 0;
        let end = self.in_flight.end;
        if first_unsent < end {
            let returned: Vec<u64> = self
                .live_from(first_unsent)
                .take_while(|(at, _)| *at < end)
                .map(|(_, weight)| weight.bytes())
                .collect();
            self.in_flight.messages -= returned.len() as u64;
            self.in_flight.bytes -= returned.iter().sum::<u64>();
            self.in_flight.end = first_unsent;
        }
        if self.in_flight.messages == 0 {
            self.in_flight.end = 0;
        }
    }

    /// Clears the state that dead letters do not need: nothing is in flight, and nothing expires.
    pub(crate) fn clear_delivery_state(&mut self) {
        self.in_flight = InFlight::default();
        self.received.clear();
        self.expiring.clear();
        self.deadline = None;
    }

    /// Moves waiting entries into the window, as far as it has room.
    fn fill_window(&mut self) {
        while self.free_window() > 0 {
            let waiting =
                if self.len > self.in_flight.messages { self.live_from(self.in_flight.end).next() } else { None };
            let Some((sequence, weight)) = waiting else {
                self.in_flight.end = self.next;
                return;
            };
            self.in_flight.end = sequence + 1;
            self.in_flight.messages += 1;
            self.in_flight.bytes += weight.bytes();
        }
    }

    /// The lowest sequence that is not finished, including entries with a PUBREC; `next` if there is none.
    pub(crate) fn first_unfinished(&self) -> u64 {
        let first = self.first_live();
        self.received.front().map_or(first, |&received| received.min(first))
    }

    fn first_live(&self) -> u64 {
        self.stragglers.first_key_value().map_or(self.head, |(&first, _)| first)
    }

    /// The sequences between PUBREC and PUBCOMP, ascending.
    pub(crate) fn received(&self) -> impl Iterator<Item = u64> {
        self.received.iter().copied()
    }

    /// The sequences between PUBREC and PUBCOMP from `from` on, ascending.
    pub(crate) fn received_from(&self, from: u64) -> impl Iterator<Item = u64> {
        let (Ok(first) | Err(first)) = self.find_received(from);
        self.received.range(first..).copied()
    }

    /// Searches `received` for `sequence`. Checks both ends first, because clients acknowledge in order.
    fn find_received(&self, sequence: u64) -> Result<usize, usize> {
        match (self.received.front(), self.received.back()) {
            (Some(&first), _) if first == sequence => Ok(0),
            (_, Some(&last)) if last < sequence => Err(self.received.len()),
            _ => self.received.binary_search(&sequence),
        }
    }

    /// Whether PUBREC was seen for `sequence`, and PUBCOMP was not.
    pub(crate) fn is_received(&self, sequence: u64) -> bool {
        self.find_received(sequence).is_ok()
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
            // After a broadcast, every offline session has a short tail. The default capacity would double their memory.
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

    /// Records a PUBREC and removes the entry at `sequence`, if there is one.
    pub(crate) fn release_on_pubrec(&mut self, sequence: u64) -> Option<Released> {
        self.weight(sequence)?;
        // Record the PUBREC before the release, so that no other entry takes the slot in the send window.
        self.record_pubrec(sequence);
        self.release(sequence)
    }

    /// Adds `sequence` to the `received` set. Returns false if the sequence was never assigned.
    pub(crate) fn record_pubrec(&mut self, sequence: u64) -> bool {
        if sequence >= self.next() {
            return false;
        }
        if let Err(at) = self.find_received(sequence) {
            self.received.insert(at, sequence);
        }
        true
    }

    /// Removes `sequence` from the `received` set after a PUBCOMP. Returns whether it was in the set.
    pub(crate) fn complete(&mut self, sequence: u64) -> bool {
        let Ok(at) = self.find_received(sequence) else { return false };
        self.received.remove(at);
        self.fill_window();
        true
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

    /// Pages that may hold entries from `from` on.
    pub(crate) fn pages_from(&self, from: u64) -> impl Iterator<Item = &PageRef> {
        let from = from.max(self.first_live());
        let pages = self.pages.range(self.pages.partition_point(|page| page.end() <= from)..);
        pages.filter(|page| !self.is_consumed(page))
    }

    fn is_consumed(&self, page: &PageRef) -> bool {
        page.end() <= self.head && self.stragglers.range(page.first..page.end()).next().is_none()
    }

    /// The pages whose entries have all been removed.
    fn consumed_pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().take_while(|page| page.end() <= self.head).filter(|page| self.is_consumed(page))
    }

    /// Removes and returns the fully consumed pages.
    pub(crate) fn take_consumed_pages(&mut self) -> Vec<PageRef> {
        let passed: Vec<PageRef> = self.consumed_pages().copied().collect();
        if !passed.is_empty() {
            let mut pages = std::mem::take(&mut self.pages);
            pages.retain(|page| !self.is_consumed(page));
            self.pages = pages;
            shrink(&mut self.pages);
        }
        passed
    }

    /// Moves the in-memory entries before `end` to a freeze, which packs them into pages. Only stragglers are moved one
    /// by one.
    pub(crate) fn freeze_tail(&mut self, end: u64) -> FrozenTail {
        let stragglers = self.stragglers.iter_mut().filter_map(|(&at, straggler)| Some((at, straggler.entry.take()?)));
        let stragglers = stragglers.collect();
        let later = self.tail.split_off((end - self.tail_start) as usize);
        let (start, entries) = (replace(&mut self.tail_start, end), replace(&mut self.tail, later));
        self.unfrozen_bytes = self.live_from(end).map(|(_, weight)| weight.bytes()).sum();
        FrozenTail { stragglers, start, entries }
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
