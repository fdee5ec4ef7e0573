//! The processes to which one live message is forwarded.

use nightjar_base::IncarnationId;
use std::sync::Arc;

/// A flag in a forwarded message's hop count: another node had already queued the message, so no queue limit applies to
/// it.
pub(crate) const HANDED_OVER: u8 = 0x80;

/// For each process: whether its non-shared subscriptions get the message, and which shared subscriptions do.
#[derive(Default)]
pub(crate) struct ForwardTargets(Vec<(IncarnationId, bool, Vec<Arc<str>>)>);

impl ForwardTargets {
    /// Adds `incarnation` as a target, for the shared subscription `share` or else for its non-shared subscriptions.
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
