//! The bridge's knowledge of its remote session, which outlives connections and restarts.
//!
//! | Part | What it determines |
//! | --- | --- |
//! | [`RemoteSession`] | Which session the bridge uses. Packet identifiers are valid only within one session |
//! | [`StalePacketIds`] | Which packet identifiers the remote may hold for abandoned messages |
//! | [`RemoteRetainedHashes`] | Whether a retained message from the remote is new |
//! | [`RetainedGaps`] | Whether the remote needs the local retained messages again |
//! | [`FilterList`] | Which copy to keep of a message that was queued under earlier rules |
//!
//! The link saves this state in records, which are retained messages on internal topics.

mod identifiers;
mod values;

pub(crate) use identifiers::StalePacketIds;
pub(crate) use values::{OUTGOING_ONLY_FLAG, RemoteRetainedHashes, VALUE_RECORD_COUNT, hash_payload, hash_topic};

use nightjar_broker::BridgeSessionState;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::ops::Range;

/// How many lists of overlapping filters are remembered. The remote has messages for several lists only if the rules
/// change repeatedly while the bridge is offline.
const MAX_FILTER_LISTS: usize = 8;
/// For how many sessions at other brokers the bridge remembers which messages were still in flight.
const MAX_UNFINISHED_SESSIONS: usize = 8;

/// Overlapping filters with their subscription identifiers, in the order in which the bridge subscribed to them.
pub(crate) type FilterList = Vec<(String, u32)>;

/// Identifies an MQTT session of the bridge at a remote broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteSession {
    /// The remote's host and port.
    pub(crate) address: String,
    /// The broker ID, if the remote is Nightjar. All nodes of a cluster have the same ID, and share their sessions.
    pub(crate) broker_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) user: Option<String>,
    /// Identifies the data directory that has used the session. See [`BridgeHost::place`](crate::BridgeHost::place).
    pub(crate) data_directory_id: Option<u32>,
}

impl RemoteSession {
    /// Whether both sessions are at the same broker.
    pub(crate) fn is_at_same_broker(&self, other: &Self) -> bool {
        match (&self.broker_id, &other.broker_id) {
            (Some(node), Some(other)) => node == other,
            _ => self.address == other.address,
        }
    }

    /// Whether `other` is at the same broker, even if that broker was restored from a backup or has become a cluster.
    /// Such a broker keeps its sessions and the first half of its ID.
    fn is_at_same_or_restored_broker(&self, other: &Self) -> bool {
        let stable_id = |session: &Self| {
            Some(u64::from_str_radix(session.broker_id.as_deref()?, 16).ok()? & nightjar_broker::LASTING)
        };
        (stable_id(self).is_some() && stable_id(self) == stable_id(other)) || self.is_at_same_broker(other)
    }

    fn is_same_session(&self, other: &Self) -> bool {
        self.is_at_same_or_restored_broker(other) && self.client_id == other.client_id && self.user == other.user
    }

    fn to_json(&self) -> Value {
        let Self { address, broker_id: node, client_id, user, data_directory_id: place } = self;
        json!({ "address": address, "node": node, "client_id": client_id, "user": user, "place": place })
    }

    fn from_json(session: &Value) -> Option<Self> {
        let text_field = |key: &str| session[key].as_str().map(str::to_owned);
        Some(Self {
            address: text_field("address")?,
            broker_id: text_field("node"),
            client_id: text_field("client_id")?,
            user: text_field("user"),
            data_directory_id: session["place"].as_u64().and_then(|place| place.try_into().ok()),
        })
    }
}

/// Reasons why the remote may lack some of this broker's retained messages. The remote's replay cannot reveal topics
/// that it lacks entirely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetainedGaps {
    /// The remote has lost its session or reverted to older data, and the retained messages have not been resent yet.
    pub(crate) has_lost_data: bool,
    /// The local queue has dropped messages.
    pub(crate) has_dropped_messages: bool,
    /// The queue's count of dropped messages at the last check.
    pub(crate) overflow_count: u64,
}

