//! The bridge's knowledge of its remote session, which outlives connections and restarts.
//!
//! | Part | What it determines |
//! | --- | --- |
//! | [`RemoteSession`] | Which session the bridge uses. Packet identifiers are valid only within one session |
//! | [`HeldIdentifiers`] | Which packet identifiers the remote may hold for abandoned messages |
//! | [`RemoteValues`] | Whether a retained message from the remote is new |
//! | [`ValueGaps`] | Whether the remote needs the local retained messages again |
//! | [`FilterList`] | Which copy to keep of a message that was queued under earlier rules |
//!
//! The link saves this state in *notes*, which are retained messages on internal topics.

mod identifiers;
mod values;

pub(crate) use identifiers::HeldIdentifiers;
pub(crate) use values::{OUT_ONLY, RemoteValues, VALUE_NOTES, hash_topic, hash_value};

use nightjar_broker::BridgeSessionState;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::ops::Range;

/// How many lists of overlapping filters are remembered. The remote has messages for several lists only if the rules
/// change repeatedly while the bridge is offline.
const MAX_LISTS: usize = 8;
/// For how many sessions at other brokers the open exchanges are remembered.
const MAX_UNFINISHED: usize = 8;

/// Overlapping filters with their subscription identifiers, in the order in which the bridge subscribed to them.
pub(crate) type FilterList = Vec<(String, u32)>;

/// A session at a remote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteSession {
    /// Host and port.
    pub(crate) address: String,
    /// The broker ID, if the remote is Nightjar. All nodes of a cluster have the same ID, and share their sessions.
    pub(crate) node: Option<String>,
    pub(crate) client_id: String,
    pub(crate) user: Option<String>,
    /// Identifies the data directory that has used the session. See [`BridgeHost::place`](crate::BridgeHost::place).
    pub(crate) place: Option<u32>,
}

impl RemoteSession {
    /// Whether both sessions are at the same broker.
    pub(crate) fn is_at_same_broker(&self, other: &Self) -> bool {
        match (&self.node, &other.node) {
            (Some(node), Some(other)) => node == other,
            _ => self.address == other.address,
        }
    }

    /// Whether `other` is at the same broker, even if that was restored or has become a cluster. Such a broker keeps
    /// its sessions and the first half of its ID.
    fn continues_as(&self, other: &Self) -> bool {
        let stable_id =
            |session: &Self| Some(u64::from_str_radix(session.node.as_deref()?, 16).ok()? & nightjar_broker::LASTING);
        (stable_id(self).is_some() && stable_id(self) == stable_id(other)) || self.is_at_same_broker(other)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.continues_as(other) && self.client_id == other.client_id && self.user == other.user
    }

    fn to_json(&self) -> Value {
        let Self { address, node, client_id, user, place } = self;
        json!({ "address": address, "node": node, "client_id": client_id, "user": user, "place": place })
    }

    fn from_json(session: &Value) -> Option<Self> {
        let text_field = |key: &str| session[key].as_str().map(str::to_owned);
        Some(Self {
            address: text_field("address")?,
            node: text_field("node"),
            client_id: text_field("client_id")?,
            user: text_field("user"),
            place: session["place"].as_u64().and_then(|place| place.try_into().ok()),
        })
    }
}

/// Why the remote may lack local retained messages. Its replay does not show topics that it lacks entirely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ValueGaps {
    /// The remote has lost its session or reverted to older data, and the missing values have not been resent yet.
    pub(crate) has_lost_data: bool,
    /// The local queue has dropped messages.
    pub(crate) has_dropped_messages: bool,
    /// The queue's count of dropped messages at the last check.
    pub(crate) overflowed: u64,
}

impl ValueGaps {
    /// Records how many messages the queue has dropped since the process started.
    pub(crate) fn record_overflow(&mut self, overflowed: u64) {
        self.has_dropped_messages |= overflowed > std::mem::replace(&mut self.overflowed, overflowed);
    }
}

/// The known state of the bridge's session at the remote.
#[derive(Debug, Default)]
pub(crate) struct RemoteMemory {
    /// The session of the last connection.
    pub(crate) session: Option<RemoteSession>,
    pub(crate) identifiers: HeldIdentifiers,
    pub(crate) values: RemoteValues,
    /// The overlapping filters of the current and earlier rules, newest first.
    pub(crate) lists: VecDeque<FilterList>,
    /// The queue of this broker was deleted since the last connection.
    pub(crate) is_queue_new: bool,
    /// The next session is known to hold no packet identifiers, because it has only subscribed so far.
    pub(crate) is_next_unused: bool,
    pub(crate) gaps: ValueGaps,
    /// Sessions at other brokers, with the sequences of the messages that were in flight when the bridge switched
    /// brokers.
    unfinished: VecDeque<(RemoteSession, Range<u64>)>,
}

