//! Tracks the retained values of both brokers, and decides which of two values is newer.
//!
//! The remote's value is not always the newer one. A remote that has lost power restarts with older values, and a local
//! message may have expired, or been dropped or refused in transit. Two values are compared by their publication times
//! if both have one. Otherwise the tracker uses the value that the remote was last known to have. If the local value is
//! newer, the bridge resends it.
//!
//! A message in the remote's backlog may be older than the replay, or than the local value. Such a message is forwarded
//! without its retain flag.

use crate::mqtt::memory::{RemoteRetainedHashes, hash_payload, hash_topic};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::RetainedValue;
use nightjar_policy::Stamp;
use std::collections::{HashMap, HashSet};

/// How long after forwarding a retained message the bridge assumes that this broker is about to store it.
const PENDING_VALUE_TIMEOUT_MS: u64 = 10_000;
/// How many recently forwarded retained messages are remembered. Beyond that, they are forgotten early.
const MAX_PENDING_VALUES: usize = 16_384;
/// The maximum size of each set of remembered topics.
const MAX_REMEMBERED_TOPICS: usize = 1_000_000;
/// How many retained messages that the remote has refused are remembered.
const MAX_REFUSED_VALUES: usize = 4_096;

/// Looks up this broker's retained value on a topic.
type RetainedLookup = Box<dyn Fn(&str) -> Option<RetainedValue> + Send>;

/// How a retained message that the remote has replayed compares with this broker's retained message on that topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetainedComparison {
    /// The remote's retained message is newer.
    RemoteNewer,
    /// This broker already knows the remote's retained message, so nothing has to be done.
    Known,
    /// The remote's retained message is unknown here, but a local one has replaced it or is in transit.
    Superseded,
    /// This broker's retained message is newer, and must be resent.
    LocalNewer,
}

/// The remote's last retained message on a topic, which this broker may not have stored yet.
#[derive(Clone, Copy, Debug)]
struct PendingValue {
    value_hash: u32,
    received_at: (Tick, Wall),
    /// Whether the message has a publication time.
    is_timed: bool,
}

/// A retained message that arrived with QoS 0, so no acknowledgement shows whether this broker has accepted it.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedValue {
    /// The hashes of the topic and the payload.
    hashes: (u64, u32),
    /// The hash of the remote's last known payload before this message.
    previous_value_hash: Option<u32>,
    received_at: Wall,
}

/// A retained message from the remote that this broker has not acknowledged yet.
#[derive(Clone, Debug)]
struct UnackedValue {
    /// The local topic.
    topic: String,
    /// Hashes of the topic and of the payload.
    hashes: (u64, u32),
    /// The message was published on this broker, and another bridge has carried it to the remote.
    is_locally_published: bool,
    /// The message has the DUP flag, so this broker may have received it before, and a newer message since then.
    is_dup: bool,
}

/// Identifies the retained messages that may be newer than the messages in the remote's backlog.
#[derive(Debug, Default)]
struct NewerThanBacklog {
    /// Messages that this broker has retained since this time may be in transit to the remote.
    queued_since: Wall,
    /// Hashes of the topics on which a retained message was sent to the remote. `overtaken_topics` has the topics on
    /// which one arrived with QoS 0, which overtakes the backlog.
    sent_topics: HashSet<u64>,
    overtaken_topics: HashSet<u64>,
}

