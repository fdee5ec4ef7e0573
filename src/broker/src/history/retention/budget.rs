//! Reports how much of their budget the dead letters use, so that a command can tell whether they will be kept.

use super::dead_letters::{QUEUE_OVERHEAD_BYTES, total_bytes};
use super::limits;
use crate::history::HistoryHandle;
use nightjar_shard::Reason;

/// The size of the dead letters and its limit, as this node sees them.
#[derive(Clone, Copy, Debug)]
pub struct DeadLetterBudget {
    /// The bytes that count towards the budget.
    pub bytes: u64,
    /// The budget in effect.
    pub max_bytes: u64,
    /// The size of the largest backlog that can become dead letters without an eviction.
    pub free_bytes: u64,
    /// The number of dead letters that have ever been evicted.
    pub evicted: u64,
}

impl HistoryHandle {
    /// The size of the dead letters and its limit.
    #[must_use]
    pub fn dead_letter_budget(&self) -> DeadLetterBudget {
        let (broker, bytes) = (&*self.broker, total_bytes(&self.broker));
        let configured = broker.limits.load().dead_letters.max_bytes;
        let max_bytes = limits::dead_letter_definition(broker).map_or(configured, |stored| stored.limits.max_bytes);
        let free_bytes = max_bytes.saturating_sub(bytes + QUEUE_OVERHEAD_BYTES);
        let evicted =
            self.operator().dead_letter_summary().undelivered.get(&Reason::Evicted).copied().unwrap_or_default();
        DeadLetterBudget { bytes, max_bytes, free_bytes, evicted }
    }
}
