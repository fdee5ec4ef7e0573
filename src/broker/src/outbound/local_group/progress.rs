//! Whether the members of this node take what waits in memory.

use nightjar_base::Tick;
use nightjar_mqtt::Message;
use std::sync::{Arc, Weak};

/// Whether the queue in memory moves.
#[derive(Default)]
pub(crate) struct Progress {
    /// Its oldest message at the last look, and since when it stands still.
    stalled: Option<(Weak<Message>, Tick)>,
    /// A member has taken a message since the last look.
    pub(crate) is_served: bool,
}

impl Progress {
    /// For how many milliseconds no message was taken, or only others than the oldest.
    pub(crate) fn stalled_for(&mut self, oldest: &Arc<Message>, now: Tick) -> u64 {
        let (oldest, is_served) = (Arc::downgrade(oldest), std::mem::take(&mut self.is_served));
        let stalled = self.stalled.take().filter(|(last, _)| !is_served || last.ptr_eq(&oldest));
        let since = stalled.map_or(now, |(_, since)| since);
        self.stalled = Some((oldest, since));
        now.since(since)
    }
}
