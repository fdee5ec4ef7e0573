//! A fixed-rate schedule that does not depend on the broker's speed.

use std::time::{Duration, Instant};

pub(super) struct Schedule {
    started_at: Instant,
    events_per_second: f64,
    consumed_event_count: u64,
}

impl Schedule {
    pub(super) fn new(per_second: f64) -> Self {
        Self { started_at: Instant::now(), events_per_second: per_second, consumed_event_count: 0 }
    }

    pub(super) fn postpone(&mut self, by: Duration) {
        self.started_at += by;
    }

    /// When the next event is due.
    pub(super) fn next_due_at(&self) -> Instant {
        self.started_at + Duration::from_secs_f64(self.consumed_event_count as f64 / self.events_per_second)
    }

    /// If an event is due at `now`, consumes it and returns the next of `clients` in round-robin order.
    pub(super) fn take_due_client(&mut self, now: Instant, clients: u32) -> Option<u32> {
        let client = (self.next_due_at() <= now).then_some((self.consumed_event_count % u64::from(clients)) as u32)?;
        self.consumed_event_count += 1;
        Some(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_events_are_all_returned() {
        let mut schedule = Schedule::new(10.0);
        let late = schedule.started_at + Duration::from_millis(350);
        assert_eq!(std::iter::from_fn(|| schedule.take_due_client(late, 3)).collect::<Vec<_>>(), [0, 1, 2, 0]);
    }
}
