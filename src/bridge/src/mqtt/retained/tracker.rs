//! Makes retained messages the same on both sides.
//!
//! What was published while the connection was down is in the two sessions, but not everything: a remote keeps no messages
//! of QoS 0, and what was on its way is lost. So the remote is asked for its retained messages at each connection (`replay`).
//! What still waits there may be older than its answer, or than ours: it arrives, but not as the retained value.
//!
//! Its values are not always the newer ones: a remote that lost power has older ones again, and a message of ours may have
//! expired, or was dropped or refused on its way. So each is judged by the time of publishing, if both have one, else by
//! what the remote had before. Where ours is the newer one, it is sent again.

use crate::mqtt::memory::{RemoteValues, hash_topic, hash_value};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::RetainedValue;
use nightjar_policy::Stamp;
use std::collections::{HashMap, HashSet};

/// For how many milliseconds a message counts that may not be retained here yet.
const PENDING_MS: u64 = 10_000;
/// Beyond so many they are forgotten early.
const MAX_PENDING: usize = 16_384;
/// How many topics are remembered that the remote has sent, and values that it has refused.
const MAX_TOPICS: usize = 1_000_000;
const MAX_REFUSED: usize = 4_096;

/// What this broker has retained on a topic.
type Lookup = Box<dyn Fn(&str) -> Option<RetainedValue> + Send>;

/// What to do with a retained message that the remote sends once more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replayed {
    /// It is newer than what is here.
    News,
    /// It is here, or ours is on its way.
    Known,
    /// It has not been here, but ours is on its way, and will replace it.
    Overtaken,
    /// Ours is newer: the remote gets it again.
    Outdated,
}

/// The remote's last retained message on a topic, which may not be stored yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    value: u32,
    at: (Tick, Wall),
    /// Whether it says when it was published.
    is_timed: bool,
}

/// A value that has come with QoS 0, so that nobody says whether this broker has taken it.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    /// Hashes of the topic and of the value, and what the remote was known to have before.
    entry: (u64, u32),
    before: Option<u32>,
    at: Wall,
}

/// A value that this broker has not answered yet.
#[derive(Clone, Debug)]
struct Unanswered {
    /// Its topic here.
    topic: String,
    /// Hashes of the topic and of the value.
    entry: (u64, u32),
    /// It was published here, and another bridge has taken it to the remote.
    is_own: bool,
    /// This broker may have had it before, and a later one since.
    is_repeated: bool,
}

/// What messages that wait at the remote may be older than.
#[derive(Debug, Default)]
struct Newer {
    /// What was retained here since this time may be on its way to the remote.
    queued_since: Wall,
    /// Hashes of the topics whose value was sent to the remote, or has come from it with QoS 0, which overtakes.
    sent: HashSet<u64>,
    overtaken: HashSet<u64>,
}

/// Tells which of the remote's retained messages are news here.
pub(crate) struct RetainedHere {
    lookup: Lookup,
    /// The node id in our own stamps.
    node: u64,
    /// What the remote has.
    pub(crate) values: RemoteValues,
    /// Hashes of the topics that the remote has sent on this connection, and of their last values.
    of_remote: HashMap<u64, u32>,
    /// By the hash of the topic.
    pending: HashMap<u64, Pending>,
    /// Retained messages of the remote that this broker has not answered yet, by packet identifier.
    unanswered: HashMap<u16, Unanswered>,
    /// Hashes of the topics of our values of QoS 2 without PUBCOMP, by packet identifier: the remote may retain them only then.
    incomplete: HashMap<u16, u64>,
    /// By the topic here.
    unconfirmed: HashMap<String, Unconfirmed>,
    /// Values of ours that the remote has refused: hashes of topic and payload.
    refused: HashSet<u64>,
    /// Hashes of the topics that the remote gets again because of this replay.
    sent_again: HashSet<u64>,
    /// Since when this broker has messages that the remote does not have yet.
    asked_at: Wall,
    /// `None` if nothing waits at the remote.
    newer: Option<Newer>,
    /// Hashes of the topics on which a message of QoS 0 has come since the remote was asked. It did not wait, and may have
    /// overtaken the replay.
    just_published: HashSet<u64>,
    /// A message has come of which it is not known whether it is the remote's newest.
    has_doubt: bool,
    /// The remote has an older value again than it had.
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

    /// The remote has kept the session, and may have messages that wait there. What was retained here before `queued_since` does
    /// not wait here. `sent`: topics whose values it has got on an earlier connection, after something that still waits.
    pub(crate) fn expect_backlog(&mut self, queued_since: Wall, sent: HashSet<u64>) {
        self.newer = Some(Newer { queued_since, sent, ..Newer::default() });
    }

