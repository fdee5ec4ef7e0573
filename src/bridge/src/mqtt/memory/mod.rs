//! The bridge's knowledge of its remote session, which outlives connections and restarts.
//!
//! | Part | What it determines |
//! | --- | --- |
//! | [`RemoteSession`] | Which session the bridge uses. Packet identifiers are valid only within one session |
//! | [`Identifiers`] | Which packet identifiers the remote may hold for abandoned messages |
//! | [`RemoteValues`] | Whether a retained message from the remote is new |
//! | [`Gaps`] | Whether the remote needs the local retained messages again |
//! | [`FilterList`] | Which copy to keep of a message that was queued under earlier rules |
//!
//! The link saves this state in *notes*, which are retained messages on internal topics.

mod identifiers;
mod values;

pub(crate) use identifiers::Identifiers;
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
    fn goes_on_as(&self, other: &Self) -> bool {
        let lasting =
            |session: &Self| Some(u64::from_str_radix(session.node.as_deref()?, 16).ok()? & nightjar_broker::LASTING);
        (lasting(self).is_some() && lasting(self) == lasting(other)) || self.is_at_same_broker(other)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.goes_on_as(other) && self.client_id == other.client_id && self.user == other.user
    }

    fn to_json(&self) -> Value {
        let Self { address, node, client_id, user, place } = self;
        json!({ "address": address, "node": node, "client_id": client_id, "user": user, "place": place })
    }

    fn from_json(session: &Value) -> Option<Self> {
        let word = |key: &str| session[key].as_str().map(str::to_owned);
        Some(Self {
            address: word("address")?,
            node: word("node"),
            client_id: word("client_id")?,
            user: word("user"),
            place: session["place"].as_u64().and_then(|place| place.try_into().ok()),
        })
    }
}

/// Why the remote may lack local retained messages. Its replay does not show topics that it lacks entirely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gaps {
    /// The remote has lost its session or reverted to older data, and the missing values have not been resent yet.
    pub(crate) has_lost: bool,
    /// The local queue has dropped messages.
    pub(crate) has_dropped: bool,
    /// The queue's count of dropped messages at the last check.
    pub(crate) overflowed: u64,
}

impl Gaps {
    /// Records how many messages the queue has dropped since the process started.
    pub(crate) fn record_overflow(&mut self, overflowed: u64) {
        self.has_dropped |= overflowed > std::mem::replace(&mut self.overflowed, overflowed);
    }
}

/// The known state of the bridge's session at the remote.
#[derive(Debug, Default)]
pub(crate) struct RemoteMemory {
    /// The session of the last connection.
    pub(crate) session: Option<RemoteSession>,
    pub(crate) identifiers: Identifiers,
    pub(crate) values: RemoteValues,
    /// The overlapping filters of the current and earlier rules, newest first.
    pub(crate) lists: VecDeque<FilterList>,
    /// The queue of this broker was deleted since the last connection.
    pub(crate) is_queue_new: bool,
    /// The next session is known to hold no packet identifiers, because it has only subscribed so far.
    pub(crate) is_next_unused: bool,
    pub(crate) gaps: Gaps,
    /// Sessions at other brokers, with the sequences of the messages that were in flight when the bridge switched
    /// brokers.
    unfinished: VecDeque<(RemoteSession, Range<u64>)>,
}

/// What a new connection means for the session at this broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Continuation {
    /// The incomplete incoming QoS 2 exchanges belong to another session, so their identifiers must be released.
    pub(crate) releases_inbound: bool,
    /// The state has changed, and must be saved.
    pub(crate) has_changed: bool,
}

impl RemoteMemory {
    /// Records a connection to `session`. `is_present`: the remote has kept it. `several`: the bridge has several
    /// addresses.
    pub(crate) fn connected(
        &mut self,
        session: RemoteSession,
        is_present: bool,
        several: bool,
        queue: BridgeSessionState,
    ) -> Continuation {
        // Without a note, this broker has either lost all its data or, if its queue has been used, was upgraded.
        let is_new_here = std::mem::take(&mut self.is_queue_new) || (self.session.is_none() && queue.first_unsent <= 1);
        // Older releases saved no note. A bridge with one address is then assumed to resume the same session.
        let is_same = self.session.as_ref().map_or(!several, |last| last.is_same(&session));
        match self.session.clone() {
            Some(last) if !last.goes_on_as(&session) => {
                self.values.clear();
                self.keep_unfinished(last, queue.head..queue.first_unsent);
            }
            // The remote may have been restored from a backup.
            Some(last) if !last.is_at_same_broker(&session) => self.gaps.has_lost = true,
            _ => {}
        }
        let has_changed = self.session.as_ref() != Some(&session) || (!is_present && !self.lists.is_empty());
        self.session = Some(session);
        let is_unused = std::mem::take(&mut self.is_next_unused) && !is_same;
        if !is_present {
            let had_values = !self.values.is_empty() && !std::mem::replace(&mut self.gaps.has_lost, true);
            let was_unsure = self.identifiers.since().is_some();
            self.identifiers.clear();
            self.lists.clear();
            return Continuation { releases_inbound: true, has_changed: has_changed || was_unsure || had_values };
        }
        if is_unused {
            self.identifiers.clear();
            return Continuation { releases_inbound: true, has_changed: true };
        }
        // If the local queue is new and the remote session is not, that session may hold identifiers of an older queue.
        if !is_same || is_new_here {
            // Messages that were in flight to another session are new to this one.
            self.identifiers.doubt(if is_same { queue.first_unsent } else { queue.head });
            return Continuation { releases_inbound: !is_same, has_changed: true };
        }
        Continuation { releases_inbound: false, has_changed }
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
            |(of, _): &(RemoteSession, _)| self.session.as_ref().is_some_and(|session| of.is_same(session));
        let (found, others): (VecDeque<_>, _) = std::mem::take(&mut self.unfinished).into_iter().partition(is_present);
        self.unfinished = others;
        found.into_iter().rev().map(|(_, sequences)| sequences).collect()
    }

