//! Handles clients that read more slowly than their messages arrive. They lose QoS 0 messages, but a client that keeps
//! reading survives a burst. All backlogs together also have a limit: see [`crate::outbound::waiting`].

use crate::limits::memory_budget::{Charge, Pool};
use crate::outbound::client::CloseReason;
use crate::outbound::outbox::Outbox;
use crate::outbound::send_state::SendState;
use crate::outbound::socket_state::SocketState;
use crate::outbound::waiting::HeldMemory;
use nightjar_base::Tick;
use nightjar_platform::clock;
use nightjar_shard::Overflow;

/// How long the outbox may take to drain before QoS 0 messages are dropped, in milliseconds.
const MAX_LAG_MS: u64 = 5_000;

/// The state of a lagging client.
pub(super) struct Lag {
    started_at: Tick,
    /// When `drain_target` was set.
    target_set_at: Tick,
    /// The value of the connection's written-bytes counter at which everything that was in the outbox at
    /// `target_set_at` is written.
    drain_target: u32,
    burst: Charge,
}

impl SendState {
    /// Whether the outbox is so full that messages should stay in their queues. A message larger than `outbox_max` must
    /// be written first, because a second one would close the connection.
    #[inline]
    pub(crate) fn is_slow(&self) -> bool {
        self.outbox.backlog_bytes() >= self.limits.outbox_high || self.outbox.len() > self.limits.outbox_max
    }

    /// Whether to drop a QoS 0 message of `bytes`, because the client has lagged for too long or memory is short.
    #[inline]
    pub(super) fn should_drop_qos0(&mut self, bytes: usize) -> bool {
        self.has_starved_reliable_messages() || (self.is_slow() && self.exceeds_lag_limits(bytes))
    }

    /// Whether messages that cannot be dropped have waited too long for the outbox to drain.
    #[inline]
    fn has_starved_reliable_messages(&self) -> bool {
        let is_overdue = |lag: &Lag| clock::uptime().since(lag.started_at) > MAX_LAG_MS;
        let others_wait = || {
            self.outbound.has_room()
                && (self.has_qos1_or_2_backlog() || !self.replays.is_empty() || self.is_marked_slow())
        };
        self.lag.as_ref().is_some_and(|lag| others_wait() && is_overdue(lag))
    }

    fn exceeds_lag_limits(&mut self, bytes: usize) -> bool {
        // Stay well below `outbox_max`, so that QoS 0 messages never cause a disconnect.
        if self.outbox.backlog_bytes() + bytes > self.limits.outbox_max / 4 * 3 {
            return true;
        }
        let Some(client) = self.client.upgrade() else { return true };
        let now = clock::uptime();
        let written = client.written_bytes();
        let drain_target = written.wrapping_add(u32::try_from(self.outbox.len()).unwrap_or(u32::MAX));
        let lag = self.lag.get_or_insert_with(|| {
            Box::new(Lag { started_at: now, target_set_at: now, drain_target, burst: self.memory.charge(Pool::Bursts) })
        });
        // The wrapping counter has passed `drain_target`, so the earlier backlog is written.
        if written.wrapping_sub(lag.drain_target) < u32::MAX / 2 {
            (lag.target_set_at, lag.drain_target) = (now, drain_target);
        }
        if now.since(lag.target_set_at) > MAX_LAG_MS {
            return true;
        }
        // Recompute the charge, so that written bytes no longer count.
        lag.burst.set((self.outbox.backlog_bytes() + bytes).saturating_sub(self.limits.outbox_high) as u64);
        lag.burst.is_pool_exceeded(self.limits.memory_watermark)
    }

    /// The memory of the client's backlog. It is zero for a closing connection and for this broker's own bridges.
    pub(crate) fn backlog_memory(&self) -> HeldMemory {
        if self.is_closed() || self.close_reason.is_some() || self.limits.memory_watermark == u64::MAX {
            return HeldMemory::default();
        }
        HeldMemory {
            outbox: self.outbox.memory(),
            queue: self.transient_queue.as_ref().map_or(0, |queue| queue.memory()),
        }
    }

    /// Reduces the backlog's memory from `held` to `level`. As with a full queue, it drops messages or else closes the
    /// connection, which frees everything. Returns whether the connection must close.
    pub(crate) fn shed_memory(&mut self, held: HeldMemory, level: usize) -> bool {
        let policy = self.limits.transient_queue.policy;
        let kept = level.checked_sub(held.outbox).filter(|_| policy != Overflow::Refuse);
        if let Some(queue) = &mut self.transient_queue {
            queue.shrink((kept.unwrap_or(0), held.queue), policy, &mut self.drops);
        }
        if kept.is_some() {
            return false;
        }
        self.close_reason.get_or_insert(CloseReason::OutOfMemory);
        if self.socket == SocketState::Blocked {
            // The client is not reading, so sending DISCONNECT would only delay freeing the outbox.
            (self.outbox, self.socket) = (Outbox::default(), SocketState::Broken);
        }
        true
    }

    /// Stops treating the client as a slow reader once its outbox has drained far enough.
    pub(crate) fn on_bytes_written(&mut self) {
        if self.lag.is_some() && !self.is_slow() {
            self.lag = None;
        }
    }
}