    /// Those topics, at the end of a connection.
    pub(crate) fn take_sent(&mut self) -> HashSet<u64> {
        self.newer.take().map(|newer| newer.sent).unwrap_or_default()
    }

    /// A value of `topic` is sent with QoS 2.
    pub(crate) fn record_incomplete(&mut self, packet_id: u16, topic: &str) {
        self.incomplete.insert(packet_id, hash(topic));
    }

    #[inline]
    pub(crate) fn record_complete(&mut self, packet_id: u16) {
        if !self.incomplete.is_empty() {
            self.incomplete.remove(&packet_id);
        }
    }

    /// The topics of those that are not complete at the end of a connection: the next one completes them.
    pub(crate) fn take_incomplete(&mut self) -> impl Iterator<Item = u64> {
        self.incomplete.drain().map(|(_, topic)| topic)
    }

    /// Whether a value that has crossed another one is passed on without the retain flag. Where it may come by another way too, it
    /// would arrive twice for that: there it is left to the next replay, except just after an outage.
    pub(crate) fn minds_crossings(&self) -> bool {
        !self.has_other_ways || self.newer.is_some()
    }

    /// The remote is asked when it has what was retained here until `now`: what is retained later is newer than its answer.
    pub(crate) fn record_queued_until(&mut self, now: Wall) {
        self.asked_at = now;
    }

    /// The remote is asked for its retained messages.
    pub(crate) fn begin_replay(&mut self) {
        self.just_published.clear();
        self.sent_again.clear();
        // The rest of an earlier connection's replay is old for a harmless reason.
        (self.has_doubt, self.has_gone_back) = (false, false);
    }

    /// Nothing waits at the remote any more. Returns whether it has to be asked again, and whether it has older data than it had.
    pub(crate) fn end_backlog(&mut self) -> (bool, bool) {
        self.newer = None;
        (std::mem::take(&mut self.has_doubt), std::mem::take(&mut self.has_gone_back))
    }

    /// What this broker has retained on `topic`.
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

    /// Records a retained message for this broker: its topic at the remote, and here. The value counts as known when
    /// this broker has answered. `packet_id` is `None` at QoS 0: then only when it is found here later.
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

    /// More about the message that was just recorded: whether it has been published here, and whether it has the DUP flag.
    pub(crate) fn record_origin(&mut self, packet_id: u16, is_own: bool, is_repeated: bool) {
        if let Some(unanswered) = self.unanswered.get_mut(&packet_id) {
            (unanswered.is_own, unanswered.is_repeated) = (is_own, is_repeated);
        }
    }

    /// The connection has ended: looks which values this broker has taken without saying so. Otherwise they would count as ours,
    /// and go back over newer ones.
    pub(crate) fn end_connection(&mut self) {
        self.confirm_values();
        for (_, Unanswered { topic, entry, is_own, .. }) in self.unanswered.drain() {
            if !is_own && (self.lookup)(&topic).is_some_and(|ours| hash_value(ours.message.payload()) == entry.1) {
                self.values.record_theirs(entry);
            }
        }
    }

    /// Looks which of the values of QoS 0 this broker has taken: it has them, or later ones.
    pub(crate) fn confirm_values(&mut self) {
        for (here, Unconfirmed { entry: (topic, value), before, at }) in self.unconfirmed.drain() {
            let is_unchanged = self.values.get_entry(topic) == before;
            let is_known = match (self.lookup)(&here) {
                // An older one may have been answered since.
                Some(ours) if hash_value(ours.message.payload()) == value => true,
                Some(ours) => ours.at > at && is_unchanged,
                None => value == hash_value(b"") && is_unchanged,
            };
            if is_known {
                self.values.record_theirs((topic, value));
            }
        }
    }

