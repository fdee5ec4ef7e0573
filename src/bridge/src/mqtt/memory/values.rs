//! The remote's last known value on each topic: a hash of the retained message that it last acknowledged or sent.
//!
//! A replay of that value carries no new information. If this broker has a different value by then, or none, the local
//! state is newer, even if the message with that change was lost in transit.
//!
//! The values are saved in [`BASE_RECORD_COUNT`] base records and a few change records of growing capacity. A save
//! rewrites only the smallest change record. A change record that overflows is merged into the next larger one, and the
//! largest into the base records. The bytes written per change thus do not grow with the number of topics.

use nightjar_base::{Tick, fnv1a};
use std::collections::{HashMap, HashSet};

/// The number of base records over which the saved values are partitioned by the hash of their topic.
const BASE_RECORD_COUNT: usize = 16;
/// How many entries each saved change record holds, from the oldest changes to the newest.
const CHANGE_RECORD_CAPACITIES: [usize; 4] = [16_384, 2_048, 256, 32];
/// The number of saved base and change records. A record with a higher number overrides those with lower numbers.
pub(crate) const VALUE_RECORD_COUNT: usize = BASE_RECORD_COUNT + CHANGE_RECORD_CAPACITIES.len();
/// The interval between sweeps of old deletions. A deletion is remembered for one to two intervals, in case the remote
/// restarts with the deleted retained message.
const DELETION_SWEEP_INTERVAL_MS: u64 = 12 * 3_600_000;
/// The shorter sweep interval while a partition is full, because remembered deletions then displace live topics.
const URGENT_SWEEP_INTERVAL_MS: u64 = 60_000;
/// How many topics one partition holds. Further topics are not tracked.
const MAX_TOPICS_PER_PARTITION: usize = 16_384;
/// The payload hash that marks a deleted retained message.
const DELETED_PAYLOAD_HASH: u32 = 0;
/// A flag bit in a payload hash. It is set if the retained message came from the remote, or if it is a deletion that a
/// replay has since checked.
const FROM_REMOTE_FLAG: u32 = 1 << 31;
/// A flag bit in a payload hash. It is set if the retained message has an expiry interval.
const EXPIRES_FLAG: u32 = 1 << 30;
const PAYLOAD_HASH_MASK: u32 = !(FROM_REMOTE_FLAG | EXPIRES_FLAG);
/// A flag bit in a topic hash. It is set if no incoming rule covers the topic, so that the remote never replays it.
pub(crate) const OUTGOING_ONLY_FLAG: u64 = 1 << 63;
/// The encoded size of a topic hash.
const TOPIC_HASH_BYTES: usize = 8;
/// The encoded size of an entry, which consists of a topic hash and two payload hashes.
const ENCODED_ENTRY_BYTES: usize = TOPIC_HASH_BYTES + 8;

/// What is known about the remote's retained message on one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RetainedEntry {
    value_hash: u32,
    /// The hash of the last payload that was published on the remote, if a local message has since replaced it.
    replaced_hash: u32,
}

/// Marks a forgotten topic in a saved change record. It cannot be a real entry, which has no flags in `replaced_hash`.
const FORGOTTEN_ENTRY: RetainedEntry = RetainedEntry { value_hash: 0, replaced_hash: u32::MAX };

impl RetainedEntry {
    fn is_deletion(self) -> bool {
        self.value_hash & PAYLOAD_HASH_MASK == DELETED_PAYLOAD_HASH
    }
}

