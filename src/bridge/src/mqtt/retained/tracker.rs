//! Tracks the retained values of both brokers, and decides which of two values is newer.
//!
//! The remote's value is not always the newer one. A remote that has lost power restarts with older values, and a local
//! message may have expired, or been dropped or refused in transit. Two values are compared by their publication times
//! if both have one. Otherwise the tracker uses the value that the remote was last known to have. If the local value is
//! newer, the bridge resends it.
//!
//! A message in the remote's backlog may be older than the replay, or than the local value. Such a message is forwarded
//! without its retain flag.

use crate::mqtt::memory::{RemoteValues, hash_topic, hash_value};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::RetainedValue;
use nightjar_policy::Stamp;
use std::collections::{HashMap, HashSet};

/// How long a forwarded value is assumed to be pending, although this broker has not retained it yet.
const PENDING_MS: u64 = 10_000;
/// Beyond this number, pending values are forgotten early.
const MAX_PENDING: usize = 16_384;
/// Limits of the remembered topics, and of the remembered values that the remote has refused.
const MAX_TOPICS: usize = 1_000_000;
const MAX_REFUSED: usize = 4_096;

/// Looks up this broker's retained value on a topic.
type Lookup = Box<dyn Fn(&str) -> Option<RetainedValue> + Send>;

/// How a replayed value compares with the local one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The replayed value is newer.
    RemoteNewer,
    /// This broker already knows the replayed value, so nothing has to be done.
    Known,
    /// The replayed value is unknown here, but a local value is in transit and will replace it.
    Superseded,
    /// The local value is newer, and must be resent.
    LocalNewer,
}

/// The remote's last retained message on a topic, which may not be stored yet.
#[derive(Clone, Copy, Debug)]
struct PendingValue {
    value: u32,
    at: (Tick, Wall),
    /// Whether the message has a publication time.
    is_timed: bool,
}

/// A value that arrived with QoS 0, so no acknowledgement shows whether this broker has accepted it.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedValue {
    /// Hashes of the topic and the value. `before` is the remote's previously known value.
    entry: (u64, u32),
    before: Option<u32>,
    at: Wall,
}

/// A value from the remote that this broker has not acknowledged yet.
#[derive(Clone, Debug)]
struct UnackedValue {
    /// The local topic.
    topic: String,
    /// Hashes of the topic and of the value.
    entry: (u64, u32),
    /// The value was published locally, and another bridge has carried it to the remote.
    is_own: bool,
    /// The message has the DUP flag, so this broker may have received it before, and a later value since.
    is_dup: bool,
}

/// The values that may be newer than the messages in the remote's backlog.
#[derive(Debug, Default)]
struct NewerThanBacklog {
    /// Local values retained since this time may be in transit to the remote.
    queued_since: Wall,
    /// Hashes of the topics whose value was sent to the remote. `overtaken` has those whose value arrived with QoS 0,
    /// which overtakes the backlog.
    sent: HashSet<u64>,
    overtaken: HashSet<u64>,
}

/// Decides which of the remote's retained messages are new to this broker.
pub(crate) struct ValueTracker {
    lookup: Lookup,
    /// The node ID in this broker's stamps.
    node: u64,
    /// The values that the remote is known to have.
    pub(crate) values: RemoteValues,
    /// Hashes of the topics that the remote has sent on this connection, and of their last values.
    received: HashMap<u64, u32>,
    /// The last forwarded value of each local topic, by the topic's hash.
    pending: HashMap<u64, PendingValue>,
    /// The remote's retained messages that this broker has not acknowledged yet, by packet identifier.
    unacked: HashMap<u16, UnackedValue>,
    /// Topic hashes of outgoing QoS 2 values that await PUBCOMP, by packet identifier. The remote may not retain a
    /// value before its exchange is complete.
    incomplete: HashMap<u16, u64>,
    /// The unconfirmed QoS 0 values, by local topic.
    unconfirmed: HashMap<String, UnconfirmedValue>,
    /// Local values that the remote has refused, as hashes of topic and payload.
    refused: HashSet<u64>,
    /// Hashes of the topics that were resent because of the current replay.
    resent: HashSet<u64>,
    /// Local values retained at or after this time may not have reached the remote before its replay.
    replay_cutoff: Wall,
    /// `None` if the remote has no backlog.
    newer: Option<NewerThanBacklog>,
    /// Hashes of the topics on which a QoS 0 message has arrived since the replay was requested. Such a message is not
    /// queued, and may have overtaken the replay.
    just_published: HashSet<u64>,
    /// A value has arrived that may not be the remote's newest, so the replay must be repeated.
    needs_another_replay: bool,
    /// The remote has reverted to an older value.
    has_reverted: bool,
    /// This broker has other bridges.
    pub(crate) has_other_bridges: bool,
}

