//! The remote's last known value on each topic: a hash of the retained message that it last acknowledged or sent.
//!
//! A replay of that value carries no new information. If this broker has a different value by then, or none, the local
//! state is newer, even if its message was lost in transit.
//!
//! The values are saved in [`VALUE_PARTS`] base notes and a few change notes of growing capacity. A save rewrites only
//! the smallest change note. A change note that overflows is merged into the next larger one, and the largest into the
//! base. The bytes written per change thus do not grow with the number of topics.

use nightjar_base::{Tick, fnv1a};
use std::collections::{HashMap, HashSet};

/// The number of base notes. The hash of a topic selects one.
const VALUE_PARTS: usize = 16;
/// How many entries each change note holds, from the oldest changes to the newest.
const CHANGE_CAPACITIES: [usize; 4] = [16_384, 2_048, 256, 32];
/// The number of all notes. A later note overrides the earlier ones.
pub(crate) const VALUE_NOTES: usize = VALUE_PARTS + CHANGE_CAPACITIES.len();
/// A deletion is remembered for one to two such intervals, in case the remote restarts with the deleted value.
const DELETION_SWEEP_MS: u64 = 12 * 3_600_000;
/// The interval while a part is full, because deletions then displace live topics.
const URGENT_SWEEP_MS: u64 = 60_000;
/// How many topics one part holds. Further topics are not tracked.
const MAX_TOPICS: usize = 16_384;
/// The hash of a deleted value.
const DELETED: u32 = 0;
/// Flags a value that came from the remote, or a deletion that a replay has followed.
const FROM_REMOTE: u32 = 1 << 31;
/// Flags a value that expires.
const EXPIRES: u32 = 1 << 30;
const HASH_MASK: u32 = !(FROM_REMOTE | EXPIRES);
/// Flags the hash of a topic that no incoming rule covers, so that no replay contains it.
pub(crate) const OUT_ONLY: u64 = 1 << 63;
/// The encoded size of a topic's hash, and of an entry, which adds two values.
const TOPIC_BYTES: usize = 8;
const ENTRY_BYTES: usize = TOPIC_BYTES + 8;

/// The known state of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Entry {
    value: u32,
    /// The last value that was published on the remote, if a local value has replaced it.
    replaced: u32,
}

/// The entry in a change note for a topic that was forgotten. No real entry has flags in `replaced`.
const FORGOTTEN: Entry = Entry { value: 0, replaced: u32::MAX };

impl Entry {
    fn is_deletion(self) -> bool {
        self.value & HASH_MASK == DELETED
    }
}

/// The remote's last known value on each topic. The key covers the remote and the local name, so a changed mapping
/// starts without known values.
#[derive(Debug, Default)]
pub(crate) struct RemoteValues {
    parts: [HashMap<u64, Entry>; VALUE_PARTS],
    /// Values with an expiry that are in transit, by the hash of the topic.
    expiring: HashMap<u64, u32>,
    /// The topics that have changed since the last save, and those in each change note.
    changed: HashSet<u64>,
    saved_changes: [HashSet<u64>; CHANGE_CAPACITIES.len()],
    /// The deletions that the last sweep found and that have not changed since, and the time of that sweep.
    old_deletions: HashSet<u64>,
    swept_at: Option<Tick>,
    /// The topics on which the remote has had a value during this connection. `None` once its replay has ended.
    seen_on_remote: Option<HashSet<u64>>,
}

/// The hash of a payload. An empty payload is a deletion.
pub(crate) fn hash_value(payload: &[u8]) -> u32 {
    if payload.is_empty() {
        return DELETED;
    }
    let hash = fnv1a(payload);
    ((hash >> 32 ^ hash) as u32 & HASH_MASK).max(DELETED + 1)
}

/// The hash of a topic's remote and local names.
pub(crate) fn hash_topic((remote_topic, local_topic): (&str, &str)) -> u64 {
    fnv1a(remote_topic.as_bytes().iter().chain(b"\0").chain(local_topic.as_bytes())) & !OUT_ONLY
}