/// Decides which of the remote's retained messages are new to this broker.
pub(crate) struct RetainedTracker {
    lookup_retained: RetainedLookup,
    /// This broker's ID, as it appears in the origin stamps of messages.
    broker_id: u64,
    /// The hashes of the retained messages that the remote is known to have.
    pub(crate) remote_hashes: RemoteRetainedHashes,
    /// The payload hash of the last retained message received on this connection, by the hash of its local topic.
    received_value_hashes: HashMap<u64, u32>,
    /// The last retained message that was forwarded to this broker on each local topic, by the topic's hash.
    pending_values: HashMap<u64, PendingValue>,
    /// The remote's retained messages that this broker has not acknowledged yet, by packet identifier.
    unacked_values: HashMap<u16, UnackedValue>,
    /// Topic hashes of outgoing retained QoS 2 messages that await PUBCOMP, by packet identifier. The remote may not
    /// store a retained message before its exchange is complete.
    awaiting_pubcomp: HashMap<u16, u64>,
    /// The retained QoS 0 messages that this broker is not yet known to have stored, by local topic.
    unconfirmed_values: HashMap<String, UnconfirmedValue>,
    /// Local retained messages that the remote has refused, as hashes of topic and payload.
    refused_values: HashSet<u64>,
    /// Hashes of the topics whose local retained message was resent because the current replay showed an older one.
    resent_topics: HashSet<u64>,
    /// Messages that this broker retained at or after this time may not have reached the remote before its replay.
    replay_cutoff: Wall,
    /// The retained messages that may be newer than the remote's backlog. `None` if the remote has no backlog.
    newer_than_backlog: Option<NewerThanBacklog>,
    /// Hashes of the topics on which a QoS 0 message has arrived since the replay was requested. Such a message is not
    /// queued, and may have overtaken the replay.
    qos0_topics_since_request: HashSet<u64>,
    /// A retained message has arrived that may not be the remote's newest, so the replay must be repeated.
    needs_another_replay: bool,
    /// The remote has gone back to an older retained message, for example after a crash.
    has_remote_reverted: bool,
    /// This broker has other bridges.
    pub(crate) has_other_bridges: bool,
    /// The remote never replaces a retained message with an older one.
    pub(crate) remote_keeps_newest_value: bool,
}

impl RetainedTracker {
    pub(crate) fn new(lookup: RetainedLookup, node: u64, values: RemoteRetainedHashes) -> Self {
        Self {
            lookup_retained: lookup,
            broker_id: node,
            remote_hashes: values,
            received_value_hashes: HashMap::new(),
            pending_values: HashMap::new(),
            unacked_values: HashMap::new(),
            awaiting_pubcomp: HashMap::new(),
            unconfirmed_values: HashMap::new(),
            refused_values: HashSet::new(),
            resent_topics: HashSet::new(),
            replay_cutoff: Wall(u64::MAX),
            newer_than_backlog: None,
            qos0_topics_since_request: HashSet::new(),
            needs_another_replay: false,
            has_remote_reverted: false,
            has_other_bridges: false,
            remote_keeps_newest_value: false,
        }
    }

    /// Records that the remote has kept the session, and may have a backlog. Messages that this broker retained before
    /// `queued_since` have left the local queue. `sent` has the hashes of the topics on which an earlier connection
    /// sent a retained message after part of that backlog was queued.
    pub(crate) fn expect_backlog(&mut self, queued_since: Wall, sent: HashSet<u64>) {
        self.newer_than_backlog =
            Some(NewerThanBacklog { queued_since, sent_topics: sent, ..NewerThanBacklog::default() });
    }

    /// Takes the hashes of the topics on which retained messages were sent while the remote delivered its backlog. The
    /// next connection needs them.
    pub(crate) fn take_sent_topics(&mut self) -> HashSet<u64> {
        self.newer_than_backlog.take().map(|newer| newer.sent_topics).unwrap_or_default()
    }

    /// Records that a retained message on `topic` was sent with QoS 2 and awaits PUBCOMP.
    pub(crate) fn record_awaiting_pubcomp(&mut self, packet_id: u16, topic: &str) {
        self.awaiting_pubcomp.insert(packet_id, hash_local_topic(topic));
    }

    #[inline]
    pub(crate) fn record_pubcomp(&mut self, packet_id: u16) {
        if !self.awaiting_pubcomp.is_empty() {
            self.awaiting_pubcomp.remove(&packet_id);
        }
    }

    /// Takes the topic hashes of the retained QoS 2 messages that await PUBCOMP. The next connection completes them.
    pub(crate) fn take_topics_awaiting_pubcomp(&mut self) -> impl Iterator<Item = u64> {
        self.awaiting_pubcomp.drain().map(|(_, topic)| topic)
    }

    /// Whether to clear the retain flag of an incoming message that has crossed a local retained message in transit. If
    /// the incoming message can also arrive over another bridge, it would then be delivered twice. In that case the
    /// next replay resolves the crossing instead, except just after an outage.
    pub(crate) fn unretains_crossed_messages(&self) -> bool {
        !self.has_other_bridges || self.newer_than_backlog.is_some()
    }

    /// Records that the replay will be requested after all messages that this broker retained before `now` are sent.
    /// Messages that it retains later are newer than the replay.
    pub(crate) fn record_queued_until(&mut self, now: Wall) {
        self.replay_cutoff = now;
    }

