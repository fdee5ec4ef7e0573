//! What the remote last had on each topic: a hash of the retained message that it has acknowledged or sent.
//!
//! A remote that sends it once more tells nothing new: if this broker has another value by now, or none, ours is the newer
//! one, whatever became of it on its way.

use nightjar_base::fnv1a;
use std::collections::{HashMap, HashSet};

/// Into how many parts the values are divided. A part is written as a whole when something in it has changed.
pub(crate) const VALUE_PARTS: usize = 16;
/// Topics remembered in a part. Of further ones nothing is known.
const MAX_TOPICS: usize = 16_384;
/// The hash of a deleted value.
const DELETED: u32 = 0;
/// The bit beside the hash of a value that has come from the remote, and of a deletion that a replay has followed.
const THEIRS: u32 = 1 << 31;
/// The bit beside the hash of a value that expires.
const EXPIRES: u32 = 1 << 30;
const HASH: u32 = !(THEIRS | EXPIRES);
/// The bit in the hash of a topic that no rule brings in, so that no replay shows it.
pub(crate) const OUT_ONLY: u64 = 1 << 63;
/// Bytes of a topic's hash, and with those of two values.
const TOPIC_BYTES: usize = 8;
const ENTRY_BYTES: usize = TOPIC_BYTES + 8;

/// What is known of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Entry {
    value: u32,
    /// The last value of the remote's own, if one from here has replaced it.
    replaced: u32,
}

/// The value that the remote last had on each topic, by the topic's names there and here: after a change of rules nothing is
/// known.
#[derive(Debug, Default)]
pub(crate) struct RemoteValues {
    parts: [HashMap<u64, Entry>; VALUE_PARTS],
    /// Values with an expiry that are on their way, by the hash of the topic.
    expiring: HashMap<u64, u32>,
    /// Parts that have changed, one bit for each.
    changed: u16,
    /// The topics that the remote has been seen to have on this connection, until its replay is over.
    shown: Option<HashSet<u64>>,
}

/// The hash of a payload. An empty one deletes the value.
pub(crate) fn hash_value(payload: &[u8]) -> u32 {
    if payload.is_empty() {
        return DELETED;
    }
    let hash = fnv1a(payload);
    ((hash >> 32 ^ hash) as u32 & HASH).max(DELETED + 1)
}

/// The hash of a topic by its names there and here.
pub(crate) fn hash_topic((there, here): (&str, &str)) -> u64 {
    fnv1a(there.as_bytes().iter().chain(b"\0").chain(here.as_bytes())) & !OUT_ONLY
}

impl RemoteValues {
    fn part_of(topic: u64) -> usize {
        topic as usize % VALUE_PARTS
    }

    /// The hash of the value that the remote last had on `topic`, if that is known.
    pub(crate) fn get(&self, topic: (&str, &str)) -> Option<u32> {
        self.get_entry(hash_topic(topic))
    }

    /// The same for the hash of a topic.
    pub(crate) fn get_entry(&self, topic: u64) -> Option<u32> {
        self.parts[Self::part_of(topic)].get(&topic).map(|entry| entry.value & HASH)
    }

    /// Whether the remote has this value, also on a topic that no rule brings in.
    pub(crate) fn has(&self, topic: (&str, &str), value: u32) -> bool {
        let topic = hash_topic(topic);
        [topic, topic | OUT_ONLY].into_iter().any(|topic| self.get_entry(topic) == Some(value))
    }

    /// Whether the value that the remote last had expires, so that it may be missing here for no other reason.
    pub(crate) fn expires(&self, topic: u64) -> bool {
        self.entry(topic).value & EXPIRES != 0
    }

    /// Whether this is the last value of the remote's own, and one from here has replaced it.
    pub(crate) fn was_replaced(&self, (topic, value): (u64, u32)) -> bool {
        let entry = self.entry(topic);
        value != DELETED && entry.replaced == value && entry.value & HASH != value
    }

    fn entry(&self, topic: u64) -> Entry {
        self.parts[Self::part_of(topic)].get(&topic).copied().unwrap_or_default()
    }

    /// A value with an expiry is on its way, in either direction.
    pub(crate) fn expect_expiring(&mut self, (topic, value): (u64, u32)) {
        if self.expiring.len() >= VALUE_PARTS * MAX_TOPICS {
            self.expiring.clear();
        }
        self.expiring.insert(topic, value);
    }

    /// The remote has this value from now on.
    #[cfg(test)]
    pub(crate) fn record(&mut self, topic: (&str, &str), value: u32) {
        self.record_entry((hash_topic(topic), value));
    }

    /// The remote has sent this value, by the hash of the topic. If it has got it from here, it stays ours.
    pub(crate) fn record_theirs(&mut self, (topic, value): (u64, u32)) {
        let entry = match self.get_entry(topic) == Some(value) {
            true => self.entry(topic),
            false if value == DELETED => Entry::default(),
            false => Entry { value: value | THEIRS, replaced: DELETED },
        };
        self.set(topic, entry);
    }

    /// The remote has this value of ours from now on, by the hash of the topic.
    pub(crate) fn record_entry(&mut self, (topic, value): (u64, u32)) {
        let before = self.entry(topic);
        let was_theirs = before.value & THEIRS != 0 && before.value & HASH != DELETED;
        self.set(topic, Entry { value, replaced: if was_theirs { before.value & HASH } else { before.replaced } });
    }