impl RemoteValues {
    fn part_of(topic: u64) -> usize {
        topic as usize % VALUE_PARTS
    }

    /// The hash of the value that the remote last had on `topic`, if that is known.
    pub(crate) fn get(&self, topic: (&str, &str)) -> Option<u32> {
        self.get_entry(hash_topic(topic))
    }

    /// Like [`Self::get`], but takes the hash of the topic.
    pub(crate) fn get_entry(&self, topic: u64) -> Option<u32> {
        self.parts[Self::part_of(topic)].get(&topic).map(|entry| entry.value & HASH_MASK)
    }

    /// Whether the remote has this value, including on a topic that no incoming rule covers.
    pub(crate) fn has(&self, topic: (&str, &str), value: u32) -> bool {
        let topic = hash_topic(topic);
        [topic, topic | OUT_ONLY].into_iter().any(|topic| self.get_entry(topic) == Some(value))
    }

    /// Whether the remote's last value has an expiry, which may explain its absence at this broker.
    pub(crate) fn expires(&self, topic: u64) -> bool {
        self.entry(topic).value & EXPIRES != 0
    }

    /// Whether this is the last value that was published on the remote, and a local value has replaced it.
    pub(crate) fn was_replaced(&self, (topic, value): (u64, u32)) -> bool {
        let entry = self.entry(topic);
        value != DELETED && entry.replaced == value && entry.value & HASH_MASK != value
    }

    fn entry(&self, topic: u64) -> Entry {
        self.parts[Self::part_of(topic)].get(&topic).copied().unwrap_or_default()
    }

    /// Records that a value with an expiry is in transit, in either direction.
    pub(crate) fn expect_expiring(&mut self, (topic, value): (u64, u32)) {
        if self.expiring.len() >= VALUE_PARTS * MAX_TOPICS {
            self.expiring.clear();
        }
        self.expiring.insert(topic, value);
    }

    /// Records that the remote has this value.
    #[cfg(test)]
    pub(crate) fn record(&mut self, topic: (&str, &str), value: u32) {
        self.record_delivered((hash_topic(topic), value));
    }

    /// Records a value that the remote has sent. A value that the bridge had sent there still counts as local.
    pub(crate) fn record_received(&mut self, (topic, value): (u64, u32)) {
        let entry = match self.get_entry(topic) == Some(value) {
            true => self.entry(topic),
            false if value == DELETED => Entry::default(),
            false => Entry { value: value | FROM_REMOTE, replaced: DELETED },
        };
        self.set(topic, entry);
    }

    /// Records that the remote has received this local value.
    pub(crate) fn record_delivered(&mut self, (topic, value): (u64, u32)) {
        let before = self.entry(topic);
        let was_theirs = before.value & FROM_REMOTE != 0 && before.value & HASH_MASK != DELETED;
        self.set(topic, Entry { value, replaced: if was_theirs { before.value & HASH_MASK } else { before.replaced } });
    }

    fn set(&mut self, topic: u64, mut entry: Entry) {
        if self.expiring.get(&topic) == Some(&(entry.value & HASH_MASK)) {
            self.expiring.remove(&topic);
            entry.value |= EXPIRES;
        }
        self.record_seen_on_remote(topic);
        // No replay can bring back a value on an outgoing-only topic, so its deletion need not be remembered.
        if topic & OUT_ONLY != 0 && entry.is_deletion() {
            return self.forget(topic);
        }
        let part = &mut self.parts[Self::part_of(topic)];
        if (part.len() < MAX_TOPICS || part.contains_key(&topic)) && part.insert(topic, entry) != Some(entry) {
            self.changed.insert(topic);
            self.old_deletions.remove(&topic);
        }
    }