    /// Records that a replay was requested.
    pub(crate) fn begin_replay(&mut self) {
        self.qos0_topics_since_request.clear();
        self.resent_topics.clear();
        // The rest of an earlier connection's replay contains old messages, which is no evidence that the remote has
        // reverted.
        (self.needs_another_replay, self.has_remote_reverted) = (false, false);
    }

    /// Records the end of the remote's backlog. Returns whether the replay must be repeated, and whether the remote has
    /// reverted to older data.
    pub(crate) fn end_backlog(&mut self) -> (bool, bool) {
        self.newer_than_backlog = None;
        (std::mem::take(&mut self.needs_another_replay), std::mem::take(&mut self.has_remote_reverted))
    }

    /// This broker's retained value on `topic`.
    pub(crate) fn local_value(&self, topic: &str) -> Option<RetainedValue> {
        (self.lookup_retained)(topic)
    }

    /// Whether this local retained message had already left the bridge's queue when the remote's retained messages were
    /// requested.
    pub(crate) fn predates_replay(&self, ours: &RetainedValue) -> bool {
        ours.at < self.replay_cutoff
    }

    /// Whether the message with this origin stamp was first published on this broker.
    pub(crate) fn is_locally_published(&self, stamp: &Stamp) -> bool {
        stamp.node == self.broker_id
    }

    /// Records a retained message that is forwarded to this broker. The message counts as known once this broker has
    /// acknowledged it. At QoS 0, `packet_id` is `None`, and [`Self::confirm_qos0_values`] checks later that it was
    /// stored.
    pub(crate) fn record_forwarded(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        (packet_id, is_timed): (Option<u16>, bool),
        at: (Tick, Wall),
    ) {
        let (topic, value) = (hash_topic((remote_topic, local_topic)), hash_payload(payload));
        let unconfirmed = UnconfirmedValue {
            hashes: (topic, value),
            previous_value_hash: self.remote_hashes.get_by_topic_hash(topic),
            received_at: at.1,
        };
        if let Some(packet_id) = packet_id {
            self.unacked_values.insert(
                packet_id,
                UnackedValue {
                    topic: local_topic.to_owned(),
                    hashes: (topic, value),
                    is_locally_published: false,
                    is_dup: false,
                },
            );
        } else if let Some(known) = self.unconfirmed_values.get_mut(local_topic) {
            *known = unconfirmed;
        } else if self.unconfirmed_values.len() < MAX_PENDING_VALUES {
            self.unconfirmed_values.insert(local_topic.to_owned(), unconfirmed);
        }
        if self.pending_values.len() >= MAX_PENDING_VALUES {
            self.pending_values.clear();
        }
        let local_hash = hash_local_topic(local_topic);
        self.pending_values.insert(local_hash, PendingValue { value_hash: value, received_at: at, is_timed });
        if self.received_value_hashes.len() < MAX_REMEMBERED_TOPICS {
            self.received_value_hashes.insert(local_hash, value);
        }
    }

    /// Records whether an unacknowledged incoming message was first published on this broker, and whether it has the
    /// DUP flag.
    pub(crate) fn record_origin(&mut self, packet_id: u16, is_locally_published: bool, is_dup: bool) {
        if let Some(unacked) = self.unacked_values.get_mut(&packet_id) {
            (unacked.is_locally_published, unacked.is_dup) = (is_locally_published, is_dup);
        }
    }

    /// At the end of a connection, looks up which retained messages this broker has stored without acknowledging them.
    /// Otherwise they would count as locally published, and overwrite newer ones at the remote.
    pub(crate) fn end_connection(&mut self) {
        self.confirm_qos0_values();
        for (_, UnackedValue { topic, hashes: entry, is_locally_published, .. }) in self.unacked_values.drain() {
            if !is_locally_published
                && (self.lookup_retained)(&topic).is_some_and(|ours| hash_payload(ours.message.payload()) == entry.1)
            {
                self.remote_hashes.record_received(entry);
            }
        }
    }