impl RetainedGaps {
    /// Records how many messages the queue has dropped since the process started.
    pub(crate) fn record_overflow(&mut self, overflowed: u64) {
        self.has_dropped_messages |= overflowed > std::mem::replace(&mut self.overflow_count, overflowed);
    }
}

/// The known state of the bridge's session at the remote.
#[derive(Debug, Default)]
pub(crate) struct RemoteSessionMemory {
    /// The session of the last connection.
    pub(crate) session: Option<RemoteSession>,
    pub(crate) stale_packet_ids: StalePacketIds,
    pub(crate) values: RemoteRetainedHashes,
    /// The overlapping filters of the current and earlier rules, newest first.
    pub(crate) filter_lists: VecDeque<FilterList>,
    /// Whether the bridge's queue at this broker was deleted since the last connection.
    pub(crate) is_local_queue_deleted: bool,
    /// The next remote session is known to hold no packet identifiers, because the bridge has only subscribed in it.
    pub(crate) is_next_session_unused: bool,
    pub(crate) gaps: RetainedGaps,
    /// Sessions at other brokers, with the sequence numbers of the messages that were in flight when the bridge
    /// switched brokers.
    unfinished_sessions: VecDeque<(RemoteSession, Range<u64>)>,
}

/// What the link must do after [`RemoteSessionMemory::record_connection`] has recorded a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumeOutcome {
    /// The incomplete incoming QoS 2 exchanges belong to another session, so their identifiers must be released.
    pub(crate) must_release_inbound: bool,
    /// Whether the known state of the remote session has changed, and must be saved.
    pub(crate) has_changed: bool,
}

impl RemoteSessionMemory {
    /// Records a connection to `session`. `is_present` is CONNACK's Session Present flag, and `has_several_addresses`
    /// says whether the bridge has fallback addresses.
    pub(crate) fn record_connection(
        &mut self,
        session: RemoteSession,
        is_present: bool,
        has_several_addresses: bool,
        queue: BridgeSessionState,
    ) -> ResumeOutcome {
        // If no session was saved, an unused queue means that this broker has lost all its data. A used queue means
        // that this broker was upgraded from a release that did not save the session.
        let is_local_queue_new =
            std::mem::take(&mut self.is_local_queue_deleted) || (self.session.is_none() && queue.first_unsent <= 1);
        // Older releases did not save the session. A bridge with one address is then assumed to resume the same one.
        let is_same = self.session.as_ref().map_or(!has_several_addresses, |last| last.is_same_session(&session));
        match self.session.clone() {
            Some(last) if !last.is_at_same_or_restored_broker(&session) => {
                self.values.clear();
                self.remember_unfinished_messages(last, queue.head..queue.first_unsent);
            }
            // The remote may have been restored from a backup.
            Some(last) if !last.is_at_same_broker(&session) => self.gaps.has_lost_data = true,
            _ => {}
        }
        let has_changed = self.session.as_ref() != Some(&session) || (!is_present && !self.filter_lists.is_empty());
        self.session = Some(session);
        let is_unused = std::mem::take(&mut self.is_next_session_unused) && !is_same;
        if !is_present {
            let had_values = !self.values.is_empty() && !std::mem::replace(&mut self.gaps.has_lost_data, true);
            let was_unsure = self.stale_packet_ids.first_uncertain_sequence().is_some();
            self.stale_packet_ids.clear();
            self.filter_lists.clear();
            return ResumeOutcome { must_release_inbound: true, has_changed: has_changed || was_unsure || had_values };
        }
        if is_unused {
            self.stale_packet_ids.clear();
            return ResumeOutcome { must_release_inbound: true, has_changed: true };
        }
        // If the local queue is new and the remote session is not, that session may hold an older queue's packet
        // identifiers.
        if !is_same || is_local_queue_new {
            // Messages that were in flight to another remote session count as unsent in this session.
            self.stale_packet_ids.mark_uncertain(if is_same { queue.first_unsent } else { queue.head });
            return ResumeOutcome { must_release_inbound: !is_same, has_changed: true };
        }
        ResumeOutcome { must_release_inbound: false, has_changed }
    }