/// What a new connection means for the session at this broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumeOutcome {
    /// The incomplete incoming QoS 2 exchanges belong to another session, so their identifiers must be released.
    pub(crate) releases_inbound: bool,
    /// The state has changed, and must be saved.
    pub(crate) has_changed: bool,
}

impl RemoteMemory {
    /// Records a connection to `session`. `is_present`: the remote has kept it. `has_several_addresses`: the bridge has
    /// several addresses.
    pub(crate) fn connected(
        &mut self,
        session: RemoteSession,
        is_present: bool,
        has_several_addresses: bool,
        queue: BridgeSessionState,
    ) -> ResumeOutcome {
        // Without a note, this broker has either lost all its data or, if its queue has been used, was upgraded.
        let is_local_queue_new =
            std::mem::take(&mut self.is_queue_new) || (self.session.is_none() && queue.first_unsent <= 1);
        // Older releases saved no note. A bridge with one address is then assumed to resume the same session.
        let is_same = self.session.as_ref().map_or(!has_several_addresses, |last| last.is_same(&session));
        match self.session.clone() {
            Some(last) if !last.continues_as(&session) => {
                self.values.clear();
                self.keep_unfinished(last, queue.head..queue.first_unsent);
            }
            // The remote may have been restored from a backup.
            Some(last) if !last.is_at_same_broker(&session) => self.gaps.has_lost_data = true,
            _ => {}
        }
        let has_changed = self.session.as_ref() != Some(&session) || (!is_present && !self.lists.is_empty());
        self.session = Some(session);
        let is_unused = std::mem::take(&mut self.is_next_unused) && !is_same;
        if !is_present {
            let had_values = !self.values.is_empty() && !std::mem::replace(&mut self.gaps.has_lost_data, true);
            let was_unsure = self.identifiers.uncertain_since().is_some();
            self.identifiers.clear();
            self.lists.clear();
            return ResumeOutcome { releases_inbound: true, has_changed: has_changed || was_unsure || had_values };
        }
        if is_unused {
            self.identifiers.clear();
            return ResumeOutcome { releases_inbound: true, has_changed: true };
        }
        // If the local queue is new and the remote session is not, that session may hold identifiers of an older queue.
        if !is_same || is_local_queue_new {
            // Messages that were in flight to another session are new to this one.
            self.identifiers.mark_uncertain(if is_same { queue.first_unsent } else { queue.head });
            return ResumeOutcome { releases_inbound: !is_same, has_changed: true };
        }
        ResumeOutcome { releases_inbound: false, has_changed }
    }

    /// Records that `session` may hold the identifiers of the messages with these sequences.
    pub(crate) fn keep_unfinished(&mut self, session: RemoteSession, sequences: Range<u64>) {
        if !sequences.is_empty() && !session.client_id.is_empty() {
            let end = sequences.end.min(sequences.start + u64::from(u16::MAX));
            self.unfinished.push_front((session, sequences.start..end));
            self.unfinished.truncate(MAX_UNFINISHED);
        }
    }

    /// Takes the sequences whose exchanges may still be open in the current session.
    pub(crate) fn take_unfinished(&mut self) -> Vec<Range<u64>> {
        let is_present =
            |(other, _): &(RemoteSession, _)| self.session.as_ref().is_some_and(|session| other.is_same(session));
        let (found, others): (VecDeque<_>, _) = std::mem::take(&mut self.unfinished).into_iter().partition(is_present);
        self.unfinished = others;
        found.into_iter().rev().map(|(_, sequences)| sequences).collect()
    }

    /// Records that the session of an old client ID has ended. `is_next_unused`: the new session has only subscribed so
    /// far.
    pub(crate) fn record_session_ended(&mut self, is_next_unused: bool) {
        // The packet identifiers of both directions belonged to that session. Keeping its record makes the next session
        // count as a different one.
        if let Some(session) = &mut self.session {
            session.client_id.clear();
        }
        self.is_next_unused = is_next_unused;
    }

    /// Records the current list of overlapping filters. Returns whether it has changed.
    pub(crate) fn record_filter_list(&mut self, list: FilterList) -> bool {
        if self.lists.front().map_or(list.is_empty(), |last| *last == list) {
            return false;
        }
        self.lists.retain(|known| *known != list);
        self.lists.push_front(list);
        self.lists.truncate(MAX_LISTS);
        true
    }

    /// Serializes everything except the values.
    pub(crate) fn to_text(&self) -> String {
        let unfinished = self.unfinished.iter().map(|(session, open)| json!([session.to_json(), open.start, open.end]));
        json!({
            "session": self.session.as_ref().map(RemoteSession::to_json),
            "unfinished": unfinished.collect::<Vec<_>>(),
            "unsure_since": self.identifiers.uncertain_since(),
            "lists": self.lists,
            "has_lost": self.gaps.has_lost_data,
            "has_dropped": self.gaps.has_dropped_messages,
        })
        .to_string()
    }

