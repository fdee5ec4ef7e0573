//! One queue: the sequence space `[head, next)`, and a few older entries.
//!
//! ```text
//!   stragglers    head            tail_start                 next
//!     |   |        |  pages (rows in the tables)  |  tail (typed, in memory)  |
//!   in flight --------------------> in_flight.end  waiting -------------------->
//! ```
//!
//! A freeze takes the tail and packs it into pages in steps; meanwhile the rest of it is read as a [`FrozenTail`].
//!
//! The weight of each entry is in memory (two bytes), and whether it still exists. So no decision reads the tables or
//! depends on when a freeze happened.
//!
//! The first entries are *in flight*: the client has them, or its window has room for them. They are never dropped, and
//! no limit counts them [MQTT-4.4.0-1]. All others wait.
//!
//! After a PUBREC an entry leaves this space for the `received` set. Its message is never sent again [MQTT-4.3.3-6], so
//! a client that stays away between PUBREC and PUBCOMP blocks nothing.

use crate::frozen_tail::FrozenTail;
use crate::page::PageRef;
use crate::stored_entry::StoredEntry;
use crate::weight::Weight;
use nightjar_base::Wall;
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::replace;

/// The entries that a client has or may have been sent: those before `end`.
#[derive(Clone, Copy, Debug, Default)]
struct InFlight {
    /// How many messages its connection takes at a time; 0 without a connection, or if unknown.
    window: u16,
    end: u64,
    messages: u64,
    bytes: u64,
}

/// An old entry that is stored separately, because nearly all entries after it are gone.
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
    /// No freeze had taken it.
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
    /// Whether it ever held messages of shared subscriptions since it was loaded.
    pub(crate) has_shared: bool,
    /// The sequence behind its last entry of QoS 0, which may have been removed.
    pub(crate) qos0_end: u64,
    /// When something of it is said to be due next.
    pub(crate) deadline: Option<Wall>,
    /// Pages that still hold something, and passed ones that the next freeze removes.
    pub(crate) pages: VecDeque<PageRef>,
}

/// The sequence of the first entry of all.
pub(crate) const FIRST_SEQUENCE: u64 = 1;
/// Up to this length, gaps cost too little memory to move entries.
const DENSE: usize = 256;

impl Queue {
    /// An empty queue.
    pub(crate) fn new() -> Self {
        Self::restore(FIRST_SEQUENCE, FIRST_SEQUENCE, VecDeque::new())
    }

    /// A queue as its row describes it. Pages and removed entries are restored next.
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

    /// Restores the entries before the head, and what is in flight, during a load.
    pub(crate) fn restore_flight(&mut self, stragglers: &[u64], window: u16, end: u64) {
        let known = |&sequence| (sequence, Straggler { weight: Weight::GONE, entry: None });
        self.stragglers = stragglers.iter().map(known).collect();
        self.in_flight = InFlight { window, end, messages: 0, bytes: 0 };
    }

    /// During a load: the weight of the entry at `sequence`, which a page holds, and when it expires. Ascending order.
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
                self.weights.push_back(Weight::GONE);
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
    pub(crate) fn restore_gone(&mut self, gone: &[u64]) {
        self.weights.resize((self.next - self.head) as usize, Weight::GONE);
        for &sequence in gone {
            self.take_out(sequence);
        }
    }

    /// Where the part without large gaps begins.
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

    /// Up to where entries are in flight.
    pub(crate) fn in_flight_end(&self) -> u64 {
        self.in_flight.end
    }

    /// The window of the connection, and up to where entries are in flight, as [`Self::restore_flight`] takes them.
    pub(crate) fn flight(&self) -> (u16, u64) {
        let InFlight { window, end, messages, .. } = self.in_flight;
        if window == 0 && messages == 0 && end != FIRST_SEQUENCE { (0, 0) } else { (window, end) }
    }

