//! Handles clients that read more slowly than their messages arrive. They lose QoS 0 messages, but a client that keeps
//! reading survives a burst. All backlogs together also have a limit: see [`crate::core::outbound::waiting`].

use crate::core::limits::memory_budget::{MemoryCharge, MemoryPool};
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::outbox::Outbox;
use crate::core::outbound::send_state::SendState;
use crate::core::outbound::socket_state::SocketState;
use crate::core::outbound::waiting::ClientBacklogMemory;
use nightjar_base::Tick;
use nightjar_platform::clock;
use nightjar_shard::Overflow;

/// How long the outbox may take to drain before QoS 0 messages are dropped, in milliseconds.
const MAX_LAG_MS: u64 = 5_000;

/// The state of a lagging client.
pub(super) struct SlowReaderState {
    started_at: Tick,
    /// When `drained_at_written_bytes` was set.
    target_set_at: Tick,
    /// The value of the connection's written-bytes counter at which everything that was in the outbox at
    /// `target_set_at` is written.
    drained_at_written_bytes: u32,
    burst_memory_charge: MemoryCharge,
}

impl SendState {
    /// Whether the outbox is so full that messages should stay in their queues. That includes an outbox with one
    /// message larger than `max_outbox_bytes`, because a second such message would close the connection.
    #[inline]
    pub(crate) fn is_slow_reader(&self) -> bool {
        self.outbox.backlog_bytes() >= self.limits.outbox_high_watermark
            || self.outbox.len() > self.limits.max_outbox_bytes
    }

    /// Whether to drop a QoS 0 message of `bytes`, because the client has lagged for too long or memory is short.
    #[inline]
    pub(super) fn should_drop_qos0(&mut self, bytes: usize) -> bool {
        self.has_starved_reliable_messages() || (self.is_slow_reader() && self.exceeds_lag_limits(bytes))
    }

    /// Whether messages that cannot be dropped have waited too long for the outbox to drain.
    #[inline]
    fn has_starved_reliable_messages(&self) -> bool {
        let is_overdue = |lag: &SlowReaderState| clock::uptime().since(lag.started_at) > MAX_LAG_MS;
        let others_wait = || {
            self.outbound.has_room()
                && (self.has_qos1_or_2_backlog() || !self.retained_replays.is_empty() || self.is_marked_slow())
        };
        self.slow_reader_state.as_ref().is_some_and(|lag| others_wait() && is_overdue(lag))
    }

    fn exceeds_lag_limits(&mut self, bytes: usize) -> bool {
        if self.outbox.backlog_bytes() + bytes > self.limits.max_qos0_backlog_bytes() {
            return true;
        }
        let Some(client) = self.client.upgrade() else { return true };
        let now = clock::uptime();
        let written = client.written_bytes();
        let drain_target = written.wrapping_add(u32::try_from(self.outbox.len()).unwrap_or(u32::MAX));
        let lag = self.slow_reader_state.get_or_insert_with(|| {
            Box::new(SlowReaderState {
                started_at: now,
                target_set_at: now,
                drained_at_written_bytes: drain_target,
                burst_memory_charge: self.memory_budget.new_charge(MemoryPool::Bursts),
            })
        });
        // The wrapping counter has passed `drained_at_written_bytes`, so the earlier backlog is written.
        if written.wrapping_sub(lag.drained_at_written_bytes) < u32::MAX / 2 {
            (lag.target_set_at, lag.drained_at_written_bytes) = (now, drain_target);
        }
        if now.since(lag.target_set_at) > MAX_LAG_MS {
            return true;
        }
        // Recompute the charge, so that written bytes no longer count.
        lag.burst_memory_charge
            .set_bytes((self.outbox.backlog_bytes() + bytes).saturating_sub(self.limits.outbox_high_watermark) as u64);
        lag.burst_memory_charge.is_pool_exceeded(self.limits.memory_watermark)
    }

    /// The memory of the client's backlog. It is zero for a closing connection and for this broker's own bridges.
    pub(crate) fn backlog_memory(&self) -> ClientBacklogMemory {
        if self.is_closed() || self.close_reason.is_some() || self.limits.memory_watermark == u64::MAX {
            return ClientBacklogMemory::default();
        }
        ClientBacklogMemory {
            outbox_bytes: self.outbox.memory_bytes(),
            queue_bytes: self.transient_queue.as_ref().map_or(0, |queue| queue.memory_bytes()),
        }
    }

    /// Reduces the memory of the client's backlog from `held` to `level` bytes. As for a full queue, this either drops
    /// messages or closes the connection, which frees everything. Returns whether the connection must close.
    pub(crate) fn shrink_backlog_memory(&mut self, held: ClientBacklogMemory, level: usize) -> bool {
        let policy = self.limits.transient_queue.policy;
        let kept = level.checked_sub(held.outbox_bytes).filter(|_| policy != Overflow::Refuse);
        if let Some(queue) = &mut self.transient_queue {
            queue.shrink((kept.unwrap_or(0), held.queue_bytes), policy, &mut self.drops);
        }
        if kept.is_some() {
            return false;
        }
        self.close_reason.get_or_insert(CloseReason::OutOfMemory);
        if self.socket_state == SocketState::Blocked {
            // The client is not reading, so sending DISCONNECT would only delay freeing the outbox.
            (self.outbox, self.socket_state) = (Outbox::default(), SocketState::Broken);
        }
        true
    }

    /// Stops treating the client as a slow reader once its outbox has drained far enough.
    pub(crate) fn on_bytes_written(&mut self) {
        if self.slow_reader_state.is_some() && !self.is_slow_reader() {
            self.slow_reader_state = None;
        }
    }
}