impl ValueTracker {
    pub(crate) fn new(lookup: Lookup, node: u64, values: RemoteValues) -> Self {
        Self {
            lookup,
            node,
            values,
            received: HashMap::new(),
            pending: HashMap::new(),
            unacked: HashMap::new(),
            incomplete: HashMap::new(),
            unconfirmed: HashMap::new(),
            refused: HashSet::new(),
            resent: HashSet::new(),
            replay_cutoff: Wall(u64::MAX),
            newer: None,
            just_published: HashSet::new(),
            needs_another_replay: false,
            has_reverted: false,
            has_other_bridges: false,
        }
    }

    /// Records that the remote has kept the session, and may have a backlog. Local values retained before
    /// `queued_since` have left the local queue. `sent` has the topics whose values an earlier connection sent after
    /// part of that backlog was queued.
    pub(crate) fn expect_backlog(&mut self, queued_since: Wall, sent: HashSet<u64>) {
        self.newer = Some(NewerThanBacklog { queued_since, sent, ..NewerThanBacklog::default() });
    }

    /// Takes the topics whose values were sent during the backlog, for the next connection.
    pub(crate) fn take_sent(&mut self) -> HashSet<u64> {
        self.newer.take().map(|newer| newer.sent).unwrap_or_default()
    }

    /// Records that a value of `topic` was sent with QoS 2.
    pub(crate) fn record_incomplete(&mut self, packet_id: u16, topic: &str) {
        self.incomplete.insert(packet_id, hash(topic));
    }

    #[inline]
    pub(crate) fn record_complete(&mut self, packet_id: u16) {
        if !self.incomplete.is_empty() {
            self.incomplete.remove(&packet_id);
        }
    }

    /// Takes the topics of the incomplete QoS 2 exchanges. The next connection completes them.
    pub(crate) fn take_incomplete(&mut self) -> impl Iterator<Item = u64> {
        self.incomplete.drain().map(|(_, topic)| topic)
    }

    /// Whether a value that has crossed a local one in transit loses its retain flag. If it can also arrive over
    /// another bridge, it would then be delivered twice. The next replay resolves such a crossing instead, except just
    /// after an outage.
    pub(crate) fn resolves_crossings(&self) -> bool {
        !self.has_other_bridges || self.newer.is_some()
    }

    /// Records that the replay will follow all local values retained before `now`. Later values are newer than the
    /// replay.
    pub(crate) fn record_queued_until(&mut self, now: Wall) {
        self.replay_cutoff = now;
    }

    /// Records that a replay was requested.
    pub(crate) fn begin_replay(&mut self) {
        self.just_published.clear();
        self.resent.clear();
        // The remainder of an earlier connection's replay is old, which does not show that the remote has reverted.
        (self.needs_another_replay, self.has_reverted) = (false, false);
    }

    /// Records the end of the remote's backlog. Returns whether the replay must be repeated, and whether the remote has
    /// reverted to older data.
    pub(crate) fn end_backlog(&mut self) -> (bool, bool) {
        self.newer = None;
        (std::mem::take(&mut self.needs_another_replay), std::mem::take(&mut self.has_reverted))
    }

    /// This broker's retained value on `topic`.
    pub(crate) fn local_value(&self, topic: &str) -> Option<RetainedValue> {
        (self.lookup)(topic)
    }

    /// Whether a local value had left the queue when the replay was requested.
    pub(crate) fn predates_replay(&self, ours: &RetainedValue) -> bool {
        ours.at < self.replay_cutoff
    }

    /// Whether a stamp is this broker's.
    pub(crate) fn is_own(&self, stamp: &Stamp) -> bool {
        stamp.node == self.node
    }