    /// Records that nothing is in flight, if that is so: a queue of an older version does not tell.
    pub(crate) fn record_empty_flight(&mut self) {
        if self.in_flight.messages == 0 {
            self.in_flight.end = FIRST_SEQUENCE;
        }
    }

    /// The entries before `end` are in flight too.
    pub(crate) fn extend_flight(&mut self, end: u64) {
        let added = self.live_from(self.in_flight.end).take_while(|(at, _)| *at < end);
        let (messages, bytes) = added.fold((0, 0), |(messages, bytes), (_, of)| (messages + 1, bytes + of.bytes()));
        self.in_flight.messages += messages;
        self.in_flight.bytes += bytes;
        self.in_flight.end = self.in_flight.end.max(end);
    }

    /// The number of waiting entries, and their bytes.
    pub(crate) fn waiting(&self) -> (u64, u64) {
        (self.len - self.in_flight.messages, self.bytes - self.in_flight.bytes)
    }

    /// The oldest entry that waits.
    pub(crate) fn oldest_waiting(&self) -> Option<u64> {
        self.live_from(self.in_flight.end).next().map(|(sequence, _)| sequence)
    }

    /// The oldest waiting entry was removed: the search for the next one starts behind it.
    pub(crate) fn pass(&mut self, sequence: u64) {
        self.in_flight.end = self.in_flight.end.max(sequence + 1);
    }

    /// Whether the next entry is in flight at once.
    pub(crate) fn has_window(&self) -> bool {
        self.len == self.in_flight.messages && self.free_window() > 0
    }

    /// How many more messages the window takes.
    pub(crate) fn free_window(&self) -> u64 {
        u64::from(self.in_flight.window).saturating_sub(self.in_flight.messages + self.received.len() as u64)
    }

    /// A connection takes up to `window` messages at a time.
    pub(crate) fn open_window(&mut self, window: u16) {
        self.in_flight.window = window;
        self.fill_window();
    }

    /// The connection has ended. The entries before `first_unsent` were sent; all others wait.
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
    pub(crate) fn forget_deliveries(&mut self) {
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

    /// Received sequences, ascending.
    pub(crate) fn received(&self) -> impl Iterator<Item = u64> {
        self.received.iter().copied()
    }

    /// Received sequences from `from` on, ascending.
    pub(crate) fn received_from(&self, from: u64) -> impl Iterator<Item = u64> {
        let (Ok(first) | Err(first)) = self.find_received(from);
        self.received.range(first..).copied()
    }

    /// Where `sequence` is among the received ones, or would be. Clients answer in order, so mostly at one end.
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
        self.weights.get(usize::try_from(at).ok()?).copied().filter(|&weight| weight != Weight::GONE)
    }

    /// The entries from `from` on, with their weights, ascending.
    pub(crate) fn live_from(&self, from: u64) -> impl Iterator<Item = (u64, Weight)> {
        let stragglers = self.stragglers.range(from..).map(|(&sequence, straggler)| (sequence, straggler.weight));
        let skip = from.saturating_sub(self.head).min(self.weights.len() as u64);
        let first = self.head + skip;
        let dense = (first..).zip(self.weights.range(skip as usize..).copied());
        stragglers.chain(dense.filter(|&(_, weight)| weight != Weight::GONE))
    }

    /// The removed sequences above `head`, which the queue's row must list.
    pub(crate) fn gone(&self) -> Vec<u64> {
        let mut missing = self.weights.len() - self.dense_len();
        let mut gone = Vec::with_capacity(missing);
        for (at, &weight) in self.weights.iter().enumerate() {
            if missing == 0 {
                break;
            }
            if weight == Weight::GONE {
                gone.push(self.head + at as u64);
                missing -= 1;
            }
        }
        gone
    }

    /// How many entries `head..next` has.
    fn dense_len(&self) -> usize {
        self.len as usize - self.stragglers.len()
    }