    /// Records that `session` may hold the packet identifiers of the messages with these sequence numbers.
    pub(crate) fn remember_unfinished_messages(&mut self, session: RemoteSession, sequences: Range<u64>) {
        if !sequences.is_empty() && !session.client_id.is_empty() {
            let end = sequences.end.min(sequences.start + u64::from(u16::MAX));
            self.unfinished_sessions.push_front((session, sequences.start..end));
            self.unfinished_sessions.truncate(MAX_UNFINISHED_SESSIONS);
        }
    }

    /// Removes and returns the sequence numbers of messages that may still be in flight in the current remote session.
    pub(crate) fn take_unfinished_sequences(&mut self) -> Vec<Range<u64>> {
        let is_present = |(other, _): &(RemoteSession, _)| {
            self.session.as_ref().is_some_and(|session| other.is_same_session(session))
        };
        let (found, others): (VecDeque<_>, _) =
            std::mem::take(&mut self.unfinished_sessions).into_iter().partition(is_present);
        self.unfinished_sessions = others;
        found.into_iter().rev().map(|(_, sequences)| sequences).collect()
    }

    /// Records that the session of an old client ID has ended. `is_next_session_unused` says that the bridge has only
    /// subscribed in the new session so far.
    pub(crate) fn record_session_ended(&mut self, is_next_session_unused: bool) {
        // The packet identifiers of both directions belonged to the ended session. Keeping it with an empty client ID
        // makes the next session count as a different one.
        if let Some(session) = &mut self.session {
            session.client_id.clear();
        }
        self.is_next_session_unused = is_next_session_unused;
    }

    /// Records the current list of overlapping filters. Returns whether it has changed.
    pub(crate) fn record_filter_list(&mut self, list: FilterList) -> bool {
        if self.filter_lists.front().map_or(list.is_empty(), |last| *last == list) {
            return false;
        }
        self.filter_lists.retain(|known| *known != list);
        self.filter_lists.push_front(list);
        self.filter_lists.truncate(MAX_FILTER_LISTS);
        true
    }

    /// Serializes this state as JSON, except for the retained `values`, which are saved separately.
    pub(crate) fn to_json_text(&self) -> String {
        let unfinished =
            self.unfinished_sessions.iter().map(|(session, open)| json!([session.to_json(), open.start, open.end]));
        json!({
            "session": self.session.as_ref().map(RemoteSession::to_json),
            "unfinished": unfinished.collect::<Vec<_>>(),
            "unsure_since": self.stale_packet_ids.first_uncertain_sequence(),
            "lists": self.filter_lists,
            "has_lost": self.gaps.has_lost_data,
            "has_dropped": self.gaps.has_dropped_messages,
        })
        .to_string()
    }