    /// Marks each retained message that arrived with QoS 0 as known, if this broker has stored it or a later one.
    pub(crate) fn confirm_qos0_values(&mut self) {
        for (local_topic, UnconfirmedValue { hashes: (topic, value), previous_value_hash: before, received_at: at }) in
            self.unconfirmed_values.drain()
        {
            let is_unchanged = self.remote_hashes.get_by_topic_hash(topic) == before;
            let is_known = match (self.lookup_retained)(&local_topic) {
                // The message counts as stored if the payload matches, even if this broker has acknowledged an older
                // message in the meantime.
                Some(ours) if hash_payload(ours.message.payload()) == value => true,
                Some(ours) => ours.at > at && is_unchanged,
                None => value == hash_payload(b"") && is_unchanged,
            };
            if is_known {
                self.remote_hashes.record_received((topic, value));
            }
        }
    }

    /// Records this broker's acknowledgement of a message from the remote. A refused retained message is forgotten, so
    /// that its absence is not mistaken for a local deletion.
    pub(crate) fn record_local_ack(&mut self, packet_id: u16, is_accepted: bool) {
        let Some(UnackedValue { topic, hashes: entry, is_locally_published, is_dup }) =
            self.unacked_values.remove(&packet_id)
        else {
            return;
        };
        // This broker acknowledges a retransmitted QoS 2 message without retaining it again.
        let is_unchanged = || {
            (self.lookup_retained)(&topic).is_some_and(|ours| {
                Some(hash_payload(ours.message.payload())) == self.remote_hashes.get_by_topic_hash(entry.0)
            })
        };
        match (is_accepted, is_locally_published) {
            (false, _) => self.remote_hashes.forget_topic(entry.0),
            _ if is_dup && is_unchanged() => {}
            (true, true) => self.remote_hashes.record_delivered(entry),
            (true, false) => self.remote_hashes.record_received(entry),
        }
    }

    /// Records that a retained message on `topic` has arrived with QoS 0, which overtakes the remote's queued messages.
    pub(crate) fn record_qos0_arrival(&mut self, topic: &str, is_replay: bool) {
        if !is_replay {
            insert_if_room(&mut self.qos0_topics_since_request, hash_local_topic(topic));
        }
        if let Some(newer) = &mut self.newer_than_backlog {
            insert_if_room(&mut newer.overtaken_topics, hash_local_topic(topic));
        }
    }

    /// Records that a retained message on `topic` was sent to the remote.
    #[inline]
    pub(crate) fn record_sent(&mut self, topic: &str) {
        if let Some(newer) = &mut self.newer_than_backlog {
            insert_if_room(&mut newer.sent_topics, hash_local_topic(topic));
        }
    }

    /// Detects that the remote has reverted to older data. The evidence is a replayed message without a timestamp that
    /// a local message had already replaced. If a client of the remote had published that payload again, and it
    /// `would_be_queued` for the bridge, it would have arrived before the replay.
    pub(crate) fn detect_remote_revert(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        would_be_queued: bool,
    ) {
        let (entry, local_hash) =
            ((hash_topic((remote_topic, local_topic)), hash_payload(payload)), hash_local_topic(local_topic));
        let is_unchanged_topic =
            self.newer_than_backlog.as_ref().is_some_and(|newer| !newer.sent_topics.contains(&local_hash))
                && !self.received_value_hashes.contains_key(&local_hash);
        if (would_be_queued || self.has_remote_reverted) && is_unchanged_topic && self.remote_hashes.was_replaced(entry)
        {
            self.remote_hashes.record_received(entry);
            self.has_remote_reverted = true;
        }
    }

    /// Compares a replayed message with this broker's retained message. If the replayed one is newer, the caller
    /// records it when forwarding it.
    pub(crate) fn compare_replayed(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        times: (Tick, Wall),
    ) -> RetainedComparison {
        let comparison = self.compare_with_local((remote_topic, local_topic), payload, stamp, times);
        let topic = hash_topic((remote_topic, local_topic));
        self.remote_hashes.record_seen_on_remote(topic);
        // An unacknowledged message is not recorded yet, because this broker may still refuse it.
        if matches!(comparison, RetainedComparison::Known | RetainedComparison::LocalNewer)
            && !(self.pending_values.contains_key(&hash_local_topic(local_topic))
                && self.is_payload_unacked(hash_payload(payload)))
        {
            self.remote_hashes.record_received((topic, hash_payload(payload)));
        }
        comparison
    }

