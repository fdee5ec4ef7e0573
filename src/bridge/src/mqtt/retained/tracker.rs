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
pub(crate) enum Replayed {
    /// The replayed value is newer.
    News,
    /// This broker already knows the replayed value, so nothing has to be done.
    Known,
    /// The replayed value is unknown here, but a local value is in transit and will replace it.
    Overtaken,
    /// The local value is newer, and must be resent.
    Outdated,
}

/// The remote's last retained message on a topic, which may not be stored yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    value: u32,
    at: (Tick, Wall),
    /// Whether the message has a publication time.
    is_timed: bool,
}

/// A value that arrived with QoS 0, so no acknowledgement shows whether this broker has accepted it.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    /// Hashes of the topic and the value. `before` is the remote's previously known value.
    entry: (u64, u32),
    before: Option<u32>,
    at: Wall,
}

/// A value from the remote that this broker has not acknowledged yet.
#[derive(Clone, Debug)]
struct Unanswered {
    /// The local topic.
    topic: String,
    /// Hashes of the topic and of the value.
    entry: (u64, u32),
    /// The value was published locally, and another bridge has carried it to the remote.
    is_own: bool,
    /// The message has the DUP flag, so this broker may have received it before, and a later value since.
    is_repeated: bool,
}

/// The values that may be newer than the messages in the remote's backlog.
#[derive(Debug, Default)]
struct Newer {
    /// Local values retained since this time may be in transit to the remote.
    queued_since: Wall,
    /// Hashes of the topics whose value was sent to the remote. `overtaken` has those whose value arrived with QoS 0,
    /// which overtakes the backlog.
    sent: HashSet<u64>,
    overtaken: HashSet<u64>,
}

/// Decides which of the remote's retained messages are new to this broker.
pub(crate) struct RetainedHere {
    lookup: Lookup,
    /// The node ID in this broker's stamps.
    node: u64,
    /// The values that the remote is known to have.
    pub(crate) values: RemoteValues,
    /// Hashes of the topics that the remote has sent on this connection, and of their last values.
    of_remote: HashMap<u64, u32>,
    /// The last forwarded value of each local topic, by the topic's hash.
    pending: HashMap<u64, Pending>,
    /// The remote's retained messages that this broker has not acknowledged yet, by packet identifier.
    unanswered: HashMap<u16, Unanswered>,
    /// Topic hashes of outgoing QoS 2 values that await PUBCOMP, by packet identifier. The remote may not retain a
    /// value before its exchange is complete.
    incomplete: HashMap<u16, u64>,
    /// The unconfirmed QoS 0 values, by local topic.
    unconfirmed: HashMap<String, Unconfirmed>,
    /// Local values that the remote has refused, as hashes of topic and payload.
    refused: HashSet<u64>,
    /// Hashes of the topics that were resent because of the current replay.
    sent_again: HashSet<u64>,
    /// Local values retained at or after this time may not have reached the remote before its replay.
    asked_at: Wall,
    /// `None` if the remote has no backlog.
    newer: Option<Newer>,
    /// Hashes of the topics on which a QoS 0 message has arrived since the replay was requested. Such a message is not
    /// queued, and may have overtaken the replay.
    just_published: HashSet<u64>,
    /// A value has arrived that may not be the remote's newest, so the replay must be repeated.
    has_doubt: bool,
    /// The remote has reverted to an older value.
    has_gone_back: bool,
    /// This broker has other bridges.
    pub(crate) has_other_ways: bool,
}

impl RetainedHere {
    pub(crate) fn new(lookup: Lookup, node: u64, values: RemoteValues) -> Self {
        Self {
            lookup,
            node,
            values,
            of_remote: HashMap::new(),
            pending: HashMap::new(),
            unanswered: HashMap::new(),
            incomplete: HashMap::new(),
            unconfirmed: HashMap::new(),
            refused: HashSet::new(),
            sent_again: HashSet::new(),
            asked_at: Wall(u64::MAX),
            newer: None,
            just_published: HashSet::new(),
            has_doubt: false,
            has_gone_back: false,
            has_other_ways: false,
        }
    }

