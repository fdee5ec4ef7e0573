//! Reports how much of their budget the dead letters use, so that a command can tell whether they will be kept.

use super::dead_letters::{QUEUE_OVERHEAD_BYTES, total_bytes};
use super::limits::dead_letter_definition;
use crate::Handle;
use nightjar_shard::internal::Reason;

/// The size of the dead letters and its limit, as this node sees them.
#[derive(Clone, Copy, Debug)]
pub struct DeadLetterBudget {
    /// The bytes that count towards the budget.
    pub bytes: u64,
    /// The budget in effect.
    pub max_bytes: u64,
    /// The size of the largest backlog that can become dead letters without an eviction.
    pub free_bytes: u64,
    /// Whether the disk is short of space, so that the dead letters cannot grow.
    pub is_disk_short: bool,
    /// The number of dead letters that have ever been evicted.
    pub evicted: u64,
}

impl Handle {
    /// The size of the dead letters and its limit.
    #[doc(hidden)]
    #[must_use]
    pub fn dead_letter_budget(&self) -> DeadLetterBudget {
        let broker = &*self.broker;
        let bytes = total_bytes(broker);
        let stored = dead_letter_definition(broker).map(|definition| definition.limits.max_bytes);
        let max_bytes = stored.unwrap_or_else(|| broker.limits.load().dead_letters.max_bytes);
        let is_disk_short = broker.cluster.is_short_of_disk_space(broker.resource_pressure.is_disk_short());
        let free_bytes = if is_disk_short { 0 } else { max_bytes.saturating_sub(bytes + QUEUE_OVERHEAD_BYTES) };
        let evicted = self.dead_letter_summary().undelivered.get(&Reason::Evicted).copied().unwrap_or_default();
        DeadLetterBudget { bytes, max_bytes, free_bytes, is_disk_short, evicted }
    }
}
