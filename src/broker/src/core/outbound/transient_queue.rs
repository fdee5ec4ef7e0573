//! An in-memory queue for a transient session, or for a group without persistent members. It holds the messages that do
//! not fit in the send window, ends with its owner, and has limits like a stored queue.

use crate::core::drop_reason::DropReason;
use crate::core::outbound::drops::RecentDrops;
use crate::core::outbound::send_state::DeliveryOptions;
use crate::core::outbound::waiting::memory_per_reference;
use nightjar_base::Wall;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Overflow, Quantity, QueueLimits};
use std::collections::VecDeque;
use std::sync::Arc;

/// The first sequence number. Lower numbers are left for messages that are returned to the front of the queue.
const FIRST_SEQUENCE: u64 = 1 << 62;
/// Memory growth is reported in steps of this size, so that a short burst touches no shared state.
const MEMORY_REPORT_STEP_BYTES: usize = 16 * 1024;
const ENTRY_OVERHEAD_BYTES: usize = size_of::<(u64, TransientMessage)>();

/// One queued message.
pub(crate) struct TransientMessage {
    pub(crate) message: Arc<Message>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: Box<[u32]>,
    pub(crate) share: Option<Arc<str>>,
}

impl TransientMessage {
    /// The memory that the entry uses. The memory of a shared message is divided among all its holders.
    fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + size_of_val(&*self.subscription_ids) + memory_per_reference(&self.message)
    }
}

/// A bounded FIFO queue of messages in memory.
#[derive(Default)]
pub(crate) struct TransientQueue {
    /// The messages with their sequence numbers, in ascending order.
    messages: VecDeque<(u64, TransientMessage)>,
    /// The next sequence number. Numbers are never reused, because a group member does not rescan a number that it has
    /// passed.
    next_sequence: u64,
    total_message_bytes: u64,
    /// A lower bound for the expiry times of the messages.
    next_expiry: Option<Wall>,
    /// The memory of the messages that were pushed since [`Self::take_new_memory`].
    unreported_memory_bytes: usize,
}

impl TransientQueue {
    /// Adds a message. If the queue is full, drops messages according to the overflow policy. Returns false if the
    /// queue is full and the policy is to refuse. The client must then be disconnected, so that it knows that it missed
    /// messages.
    pub(crate) fn push(
        &mut self,
        message: &Arc<Message>,
        options: &DeliveryOptions<'_>,
        limits: &QueueLimits,
        now: Wall,
        drops: &mut RecentDrops,
    ) -> bool {
        let never_fits = limits.messages == 0 || message.size() as u64 > limits.bytes;
        while self.check_room(message, limits, now, drops).is_err() {
            let makes_room = limits.policy == Overflow::DropOldest && !never_fits;
            let oldest = if makes_room { self.pop() } else { None };
            let dropped = oldest.as_ref().map_or(message, |oldest| &oldest.message);
            drops.record(DropReason::QueueFull, dropped.topic_bytes());
            if oldest.is_none() {
                return limits.policy != Overflow::Refuse;
            }
        }
        let entry = self.new_counted_entry(message, options);
        self.unreported_memory_bytes = self.unreported_memory_bytes.saturating_add(entry.memory_bytes());
        let next = self.next_sequence.max(FIRST_SEQUENCE);
        self.messages.push_back((next, entry));
        self.next_sequence = next + 1;
        true
    }

    /// Puts a message back at the front of the queue, and returns its sequence number. The message was already
    /// accepted, so no limit applies.
    pub(crate) fn push_front(&mut self, message: &Arc<Message>, options: &DeliveryOptions<'_>) -> u64 {
        let entry = self.new_counted_entry(message, options);
        let number = self.messages.front().map_or(self.next_sequence.max(FIRST_SEQUENCE), |(first, _)| *first) - 1;
        self.messages.push_front((number, entry));
        number
    }

    fn new_counted_entry(&mut self, message: &Arc<Message>, options: &DeliveryOptions<'_>) -> TransientMessage {
        self.total_message_bytes += message.size() as u64;
        self.next_expiry = self.next_expiry.into_iter().chain(message.expires).min();
        TransientMessage {
            message: Arc::clone(message),
            qos: options.qos,
            retain: options.retain,
            subscription_ids: options.subscription_ids.into(),
            share: options.share.cloned(),
        }
    }