    /// Records a retained message that is forwarded to this broker. The value counts as known once this broker has
    /// acknowledged it. At QoS 0, `packet_id` is `None`, and a later lookup must confirm the value.
    pub(crate) fn record(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        (packet_id, is_timed): (Option<u16>, bool),
        at: (Tick, Wall),
    ) {
        let (topic, value) = (hash_topic((remote_topic, local_topic)), hash_value(payload));
        let unconfirmed = UnconfirmedValue { entry: (topic, value), before: self.values.get_entry(topic), at: at.1 };
        if let Some(packet_id) = packet_id {
            self.unacked.insert(
                packet_id,
                UnackedValue { topic: local_topic.to_owned(), entry: (topic, value), is_own: false, is_dup: false },
            );
        } else if let Some(known) = self.unconfirmed.get_mut(local_topic) {
            *known = unconfirmed;
        } else if self.unconfirmed.len() < MAX_PENDING {
            self.unconfirmed.insert(local_topic.to_owned(), unconfirmed);
        }
        if self.pending.len() >= MAX_PENDING {
            self.pending.clear();
        }
        let local_hash = hash(local_topic);
        self.pending.insert(local_hash, PendingValue { value, at, is_timed });
        if self.received.len() < MAX_TOPICS {
            self.received.insert(local_hash, value);
        }
    }

    /// Adds to the message that was just recorded whether it was published locally, and whether it has the DUP flag.
    pub(crate) fn record_origin(&mut self, packet_id: u16, is_own: bool, is_dup: bool) {
        if let Some(unacked) = self.unacked.get_mut(&packet_id) {
            (unacked.is_own, unacked.is_dup) = (is_own, is_dup);
        }
    }

    /// Looks up which values this broker has accepted without acknowledging them. Otherwise they would count as local
    /// values, and overwrite newer ones at the remote.
    pub(crate) fn end_connection(&mut self) {
        self.confirm_values();
        for (_, UnackedValue { topic, entry, is_own, .. }) in self.unacked.drain() {
            if !is_own && (self.lookup)(&topic).is_some_and(|ours| hash_value(ours.message.payload()) == entry.1) {
                self.values.record_received(entry);
            }
        }
    }

    /// Confirms each QoS 0 value if this broker has that value or a later one.
    pub(crate) fn confirm_values(&mut self) {
        for (local_topic, UnconfirmedValue { entry: (topic, value), before, at }) in self.unconfirmed.drain() {
            let is_unchanged = self.values.get_entry(topic) == before;
            let is_known = match (self.lookup)(&local_topic) {
                // An older value may have been acknowledged in the meantime.
                Some(ours) if hash_value(ours.message.payload()) == value => true,
                Some(ours) => ours.at > at && is_unchanged,
                None => value == hash_value(b"") && is_unchanged,
            };
            if is_known {
                self.values.record_received((topic, value));
            }
        }
    }

    /// Records this broker's acknowledgement of a message from the remote. A refused value is forgotten, so that its
    /// absence is not mistaken for a local deletion.
    pub(crate) fn record_local_ack(&mut self, packet_id: u16, is_accepted: bool) {
        let Some(UnackedValue { topic, entry, is_own, is_dup }) = self.unacked.remove(&packet_id) else { return };
        // This broker acknowledges a retransmitted QoS 2 message without retaining it again.
        let is_unchanged = || {
            (self.lookup)(&topic)
                .is_some_and(|ours| Some(hash_value(ours.message.payload())) == self.values.get_entry(entry.0))
        };
        match (is_accepted, is_own) {
            (false, _) => self.values.forget(entry.0),
            _ if is_dup && is_unchanged() => {}
            (true, true) => self.values.record_delivered(entry),
            (true, false) => self.values.record_received(entry),
        }
    }

    /// Records that a value of `topic` has arrived with QoS 0, which overtakes queued messages.
    pub(crate) fn record_overtaking(&mut self, topic: &str, is_replay: bool) {
        if !is_replay {
            remember(&mut self.just_published, hash(topic));
        }
        if let Some(newer) = &mut self.newer {
            remember(&mut newer.overtaken, hash(topic));
        }
    }

    /// Records that a value of `topic` was sent to the remote.
    #[inline]
    pub(crate) fn record_sent(&mut self, topic: &str) {
        if let Some(newer) = &mut self.newer {
            remember(&mut newer.sent, hash(topic));
        }
    }