    /// Records that the session of an old client ID has ended. `is_next_unused`: the new session has only subscribed so
    /// far.
    pub(crate) fn left(&mut self, is_next_unused: bool) {
        // The packet identifiers of both directions belonged to that session. Keeping its record makes the next session
        // count as a different one.
        if let Some(session) = &mut self.session {
            session.client_id.clear();
        }
        self.is_next_unused = is_next_unused;
    }

    /// Records the current list of overlapping filters. Returns whether it has changed.
    pub(crate) fn note_list(&mut self, list: FilterList) -> bool {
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
            "unsure_since": self.identifiers.since(),
            "lists": self.lists,
            "has_lost": self.gaps.has_lost,
            "has_dropped": self.gaps.has_dropped,
        })
        .to_string()
    }

    /// Restores what [`Self::to_text`] has written.
    pub(crate) fn read(&mut self, text: &[u8], queue: &BridgeSessionState) {
        let Ok(noted) = serde_json::from_slice::<Value>(text) else { return };
        self.session = RemoteSession::from_json(&noted["session"]);
        let unfinished = |of: &Value| Some((RemoteSession::from_json(&of[0])?, of[1].as_u64()?..of[2].as_u64()?));
        self.unfinished = noted["unfinished"].as_array().into_iter().flatten().filter_map(unfinished).collect();
        if let Some(since) = noted["unsure_since"].as_u64() {
            self.identifiers = Identifiers::unsure_since(since, queue.head..queue.first_unsent);
        }
        (self.gaps.has_lost, self.gaps.has_dropped) = (noted["has_lost"] == true, noted["has_dropped"] == true);
        self.lists = serde_json::from_value(noted["lists"].clone()).unwrap_or_default();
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
        assert_eq!(first, Continuation { releases_inbound: false, has_changed: true }, "after an upgrade");
        assert!(released(&mut memory).is_empty());
        let again = memory.connected(session("a:1", "x"), true, false, QUEUE);
        assert_eq!(again, Continuation { releases_inbound: false, has_changed: false });
        for other in [session("b:1", "x"), session("b:1", "y"), session("a:1", "y")] {
            assert!(memory.connected(other.clone(), true, false, QUEUE).releases_inbound, "{other:?}");
            assert_eq!(released(&mut memory).len(), 20, "what is in flight is new there, too");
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
        assert!(!memory.gaps.has_lost);
        assert!(!memory.connected(node("b:1", "700000002"), true, true, QUEUE).releases_inbound, "it was restored");
        assert!(memory.gaps.has_lost && !memory.values.is_empty(), "it may have older values");
        assert!(memory.connected(node("b:1", "800000002"), true, true, QUEUE).releases_inbound);
    }

    #[test]
    fn all_of_it_outlives_a_restart() {
        let mut memory = RemoteMemory::default();
        memory.connected(session("a:1", "x"), true, false, QUEUE);
        memory.connected(session("b:1", "x"), true, false, QUEUE);
        assert!(memory.note_list(vec![("a/#".to_owned(), 5)]) && !memory.note_list(vec![("a/#".to_owned(), 5)]));
        let mut restored = RemoteMemory::default();
        restored.read(memory.to_text().as_bytes(), &BridgeSessionState { head: 12, first_unsent: 13 });
        assert_eq!((&restored.session, &restored.lists), (&memory.session, &memory.lists));
        assert_eq!(released(&mut restored), [1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15, 16, 17, 18, 19, 20]);
        restored.read(b"no JSON", &QUEUE);
        assert_eq!(restored.session, memory.session);
        assert_eq!(restored.take_unfinished(), []);
        restored.connected(session("a:1", "x"), true, false, BridgeSessionState { head: 20, first_unsent: 20 });
        assert_eq!(restored.take_unfinished().pop(), Some(10..12), "they were in flight there");
    }
}
