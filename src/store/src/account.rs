//! Totals of the queued and retained messages in all shards, including reservations for messages that are not applied
//! yet. Limits, metrics and the API read these totals.

use crate::Store;
use crate::core::Core;
use nightjar_base::ShardId;
use nightjar_mqtt::Message;
use nightjar_shard::{Quantity, QueueKey, QueueOwner, Stored};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Message and byte totals over all shards.
#[derive(Debug)]
pub(crate) struct UsageTotals {
    queued_count: AtomicU64,
    queued_bytes: AtomicU64,
    retained_count: AtomicU64,
    retained_bytes: AtomicU64,
    /// Each shard's contribution to the totals. An entry is locked only while the lock of its shard is held.
    totals_by_shard: Box<[Mutex<Stored>]>,
}

/// The limit that a new message would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// The limit of the message's queue, whose overflow policy is to reject new messages.
    Queue(Quantity),
    /// The combined limit of all queues.
    AllQueues(Quantity),
    /// The combined limit of all retained messages.
    Retained(Quantity),
}

impl UsageTotals {
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            queued_count: AtomicU64::new(0),
            queued_bytes: AtomicU64::new(0),
            retained_count: AtomicU64::new(0),
            retained_bytes: AtomicU64::new(0),
            totals_by_shard: (0..shards).map(|_| Mutex::default()).collect(),
        }
    }

    /// Updates the totals with a shard's current contents. The caller must hold the shard's lock.
    pub(crate) fn update_shard(&self, shard: usize, now: Stored) {
        let before = std::mem::replace(&mut *self.totals_by_shard[shard].lock(), now);
        // Wrapping arithmetic keeps the sums correct in any order of updates.
        let add = |sum: &AtomicU64, before: u64, now: u64| {
            if now != before {
                sum.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
            }
        };
        add(&self.queued_count, before.queued, now.queued);
        add(&self.queued_bytes, before.queued_bytes, now.queued_bytes);
        add(&self.retained_count, before.retained, now.retained);
        add(&self.retained_bytes, before.retained_bytes, now.retained_bytes);
    }

    fn read(&self) -> Stored {
        Stored {
            queued: self.queued_count.load(Ordering::Relaxed),
            queued_bytes: self.queued_bytes.load(Ordering::Relaxed),
            retained: self.retained_count.load(Ordering::Relaxed),
            retained_bytes: self.retained_bytes.load(Ordering::Relaxed),
        }
    }

    /// The total size of all queued and retained messages.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let Stored { queued_bytes, retained_bytes, .. } = self.read();
        queued_bytes.saturating_add(retained_bytes)
    }

    /// Returns the quantity, if any, for which the queue totals exceed `limits`.
    fn exceeded_quantity(&self, limits: &Stored) -> Option<Quantity> {
        let now = self.read();
        if now.queued > limits.queued {
            return Some(Quantity::Messages);
        }
        (now.queued_bytes > limits.queued_bytes).then_some(Quantity::Bytes)
    }
}

impl Store {
    /// The totals of all shards, including reservations.
    #[must_use]
    pub fn stored(&self) -> Stored {
        self.core.usage.read()
    }

    /// Reserves queue capacity for a message of `bytes`. The operation that enqueues the message must carry
    /// [`Self::reservation_token`]. `most` is the combined limit of all queues.
    ///
    /// # Errors
    /// When a limit is reached and no other message may be dropped to make room. Nothing is reserved in that case.
    pub fn reserve(
        &self,
        shard: ShardId,
        queue: &QueueKey,
        owner: QueueOwner,
        bytes: u64,
        most: &Stored,
    ) -> Result<(), Full> {
        let mut state = self.lock(shard);
        state.reserve(queue, owner, bytes).map_err(Full::Queue)?;
        let shard_index = usize::from(shard.0);
        self.core.usage.update_shard(shard_index, state.stored());
        if let Some(quantity) = self.core.usage.exceeded_quantity(most) {
            state.cancel(queue, bytes);
            self.core.usage.update_shard(shard_index, state.stored());
            return Err(Full::AllQueues(quantity));
        }
        Ok(())
    }

    /// Releases a reservation made by [`Self::reserve`] for a message that will not be submitted.
    pub fn cancel(&self, shard: ShardId, queue: &QueueKey, bytes: u64) {
        let mut state = self.lock(shard);
        state.cancel(queue, bytes);
        self.core.usage.update_shard(usize::from(shard.0), state.stored());
    }

    /// Reserves capacity for a retained message. This always succeeds if the message replaces one of at least the same
    /// size.
    ///
    /// # Errors
    /// When the retained totals would exceed `most`.
    pub fn reserve_retained(&self, message: &Message, most: &Stored) -> Result<(), Full> {
        let shard = self.shard_of(message.topic());
        let (mut state, shard_index) = (self.lock(shard), usize::from(shard.0));
        let before = state.reserve_retained(message);
        self.core.usage.update_shard(shard_index, state.stored());
        let now = self.stored();
        let exceeded = if before.messages_growth() > 0 && now.retained > most.retained {
            Quantity::Messages
        } else if before.bytes_growth() > 0 && now.retained_bytes > most.retained_bytes {
            Quantity::Bytes
        } else {
            return Ok(());
        };
        state.cancel_retained(message.topic(), before);
        self.core.usage.update_shard(shard_index, state.stored());
        Err(Full::Retained(exceeded))
    }

    /// The token that an operation carries to claim its reservation. See [`Self::reserve`].
    #[must_use]
    pub fn reservation_token(&self) -> u64 {
        self.core.reservation_token.load(Ordering::Relaxed)
    }
}

impl Core {
    /// Switches to a new reservation token, which releases all outstanding reservations.
    pub(crate) fn reset_reservations(&self) {
        let token = self.reservation_token.load(Ordering::Relaxed).wrapping_add(2) | 1;
        self.reservation_token.store(token, Ordering::Relaxed);
        for (shard_index, shard) in self.shards.iter().enumerate() {
            let mut shard = shard.lock();
            shard.set_reservation_token(token);
            self.usage.update_shard(shard_index, shard.stored());
        }
    }
}