    /// Forgets the deletions that have not changed since the previous sweep, if a sweep is due.
    pub(crate) fn expire_deletions(&mut self, now: Tick) {
        let is_full = self.parts.iter().any(|part| part.len() >= MAX_TOPICS);
        if self.swept_at.is_some_and(|at| now.since(at) < if is_full { URGENT_SWEEP_MS } else { DELETION_SWEEP_MS }) {
            return;
        }
        self.swept_at = Some(now);
        std::mem::take(&mut self.old_deletions).into_iter().for_each(|topic| self.forget(topic));
        self.old_deletions = self.entries().filter(|(_, entry)| entry.is_deletion()).map(|(topic, _)| topic).collect();
    }

    fn entries(&self) -> impl Iterator<Item = (u64, Entry)> {
        self.parts.iter().flatten().map(|(topic, entry)| (*topic, *entry))
    }

    /// How many values a replay should contain.
    pub(crate) fn count_incoming(&self) -> usize {
        self.entries().filter(|(topic, entry)| topic & OUT_ONLY == 0 && !entry.is_deletion()).count()
    }

    /// Whether the remote has a value that no replay contains.
    pub(crate) fn has_outgoing_only(&self) -> bool {
        self.entries().any(|(topic, _)| topic & OUT_ONLY != 0)
    }

    /// Starts recording which topics the remote has, for [`Self::end_replay`].
    pub(crate) fn expect_replay(&mut self) {
        self.seen_on_remote = Some(HashSet::new());
    }

    /// Records that the remote has a value on this topic.
    pub(crate) fn record_seen_on_remote(&mut self, topic: u64) {
        if let Some(seen_on_remote) =
            self.seen_on_remote.as_mut().filter(|seen_on_remote| seen_on_remote.len() < 2 * VALUE_PARTS * MAX_TOPICS)
        {
            seen_on_remote.insert(topic);
        }
    }

    /// Forgets the values that the replay omitted, so that they are resent. Returns whether there were any. Unless the
    /// remote `has_lost_data` data, this applies only to local values, and only if the replay `is_complete_replay`,
    /// because the remote may have deleted its own values.
    pub(crate) fn end_replay(&mut self, has_lost_data: bool, is_complete_replay: bool) -> bool {
        let is_gone = |topic: u64, value: u32| {
            has_lost_data || (is_complete_replay && topic & OUT_ONLY == 0 && value & FROM_REMOTE == 0)
        };
        let Some(seen_on_remote) = self.seen_on_remote.take() else { return false };
        let mut lacks_values = false;
        for part in &mut self.parts {
            part.retain(|topic, entry| {
                // A deletion may have arrived late, and removed a newer value.
                let is_new_deletion = entry.value & !EXPIRES == DELETED && is_gone(*topic, entry.value);
                let is_lost = !entry.is_deletion() && !seen_on_remote.contains(topic) && is_gone(*topic, entry.value);
                if is_new_deletion {
                    entry.value |= FROM_REMOTE;
                }
                if is_new_deletion || is_lost {
                    lacks_values = true;
                    self.changed.insert(*topic);
                }
                !is_lost
            });
        }
        lacks_values
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.iter().all(HashMap::is_empty)
    }

    /// Forgets the value of this topic.
    pub(crate) fn forget(&mut self, topic: u64) {
        if self.parts[Self::part_of(topic)].remove(&topic).is_some() {
            self.changed.insert(topic);
        }
    }

    /// Forgets all values.
    pub(crate) fn clear(&mut self) {
        self.changed.extend(self.parts.iter_mut().flat_map(HashMap::drain).map(|(topic, _)| topic));
    }