/// The hash of the remote's last known retained message on each topic. The key covers the remote and the local topic
/// name, so a changed topic mapping starts without known values.
#[derive(Debug, Default)]
pub(crate) struct RemoteRetainedHashes {
    partitions: [HashMap<u64, RetainedEntry>; BASE_RECORD_COUNT],
    /// The payload hashes of retained messages with an expiry that are in transit, by the hash of the topic.
    expiring_in_transit: HashMap<u64, u32>,
    /// The hashes of the topics that have changed since the last save.
    changed_topics: HashSet<u64>,
    /// The topic hashes in each saved change record.
    saved_changes: [HashSet<u64>; CHANGE_RECORD_CAPACITIES.len()],
    /// The topic hashes of the deletions that the last sweep found and that have not changed since.
    old_deletions: HashSet<u64>,
    /// The time of the last sweep for deletions.
    swept_at: Option<Tick>,
    /// The topics on which the remote has had a retained message during this connection. `None` once its replay has
    /// ended.
    seen_on_remote: Option<HashSet<u64>>,
}

/// The hash of a payload. An empty payload is a deletion.
pub(crate) fn hash_payload(payload: &[u8]) -> u32 {
    if payload.is_empty() {
        return DELETED_PAYLOAD_HASH;
    }
    let hash = fnv1a(payload);
    ((hash >> 32 ^ hash) as u32 & PAYLOAD_HASH_MASK).max(DELETED_PAYLOAD_HASH + 1)
}

/// The hash of a topic's remote and local names.
pub(crate) fn hash_topic((remote_topic, local_topic): (&str, &str)) -> u64 {
    fnv1a(remote_topic.as_bytes().iter().chain(b"\0").chain(local_topic.as_bytes())) & !OUTGOING_ONLY_FLAG
}

impl RemoteRetainedHashes {
    fn partition_index(topic: u64) -> usize {
        topic as usize % BASE_RECORD_COUNT
    }

    /// The payload hash of the remote's last retained message on `topic`, if that is known.
    pub(crate) fn get(&self, topic: (&str, &str)) -> Option<u32> {
        self.get_by_topic_hash(hash_topic(topic))
    }

    /// Like [`Self::get`], but takes the hash of the topic.
    pub(crate) fn get_by_topic_hash(&self, topic: u64) -> Option<u32> {
        self.partitions[Self::partition_index(topic)].get(&topic).map(|entry| entry.value_hash & PAYLOAD_HASH_MASK)
    }

    /// Whether the remote's retained message on `topic` has this payload hash, even if no incoming rule covers the
    /// topic.
    pub(crate) fn has_value(&self, topic: (&str, &str), value: u32) -> bool {
        let topic = hash_topic(topic);
        [topic, topic | OUTGOING_ONLY_FLAG].into_iter().any(|topic| self.get_by_topic_hash(topic) == Some(value))
    }

    /// Whether the remote's last retained message on `topic` has an expiry, which may explain its absence at this
    /// broker.
    pub(crate) fn has_expiry(&self, topic: u64) -> bool {
        self.entry(topic).value_hash & EXPIRES_FLAG != 0
    }

    /// Whether `value` is the hash of the last payload published on the remote, and a local message has since replaced
    /// it.
    pub(crate) fn was_replaced(&self, (topic, value): (u64, u32)) -> bool {
        let entry = self.entry(topic);
        value != DELETED_PAYLOAD_HASH && entry.replaced_hash == value && entry.value_hash & PAYLOAD_HASH_MASK != value
    }

    fn entry(&self, topic: u64) -> RetainedEntry {
        self.partitions[Self::partition_index(topic)].get(&topic).copied().unwrap_or_default()
    }

    /// Records that a retained message with an expiry is in transit, in either direction.
    pub(crate) fn record_expiring_in_transit(&mut self, (topic, value): (u64, u32)) {
        if self.expiring_in_transit.len() >= BASE_RECORD_COUNT * MAX_TOPICS_PER_PARTITION {
            self.expiring_in_transit.clear();
        }
        self.expiring_in_transit.insert(topic, value);
    }

    /// Records that the remote's retained message on `topic` has this payload hash.
    #[cfg(test)]
    pub(crate) fn record_payload_hash(&mut self, topic: (&str, &str), value: u32) {
        self.record_delivered((hash_topic(topic), value));
    }

