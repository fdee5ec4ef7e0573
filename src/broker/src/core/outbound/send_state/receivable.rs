//! Decides which entries of its queue a client may receive.

use nightjar_mqtt::topic;
use nightjar_policy::Rights;
use nightjar_shard::Entry;
use std::sync::Arc;

/// The rights of a client with restricted receive permissions.
pub(super) struct ReceiveRights {
    pub(super) rights: Rights,
    pub(super) muted_filters: Option<MutedFilters>,
}

/// A snapshot of a session's subscriptions, taken when some of them lost their authorization.
pub(crate) struct MutedFilters {
    pub(crate) unauthorized_filters: Vec<Arc<str>>,
    pub(crate) authorized_filters: Vec<Arc<str>>,
    /// The queue's next sequence number at the time of the snapshot.
    pub(crate) next_sequence_at_snapshot: u64,
}

impl ReceiveRights {
    /// Whether the client may receive a queue entry. An entry is denied if it matches only subscriptions that have lost
    /// their authorization.
    pub(super) fn allows(&self, entry: &Entry) -> bool {
        let name = entry.message.topic();
        let matches =
            |sent: &Arc<str>| topic::parse_filter(sent).is_ok_and(|parsed| topic::matches(parsed.filter, name));
        let is_muted = |snapshot: &MutedFilters| {
            entry.sequence < snapshot.next_sequence_at_snapshot
                && snapshot.unauthorized_filters.iter().any(matches)
                && !snapshot.authorized_filters.iter().any(matches)
        };
        self.rights.receive(name) && !self.muted_filters.as_ref().is_some_and(is_muted)
    }
}