    /// Restores what [`Self::to_text`] has written.
    pub(crate) fn read(&mut self, text: &[u8], queue: &BridgeSessionState) {
        let Ok(note) = serde_json::from_slice::<Value>(text) else { return };
        self.session = RemoteSession::from_json(&note["session"]);
        let unfinished =
            |entry: &Value| Some((RemoteSession::from_json(&entry[0])?, entry[1].as_u64()?..entry[2].as_u64()?));
        self.unfinished = note["unfinished"].as_array().into_iter().flatten().filter_map(unfinished).collect();
        if let Some(uncertain_since) = note["unsure_since"].as_u64() {
            self.identifiers = HeldIdentifiers::restore_uncertain(uncertain_since, queue.head..queue.first_unsent);
        }
        (self.gaps.has_lost_data, self.gaps.has_dropped_messages) =
            (note["has_lost"] == true, note["has_dropped"] == true);
        self.lists = serde_json::from_value(note["lists"].clone()).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(address: &str, client_id: &str) -> RemoteSession {
        let (address, client_id) = (address.to_owned(), client_id.to_owned());
        RemoteSession { address, node: None, client_id, user: Some("plant7".to_owned()), place: Some(7) }
    }

    const QUEUE: BridgeSessionState = BridgeSessionState { head: 10, first_unsent: 12 };

    /// The identifiers up to 20 that are released before they are used.
    fn released(memory: &mut RemoteMemory) -> Vec<u16> {
        (1..=20).filter(|id| memory.identifiers.needs_release(*id)).collect()
    }

    #[test]
    fn identifiers_are_released_only_in_another_session() {
        let mut memory = RemoteMemory::default();
        let first = memory.connected(session("a:1", "x"), true, false, QUEUE);
        assert_eq!(first, ResumeOutcome { releases_inbound: false, has_changed: true }, "after an upgrade");
        assert!(released(&mut memory).is_empty());
        let again = memory.connected(session("a:1", "x"), true, false, QUEUE);
        assert_eq!(again, ResumeOutcome { releases_inbound: false, has_changed: false });
        for other in [session("b:1", "x"), session("b:1", "y"), session("a:1", "y")] {
            assert!(memory.connected(other.clone(), true, false, QUEUE).releases_inbound, "{other:?}");
            assert_eq!(released(&mut memory).len(), 20, "in-flight messages are new to that session too");
            assert!(released(&mut memory).is_empty(), "once is enough");
            assert!(!memory.connected(other, true, false, QUEUE).releases_inbound);
            assert!(released(&mut memory).is_empty());
        }
        assert!(memory.connected(session("c:1", "x"), false, false, QUEUE).releases_inbound);
        assert!(released(&mut memory).is_empty(), "a new session holds none");
    }

    #[test]
    fn the_nodes_of_a_cluster_have_one_session() {
        let node = |address, node: &str| RemoteSession { node: Some(node.to_owned()), ..session(address, "x") };
        let mut memory = RemoteMemory::default();
        memory.connected(node("a:1", "700000001"), true, true, QUEUE);
        assert!(!memory.connected(node("b:1", "700000001"), true, true, QUEUE).releases_inbound);
        memory.values.record(("t", "t"), 7);
        assert!(!memory.gaps.has_lost_data);
        assert!(
            !memory.connected(node("b:1", "700000002"), true, true, QUEUE).releases_inbound,
            "the remote was restored"
        );
        assert!(memory.gaps.has_lost_data && !memory.values.is_empty(), "the remote may have older values");
        assert!(memory.connected(node("b:1", "800000002"), true, true, QUEUE).releases_inbound);
    }

    #[test]
    fn the_session_state_survives_a_restart() {
        let mut memory = RemoteMemory::default();
        memory.connected(session("a:1", "x"), true, false, QUEUE);
        memory.connected(session("b:1", "x"), true, false, QUEUE);
        assert!(
            memory.record_filter_list(vec![("a/#".to_owned(), 5)])
                && !memory.record_filter_list(vec![("a/#".to_owned(), 5)])
        );
        let mut restored = RemoteMemory::default();
        restored.read(memory.to_text().as_bytes(), &BridgeSessionState { head: 12, first_unsent: 13 });
        assert_eq!((&restored.session, &restored.lists), (&memory.session, &memory.lists));
        assert_eq!(released(&mut restored), [1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15, 16, 17, 18, 19, 20]);
        restored.read(b"no JSON", &QUEUE);
        assert_eq!(restored.session, memory.session);
        assert_eq!(restored.take_unfinished(), []);
        restored.connected(session("a:1", "x"), true, false, BridgeSessionState { head: 20, first_unsent: 20 });
        assert_eq!(restored.take_unfinished().pop(), Some(10..12), "these were in flight in that session");
    }
}