    /// Records a retained message from the remote. If the bridge had sent that payload there, it still counts as local.
    pub(crate) fn record_received(&mut self, (topic, value): (u64, u32)) {
        let entry = match self.get_by_topic_hash(topic) == Some(value) {
            true => self.entry(topic),
            false if value == DELETED_PAYLOAD_HASH => RetainedEntry::default(),
            false => RetainedEntry { value_hash: value | FROM_REMOTE_FLAG, replaced_hash: DELETED_PAYLOAD_HASH },
        };
        self.set_entry(topic, entry);
    }

    /// Records that the remote has received this broker's retained message with these topic and payload hashes.
    pub(crate) fn record_delivered(&mut self, (topic, value): (u64, u32)) {
        let before = self.entry(topic);
        let was_theirs =
            before.value_hash & FROM_REMOTE_FLAG != 0 && before.value_hash & PAYLOAD_HASH_MASK != DELETED_PAYLOAD_HASH;
        self.set_entry(
            topic,
            RetainedEntry {
                value_hash: value,
                replaced_hash: if was_theirs { before.value_hash & PAYLOAD_HASH_MASK } else { before.replaced_hash },
            },
        );
    }

    fn set_entry(&mut self, topic: u64, mut entry: RetainedEntry) {
        if self.expiring_in_transit.get(&topic) == Some(&(entry.value_hash & PAYLOAD_HASH_MASK)) {
            self.expiring_in_transit.remove(&topic);
            entry.value_hash |= EXPIRES_FLAG;
        }
        self.record_seen_on_remote(topic);
        // No replay can bring back a value on an outgoing-only topic, so its deletion need not be remembered.
        if topic & OUTGOING_ONLY_FLAG != 0 && entry.is_deletion() {
            return self.forget_topic(topic);
        }
        let part = &mut self.partitions[Self::partition_index(topic)];
        if (part.len() < MAX_TOPICS_PER_PARTITION || part.contains_key(&topic))
            && part.insert(topic, entry) != Some(entry)
        {
            self.changed_topics.insert(topic);
            self.old_deletions.remove(&topic);
        }
    }

    /// Forgets the deletions that have not changed since the previous sweep, if a sweep is due.
    pub(crate) fn expire_deletions(&mut self, now: Tick) {
        let is_full = self.partitions.iter().any(|part| part.len() >= MAX_TOPICS_PER_PARTITION);
        if self.swept_at.is_some_and(|at| {
            now.since(at) < if is_full { URGENT_SWEEP_INTERVAL_MS } else { DELETION_SWEEP_INTERVAL_MS }
        }) {
            return;
        }
        self.swept_at = Some(now);
        std::mem::take(&mut self.old_deletions).into_iter().for_each(|topic| self.forget_topic(topic));
        self.old_deletions = self.entries().filter(|(_, entry)| entry.is_deletion()).map(|(topic, _)| topic).collect();
    }

    fn entries(&self) -> impl Iterator<Item = (u64, RetainedEntry)> {
        self.partitions.iter().flatten().map(|(topic, entry)| (*topic, *entry))
    }

    /// How many retained messages the remote's replay should contain.
    pub(crate) fn expected_replay_count(&self) -> usize {
        self.entries().filter(|(topic, entry)| topic & OUTGOING_ONLY_FLAG == 0 && !entry.is_deletion()).count()
    }

    /// Whether the remote has a retained message on a topic that no incoming rule covers.
    pub(crate) fn has_outgoing_only(&self) -> bool {
        self.entries().any(|(topic, _)| topic & OUTGOING_ONLY_FLAG != 0)
    }

    /// Starts recording the topics on which the remote has retained messages, for [`Self::end_replay`].
    pub(crate) fn start_tracking_replay(&mut self) {
        self.seen_on_remote = Some(HashSet::new());
    }

    /// Records that the remote has a retained message on the topic with this hash.
    pub(crate) fn record_seen_on_remote(&mut self, topic: u64) {
        if let Some(seen_on_remote) = self
            .seen_on_remote
            .as_mut()
            .filter(|seen_on_remote| seen_on_remote.len() < 2 * BASE_RECORD_COUNT * MAX_TOPICS_PER_PARTITION)
        {
            seen_on_remote.insert(topic);
        }
    }