    /// Restores what [`Self::to_json_text`] has written.
    pub(crate) fn restore_from_json(&mut self, text: &[u8], queue: &BridgeSessionState) {
        let Ok(saved) = serde_json::from_slice::<Value>(text) else { return };
        self.session = RemoteSession::from_json(&saved["session"]);
        let unfinished =
            |entry: &Value| Some((RemoteSession::from_json(&entry[0])?, entry[1].as_u64()?..entry[2].as_u64()?));
        self.unfinished_sessions =
            saved["unfinished"].as_array().into_iter().flatten().filter_map(unfinished).collect();
        if let Some(first_uncertain_sequence) = saved["unsure_since"].as_u64() {
            self.stale_packet_ids =
                StalePacketIds::restore_uncertain(first_uncertain_sequence, queue.head..queue.first_unsent);
        }
        (self.gaps.has_lost_data, self.gaps.has_dropped_messages) =
            (saved["has_lost"] == true, saved["has_dropped"] == true);
        self.filter_lists = serde_json::from_value(saved["lists"].clone()).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote_session(address: &str, client_id: &str) -> RemoteSession {
        let (address, client_id) = (address.to_owned(), client_id.to_owned());
        RemoteSession {
            address,
            broker_id: None,
            client_id,
            user: Some("plant7".to_owned()),
            data_directory_id: Some(7),
        }
    }

    const SESSION_STATE: BridgeSessionState = BridgeSessionState { head: 10, first_unsent: 12 };

    /// Uses the packet identifiers 1 to 20, and returns those that had to be released first.
    fn released_packet_ids(memory: &mut RemoteSessionMemory) -> Vec<u16> {
        (1..=20).filter(|id| memory.stale_packet_ids.record_use_and_needs_release(*id)).collect()
    }

    #[test]
    fn identifiers_are_released_only_in_another_session() {
        let mut memory = RemoteSessionMemory::default();
        let first = memory.record_connection(remote_session("a:1", "x"), true, false, SESSION_STATE);
        assert_eq!(first, ResumeOutcome { must_release_inbound: false, has_changed: true }, "after an upgrade");
        assert!(released_packet_ids(&mut memory).is_empty());
        let again = memory.record_connection(remote_session("a:1", "x"), true, false, SESSION_STATE);
        assert_eq!(again, ResumeOutcome { must_release_inbound: false, has_changed: false });
        for other in [remote_session("b:1", "x"), remote_session("b:1", "y"), remote_session("a:1", "y")] {
            assert!(
                memory.record_connection(other.clone(), true, false, SESSION_STATE).must_release_inbound,
                "{other:?}"
            );
            assert_eq!(released_packet_ids(&mut memory).len(), 20, "in-flight messages are new to that session too");
            assert!(released_packet_ids(&mut memory).is_empty(), "once is enough");
            assert!(!memory.record_connection(other, true, false, SESSION_STATE).must_release_inbound);
            assert!(released_packet_ids(&mut memory).is_empty());
        }
        assert!(memory.record_connection(remote_session("c:1", "x"), false, false, SESSION_STATE).must_release_inbound);
        assert!(released_packet_ids(&mut memory).is_empty(), "a new session holds none");
    }

    #[test]
    fn the_nodes_of_a_cluster_have_one_session() {
        let node =
            |address, node: &str| RemoteSession { broker_id: Some(node.to_owned()), ..remote_session(address, "x") };
        let mut memory = RemoteSessionMemory::default();
        memory.record_connection(node("a:1", "700000001"), true, true, SESSION_STATE);
        assert!(!memory.record_connection(node("b:1", "700000001"), true, true, SESSION_STATE).must_release_inbound);
        memory.values.record_payload_hash(("t", "t"), 7);
        assert!(!memory.gaps.has_lost_data);
        assert!(
            !memory.record_connection(node("b:1", "700000002"), true, true, SESSION_STATE).must_release_inbound,
            "the remote was restored"
        );
        assert!(memory.gaps.has_lost_data && !memory.values.is_empty(), "the remote may have older values");
        assert!(memory.record_connection(node("b:1", "800000002"), true, true, SESSION_STATE).must_release_inbound);
    }

    #[test]
    fn the_session_state_survives_a_restart() {
        let mut memory = RemoteSessionMemory::default();
        memory.record_connection(remote_session("a:1", "x"), true, false, SESSION_STATE);
        memory.record_connection(remote_session("b:1", "x"), true, false, SESSION_STATE);
        assert!(
            memory.record_filter_list(vec![("a/#".to_owned(), 5)])
                && !memory.record_filter_list(vec![("a/#".to_owned(), 5)])
        );
        let mut restored = RemoteSessionMemory::default();
        restored
            .restore_from_json(memory.to_json_text().as_bytes(), &BridgeSessionState { head: 12, first_unsent: 13 });
        assert_eq!((&restored.session, &restored.filter_lists), (&memory.session, &memory.filter_lists));
        assert_eq!(released_packet_ids(&mut restored), [1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15, 16, 17, 18, 19, 20]);
        restored.restore_from_json(b"no JSON", &SESSION_STATE);
        assert_eq!(restored.session, memory.session);
        assert_eq!(restored.take_unfinished_sequences(), []);
        restored.record_connection(
            remote_session("a:1", "x"),
            true,
            false,
            BridgeSessionState { head: 20, first_unsent: 20 },
        );
        assert_eq!(restored.take_unfinished_sequences().pop(), Some(10..12), "these were in flight in that session");
    }
}