    /// The notes to write, in this order, for the changes since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<(usize, Vec<u8>)> {
        if self.changed.is_empty() { Vec::new() } else { self.merge(CHANGE_CAPACITIES) }
    }

    /// The notes to write so that the base notes are complete.
    pub(crate) fn take_compacted(&mut self) -> Vec<(usize, Vec<u8>)> {
        self.merge([0; CHANGE_CAPACITIES.len()])
    }

    /// Puts the changes into the smallest note that can hold them together with the changes of all smaller notes.
    fn merge(&mut self, capacities: [usize; CHANGE_CAPACITIES.len()]) -> Vec<(usize, Vec<u8>)> {
        let (mut topics, mut emptied) = (std::mem::take(&mut self.changed), Vec::new());
        for (level, capacity) in capacities.into_iter().enumerate().rev() {
            let saved = std::mem::take(&mut self.saved_changes[level]);
            let was_empty = saved.is_empty();
            topics.extend(saved);
            if (1..=capacity).contains(&topics.len()) {
                let entry = |topic: &u64| (*topic, *self.parts[Self::part_of(*topic)].get(topic).unwrap_or(&FORGOTTEN));
                let note = (VALUE_PARTS + level, encode(topics.iter().map(entry)));
                self.saved_changes[level] = topics;
                return [note].into_iter().chain(emptied).collect();
            }
            if !was_empty {
                emptied.push((VALUE_PARTS + level, Vec::new()));
            }
        }
        let parts: HashSet<usize> = topics.into_iter().map(Self::part_of).collect();
        let note = |part: usize| (part, encode(self.parts[part].iter().map(|(topic, entry)| (*topic, *entry))));
        parts.into_iter().map(note).chain(emptied).collect()
    }

    /// Restores a note. Notes must be read in the order of their numbers.
    pub(crate) fn read(&mut self, number: usize, bytes: &[u8]) {
        for entry in bytes.chunks_exact(ENTRY_BYTES) {
            let (topic, value) = entry.split_at(TOPIC_BYTES);
            let decode = |bytes: &[u8]| bytes.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
            let (topic, entry) =
                (decode(topic), Entry { value: (decode(value) >> 32) as u32, replaced: decode(value) as u32 });
            if let Some(saved) = number.checked_sub(VALUE_PARTS).and_then(|level| self.saved_changes.get_mut(level)) {
                saved.insert(topic);
            }
            let part = &mut self.parts[Self::part_of(topic)];
            if entry == FORGOTTEN {
                part.remove(&topic);
            } else {
                part.insert(topic, entry);
            }
        }
    }
}

