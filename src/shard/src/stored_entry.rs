//! A queue entry with its arrival time, and with its history if it is or was a dead letter.

use crate::effect::Entry;
use nightjar_base::{SessionId, Wall};
use nightjar_mqtt::{Message, QoS};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;

/// Arrival times keep increasing even if an operation's timestamp is up to this much older than the previous arrival.
/// Timestamps go backwards because operations from several nodes interleave.
const MAX_REORDERING_MICROS: u64 = 250_000;

/// When a message reached the broker, in microseconds since 1970. The last three digits are a counter that orders the
/// messages of one millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArrivalTime(pub NonZeroU64);

impl ArrivalTime {
    /// The arrival time of a message at `now`. The result is later than `previous`, unless the clock was set back
    /// substantially.
    pub(crate) fn next(previous: Option<Self>, now: Wall) -> Option<Self> {
        let micros = now.0.saturating_mul(1_000);
        let is_recent =
            |previous: &Self| previous.0.get().checked_sub(micros).is_some_and(|ahead| ahead < MAX_REORDERING_MICROS);
        previous.filter(is_recent).map(|previous| previous.0.saturating_add(1)).or(NonZeroU64::new(micros)).map(Self)
    }

    /// The arrival time in whole milliseconds.
    #[must_use]
    pub fn wall(self) -> Wall {
        Wall(self.0.get() / 1_000)
    }
}

/// Where a dead letter was first queued. Sinks derive the message's ID from this position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The queue in which the message was first stored.
    pub queue: SessionId,
    /// The message's sequence in the queue in which it was first stored.
    pub sequence: u64,
    /// A description of why the last delivery failed. Empty if the dead-letter queue's
    /// [`Reason`](crate::ledger::Reason) is the only explanation.
    pub detail: String,
}

/// An entry with everything that its queue stores about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEntry {
    /// The entry.
    #[serde(with = "EntryFormat")]
    pub entry: Entry,
    /// When the message reached the broker. `None` if it was queued before the cluster used protocol 5.
    pub arrived: Option<ArrivalTime>,
    /// Where the message was first queued. `None` while it is still in that queue.
    pub history: Option<Box<History>>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Entry")]
struct EntryFormat {
    sequence: u64,
    message: Arc<Message>,
    qos: QoS,
    retain: bool,
    identifiers: Option<Arc<[u32]>>,
    share: Option<Arc<str>>,
    pubrec_received: bool,
}

impl StoredEntry {
    /// Prepares an entry of `queue` for a move to another queue.
    #[must_use]
    pub fn leaving(mut self, queue: SessionId, detail: &str) -> Self {
        let (queue, sequence) =
            self.history.map_or((queue, self.entry.sequence), |first| (first.queue, first.sequence));
        self.history = Some(Box::new(History { queue, sequence, detail: detail.to_owned() }));
        self.entry.share = None;
        self
    }
}

impl Deref for StoredEntry {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.entry
    }
}

impl From<StoredEntry> for Entry {
    fn from(stored: StoredEntry) -> Self {
        stored.entry
    }
}