    fn compare_with_local(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        payload: &[u8],
        stamp: Option<&Stamp>,
        (now, wall): (Tick, Wall),
    ) -> RetainedComparison {
        if self.qos0_topics_since_request.contains(&hash_local_topic(local_topic)) {
            return RetainedComparison::Known;
        }
        let arriving = self
            .pending_values
            .get(&hash_local_topic(local_topic))
            .map(|last| last.value_hash)
            .filter(|value| self.is_payload_unacked(*value));
        let (value, before) =
            (hash_payload(payload), arriving.or_else(|| self.remote_hashes.get((remote_topic, local_topic))));
        let is_pending =
            |last: &PendingValue| last.value_hash == value && now.since(last.received_at.0) < PENDING_VALUE_TIMEOUT_MS;
        if self.pending_values.get(&hash_local_topic(local_topic)).is_some_and(is_pending) {
            return RetainedComparison::Known;
        }
        let is_locally_published = stamp.is_some_and(|stamp| self.is_locally_published(stamp));
        // The remote replays a message from this broker, although it was last known to have another one.
        let has_changed = is_locally_published && before.is_some_and(|before| before != value);
        let Some(ours) = (self.lookup_retained)(local_topic) else {
            let is_deleted_since = self
                .newer_than_backlog
                .as_ref()
                .is_some_and(|newer| newer.sent_topics.contains(&hash_local_topic(local_topic)));
            // A Nightjar remote keeps its retained message when it acknowledges an older one, and the deletion may be
            // queued behind that older one.
            let was_here = self.remote_hashes.was_replaced((hash_topic((remote_topic, local_topic)), value));
            if is_deleted_since && (before == Some(hash_payload(b"")) || was_here) && stamp.is_some() {
                // The local deletion has crossed this message in transit. Any later retained message arrives as a
                // normal one.
                return RetainedComparison::Superseded;
            }
            // The retained message was deleted locally, or its replacement has expired. A restored data directory has
            // no record of either. But if this message itself has expired here, the remote still has it only because a
            // client has published it again.
            let is_renewed = self.remote_hashes.has_expiry(hash_topic((remote_topic, local_topic)));
            let is_known_stale = (before == Some(value) && !is_renewed) || (is_locally_published && before.is_some());
            self.has_remote_reverted |= is_known_stale && has_changed;
            return if is_known_stale { self.decide_resend(local_topic, b"") } else { RetainedComparison::RemoteNewer };
        };
        if ours.message.payload() == payload {
            return RetainedComparison::Known;
        }
        let is_other = |last: &u32| ours.published.is_some() && *last != hash_payload(ours.message.payload());
        let is_queued = ours.at >= self.replay_cutoff
            && self.received_value_hashes.get(&hash_local_topic(local_topic)).is_none_or(is_other);
        let our_entry = (hash_topic((remote_topic, local_topic)), hash_payload(ours.message.payload()));
        let is_ours_kept = || self.remote_keeps_newest_value && self.remote_hashes.is_confirmed(our_entry);
        match (stamp.and_then(|stamp| stamp.published(wall)), ours.published) {
            (Some(theirs), Some(ours)) if theirs > ours => RetainedComparison::RemoteNewer,
            _ if is_queued && before == Some(value) => RetainedComparison::Known,
            _ if is_queued => RetainedComparison::Superseded,
            // A late message that the remote only passes on during the replay has the replay's identifier too.
            (Some(_), Some(_)) if is_ours_kept() => RetainedComparison::Superseded,
            // The local message came from a broker without timestamps, so it was published before this broker retained
            // it.
            (Some(theirs), None) if theirs.is_after(ours.at) => RetainedComparison::RemoteNewer,
            (theirs, ours_at)
                if is_locally_published || before == Some(value) || (theirs.is_some() && ours_at.is_some()) =>
            {
                self.has_remote_reverted |= has_changed;
                self.decide_resend(local_topic, ours.message.payload())
            }
            _ => RetainedComparison::RemoteNewer,
        }
    }

    /// Whether the outgoing message with this stamp would replace a later retained message at the remote. A remote
    /// message without a timestamp is dated by its arrival: it has replaced the outgoing message at this broker, so the
    /// outgoing message must not replace it at the remote.
    pub(crate) fn remote_has_newer_value(
        &self,
        (remote_topic, local_topic): (&str, &str),
        stamp: Option<Stamp>,
        now: Wall,
    ) -> bool {
        let Some((stamp, published)) = stamp.and_then(|stamp| Some((stamp, stamp.published(now)?))) else {
            return false;
        };
        let last = self.pending_values.get(&hash_local_topic(local_topic));
        if self.unretains_crossed_messages()
            && last.is_some_and(|last| !last.is_timed && !published.is_after(last.received_at.1))
        {
            return true;
        }
        let Some(ours) = (self.lookup_retained)(local_topic).filter(|ours| ours.published > Some(published)) else {
            return false;
        };
        // If the message was published on this broker, the newer message follows it in the queue, unless the remote
        // already has that newer message.
        let value = hash_payload(ours.message.payload());
        !self.is_locally_published(&stamp)
            || self.remote_hashes.has_value((remote_topic, local_topic), value)
            || last.is_some_and(|last| last.value_hash == value)
    }