    /// This broker has answered a message of the remote. What it has refused was never here, so that it is missing here later
    /// says nothing.
    pub(crate) fn record_answer(&mut self, packet_id: u16, is_taken: bool) {
        let Some(Unanswered { topic, entry, is_own, is_repeated }) = self.unanswered.remove(&packet_id) else { return };
        // This broker answers the repetition of a message of QoS 2 without taking it again.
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

    /// A value of `topic` has come with QoS 0, in a replay or not.
    pub(crate) fn record_overtaking(&mut self, topic: &str, is_replay: bool) {
        if !is_replay {
            remember(&mut self.just_published, hash(topic));
        }
        if let Some(newer) = &mut self.newer {
            remember(&mut newer.overtaken, hash(topic));
        }
    }

    /// A value of `topic` was sent to the remote.
    #[inline]
    pub(crate) fn record_sent(&mut self, topic: &str) {
        if let Some(newer) = &mut self.newer {
            remember(&mut newer.sent, hash(topic));
        }
    }

    /// Looks whether a value without a time is one that the remote had before ours. If a client there had published it once more,
    /// and it `would_have_waited` for the bridge, it would have come before the replay: so the remote has older data.
    pub(crate) fn recognize_older(&mut self, (there, here): (&str, &str), payload: &[u8], would_have_waited: bool) {
        let (entry, here) = ((hash_topic((there, here)), hash_value(payload)), hash(here));
        let is_untouched =
            self.newer.as_ref().is_some_and(|newer| !newer.sent.contains(&here)) && !self.of_remote.contains_key(&here);
        if (would_have_waited || self.has_gone_back) && is_untouched && self.values.was_replaced(entry) {
            self.values.record_theirs(entry);
            self.has_gone_back = true;
        }
    }

    /// Judges a message of a replay by its topic at the remote, and here. News are passed on, and recorded then.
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
        // What is pending may not be taken.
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
        // A message of ours that it had replaced before.
        let has_changed = is_own && before.is_some_and(|before| before != value);
        let Some(ours) = (self.lookup)(here) else {
            let is_deleted_since = self.newer.as_ref().is_some_and(|newer| newer.sent.contains(&hash(here)));
            // A Nightjar keeps its value when it acknowledges an older one, and the deletion may be queued behind that.
            let was_here = self.values.was_replaced((hash_topic((there, here)), value));
            if is_deleted_since && (before == Some(hash_value(b"")) || was_here) && stamp.is_some() {
                // The deletion has crossed it. What was published after that arrives by itself.
                return Replayed::Overtaken;
            }
            // It was deleted here, or what has replaced it has expired. A data folder that was restored knows of neither. But
            // if it has expired itself, the remote still has it only because somebody has renewed it.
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
            // Ours came without a time, from a broker that gives none: it was published before it was retained here.
            (Some(theirs), None) if theirs.is_after(ours.at) => Replayed::News,
            (theirs, ours_at) if is_own || before == Some(value) || (theirs.is_some() && ours_at.is_some()) => {
                self.has_gone_back |= has_changed;
                self.outdated(here, ours.message.payload())
            }
            _ => Replayed::News,
        }
    }

    /// Whether the message with this stamp would replace a later one at the remote. One of the remote that tells no time is as new
    /// as its arrival: since it has replaced ours here, ours must not replace it there.
    pub(crate) fn has_newer(&self, (there, here): (&str, &str), stamp: Option<Stamp>, now: Wall) -> bool {
        let Some((stamp, published)) = stamp.and_then(|stamp| Some((stamp, stamp.published(now)?))) else {
            return false;
        };
        let last = self.pending.get(&hash(here));
        if self.minds_crossings() && last.is_some_and(|last| !last.is_timed && !published.is_after(last.at.1)) {
            return true;
        }
        let Some(ours) = (self.lookup)(here).filter(|ours| ours.published > Some(published)) else { return false };
        // What has replaced a message of a client here follows it in the queue, unless the remote has it already.
        let value = hash_value(ours.message.payload());
        !self.is_own(&stamp) || self.values.has((there, here), value) || last.is_some_and(|last| last.value == value)
    }

    /// Whether the remote was last known to have this value, and another one is here.
    pub(crate) fn is_old(&self, (there, here): (&str, &str), payload: &[u8]) -> bool {
        self.values.get((there, here)) == Some(hash_value(payload)) && self.is_replaced(here, payload)
    }

    /// Whether `payload` is not the value of `topic` any more.
    pub(crate) fn is_replaced(&self, topic: &str, payload: &[u8]) -> bool {
        let is_coming = |last: &Pending| last.value != hash_value(payload) && self.is_unanswered(last.value);
        self.pending.get(&hash(topic)).is_some_and(is_coming)
            || (self.lookup)(topic).is_none_or(|ours| ours.message.payload() != payload)
    }

    fn is_unanswered(&self, value: u32) -> bool {
        self.unanswered.values().any(|unanswered| unanswered.entry.1 == value)
    }

    fn outdated(&mut self, topic: &str, ours: &[u8]) -> Replayed {
        // Overlapping filters bring a topic more than once.
        if self.refused.contains(&hash_message(topic, ours)) || self.sent_again.contains(&hash(topic)) {
            return Replayed::Known;
        }
        remember(&mut self.sent_again, hash(topic));
        Replayed::Outdated
    }

    /// The remote never accepts this value of ours: it is not sent again.
    pub(crate) fn record_refused(&mut self, topic: &str, payload: &[u8]) {
        if self.refused.len() < MAX_REFUSED {
            self.refused.insert(hash_message(topic, payload));
        }
    }

    /// Whether a retained message without a time is older than the value that the remote has by now, or gets from here.
    /// `has_waited`: it has probably waited at the remote. `is_value`: it is no deletion. `goes_out`: whether a rule
    /// carries the topic there.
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
        // The next replay can bring a value back, but cannot tell of a deletion.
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