    /// Detects a revert from a value without a timestamp that a local value had replaced. If a remote client had
    /// republished the value, and the message `would_be_queued` for the bridge, it would have arrived before the
    /// replay. The remote must therefore have older data.
    pub(crate) fn detect_revert(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        would_be_queued: bool,
    ) {
        let (entry, local_hash) = ((hash_topic((remote_topic, local_topic)), hash_value(payload)), hash(local_topic));
        let is_unchanged_topic = self.newer.as_ref().is_some_and(|newer| !newer.sent.contains(&local_hash))
            && !self.received.contains_key(&local_hash);
        if (would_be_queued || self.has_reverted) && is_unchanged_topic && self.values.was_replaced(entry) {
            self.values.record_received(entry);
            self.has_reverted = true;
        }
    }

    /// Compares a replayed message with the local value. The caller records a newer value when it forwards the message.
    pub(crate) fn compare_replayed(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        times: (Tick, Wall),
    ) -> Comparison {
        let comparison = self.compare((remote_topic, local_topic), payload, stamp, times);
        let topic = hash_topic((remote_topic, local_topic));
        self.values.record_seen_on_remote(topic);
        // This broker may still refuse a pending value.
        if matches!(comparison, Comparison::Known | Comparison::LocalNewer)
            && !(self.pending.contains_key(&hash(local_topic)) && self.is_unacked(hash_value(payload)))
        {
            self.values.record_received((topic, hash_value(payload)));
        }
        comparison
    }

    fn compare(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        (now, wall): (Tick, Wall),
    ) -> Comparison {
        if self.just_published.contains(&hash(local_topic)) {
            return Comparison::Known;
        }
        let arriving =
            self.pending.get(&hash(local_topic)).map(|last| last.value).filter(|value| self.is_unacked(*value));
        let (value, before) = (hash_value(payload), arriving.or_else(|| self.values.get((remote_topic, local_topic))));
        let is_pending = |last: &PendingValue| last.value == value && now.since(last.at.0) < PENDING_MS;
        if self.pending.get(&hash(local_topic)).is_some_and(is_pending) {
            return Comparison::Known;
        }
        let is_own = stamp.is_some_and(|stamp| self.is_own(stamp));
        // The remote shows a locally published value that it had already replaced.
        let has_changed = is_own && before.is_some_and(|before| before != value);
        let Some(ours) = (self.lookup)(local_topic) else {
            let is_deleted_since = self.newer.as_ref().is_some_and(|newer| newer.sent.contains(&hash(local_topic)));
            // A Nightjar broker keeps its value when it acknowledges an older one, and the deletion may be queued
            // behind that older one.
            let was_here = self.values.was_replaced((hash_topic((remote_topic, local_topic)), value));
            if is_deleted_since && (before == Some(hash_value(b"")) || was_here) && stamp.is_some() {
                // The local deletion has crossed this value. Any later value arrives as a normal message.
                return Comparison::Superseded;
            }
            // The value was deleted locally, or its replacement has expired. A restored data directory has no record of
            // either. But if the value itself has expired, the remote still has it only because a client has renewed
            // it.
            let is_renewed = self.values.expires(hash_topic((remote_topic, local_topic)));
            let is_known_stale = (before == Some(value) && !is_renewed) || (is_own && before.is_some());
            self.has_reverted |= is_known_stale && has_changed;
            return if is_known_stale { self.resend_once(local_topic, b"") } else { Comparison::RemoteNewer };
        };
        if ours.message.payload() == payload {
            return Comparison::Known;
        }
        let is_other = |last: &u32| ours.published.is_some() && *last != hash_value(ours.message.payload());
        let is_queued = ours.at >= self.replay_cutoff && self.received.get(&hash(local_topic)).is_none_or(is_other);
        match (stamp.and_then(|stamp| stamp.published(wall)), ours.published) {
            (Some(theirs), Some(ours)) if theirs > ours => Comparison::RemoteNewer,
            _ if is_queued && before == Some(value) => Comparison::Known,
            _ if is_queued => Comparison::Superseded,
            // The local value came from a broker without timestamps, so it was published before it was retained here.
            (Some(theirs), None) if theirs.is_after(ours.at) => Comparison::RemoteNewer,
            (theirs, ours_at) if is_own || before == Some(value) || (theirs.is_some() && ours_at.is_some()) => {
                self.has_reverted |= has_changed;
                self.resend_once(local_topic, ours.message.payload())
            }
            _ => Comparison::RemoteNewer,
        }
    }