    /// Records that the remote has kept the session, and may have a backlog. Local values retained before
    /// `queued_since` have left the local queue. `sent` has the topics whose values an earlier connection sent after
    /// part of that backlog was queued.
    pub(crate) fn expect_backlog(&mut self, queued_since: Wall, sent: HashSet<u64>) {
        self.newer = Some(Newer { queued_since, sent, ..Newer::default() });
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
    pub(crate) fn minds_crossings(&self) -> bool {
        !self.has_other_ways || self.newer.is_some()
    }

    /// Records that the replay will follow all local values retained before `now`. Later values are newer than the
    /// replay.
    pub(crate) fn record_queued_until(&mut self, now: Wall) {
        self.asked_at = now;
    }

    /// Records that a replay was requested.
    pub(crate) fn begin_replay(&mut self) {
        self.just_published.clear();
        self.sent_again.clear();
        // The remainder of an earlier connection's replay is old, which does not show that the remote has reverted.
        (self.has_doubt, self.has_gone_back) = (false, false);
    }

    /// Records the end of the remote's backlog. Returns whether the replay must be repeated, and whether the remote has
    /// reverted to older data.
    pub(crate) fn end_backlog(&mut self) -> (bool, bool) {
        self.newer = None;
        (std::mem::take(&mut self.has_doubt), std::mem::take(&mut self.has_gone_back))
    }

    /// This broker's retained value on `topic`.
    pub(crate) fn local_value(&self, topic: &str) -> Option<RetainedValue> {
        (self.lookup)(topic)
    }

    /// Whether a local value had left the queue when the replay was requested.
    pub(crate) fn predates_replay(&self, ours: &RetainedValue) -> bool {
        ours.at < self.asked_at
    }

    /// Whether a stamp is this broker's.
    pub(crate) fn is_own(&self, stamp: &Stamp) -> bool {
        stamp.node == self.node
    }

    /// Records a retained message that is forwarded to this broker. The value counts as known once this broker has
    /// acknowledged it. At QoS 0, `packet_id` is `None`, and a later lookup must confirm the value.
    pub(crate) fn record(
        &mut self,
        (there, here): (&str, &str),
        payload: &[u8],
        (packet_id, is_timed): (Option<u16>, bool),
        at: (Tick, Wall),
    ) {
        let (topic, value) = (hash_topic((there, here)), hash_value(payload));
        let unconfirmed = Unconfirmed { entry: (topic, value), before: self.values.get_entry(topic), at: at.1 };
        if let Some(packet_id) = packet_id {
            self.unanswered.insert(
                packet_id,
                Unanswered { topic: here.to_owned(), entry: (topic, value), is_own: false, is_repeated: false },
            );
        } else if let Some(known) = self.unconfirmed.get_mut(here) {
            *known = unconfirmed;
        } else if self.unconfirmed.len() < MAX_PENDING {
            self.unconfirmed.insert(here.to_owned(), unconfirmed);
        }
        if self.pending.len() >= MAX_PENDING {
            self.pending.clear();
        }
        let here = hash(here);
        self.pending.insert(here, Pending { value, at, is_timed });
        if self.of_remote.len() < MAX_TOPICS {
            self.of_remote.insert(here, value);
        }
    }

    /// Adds to the message that was just recorded whether it was published locally, and whether it has the DUP flag.
    pub(crate) fn record_origin(&mut self, packet_id: u16, is_own: bool, is_repeated: bool) {
        if let Some(unanswered) = self.unanswered.get_mut(&packet_id) {
            (unanswered.is_own, unanswered.is_repeated) = (is_own, is_repeated);
        }
    }

    /// Looks up which values this broker has accepted without acknowledging them. Otherwise they would count as local
    /// values, and overwrite newer ones at the remote.
    pub(crate) fn end_connection(&mut self) {
        self.confirm_values();
        for (_, Unanswered { topic, entry, is_own, .. }) in self.unanswered.drain() {
            if !is_own && (self.lookup)(&topic).is_some_and(|ours| hash_value(ours.message.payload()) == entry.1) {
                self.values.record_theirs(entry);
            }
        }
    }

    /// Confirms each QoS 0 value if this broker has that value or a later one.
    pub(crate) fn confirm_values(&mut self) {
        for (here, Unconfirmed { entry: (topic, value), before, at }) in self.unconfirmed.drain() {
            let is_unchanged = self.values.get_entry(topic) == before;
            let is_known = match (self.lookup)(&here) {
                // An older value may have been acknowledged in the meantime.
                Some(ours) if hash_value(ours.message.payload()) == value => true,
                Some(ours) => ours.at > at && is_unchanged,
                None => value == hash_value(b"") && is_unchanged,
            };
            if is_known {
                self.values.record_theirs((topic, value));
            }
        }
    }

    /// Records this broker's acknowledgement of a message from the remote. A refused value is forgotten, so that its
    /// absence is not mistaken for a local deletion.
    pub(crate) fn record_answer(&mut self, packet_id: u16, is_taken: bool) {
        let Some(Unanswered { topic, entry, is_own, is_repeated }) = self.unanswered.remove(&packet_id) else { return };
        // This broker acknowledges a retransmitted QoS 2 message without retaining it again.
        let is_unchanged = || {
            (self.lookup)(&topic)
                .is_some_and(|ours| Some(hash_value(ours.message.payload())) == self.values.get_entry(entry.0))
        };
        match (is_taken, is_own) {
            (false, _) => self.values.forget(entry.0),
            _ if is_repeated && is_unchanged() => {}
            (true, true) => self.values.record_entry(entry),
            (true, false) => self.values.record_theirs(entry),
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
    /// republished the value, and the message `would_have_waited` for the bridge, it would have arrived before the
    /// replay. The remote must therefore have older data.
    pub(crate) fn recognize_older(&mut self, (there, here): (&str, &str), payload: &[u8], would_have_waited: bool) {
        let (entry, here) = ((hash_topic((there, here)), hash_value(payload)), hash(here));
        let is_untouched =
            self.newer.as_ref().is_some_and(|newer| !newer.sent.contains(&here)) && !self.of_remote.contains_key(&here);
        if (would_have_waited || self.has_gone_back) && is_untouched && self.values.was_replaced(entry) {
            self.values.record_theirs(entry);
            self.has_gone_back = true;
        }
    }

    /// Compares a replayed message with the local value. The caller records a newer value when it forwards the message.
    pub(crate) fn judge(
        &mut self,
        (there, here): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        times: (Tick, Wall),
    ) -> Replayed {
        let judged = self.compare((there, here), payload, stamp, times);
        let topic = hash_topic((there, here));
        self.values.record_shown(topic);
        // This broker may still refuse a pending value.
        if matches!(judged, Replayed::Known | Replayed::Outdated)
            && !(self.pending.contains_key(&hash(here)) && self.is_unanswered(hash_value(payload)))
        {
            self.values.record_theirs((topic, hash_value(payload)));
        }
        judged
    }

    fn compare(
        &mut self,
        (there, here): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        (now, wall): (Tick, Wall),
    ) -> Replayed {
        if self.just_published.contains(&hash(here)) {
            return Replayed::Known;
        }
        let coming = self.pending.get(&hash(here)).map(|last| last.value).filter(|value| self.is_unanswered(*value));
        let (value, before) = (hash_value(payload), coming.or_else(|| self.values.get((there, here))));
        let is_pending = |last: &Pending| last.value == value && now.since(last.at.0) < PENDING_MS;
        if self.pending.get(&hash(here)).is_some_and(is_pending) {
            return Replayed::Known;
        }
        let is_own = stamp.is_some_and(|stamp| self.is_own(stamp));
        // The remote shows a locally published value that it had already replaced.
        let has_changed = is_own && before.is_some_and(|before| before != value);
        let Some(ours) = (self.lookup)(here) else {
            let is_deleted_since = self.newer.as_ref().is_some_and(|newer| newer.sent.contains(&hash(here)));
            // A Nightjar broker keeps its value when it acknowledges an older one, and the deletion may be queued
            // behind that older one.
            let was_here = self.values.was_replaced((hash_topic((there, here)), value));
            if is_deleted_since && (before == Some(hash_value(b"")) || was_here) && stamp.is_some() {
                // The local deletion has crossed this value. Any later value arrives as a normal message.
                return Replayed::Overtaken;
            }
            // The value was deleted locally, or its replacement has expired. A restored data directory has no record of
            // either. But if the value itself has expired, the remote still has it only because a client has renewed
            // it.
            let is_renewed = self.values.expires(hash_topic((there, here)));
            let is_old = (before == Some(value) && !is_renewed) || (is_own && before.is_some());
            self.has_gone_back |= is_old && has_changed;
            return if is_old { self.outdated(here, b"") } else { Replayed::News };
        };
        if ours.message.payload() == payload {
            return Replayed::Known;
        }
        let is_other = |last: &u32| ours.published.is_some() && *last != hash_value(ours.message.payload());
        let is_queued = ours.at >= self.asked_at && self.of_remote.get(&hash(here)).is_none_or(is_other);
        match (stamp.and_then(|stamp| stamp.published(wall)), ours.published) {
            (Some(theirs), Some(ours)) if theirs > ours => Replayed::News,
            _ if is_queued && before == Some(value) => Replayed::Known,
            _ if is_queued => Replayed::Overtaken,
            // The local value came from a broker without timestamps, so it was published before it was retained here.
            (Some(theirs), None) if theirs.is_after(ours.at) => Replayed::News,
            (theirs, ours_at) if is_own || before == Some(value) || (theirs.is_some() && ours_at.is_some()) => {
                self.has_gone_back |= has_changed;
                self.outdated(here, ours.message.payload())
            }
            _ => Replayed::News,
        }
    }

    /// Whether the outgoing message with this stamp would replace a later value at the remote. A remote value without a
    /// timestamp is dated by its arrival. It has replaced the local value here, so the local value must not replace it
    /// there.
    pub(crate) fn has_newer(&self, (there, here): (&str, &str), stamp: Option<Stamp>, now: Wall) -> bool {
        let Some((stamp, published)) = stamp.and_then(|stamp| Some((stamp, stamp.published(now)?))) else {
            return false;
        };
        let last = self.pending.get(&hash(here));
        if self.minds_crossings() && last.is_some_and(|last| !last.is_timed && !published.is_after(last.at.1)) {
            return true;
        }
        let Some(ours) = (self.lookup)(here).filter(|ours| ours.published > Some(published)) else { return false };
        // The successor of a locally published message follows it in the queue, unless the remote already has the
        // successor.
        let value = hash_value(ours.message.payload());
        !self.is_own(&stamp) || self.values.has((there, here), value) || last.is_some_and(|last| last.value == value)
    }

    /// Whether the remote was last known to have this value, while this broker has a different one.
    pub(crate) fn is_old(&self, (there, here): (&str, &str), payload: &[u8]) -> bool {
        self.values.get((there, here)) == Some(hash_value(payload)) && self.is_replaced(here, payload)
    }

    /// Whether `payload` is no longer the local value of `topic`.
    pub(crate) fn is_replaced(&self, topic: &str, payload: &[u8]) -> bool {
        let is_coming = |last: &Pending| last.value != hash_value(payload) && self.is_unanswered(last.value);
        self.pending.get(&hash(topic)).is_some_and(is_coming)
            || (self.lookup)(topic).is_none_or(|ours| ours.message.payload() != payload)
    }

    fn is_unanswered(&self, value: u32) -> bool {
        self.unanswered.values().any(|unanswered| unanswered.entry.1 == value)
    }

    fn outdated(&mut self, topic: &str, ours: &[u8]) -> Replayed {
        // Overlapping filters replay a topic more than once.
        if self.refused.contains(&hash_message(topic, ours)) || self.sent_again.contains(&hash(topic)) {
            return Replayed::Known;
        }
        remember(&mut self.sent_again, hash(topic));
        Replayed::Outdated
    }

    /// Records that the remote permanently refuses this local value, so that it is not resent.
    pub(crate) fn record_refused(&mut self, topic: &str, payload: &[u8]) {
        if self.refused.len() < MAX_REFUSED {
            self.refused.insert(hash_message(topic, payload));
        }
    }

    /// Whether a retained message without a timestamp may be older than the value that the remote has, or is about to
    /// receive. `has_waited`: the message probably comes from the backlog. `is_value`: it is not a deletion.
    /// `goes_out`: whether an outgoing rule covers the topic.
    pub(crate) fn is_doubtful(
        &mut self,
        (there, here): (&str, &str),
        (has_waited, is_value): (bool, bool),
        goes_out: impl FnOnce() -> bool,
    ) -> bool {
        let Some(newer) = &self.newer else { return false };
        let topic = hash(here);
        let is_on_its_way = || {
            let ours = (self.lookup)(here).filter(|ours| ours.published.is_some() && ours.at >= newer.queued_since);
            ours.is_some_and(|ours| self.values.get((there, here)) != Some(hash_value(ours.message.payload())))
        };
        let is_overtaken = newer.overtaken.contains(&topic);
        // The next replay can restore a value, but cannot report a deletion.
        let is_known = (is_overtaken && is_value) || newer.sent.contains(&topic);
        let is_doubtful =
            has_waited && (is_known || (!self.of_remote.contains_key(&topic) && goes_out() && is_on_its_way()));
        self.has_doubt |= is_overtaken || is_known || is_doubtful;
        is_doubtful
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