    /// Adds an entry, which must carry the sequence `next`.
    #[inline]
    pub(crate) fn push(&mut self, entry: StoredEntry, weight: Weight) {
        debug_assert_eq!(entry.sequence, self.next, "entries are numbered in order");
        if self.has_window() {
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
        let released = self.take_out(sequence)?;
        if sequence < self.in_flight.end {
            self.fill_window();
        }
        Some(released)
    }

    fn take_out(&mut self, sequence: u64) -> Option<Released> {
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
        self.advance();
        if self.expiring.len() > DENSE && self.expiring.len() as u64 > 2 * self.len {
            let expiring = std::mem::take(&mut self.expiring);
            self.expiring = expiring.into_iter().filter(|&(_, sequence)| self.is_live(sequence)).collect();
        }
        Some(Released { bytes, unfrozen })
    }

    fn release_dense(&mut self, sequence: u64) -> Option<(Weight, bool)> {
        let weight = self.weight(sequence)?;
        self.weights[(sequence - self.head) as usize] = Weight::GONE;
        let in_tail = sequence.checked_sub(self.tail_start);
        if let Some(at) = in_tail {
            self.tail[at as usize] = None;
        }
        Some((weight, in_tail.is_some()))
    }

    /// Moves the head past removed entries, and past the few entries that keep a long gap in memory.
    fn advance(&mut self) {
        while let Some(&weight) = self.weights.front() {
            if weight != Weight::GONE {
                if self.weights.len() <= DENSE || self.weights.len() <= 4 * self.dense_len() {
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

    /// Leaves out the next `count` sequences.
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
        self.weights.resize((self.next - self.head) as usize, Weight::GONE);
        self.advance();
    }

    /// Marks the entry at `sequence` as received, if there is one.
    pub(crate) fn receive(&mut self, sequence: u64) -> Option<Released> {
        self.weight(sequence)?;
        // First, so that no other entry enters the window instead.
        self.note_received(sequence);
        self.release(sequence)
    }

    /// Records a PUBREC for `sequence`, which has no entry any more. Returns false if it never had one.
    pub(crate) fn note_received(&mut self, sequence: u64) -> bool {
        if sequence >= self.next() {
            return false;
        }
        if let Err(at) = self.find_received(sequence) {
            self.received.insert(at, sequence);
        }
        true
    }

    /// Forgets that `sequence` was received; whether it was.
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
        pages.filter(|page| !self.is_passed(page))
    }

    fn is_passed(&self, page: &PageRef) -> bool {
        page.end() <= self.head && self.stragglers.range(page.first..page.end()).next().is_none()
    }

    /// Pages that have nothing left.
    fn passed_pages(&self) -> impl Iterator<Item = &PageRef> {
        self.pages.iter().take_while(|page| page.end() <= self.head).filter(|page| self.is_passed(page))
    }

    /// Takes out the pages that have nothing left.
    pub(crate) fn take_passed_pages(&mut self) -> Vec<PageRef> {
        let passed: Vec<PageRef> = self.passed_pages().copied().collect();
        if !passed.is_empty() {
            let mut pages = std::mem::take(&mut self.pages);
            pages.retain(|page| !self.is_passed(page));
            self.pages = pages;
            shrink(&mut self.pages);
        }
        passed
    }

    /// Gives the entries in memory before `end` to a freeze, which packs them into pages. Only stragglers move singly.
    pub(crate) fn freeze_tail(&mut self, end: u64) -> FrozenTail {
        let stragglers = self.stragglers.iter_mut().filter_map(|(&at, straggler)| Some((at, straggler.entry.take()?)));
        let stragglers = stragglers.collect();
        let later = self.tail.split_off((end - self.tail_start) as usize);
        let (start, entries) = (replace(&mut self.tail_start, end), replace(&mut self.tail, later));
        self.unfrozen_bytes = self.live_from(end).map(|(_, weight)| weight.bytes()).sum();
        FrozenTail { stragglers, start, entries }
    }

    /// Bytes of memory that the queue holds beside the messages.
    pub(crate) fn memory(&self) -> usize {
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