    /// Whether the outgoing message with this stamp would replace a later value at the remote. A remote value without a
    /// timestamp is dated by its arrival. It has replaced the local value here, so the local value must not replace it
    /// there.
    pub(crate) fn has_newer(&self, (remote_topic, local_topic): (&str, &str), stamp: Option<Stamp>, now: Wall) -> bool {
        let Some((stamp, published)) = stamp.and_then(|stamp| Some((stamp, stamp.published(now)?))) else {
            return false;
        };
        let last = self.pending.get(&hash(local_topic));
        if self.resolves_crossings() && last.is_some_and(|last| !last.is_timed && !published.is_after(last.at.1)) {
            return true;
        }
        let Some(ours) = (self.lookup)(local_topic).filter(|ours| ours.published > Some(published)) else {
            return false;
        };
        // The successor of a locally published message follows it in the queue, unless the remote already has the
        // successor.
        let value = hash_value(ours.message.payload());
        !self.is_own(&stamp)
            || self.values.has((remote_topic, local_topic), value)
            || last.is_some_and(|last| last.value == value)
    }

    /// Whether the remote was last known to have this value, while this broker has a different one.
    pub(crate) fn is_known_stale(&self, (remote_topic, local_topic): (&str, &str), payload: &[u8]) -> bool {
        self.values.get((remote_topic, local_topic)) == Some(hash_value(payload))
            && self.is_replaced(local_topic, payload)
    }

    /// Whether `payload` is no longer the local value of `topic`.
    pub(crate) fn is_replaced(&self, topic: &str, payload: &[u8]) -> bool {
        let is_arriving = |last: &PendingValue| last.value != hash_value(payload) && self.is_unacked(last.value);
        self.pending.get(&hash(topic)).is_some_and(is_arriving)
            || (self.lookup)(topic).is_none_or(|ours| ours.message.payload() != payload)
    }

    fn is_unacked(&self, value: u32) -> bool {
        self.unacked.values().any(|unacked| unacked.entry.1 == value)
    }

    fn resend_once(&mut self, topic: &str, ours: &[u8]) -> Comparison {
        // Overlapping filters replay a topic more than once.
        if self.refused.contains(&hash_message(topic, ours)) || self.resent.contains(&hash(topic)) {
            return Comparison::Known;
        }
        remember(&mut self.resent, hash(topic));
        Comparison::LocalNewer
    }

    /// Records that the remote permanently refuses this local value, so that it is not resent.
    pub(crate) fn record_refused(&mut self, topic: &str, payload: &[u8]) {
        if self.refused.len() < MAX_REFUSED {
            self.refused.insert(hash_message(topic, payload));
        }
    }

    /// Whether a retained message without a timestamp may be older than the value that the remote has, or is about to
    /// receive. `was_queued`: the message probably comes from the backlog. `is_value`: it is not a deletion.
    /// `is_sent_back`: whether an outgoing rule covers the topic.
    pub(crate) fn may_be_stale(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        (was_queued, is_value): (bool, bool),
        is_sent_back: impl FnOnce() -> bool,
    ) -> bool {
        let Some(newer) = &self.newer else { return false };
        let topic = hash(local_topic);
        let is_in_transit = || {
            let ours =
                (self.lookup)(local_topic).filter(|ours| ours.published.is_some() && ours.at >= newer.queued_since);
            ours.is_some_and(|ours| {
                self.values.get((remote_topic, local_topic)) != Some(hash_value(ours.message.payload()))
            })
        };
        let is_overtaken = newer.overtaken.contains(&topic);
        // The next replay can restore a value, but cannot report a deletion.
        let is_known = (is_overtaken && is_value) || newer.sent.contains(&topic);
        let may_be_stale =
            was_queued && (is_known || (!self.received.contains_key(&topic) && is_sent_back() && is_in_transit()));
        self.needs_another_replay |= is_overtaken || is_known || may_be_stale;
        may_be_stale
    }
}

fn remember(topics: &mut HashSet<u64>, topic: u64) {
    if topics.len() < MAX_TOPICS {
        topics.insert(topic);
    }
}

fn hash(topic: &str) -> u64 {
    fnv1a(topic.as_bytes())
}

fn hash_message(topic: &str, payload: &[u8]) -> u64 {
    fnv1a(topic.as_bytes().iter().chain(payload))
}

#[cfg(test)]
mod tests;
