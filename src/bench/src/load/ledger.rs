//! Detects lost, duplicated and reordered messages.

use crate::client::RESPONSE_TIMEOUT;
use crate::fault::Fault;
use std::time::Instant;

/// A record of received messages. A *stream* is a sequence of messages that must each arrive once. A *lane* is the part
/// of a stream that one subscriber receives, which must stay in order [MQTT-4.6.0-6].
#[derive(Default)]
pub(super) struct Ledger {
    /// For each message sequence (stream), a bitmap of the received sequence numbers.
    received_bitmaps: Vec<Vec<u64>>,
    /// The highest sequence number received in each lane, which is one subscriber's part of a message stream.
    highest_per_lane: Vec<u32>,
    /// The number of distinct messages received.
    pub(super) distinct_message_count: u64,
    duplicate_count: u64,
    reordered_count: u64,
    /// The latest value of `distinct_message_count`, and the time at which that value last changed. Tracked only after
    /// the first duplicate.
    last_progress: Option<(u64, Instant)>,
}

impl Ledger {
    /// Records a message that may arrive in any order. Returns false for a duplicate.
    #[inline]
    pub(super) fn record_arrival(&mut self, stream: u32, number: u32) -> bool {
        let (word, bit) =
            (get_or_grow(get_or_grow(&mut self.received_bitmaps, stream), number / 64), 1 << (number % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        *if is_new { &mut self.distinct_message_count } else { &mut self.duplicate_count } += 1;
        is_new
    }

    /// Records a message that must arrive in order at its subscriber, which `lane` identifies. Returns false for a
    /// duplicate.
    #[inline]
    pub(super) fn record_in_order(&mut self, stream: u32, lane: u32, number: u32) -> bool {
        let is_new = self.record_arrival(stream, number);
        let highest = get_or_grow(&mut self.highest_per_lane, lane);
        self.reordered_count += u64::from(is_new && number < *highest);
        *highest = number.max(*highest);
        is_new
    }

    /// Fails with a timeout if the broker keeps sending only duplicates, which the network's silence timeout does not
    /// detect.
    pub(super) fn check_progress(&mut self) -> Result<(), Fault> {
        match self.last_progress {
            _ if self.duplicate_count == 0 => {}
            Some((arrived, since)) if arrived == self.distinct_message_count => {
                if since.elapsed() > RESPONSE_TIMEOUT {
                    return Err(Fault::ResponseTimeout);
                }
            }
            _ => self.last_progress = Some((self.distinct_message_count, Instant::now())),
        }
        Ok(())
    }

    /// Checks the deliveries after a load has waited for `expected` messages. After a timeout, missing messages count
    /// as lost.
    pub(super) fn check_deliveries(&self, expected: u64, wait_result: Result<(), Fault>) -> Result<(), Fault> {
        let Self { duplicate_count: repeated, reordered_count: reordered, .. } = *self;
        let lost = expected.saturating_sub(self.distinct_message_count);
        match wait_result {
            Ok(()) | Err(Fault::ResponseTimeout) if lost + repeated + reordered > 0 => {
                Err(Fault::Delivery { expected, lost, repeated, reordered })
            }
            other => other,
        }
    }
}

fn get_or_grow<T: Default>(items: &mut Vec<T>, index: u32) -> &mut T {
    if items.len() <= index as usize {
        items.resize_with(index as usize + 1, T::default);
    }
    &mut items[index as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the lost, duplicated and reordered messages of a four-message stream, given (lane, number) arrivals.
    fn count_delivery_faults(arrivals: &[(u32, u32)]) -> [u64; 3] {
        let mut ledger = Ledger::default();
        for &(lane, number) in arrivals {
            ledger.record_in_order(5, lane, 62 + number);
        }
        match ledger.check_deliveries(4, Ok(())) {
            Err(Fault::Delivery { lost, repeated, reordered, .. }) => [lost, repeated, reordered],
            other => other.map(|()| [0; 3]).expect("no other fault"),
        }
    }

    #[test]
    fn losses_duplicates_and_reordering_are_counted_separately() {
        assert_eq!(count_delivery_faults(&[(0, 0), (0, 1), (0, 2), (0, 3)]), [0, 0, 0]);
        assert_eq!(count_delivery_faults(&[(0, 0), (0, 1), (0, 3)]), [1, 0, 0]);
        assert_eq!(count_delivery_faults(&[(0, 0), (0, 1), (0, 2), (0, 0), (0, 3)]), [0, 1, 0]);
        assert_eq!(count_delivery_faults(&[(0, 0), (0, 2), (0, 1), (0, 3)]), [0, 0, 1]);
    }

    #[test]
    fn a_duplicate_does_not_hide_a_lost_message() {
        assert_eq!(count_delivery_faults(&[(0, 0), (0, 1), (0, 1), (0, 3)]), [1, 1, 0]);
    }

    #[test]
    fn shared_subscribers_may_interleave_but_not_receive_duplicates() {
        assert_eq!(count_delivery_faults(&[(0, 1), (0, 3), (1, 0), (1, 2)]), [0, 0, 0]);
        assert_eq!(count_delivery_faults(&[(0, 1), (0, 3), (1, 0), (1, 1), (1, 2)]), [0, 1, 0]);
    }

    #[test]
    fn silence_is_a_loss_only_if_messages_are_missing() {
        let ledger = Ledger::default();
        assert!(matches!(
            ledger.check_deliveries(1, Err(Fault::ResponseTimeout)),
            Err(Fault::Delivery { lost: 1, .. })
        ));
        assert!(matches!(ledger.check_deliveries(0, Err(Fault::ResponseTimeout)), Err(Fault::ResponseTimeout)));
        assert!(matches!(ledger.check_deliveries(1, Err(Fault::Closed)), Err(Fault::Closed)));
    }
}