    /// Whether the remote has shown or acknowledged this value on this connection. Always false after its replay.
    pub(crate) fn is_confirmed(&self, (topic, value): (u64, u32)) -> bool {
        self.seen_on_remote.as_ref().is_some_and(|seen| seen.contains(&topic))
            && self.get_by_topic_hash(topic) == Some(value)
    }

    /// Forgets the values that the remote's replay omitted, so that they are resent. Returns whether there were any.
    /// Unless `has_lost_data` is set, this applies only after a complete replay and only to values that came from this
    /// broker, because the remote may have deleted its own values.
    pub(crate) fn end_replay(&mut self, has_lost_data: bool, is_complete_replay: bool) -> bool {
        let is_gone = |topic: u64, value: u32| {
            has_lost_data || (is_complete_replay && topic & OUTGOING_ONLY_FLAG == 0 && value & FROM_REMOTE_FLAG == 0)
        };
        let Some(seen_on_remote) = self.seen_on_remote.take() else { return false };
        let mut lacks_values = false;
        for part in &mut self.partitions {
            part.retain(|topic, entry| {
                // A deletion may have reached the remote late and removed a newer value there.
                let is_new_deletion =
                    entry.value_hash & !EXPIRES_FLAG == DELETED_PAYLOAD_HASH && is_gone(*topic, entry.value_hash);
                let is_lost =
                    !entry.is_deletion() && !seen_on_remote.contains(topic) && is_gone(*topic, entry.value_hash);
                if is_new_deletion {
                    entry.value_hash |= FROM_REMOTE_FLAG;
                }
                if is_new_deletion || is_lost {
                    lacks_values = true;
                    self.changed_topics.insert(*topic);
                }
                !is_lost
            });
        }
        lacks_values
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.iter().all(HashMap::is_empty)
    }

    /// Forgets the remote's retained message on the topic with this hash.
    pub(crate) fn forget_topic(&mut self, topic: u64) {
        if self.partitions[Self::partition_index(topic)].remove(&topic).is_some() {
            self.changed_topics.insert(topic);
        }
    }

    /// Forgets all of the remote's retained messages.
    pub(crate) fn clear(&mut self) {
        self.changed_topics.extend(self.partitions.iter_mut().flat_map(HashMap::drain).map(|(topic, _)| topic));
    }

    /// Returns the numbers and payloads of the records to write, in this order, to save the changes since the last
    /// call.
    pub(crate) fn take_changed_records(&mut self) -> Vec<(usize, Vec<u8>)> {
        if self.changed_topics.is_empty() { Vec::new() } else { self.merge_changes(CHANGE_RECORD_CAPACITIES) }
    }

    /// Merges all changes into the base records. Returns the numbers and payloads of the records to write.
    pub(crate) fn take_compacted_records(&mut self) -> Vec<(usize, Vec<u8>)> {
        self.merge_changes([0; CHANGE_RECORD_CAPACITIES.len()])
    }

    /// Puts the unsaved changes into the smallest record that has room for them and for the content of all smaller
    /// records.
    fn merge_changes(&mut self, capacities: [usize; CHANGE_RECORD_CAPACITIES.len()]) -> Vec<(usize, Vec<u8>)> {
        let (mut topics, mut emptied) = (std::mem::take(&mut self.changed_topics), Vec::new());
        for (level, capacity) in capacities.into_iter().enumerate().rev() {
            let saved = std::mem::take(&mut self.saved_changes[level]);
            let was_empty = saved.is_empty();
            topics.extend(saved);
            if (1..=capacity).contains(&topics.len()) {
                let entry = |topic: &u64| {
                    (*topic, *self.partitions[Self::partition_index(*topic)].get(topic).unwrap_or(&FORGOTTEN_ENTRY))
                };
                let record = (BASE_RECORD_COUNT + level, encode(topics.iter().map(entry)));
                self.saved_changes[level] = topics;
                return [record].into_iter().chain(emptied).collect();
            }
            if !was_empty {
                emptied.push((BASE_RECORD_COUNT + level, Vec::new()));
            }
        }
        let parts: HashSet<usize> = topics.into_iter().map(Self::partition_index).collect();
        let record = |part: usize| (part, encode(self.partitions[part].iter().map(|(topic, entry)| (*topic, *entry))));
        parts.into_iter().map(record).chain(emptied).collect()
    }

