//! The processes to which one live message is forwarded.

use nightjar_base::IncarnationId;
use std::sync::Arc;

/// A flag in a forwarded message's hop count. It means that another node had already queued the message, so the message
/// is exempt from queue limits.
pub(crate) const ALREADY_QUEUED_FLAG: u8 = 0x80;

/// The processes to which a message is forwarded. Each entry says whether the process delivers the message to its
/// non-shared subscriptions, and to which shared subscriptions.
#[derive(Default)]
pub(crate) struct ForwardTargets(Vec<(IncarnationId, bool, Vec<Arc<str>>)>);

impl ForwardTargets {
    /// Adds the process `incarnation` as a target for the shared subscription `share`. If `share` is `None`, the
    /// message is for the process's non-shared subscriptions.
    pub(crate) fn add(&mut self, incarnation: IncarnationId, share: Option<&Arc<str>>) {
        let at = self.0.iter().position(|(target, ..)| *target == incarnation).unwrap_or_else(|| {
            self.0.push((incarnation, false, Vec::new()));
            self.0.len() - 1
        });
        match share {
            Some(share) => self.0[at].2.push(Arc::clone(share)),
            None => self.0[at].1 = true,
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn into_targets(self) -> impl Iterator<Item = (IncarnationId, bool, Vec<Arc<str>>)> {
        self.0.into_iter()
    }
}