    /// Checks that there is room for `message`, after removing expired ones.
    ///
    /// # Errors
    /// Returns the limit that is reached.
    pub(crate) fn check_room(
        &mut self,
        message: &Message,
        limits: &QueueLimits,
        now: Wall,
        drops: &mut RecentDrops,
    ) -> Result<(), Quantity> {
        if self.exceeded_limit(message, limits).is_some() {
            self.drop_expired(now, drops);
        }
        self.exceeded_limit(message, limits).map_or(Ok(()), Err)
    }

    fn exceeded_limit(&self, message: &Message, limits: &QueueLimits) -> Option<Quantity> {
        limits.reached(self.messages.len() as u64, self.total_message_bytes, message.size() as u64)
    }

    /// Removes expired messages.
    fn drop_expired(&mut self, now: Wall, drops: &mut RecentDrops) {
        if self.next_expiry.is_none_or(|first| first > now) {
            return;
        }
        for (number, entry) in std::mem::take(&mut self.messages) {
            if entry.message.is_expired(now) {
                self.total_message_bytes -= entry.message.size() as u64;
                drops.record(DropReason::Expired, entry.message.topic_bytes());
            } else {
                self.messages.push_back((number, entry));
            }
        }
        self.next_expiry = self.messages.iter().filter_map(|(_, entry)| entry.message.expires).min();
    }

    pub(crate) fn oldest(&self) -> Option<&Arc<Message>> {
        self.messages.front().map(|(_, entry)| &entry.message)
    }

    /// Whether any message has the number `next` or a higher one.
    pub(crate) fn has_messages_from(&self, next: u64) -> bool {
        self.messages.back().is_some_and(|(number, _)| *number >= next)
    }

    /// Takes the oldest message.
    pub(crate) fn pop(&mut self) -> Option<TransientMessage> {
        let (_, entry) = self.messages.pop_front()?;
        self.total_message_bytes -= entry.message.size() as u64;
        Some(entry)
    }

    /// Removes the oldest `wanted` message whose sequence number is at least `next`, and advances `next` past it.
    /// `first_unseen` returns the first sequence number, from a given one on, that the caller has not examined yet.
    pub(crate) fn take_first_wanted(
        &mut self,
        next: &mut u64,
        first_unseen: impl Fn(u64) -> u64,
        wanted: impl Fn(&Arc<Message>) -> bool,
    ) -> Option<TransientMessage> {
        let index_of = |next: u64| self.messages.partition_point(|(number, _)| *number < next);
        let mut at = index_of(*next);
        loop {
            let (number, entry) = self.messages.get(at)?;
            *next = first_unseen(*number);
            if *next > *number {
                at = index_of(*next);
                continue;
            }
            *next += 1;
            if wanted(&entry.message) {
                break;
            }
            at += 1;
        }
        let (_, entry) = self.messages.remove(at)?;
        self.total_message_bytes -= entry.message.size() as u64;
        Some(entry)
    }