    /// Whether the remote was last known to retain this payload, while this broker retains a different one.
    pub(crate) fn is_known_stale(&self, (remote_topic, local_topic): (&str, &str), payload: &[u8]) -> bool {
        self.remote_hashes.get((remote_topic, local_topic)) == Some(hash_payload(payload))
            && self.is_replaced(local_topic, payload)
    }

    /// Whether this broker's retained message on `topic` no longer has `payload`, or is about to be replaced.
    pub(crate) fn is_replaced(&self, topic: &str, payload: &[u8]) -> bool {
        let is_arriving =
            |last: &PendingValue| last.value_hash != hash_payload(payload) && self.is_payload_unacked(last.value_hash);
        self.pending_values.get(&hash_local_topic(topic)).is_some_and(is_arriving)
            || (self.lookup_retained)(topic).is_none_or(|ours| ours.message.payload() != payload)
    }

    fn is_payload_unacked(&self, value: u32) -> bool {
        self.unacked_values.values().any(|unacked| unacked.hashes.1 == value)
    }

    fn decide_resend(&mut self, topic: &str, ours: &[u8]) -> RetainedComparison {
        // Each topic is resent only once, although overlapping filters replay it several times.
        if self.refused_values.contains(&hash_message(topic, ours))
            || self.resent_topics.contains(&hash_local_topic(topic))
        {
            return RetainedComparison::Known;
        }
        insert_if_room(&mut self.resent_topics, hash_local_topic(topic));
        RetainedComparison::LocalNewer
    }

    /// Records that the remote permanently refuses this local retained message, so that it is not resent.
    pub(crate) fn record_refused(&mut self, topic: &str, payload: &[u8]) {
        if self.refused_values.len() < MAX_REFUSED_VALUES {
            self.refused_values.insert(hash_message(topic, payload));
        }
    }

    /// Whether an incoming retained message without a timestamp may be older than the one that the remote has, or is
    /// about to receive. If in doubt, schedules another replay. `was_queued` says that the message probably comes from
    /// the backlog, `is_value` that it is not a deletion, and `is_sent_back` that an outgoing rule covers the topic.
    pub(crate) fn may_be_stale(
        &mut self,
        (remote_topic, local_topic): (&str, &str),
        (was_queued, is_value): (bool, bool),
        is_sent_back: impl FnOnce() -> bool,
    ) -> bool {
        let Some(newer) = &self.newer_than_backlog else { return false };
        let topic = hash_local_topic(local_topic);
        let is_in_transit = || {
            let ours = (self.lookup_retained)(local_topic)
                .filter(|ours| ours.published.is_some() && ours.at >= newer.queued_since);
            ours.is_some_and(|ours| {
                self.remote_hashes.get((remote_topic, local_topic)) != Some(hash_payload(ours.message.payload()))
            })
        };
        let is_overtaken = newer.overtaken_topics.contains(&topic);
        // An overtaken deletion still applies: the next replay can restore a retained message, but cannot report a
        // deletion.
        let is_known = (is_overtaken && is_value) || newer.sent_topics.contains(&topic);
        let may_be_stale = was_queued
            && (is_known || (!self.received_value_hashes.contains_key(&topic) && is_sent_back() && is_in_transit()));
        self.needs_another_replay |= is_overtaken || is_known || may_be_stale;
        may_be_stale
    }
}

fn insert_if_room(topics: &mut HashSet<u64>, topic: u64) {
    if topics.len() < MAX_REMEMBERED_TOPICS {
        topics.insert(topic);
    }
}

fn hash_local_topic(topic: &str) -> u64 {
    fnv1a(topic.as_bytes())
}

fn hash_message(topic: &str, payload: &[u8]) -> u64 {
    fnv1a(topic.as_bytes().iter().chain(payload))
}

#[cfg(test)]
mod tests;
