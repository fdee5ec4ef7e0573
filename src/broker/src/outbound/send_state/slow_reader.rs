//! Clients that read more slowly than they are written to. They lose messages of QoS 0, but not for a burst: one that reads
//! all the time gets whatever comes at once. What waits for all of them has a limit: see [`crate::outbound::waiting`].

use crate::limits::memory_budget::{Charge, Pool};
use crate::outbound::client::CloseReason;
use crate::outbound::outbox::Outbox;
use crate::outbound::send_state::SendState;
use crate::outbound::socket_state::SocketState;
use crate::outbound::waiting::HeldMemory;
use nightjar_base::Tick;
use nightjar_platform::clock;
use nightjar_shard::Overflow;

/// How long the bytes that wait may take to leave before more of them are dropped, in milliseconds.
const MAX_LAG_MS: u64 = 5_000;

/// A client that is behind.
pub(super) struct Lag {
    began: Tick,
    /// When `until` was set.
    since: Tick,
    /// The count of written bytes at which everything is written that waited then.
    until: u32,
    burst: Charge,
}

impl SendState {
    /// Whether so much waits for the client that nothing is added that can wait elsewhere. A message beyond
    /// `outbox_max` has to leave first: a second one would end the connection.
    #[inline]
    pub(crate) fn is_slow(&self) -> bool {
        self.outbox.backlog() >= self.limits.outbox_high || self.outbox.len() > self.limits.outbox_max
    }

    /// Whether a message of QoS 0 with `bytes` is dropped: the client lags by time, or memory is short.
    #[inline]
    pub(super) fn has_fallen_behind(&mut self, bytes: usize) -> bool {
        self.starves_others() || (self.is_slow() && self.lags(bytes))
    }

    /// Whether messages that are never dropped have waited too long for the outbox to become empty.
    #[inline]
    fn starves_others(&self) -> bool {
        let is_overdue = |lag: &Lag| clock::uptime().since(lag.began) > MAX_LAG_MS;
        let others_wait =
            || self.out.has_room() && (self.has_older() || !self.replays.is_empty() || self.is_marked_slow());
        self.lag.as_ref().is_some_and(|lag| others_wait() && is_overdue(lag))
    }

    fn lags(&mut self, bytes: usize) -> bool {
        // Most of what may wait before the connection is closed: QoS 0 is no reason for that.
        if self.outbox.backlog() + bytes > self.limits.outbox_max / 4 * 3 {
            return true;
        }
        let Some(client) = self.client.upgrade() else { return true };
        let (now, written) = (clock::uptime(), client.written());
        let until = written.wrapping_add(u32::try_from(self.outbox.len()).unwrap_or(u32::MAX));
        let lag = self.lag.get_or_insert_with(|| {
            Box::new(Lag { began: now, since: now, until, burst: self.memory.charge(Pool::Bursts) })
        });
        // What waited then is written: the count has passed it, by less than half of all numbers.
        if written.wrapping_sub(lag.until) < u32::MAX / 2 {
            (lag.since, lag.until) = (now, until);
        }
        if now.since(lag.since) > MAX_LAG_MS {
            return true;
        }
        // What has left since does not count any more.
        lag.burst.set((self.outbox.backlog() + bytes).saturating_sub(self.limits.outbox_high) as u64);
        lag.burst.is_pool_exceeded(self.limits.memory_mark)
    }

    /// The memory of what waits for the client. None if that is about to be freed, or the client is a bridge of our own.
    pub(crate) fn held_memory(&self) -> HeldMemory {
        if self.is_over() || self.close.is_some() || self.limits.memory_mark == u64::MAX {
            return HeldMemory::default();
        }
        HeldMemory { outbox: self.outbox.memory(), queue: self.waiting.as_ref().map_or(0, |queue| queue.memory()) }
    }

    /// Brings the memory that was `held` down to `level`, as a full queue would: by dropping messages, or else by the end of
    /// the connection, which frees all of it. Returns whether the connection has to end.
    pub(crate) fn give_up_memory(&mut self, held: HeldMemory, level: usize) -> bool {
        let policy = self.limits.waiting.policy;
        let kept = level.checked_sub(held.outbox).filter(|_| policy != Overflow::Refuse);
        if let Some(queue) = &mut self.waiting {
            queue.shrink((kept.unwrap_or(0), held.queue), policy, &mut self.drops);
        }
        if kept.is_some() {
            return false;
        }
        self.close.get_or_insert(CloseReason::MemoryShort);
        if self.socket == SocketState::Blocked {
            // It does not read, so DISCONNECT would only keep all this in memory for longer.
            (self.outbox, self.socket) = (Outbox::default(), SocketState::Broken);
        }
        true
    }

    /// The client has read: a burst is over once little enough waits.
    pub(crate) fn note_read(&mut self) {
        if self.lag.is_some() && !self.is_slow() {
            self.lag = None;
        }
    }
}
