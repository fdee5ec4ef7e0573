//! Enforces the limit on the [memory of all clients' backlogs](crate::core::outbound::waiting).

use crate::Broker;
use crate::core::limits::memory_budget::{MemoryPool, eviction_headroom};
use crate::core::limits::overload;
use crate::core::outbound::waiting::BacklogMemory;
use std::cmp::Reverse;

/// While memory use is above the watermark, the limit for all backlogs is divided by this value.
const LOW_MEMORY_LIMIT_DIVISOR: u64 = 4;

/// Measures the backlogs of all clients, and shrinks the largest ones until the total is within the limit.
pub(super) fn enforce_backlog_memory_limit(broker: &Broker, account: &BacklogMemory) {
    account.begin_measurement();
    overload::update_memory_pressure(broker);
    let divisor = if broker.resource_pressure.is_memory_low() { LOW_MEMORY_LIMIT_DIVISOR } else { 1 };
    let limit = usize::try_from(MemoryPool::Backlogs.limit_bytes(broker.limits.load().memory_watermark) / divisor)
        .unwrap_or(usize::MAX);
    let headroom = eviction_headroom(limit as u64) as usize;
    let mut holders = Vec::new();
    let mut largest = 0;
    for client in broker.registry.clients() {
        let (held, message) = {
            let state = client.lock();
            (state.backlog_memory(), state.outbox.len() - state.outbox.backlog_bytes())
        };
        if held.total_bytes() > 0 {
            largest = largest.max(message);
            holders.push((held, client));
        }
    }
    // Do not count the largest message that is being written. Otherwise a single large message could never be
    // delivered.
    let total = holders.iter().map(|(held, _)| held.total_bytes()).sum::<usize>().saturating_sub(largest);
    let mut room = limit.saturating_sub(total).max(headroom);
    if total > limit {
        holders.sort_unstable_by_key(|(held, _)| Reverse(held.total_bytes()));
        let mut excess = total - (limit - headroom);
        let level = shrink_target_size(holders.iter().map(|(held, _)| held.total_bytes()), excess);
        for (held, client) in holders {
            if excess == 0 || held.total_bytes() <= level {
                break;
            }
            let must_close = client.lock().shrink_backlog_memory(held, level);
            if must_close {
                client.wake_to_close();
                // Closing the client does not free the messages that it shares with other clients, so measure again
                // soon.
                room = 0;
            }
            excess = excess.saturating_sub(held.total_bytes() - if must_close { 0 } else { level });
        }
    }
    account.end_measurement(room);
}

/// The size to which the largest of `sizes` must be cut to free `excess` bytes in total. `sizes` must be in descending
/// order.
fn shrink_target_size(sizes: impl Iterator<Item = usize>, excess: usize) -> usize {
    let (mut sum, mut level) = (0_usize, 0);
    for (count, size) in (1..).zip(sizes) {
        if size <= level {
            break;
        }
        sum += size;
        level = sum.saturating_sub(excess) / count;
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_backlogs_shrink_to_a_common_level() {
        let level = |excess| shrink_target_size([100, 60, 10].into_iter(), excess);
        assert_eq!([level(30), level(40), level(60), level(155), level(500)], [70, 60, 50, 5, 0]);
    }
}