    fn set(&mut self, topic: u64, mut entry: Entry) {
        if self.expiring.get(&topic) == Some(&(entry.value & HASH)) {
            self.expiring.remove(&topic);
            entry.value |= EXPIRES;
        }
        self.record_shown(topic);
        let number = Self::part_of(topic);
        let part = &mut self.parts[number];
        if (part.len() < MAX_TOPICS || part.contains_key(&topic)) && part.insert(topic, entry) != Some(entry) {
            self.changed |= 1 << number;
        }
    }

    /// A connection begins, on which the remote shows what it has.
    pub(crate) fn expect_replay(&mut self) {
        self.shown = Some(HashSet::new());
    }

    /// The remote has something on this topic.
    pub(crate) fn record_shown(&mut self, topic: u64) {
        if let Some(shown) = self.shown.as_mut().filter(|shown| shown.len() < 2 * VALUE_PARTS * MAX_TOPICS) {
            shown.insert(topic);
        }
    }

    /// The replay is over. Forgets the values that it has not shown, so that they are sent again; returns whether there were any.
    /// Unless the remote `has_lost` data, these are only ours, and only after a replay that `is_whole`: its own it may have deleted.
    pub(crate) fn end_replay(&mut self, has_lost: bool, is_whole: bool) -> bool {
        let is_gone = |topic: u64, value: u32| has_lost || (is_whole && topic & OUT_ONLY == 0 && value & THEIRS == 0);
        let (Some(shown), mut changed) = (self.shown.take(), 0) else { return false };
        for (number, part) in self.parts.iter_mut().enumerate() {
            let before = part.len();
            // A deletion may have come late, and deleted a newer value.
            let is_new_deletion = |topic: u64, value: u32| value & !EXPIRES == DELETED && is_gone(topic, value);
            for (_, entry) in part.iter_mut().filter(|(topic, entry)| is_new_deletion(**topic, entry.value)) {
                entry.value |= THEIRS;
                changed |= 1 << number;
            }
            part.retain(|topic, entry| {
                entry.value & HASH == DELETED || shown.contains(topic) || !is_gone(*topic, entry.value)
            });
            changed |= u16::from(part.len() < before) << number;
        }
        self.changed |= changed;
        changed != 0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.iter().all(HashMap::is_empty)
    }

    /// Nothing is known of this topic any more.
    pub(crate) fn forget(&mut self, topic: u64) {
        let number = Self::part_of(topic);
        if self.parts[number].remove(&topic).is_some() {
            self.changed |= 1 << number;
        }
    }

    /// Nothing is known any more.
    pub(crate) fn clear(&mut self) {
        for (number, part) in self.parts.iter_mut().enumerate().filter(|(_, part)| !part.is_empty()) {
            part.clear();
            self.changed |= 1 << number;
        }
    }

    /// The parts that have changed since the last call, as bytes.
    pub(crate) fn take_changed(&mut self) -> Vec<(usize, Vec<u8>)> {
        let changed = std::mem::take(&mut self.changed);
        let parts = self.parts.iter().enumerate().filter(|(number, _)| changed & 1 << number != 0);
        let bytes = |part: &HashMap<u64, Entry>| {
            let entry = |(topic, entry): (&u64, &Entry)| {
                [&topic.to_be_bytes()[..], &entry.value.to_be_bytes(), &entry.replaced.to_be_bytes()].concat()
            };
            part.iter().flat_map(entry).collect()
        };
        parts.map(|(number, part)| (number, bytes(part))).collect()
    }

    /// Restores a part.
    pub(crate) fn read(&mut self, number: usize, bytes: &[u8]) {
        let Some(part) = self.parts.get_mut(number) else { return };
        for entry in bytes.chunks_exact(ENTRY_BYTES) {
            let (topic, value) = entry.split_at(TOPIC_BYTES);
            let number = |bytes: &[u8]| bytes.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
            part.insert(number(topic), Entry { value: (number(value) >> 32) as u32, replaced: number(value) as u32 });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_replay_does_not_show_is_forgotten_if_the_remote_should_have_it() {
        let (shown, ours, theirs, deleted, out_only) = (1, 2, 3, 4, 5 | OUT_ONLY);
        for (has_lost, is_whole, left) in [
            (false, false, vec![shown, ours, theirs, deleted, out_only]),
            (false, true, vec![shown, theirs, deleted, out_only]),
            (true, true, vec![shown, deleted]),
        ] {
            let mut values = RemoteValues::default();
            [(shown, 7), (ours, 7), (deleted, DELETED), (out_only, 7)]
                .into_iter()
                .for_each(|of| values.record_entry(of));
            [ours, theirs].into_iter().for_each(|topic| values.record_theirs((topic, 7)));
            values.expect_replay();
            values.record_shown(shown);
            assert_eq!(values.end_replay(has_lost, is_whole), left.len() < 5);
            let all = [shown, ours, theirs, deleted, out_only].into_iter();
            assert_eq!(all.filter(|topic| values.get_entry(*topic).is_some()).collect::<Vec<_>>(), left);
        }
    }

    #[test]
    fn values_outlive_a_restart() {
        let mut values = RemoteValues::default();
        for number in 0..1_000 {
            values.record((&format!("t/{number}"), ""), hash_value(&[number as u8]));
        }
        let (gone, short) = (hash_topic(("gone", "")), 1);
        values.record_theirs((gone, 7));
        values.record(("gone", ""), hash_value(b""));
        values.expect_expiring((short, 7));
        values.record_theirs((short, 7));
        let parts = values.take_changed();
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
}
