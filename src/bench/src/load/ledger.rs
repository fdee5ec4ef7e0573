//! Finds the messages that were lost, repeated or reordered.

use crate::client::RESPONSE_TIMEOUT;
use crate::fault::Fault;
use std::time::Instant;

/// What has arrived. A *stream* is a sequence of messages, each of which must arrive once. A *lane* is the way of a
/// stream to one subscriber, on which the order must be kept [MQTT-4.6.0-6].
#[derive(Default)]
pub(super) struct Ledger {
    /// For each stream, a bit for each number.
    seen: Vec<Vec<u64>>,
    /// For each lane, the highest number.
    highest: Vec<u32>,
    /// Without those that were repeated.
    pub(super) arrived: u64,
    repeated: u64,
    reordered: u64,
    /// After a repetition: the last value of `arrived`, and since when it has it.
    progress: Option<(u64, Instant)>,
}

impl Ledger {
    /// Notes a message that may come in any order. False if it was there already.
    #[inline]
    pub(super) fn record(&mut self, stream: u32, number: u32) -> bool {
        let (word, bit) = (grown_to(grown_to(&mut self.seen, stream), number / 64), 1 << (number % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        *if is_new { &mut self.arrived } else { &mut self.repeated } += 1;
        is_new
    }

    /// Notes a message that must not come after a later one of its lane. False if it was there already.
    #[inline]
    pub(super) fn record_in_order(&mut self, stream: u32, lane: u32, number: u32) -> bool {
        let is_new = self.record(stream, number);
        let highest = grown_to(&mut self.highest, lane);
        self.reordered += u64::from(is_new && number < *highest);
        *highest = number.max(*highest);
        is_new
    }

    /// Ends the wait for a broker that sends nothing but repetitions, which the network does not take for silence.
    pub(super) fn check_progress(&mut self) -> Result<(), Fault> {
        match self.progress {
            _ if self.repeated == 0 => {}
            Some((arrived, since)) if arrived == self.arrived => {
                if since.elapsed() > RESPONSE_TIMEOUT {
                    return Err(Fault::Silent);
                }
            }
            _ => self.progress = Some((self.arrived, Instant::now())),
        }
        Ok(())
    }

    /// Judges a load after it has waited for `expected` messages. If it waited in vain, the missing ones are lost.
    pub(super) fn verdict(&self, expected: u64, waited: Result<(), Fault>) -> Result<(), Fault> {
        let Self { repeated, reordered, .. } = *self;
        let lost = expected.saturating_sub(self.arrived);
        match waited {
            Ok(()) | Err(Fault::Silent) if lost + repeated + reordered > 0 => {
                Err(Fault::Delivery { expected, lost, repeated, reordered })
            }
            other => other,
        }
    }
}

fn grown_to<T: Default>(items: &mut Vec<T>, index: u32) -> &mut T {
    if items.len() <= index as usize {
        items.resize_with(index as usize + 1, T::default);
    }
    &mut items[index as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lost, repeated and reordered messages of a stream of four, which arrives as pairs of lane and number.
    fn faults(arrivals: &[(u32, u32)]) -> [u64; 3] {
        let mut ledger = Ledger::default();
        for &(lane, number) in arrivals {
            ledger.record_in_order(5, lane, 62 + number);
        }
        match ledger.verdict(4, Ok(())) {
            Err(Fault::Delivery { lost, repeated, reordered, .. }) => [lost, repeated, reordered],
            other => other.map(|()| [0; 3]).expect("no other fault"),
        }
    }

    #[test]
    fn each_fault_is_counted_as_what_it_is() {
        assert_eq!(faults(&[(0, 0), (0, 1), (0, 2), (0, 3)]), [0, 0, 0]);
        assert_eq!(faults(&[(0, 0), (0, 1), (0, 3)]), [1, 0, 0]);
        assert_eq!(faults(&[(0, 0), (0, 1), (0, 2), (0, 0), (0, 3)]), [0, 1, 0]);
        assert_eq!(faults(&[(0, 0), (0, 2), (0, 1), (0, 3)]), [0, 0, 1]);
    }

    #[test]
    fn a_repeated_message_does_not_make_up_for_a_lost_one() {
        assert_eq!(faults(&[(0, 0), (0, 1), (0, 1), (0, 3)]), [1, 1, 0]);
    }

    #[test]
    fn members_of_a_group_may_overtake_each_other_but_not_get_the_same() {
        assert_eq!(faults(&[(0, 1), (0, 3), (1, 0), (1, 2)]), [0, 0, 0]);
        assert_eq!(faults(&[(0, 1), (0, 3), (1, 0), (1, 1), (1, 2)]), [0, 1, 0]);
    }

    #[test]
    fn silence_is_a_loss_only_if_messages_are_missing() {
        let ledger = Ledger::default();
        assert!(matches!(ledger.verdict(1, Err(Fault::Silent)), Err(Fault::Delivery { lost: 1, .. })));
        assert!(matches!(ledger.verdict(0, Err(Fault::Silent)), Err(Fault::Silent)));
        assert!(matches!(ledger.verdict(1, Err(Fault::Closed)), Err(Fault::Closed)));
    }
}
