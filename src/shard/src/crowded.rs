//! An index of the queues that approach their limits, so that alerts need not scan every session.
//!
//! A queue's indexed fill level rises when the queue grows or its limits change. The level is lowered only when the
//! index is read, so deliveries do no extra work.

use crate::queue_ops::queue_name;
use crate::{Session, Shard};
use nightjar_base::SessionId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The fill level, in tenths of a queue's limits, from which the queue is indexed. An emptier queue has room for
/// another message of its average size.
const MIN_CROWDED_FILL_TENTHS: u8 = 5;

#[derive(Debug, Default)]
pub(crate) struct CrowdedQueues(BTreeSet<(u8, SessionId)>);

impl CrowdedQueues {
    #[inline]
    pub(crate) fn update_fill_level(&mut self, session: &mut Session) {
        if session.queue.len() >= session.limits.messages / 2 || session.queue.bytes() >= session.limits.bytes / 2 {
            self.raise_fill_level(session);
        }
    }

    fn raise_fill_level(&mut self, session: &mut Session) {
        let used = [(session.queue.len(), session.limits.messages), (session.queue.bytes(), session.limits.bytes)];
        let next = u64::from(MIN_CROWDED_FILL_TENTHS.max(session.indexed_fill_tenths + 1));
        if next <= 10
            && used.iter().any(|(used, limit)| *used > 0 && used.saturating_mul(10) >= limit.saturating_mul(next))
        {
            self.remove(session);
            let tenths =
                used.iter().map(|(used, limit)| used.saturating_mul(10).checked_div(*limit).unwrap_or(10)).max();
            session.indexed_fill_tenths = tenths.unwrap_or_default().min(10) as u8;
            self.0.insert((session.indexed_fill_tenths, session.id));
        }
    }

    pub(crate) fn remove(&mut self, session: &mut Session) {
        self.0.remove(&(std::mem::take(&mut session.indexed_fill_tenths), session.id));
    }
}

impl Shard {
    /// Visits up to `limit` of the fullest queues, each with its client ID or shared subscription. Skips queues that
    /// are less than half full, counting in-flight messages.
    pub fn for_each_crowded_queue(&mut self, limit: usize, mut visit: impl FnMut(&Arc<str>, &Session)) {
        let fullest: Vec<_> = self.crowded_queues.0.iter().rev().take(limit).map(|(_, id)| *id).collect();
        for id in fullest {
            let Some((session, _)) = self.sessions.get_mut_without_write(&id) else { continue };
            self.crowded_queues.remove(session);
            self.crowded_queues.update_fill_level(session);
            if session.indexed_fill_tenths > 0 {
                visit(&queue_name(session), session);
            }
        }
    }
}