    /// Restores one saved record. Records must be restored in the order of their numbers.
    pub(crate) fn restore_record(&mut self, number: usize, bytes: &[u8]) {
        for entry in bytes.as_chunks::<ENCODED_ENTRY_BYTES>().0 {
            let (topic, value) = entry.split_at(TOPIC_HASH_BYTES);
            let decode = |bytes: &[u8]| bytes.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
            let (topic, entry) = (
                decode(topic),
                RetainedEntry { value_hash: (decode(value) >> 32) as u32, replaced_hash: decode(value) as u32 },
            );
            if let Some(saved) =
                number.checked_sub(BASE_RECORD_COUNT).and_then(|level| self.saved_changes.get_mut(level))
            {
                saved.insert(topic);
            }
            let part = &mut self.partitions[Self::partition_index(topic)];
            if entry == FORGOTTEN_ENTRY {
                part.remove(&topic);
            } else {
                part.insert(topic, entry);
            }
        }
    }
}

fn encode(entries: impl Iterator<Item = (u64, RetainedEntry)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (topic, RetainedEntry { value_hash: value, replaced_hash: replaced }) in entries {
        bytes.extend(topic.to_be_bytes().into_iter().chain(value.to_be_bytes()).chain(replaced.to_be_bytes()));
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_missing_from_a_replay_are_forgotten_if_the_remote_should_have_them() {
        let (seen, ours, theirs, deleted, out_only) = (1, 2, 3, 4, 5 | OUTGOING_ONLY_FLAG);
        for (has_lost_data, is_complete_replay, remaining) in [
            (false, false, vec![seen, ours, theirs, deleted, out_only]),
            (false, true, vec![seen, theirs, deleted, out_only]),
            (true, true, vec![seen, deleted]),
        ] {
            let mut values = RemoteRetainedHashes::default();
            [(seen, 7), (ours, 7), (deleted, DELETED_PAYLOAD_HASH), (out_only, 7)]
                .into_iter()
                .for_each(|entry| values.record_delivered(entry));
            [ours, theirs].into_iter().for_each(|topic| values.record_received((topic, 7)));
            values.start_tracking_replay();
            values.record_seen_on_remote(seen);
            assert_eq!(values.end_replay(has_lost_data, is_complete_replay), remaining.len() < 5);
            let all = [seen, ours, theirs, deleted, out_only].into_iter();
            assert_eq!(all.filter(|topic| values.get_by_topic_hash(*topic).is_some()).collect::<Vec<_>>(), remaining);
        }
    }

    #[test]
    fn values_outlive_a_restart() {
        let mut values = RemoteRetainedHashes::default();
        for number in 0..1_000 {
            values.record_payload_hash((&format!("t/{number}"), ""), hash_payload(&[number as u8]));
        }
        let (gone, short) = (hash_topic(("gone", "")), 1);
        values.record_received((gone, 7));
        values.record_payload_hash(("gone", ""), hash_payload(b""));
        values.record_expiring_in_transit((short, 7));
        values.record_received((short, 7));
        let parts = values.take_compacted_records();
        assert_eq!(parts.len(), BASE_RECORD_COUNT);
        let mut restored = RemoteRetainedHashes::default();
        parts.iter().for_each(|(number, bytes)| restored.restore_record(*number, bytes));
        assert!((0..1_000).all(|n| restored.get((&format!("t/{n}"), "")) == Some(hash_payload(&[n as u8]))));
        assert_eq!((restored.get(("gone", "")), restored.get(("gone", "renamed"))), (Some(DELETED_PAYLOAD_HASH), None));
        assert!(restored.was_replaced((gone, 7)) && restored.has_expiry(short) && !restored.has_expiry(gone));
        restored.record_payload_hash(("gone", ""), DELETED_PAYLOAD_HASH);
        assert!(restored.take_changed_records().is_empty(), "the same value");
        restored.record_payload_hash(("gone", ""), hash_payload(b"x"));
        assert_eq!(restored.take_changed_records().len(), 1);
        restored.forget_topic(hash_topic(("gone", "")));
        assert_eq!((restored.get(("gone", "")), restored.take_changed_records().len()), (None, 1));
    }

    /// Replaces the `saved` records, as the broker does with retained messages. Returns the bytes written.
    fn store_records(records: &mut [Vec<u8>; VALUE_RECORD_COUNT], saved: Vec<(usize, Vec<u8>)>) -> usize {
        saved.into_iter().map(|(number, bytes)| (bytes.len(), records[number] = bytes).0).sum()
    }

    fn restore_values(records: &[Vec<u8>]) -> RemoteRetainedHashes {
        let mut values = RemoteRetainedHashes::default();
        records.iter().enumerate().for_each(|(number, bytes)| values.restore_record(number, bytes));
        values
    }

    #[test]
    fn the_bytes_per_change_do_not_grow_with_the_number_of_topics() {
        for topics in [3_000, 30_000] {
            let (mut values, mut records, mut written) = (RemoteRetainedHashes::default(), Default::default(), 0);
            (0..topics).for_each(|topic| values.record_delivered((topic, 1)));
            store_records(&mut records, values.take_changed_records());
            let changes = 40_000;
            for change in 0..changes {
                let topic = change * 7_919 % topics;
                if change % 5 == 0 {
                    values.forget_topic(topic)
                } else {
                    values.record_delivered((topic, change as u32 + 1))
                }
                if change % 5 == 4 {
                    written += store_records(&mut records, values.take_changed_records());
                }
                if change % 9_995 == 4 {
                    let restored = restore_values(&records);
                    assert!(restored.partitions == values.partitions, "after {change} changes");
                    values = restored;
                }
            }
            assert!(written / (changes as usize) < 500, "{written} bytes with {topics} topics");
            store_records(&mut records, values.take_compacted_records());
            assert!(
                restore_values(&records[..BASE_RECORD_COUNT]).partitions == values.partitions,
                "the base records have everything"
            );
            assert!(records[BASE_RECORD_COUNT..].iter().all(Vec::is_empty));
        }
    }

    #[test]
    fn deletions_expire_unless_the_topic_has_changed() {
        let (deleted, deleted_again, live, outgoing) = (1, 2, 3, 4 | OUTGOING_ONLY_FLAG);
        let mut values = RemoteRetainedHashes::default();
        [deleted, deleted_again, live, outgoing]
            .into_iter()
            .for_each(|topic| values.record_delivered((topic, DELETED_PAYLOAD_HASH)));
        assert_eq!(values.get_by_topic_hash(outgoing), None);
        values.expire_deletions(Tick(0));
        [(live, 7), (deleted_again, 7), (deleted_again, DELETED_PAYLOAD_HASH)]
            .into_iter()
            .for_each(|entry| values.record_delivered(entry));
        for (now, expected) in [
            (DELETION_SWEEP_INTERVAL_MS - 1, [Some(DELETED_PAYLOAD_HASH), Some(DELETED_PAYLOAD_HASH), Some(7)]),
            (DELETION_SWEEP_INTERVAL_MS, [None, Some(DELETED_PAYLOAD_HASH), Some(7)]),
            (2 * DELETION_SWEEP_INTERVAL_MS, [None, None, Some(7)]),
        ] {
            values.expire_deletions(Tick(now));
            assert_eq!([deleted, deleted_again, live].map(|topic| values.get_by_topic_hash(topic)), expected);
        }
    }
}
