//! What a client may be sent of its queue.

use nightjar_mqtt::topic;
use nightjar_policy::Rights;
use nightjar_shard::Entry;
use std::sync::Arc;

/// The rights of a client that may not receive everything.
pub(super) struct Receivable {
    pub(super) rights: Rights,
    pub(super) muted: Option<MutedFilters>,
}

/// The subscriptions of a session at the time when some of them were found not to be allowed any more.
pub(crate) struct MutedFilters {
    pub(crate) muted: Vec<Arc<str>>,
    pub(crate) others: Vec<Arc<str>>,
    /// The sequence of the next entry at that time.
    pub(crate) before: u64,
}

impl Receivable {
    /// Whether the client may receive an entry, which more than a muted subscription has brought.
    pub(super) fn allows(&self, entry: &Entry) -> bool {
        let name = entry.message.topic();
        let matches = |sent: &Arc<str>| topic::parse_filter(sent).is_ok_and(|of| topic::matches(of.filter, name));
        let is_muted = |of: &MutedFilters| {
            entry.sequence < of.before && of.muted.iter().any(matches) && !of.others.iter().any(matches)
        };
        self.rights.receive(name) && !self.muted.as_ref().is_some_and(is_muted)
    }
}