    /// The memory that the queue uses.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.messages.iter().map(|(_, entry)| entry.memory_bytes()).sum()
    }

    /// The memory added since the last report, once it reaches [`MEMORY_REPORT_STEP_BYTES`].
    #[inline]
    pub(crate) fn take_new_memory(&mut self) -> Option<usize> {
        (self.unreported_memory_bytes >= MEMORY_REPORT_STEP_BYTES)
            .then(|| std::mem::take(&mut self.unreported_memory_bytes))
    }

    /// Shrinks the queue to the fraction `part / whole`, dropping the oldest or newest messages according to the
    /// policy. Queues that share messages drop the same messages, so their memory is freed. Shared-subscription
    /// messages stay, because another member may need them.
    pub(crate) fn shrink(&mut self, (part, whole): (usize, usize), policy: Overflow, drops: &mut RecentDrops) {
        let weight = |queue: &Self| {
            u128::from(queue.total_message_bytes) + (queue.messages.len() * ENTRY_OVERHEAD_BYTES) as u128
        };
        let goal = weight(self) * part as u128 / whole.max(1) as u128;
        let is_newest_first = policy == Overflow::DropNewest;
        let mut kept = Vec::new();
        while weight(self) > goal {
            let next = if is_newest_first { self.messages.pop_back() } else { self.messages.pop_front() };
            let Some((number, entry)) = next else { break };
            if entry.share.is_some() {
                kept.push((number, entry));
                continue;
            }
            self.total_message_bytes -= entry.message.size() as u64;
            drops.record(DropReason::QueueFull, entry.message.topic_bytes());
        }
        for message in kept.into_iter().rev() {
            if is_newest_first { self.messages.push_back(message) } else { self.messages.push_front(message) }
        }
        self.messages.shrink_to(2 * self.messages.len());
    }

    /// The number of messages, and their total size.
    pub(crate) fn message_count_and_bytes(&self) -> (usize, u64) {
        (self.messages.len(), self.total_message_bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(crate) fn into_messages(self) -> impl Iterator<Item = TransientMessage> {
        self.messages.into_iter().map(|(_, entry)| entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes_after_pushing(policy: Overflow, sizes: &[usize]) -> (Vec<usize>, bool) {
        let limits = QueueLimits { messages: 3, bytes: 1_000, policy };
        let mut queue = TransientQueue::default();
        let mut stays_connected = true;
        for &size in sizes {
            let mut message = Message::new("t", &[], &vec![0; size]);
            // Every message of an odd size expires at once.
            message.expires = (size % 2 == 1).then_some(Wall(1));
            let options = DeliveryOptions {
                qos: QoS::AtLeastOnce,
                retain: false,
                subscription_ids: &[],
                share: None,
                topic_prefix: None,
            };
            stays_connected &= queue.push(&Arc::new(message), &options, &limits, Wall(9), &mut RecentDrops::default());
        }
        (queue.into_messages().map(|entry| entry.message.payload().len()).collect(), stays_connected)
    }

    #[test]
    fn a_full_queue_follows_its_policy() {
        assert_eq!(sizes_after_pushing(Overflow::DropOldest, &[2, 4, 6, 8]), (vec![4, 6, 8], true));
        assert_eq!(sizes_after_pushing(Overflow::DropNewest, &[2, 4, 6, 8]), (vec![2, 4, 6], true));
        assert_eq!(sizes_after_pushing(Overflow::Refuse, &[2, 4, 6, 8]), (vec![2, 4, 6], false));
        assert_eq!(sizes_after_pushing(Overflow::DropOldest, &[100, 500, 300]), (vec![500, 300], true));
    }

    #[test]
    fn shrinking_follows_the_overflow_policy() {
        let remaining = |policy| {
            let mut queue = TransientQueue::default();
            let limits = QueueLimits::UNLIMITED;
            let share: Arc<str> = "$share/g/t".into();
            for (topic, share) in [("job", Some(&share)), ("a", None), ("b", None), ("c", None)] {
                let options = DeliveryOptions {
                    qos: QoS::AtLeastOnce,
                    retain: false,
                    subscription_ids: &[],
                    share,
                    topic_prefix: None,
                };
                let message = Arc::new(Message::new(topic, &[], &[0; 1_000]));
                queue.push(&message, &options, &limits, Wall(0), &mut RecentDrops::default());
            }
            queue.shrink((6, 10), policy, &mut RecentDrops::default());
            queue.into_messages().map(|entry| entry.message.topic().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(remaining(Overflow::DropOldest), ["job", "c"]);
        assert_eq!(remaining(Overflow::DropNewest), ["job", "a"]);
    }

    /// A member that skips the first message and takes the second must still see later messages.
    #[test]
    fn sequence_numbers_are_never_reused() {
        let limits = QueueLimits { messages: 9, bytes: 1_000, policy: Overflow::Refuse };
        let options = DeliveryOptions {
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_ids: &[],
            share: None,
            topic_prefix: None,
        };
        let message = |topic: &str| Arc::new(Message::new(topic, &[], b""));
        let mut queue = TransientQueue::default();
        let mut next = 0;
        ["second", "first"].iter().for_each(|topic| _ = queue.push_front(&message(topic), &options));
        let mut take = |queue: &mut TransientQueue| {
            let taken = queue.take_first_wanted(&mut next, |from| from, |message| message.topic() != "first");
            taken.map(|entry| entry.message.topic().to_owned())
        };
        assert_eq!(take(&mut queue).as_deref(), Some("second"));
        assert!(queue.push(&message("third"), &options, &limits, Wall(0), &mut RecentDrops::default()));
        assert_eq!(take(&mut queue).as_deref(), Some("third"));
    }

    #[test]
    fn an_oversized_message_evicts_nothing() {
        assert_eq!(sizes_after_pushing(Overflow::DropOldest, &[2, 4, 5_000]), (vec![2, 4], true));
        assert_eq!(sizes_after_pushing(Overflow::Refuse, &[2, 5_000]), (vec![2], false));
    }

    #[test]
    fn expired_messages_go_first() {
        assert_eq!(sizes_after_pushing(Overflow::DropNewest, &[2, 1, 3, 4, 6]), (vec![2, 4, 6], true));
        assert_eq!(sizes_after_pushing(Overflow::DropOldest, &[2, 1, 4, 6]), (vec![2, 4, 6], true));
    }
}
