//! The other processes that get one live message.

use nightjar_base::IncarnationId;
use std::sync::Arc;

/// Among the hops of a message: it has waited in the queue of another node, so no limit is asked again.
pub(crate) const HANDED_OVER: u8 = 0x80;

/// Each process, whether its plain subscriptions get the message, and which of its shared ones do.
#[derive(Default)]
pub(crate) struct ForwardTargets(Vec<(IncarnationId, bool, Vec<Arc<str>>)>);

impl ForwardTargets {
    /// A connection of `incarnation` gets it; by a shared subscription, any member there.
    pub(crate) fn add(&mut self, incarnation: IncarnationId, share: Option<&Arc<str>>) {
        let at = self.0.iter().position(|(of, ..)| *of == incarnation).unwrap_or_else(|| {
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

    pub(crate) fn into_each(self) -> impl Iterator<Item = (IncarnationId, bool, Vec<Arc<str>>)> {
        self.0.into_iter()
    }
}