fn encode(entries: impl Iterator<Item = (u64, Entry)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (topic, Entry { value, replaced }) in entries {
        bytes.extend(topic.to_be_bytes().into_iter().chain(value.to_be_bytes()).chain(replaced.to_be_bytes()));
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_missing_from_a_replay_are_forgotten_if_the_remote_should_have_them() {
        let (seen_on_remote, ours, theirs, deleted, out_only) = (1, 2, 3, 4, 5 | OUT_ONLY);
        for (has_lost_data, is_complete_replay, remaining) in [
            (false, false, vec![seen_on_remote, ours, theirs, deleted, out_only]),
            (false, true, vec![seen_on_remote, theirs, deleted, out_only]),
            (true, true, vec![seen_on_remote, deleted]),
        ] {
            let mut values = RemoteValues::default();
            [(seen_on_remote, 7), (ours, 7), (deleted, DELETED), (out_only, 7)]
                .into_iter()
                .for_each(|entry| values.record_delivered(entry));
            [ours, theirs].into_iter().for_each(|topic| values.record_received((topic, 7)));
            values.expect_replay();
            values.record_seen_on_remote(seen_on_remote);
            assert_eq!(values.end_replay(has_lost_data, is_complete_replay), remaining.len() < 5);
            let all = [seen_on_remote, ours, theirs, deleted, out_only].into_iter();
            assert_eq!(all.filter(|topic| values.get_entry(*topic).is_some()).collect::<Vec<_>>(), remaining);
        }
    }

    #[test]
    fn values_outlive_a_restart() {
        let mut values = RemoteValues::default();
        for number in 0..1_000 {
            values.record((&format!("t/{number}"), ""), hash_value(&[number as u8]));
        }
        let (gone, short) = (hash_topic(("gone", "")), 1);
        values.record_received((gone, 7));
        values.record(("gone", ""), hash_value(b""));
        values.expect_expiring((short, 7));
        values.record_received((short, 7));
        let parts = values.take_compacted();
        assert_eq!(parts.len(), VALUE_PARTS);
        let mut restored = RemoteValues::default();
        parts.iter().for_each(|(number, bytes)| restored.read(*number, bytes));
        assert!((0..1_000).all(|n| restored.get((&format!("t/{n}"), "")) == Some(hash_value(&[n as u8]))));
        assert_eq!((restored.get(("gone", "")), restored.get(("gone", "renamed"))), (Some(DELETED), None));
        assert!(restored.was_replaced((gone, 7)) && restored.expires(short) && !restored.expires(gone));
        restored.record(("gone", ""), DELETED);
        assert!(restored.take_changed().is_empty(), "the same value");
        restored.record(("gone", ""), hash_value(b"x"));
        assert_eq!(restored.take_changed().len(), 1);
        restored.forget(hash_topic(("gone", "")));
        assert_eq!((restored.get(("gone", "")), restored.take_changed().len()), (None, 1));
    }

    /// Applies saved notes as the broker's retained messages do. Returns the bytes written.
    fn store(notes: &mut [Vec<u8>; VALUE_NOTES], saved: Vec<(usize, Vec<u8>)>) -> usize {
        saved.into_iter().map(|(number, bytes)| (bytes.len(), notes[number] = bytes).0).sum()
    }

    fn restore(notes: &[Vec<u8>]) -> RemoteValues {
        let mut values = RemoteValues::default();
        notes.iter().enumerate().for_each(|(number, bytes)| values.read(number, bytes));
        values
    }

    #[test]
    fn the_bytes_per_change_do_not_grow_with_the_number_of_topics() {
        for topics in [3_000, 30_000] {
            let (mut values, mut notes, mut written) = (RemoteValues::default(), Default::default(), 0);
            (0..topics).for_each(|topic| values.record_delivered((topic, 1)));
            store(&mut notes, values.take_changed());
            let changes = 40_000;
            for change in 0..changes {
                let topic = change * 7_919 % topics;
                if change % 5 == 0 {
                    values.forget(topic)
                } else {
                    values.record_delivered((topic, change as u32 + 1))
                }
                if change % 5 == 4 {
                    written += store(&mut notes, values.take_changed());
                }
                if change % 9_995 == 4 {
                    let restored = restore(&notes);
                    assert!(restored.parts == values.parts, "after {change} changes");
                    values = restored;
                }
            }
            assert!(written / (changes as usize) < 500, "{written} bytes with {topics} topics");
            store(&mut notes, values.take_compacted());
            assert!(restore(&notes[..VALUE_PARTS]).parts == values.parts, "earlier releases read only these notes");
            assert!(notes[VALUE_PARTS..].iter().all(Vec::is_empty));
        }
    }

    #[test]
    fn deletions_expire_unless_the_topic_has_changed() {
        let (deleted, deleted_again, live, outgoing) = (1, 2, 3, 4 | OUT_ONLY);
        let mut values = RemoteValues::default();
        [deleted, deleted_again, live, outgoing]
            .into_iter()
            .for_each(|topic| values.record_delivered((topic, DELETED)));
        assert_eq!(values.get_entry(outgoing), None);
        values.expire_deletions(Tick(0));
        [(live, 7), (deleted_again, 7), (deleted_again, DELETED)]
            .into_iter()
            .for_each(|entry| values.record_delivered(entry));
        for (now, expected) in [
            (DELETION_SWEEP_MS - 1, [Some(DELETED), Some(DELETED), Some(7)]),
            (DELETION_SWEEP_MS, [None, Some(DELETED), Some(7)]),
            (2 * DELETION_SWEEP_MS, [None, None, Some(7)]),
        ] {
            values.expire_deletions(Tick(now));
            assert_eq!([deleted, deleted_again, live].map(|topic| values.get_entry(topic)), expected);
        }
    }
}
