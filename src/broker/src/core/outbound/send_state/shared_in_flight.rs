//! The unacknowledged messages of shared subscriptions without a stored queue. They go to another member if this one
//! leaves.
//!
//! Nearly all are acknowledged quickly, so their bytes are appended to one buffer per client. An allocation per message
//! would cost more than the rest of its delivery. The few slow ones are allocated once most others are acknowledged.

use crate::core::limits::memory_budget::{MemoryBudget, MemoryCharge, MemoryPool};
use crate::core::message::MessageView;
use crate::core::outbound::send_state::SharedInFlight;
use crate::core::outbound::share_label;
use nightjar_base::Wall;
use nightjar_mqtt::{Message, QoS};
use std::collections::VecDeque;
use std::sync::Arc;

/// An in-flight message larger than this gets its own allocation, instead of being copied into the client's buffer.
const MAX_COPIED_BYTES: usize = 4 * 1024;
/// When the list has more in-flight records than this and most of them are acknowledged, the list is compacted.
const COMPACTION_THRESHOLD: usize = 1024;
/// An empty buffer with a larger capacity than this is freed.
const MAX_KEPT_BYTES: usize = 64 * 1024;

#[derive(Default)]
pub(super) struct InFlightMessages {
    /// The memory charge for the messages that are larger than [`MAX_COPIED_BYTES`].
    large_message_charge: Option<MemoryCharge>,
    records: VecDeque<InFlightRecord>,
    /// The concatenated topics, properties and payloads of the copied messages.
    copied_message_bytes: VecDeque<u8>,
    /// The number of unacknowledged records.
    unacknowledged_count: usize,
    /// The shared subscriptions that records refer to by index.
    interned_shares: Vec<Arc<str>>,
}

struct InFlightRecord {
    sequence: u64,
    share: InternedShareLabel,
    /// The quality of service of the delivery.
    qos: QoS,
    is_acknowledged: bool,
    content: InFlightContent,
}

enum InternedShareLabel {
    /// The shared subscription at this index of `InFlightMessages::interned_shares`.
    Listed(usize),
    /// A shared subscription together with a hash key. There is one such label per topic or publisher, which is too
    /// many to list in `interned_shares`.
    Keyed(Arc<str>),
}

enum InFlightContent {
    Allocated(Arc<Message>),
    Copied { lengths: [usize; 3], qos: QoS, retain: bool, expires: Option<Wall> },
}

impl InFlightMessages {
    pub(super) fn push(
        &mut self,
        sequence: u64,
        source: &MessageView<'_>,
        qos: QoS,
        share: &Arc<str>,
        memory: &Arc<MemoryBudget>,
    ) {
        let parts = source.publish_parts();
        let fields = [parts.topic, parts.properties, parts.payload];
        let lengths = fields.map(<[u8]>::len);
        let content = match source.message_if_allocated() {
            Some(message) => InFlightContent::Allocated(Arc::clone(message)),
            None if lengths.iter().sum::<usize>() > MAX_COPIED_BYTES => {
                InFlightContent::Allocated(Arc::clone(source.message()))
            }
            None => {
                fields.iter().for_each(|field| self.copied_message_bytes.extend(*field));
                InFlightContent::Copied { lengths, qos: source.qos, retain: source.retain, expires: source.expires() }
            }
        };
        if let bytes @ 1.. = content.size_if_large() {
            let charge = self.large_message_charge.get_or_insert_with(|| memory.new_charge(MemoryPool::SharedInFlight));
            charge.set_bytes(charge.bytes() + bytes);
        }
        let share = self.intern_share(share);
        self.records.push_back(InFlightRecord { sequence, share, qos, is_acknowledged: false, content });
        self.unacknowledged_count += 1;
    }

    /// Whether the client holds a large unacknowledged message while the memory pool for such messages is full.
    pub(super) fn exceeds_memory_budget(&self, watermark: u64) -> bool {
        self.large_message_charge
            .as_ref()
            .is_some_and(|charge| charge.bytes() > 0 && charge.is_pool_exceeded(watermark))
    }

    fn intern_share(&mut self, share: &Arc<str>) -> InternedShareLabel {
        if let Some(index) = self.interned_shares.iter().position(|known| Arc::ptr_eq(known, share)) {
            return InternedShareLabel::Listed(index);
        }
        if share_label::parse(share).is_some() {
            return InternedShareLabel::Keyed(Arc::clone(share));
        }
        if self.records.is_empty() {
            self.interned_shares.clear();
        }
        self.interned_shares.push(Arc::clone(share));
        InternedShareLabel::Listed(self.interned_shares.len() - 1)
    }

    /// Records that the client has received the message with `sequence`.
    pub(super) fn record_received(&mut self, sequence: u64) {
        // Clients acknowledge in order [MQTT-4.6.0-2], so the acknowledged message is nearly always the first record.
        let index = match self.records.front() {
            Some(first) if first.sequence == sequence => 0,
            _ => match self.records.binary_search_by_key(&sequence, |record| record.sequence) {
                Ok(index) => index,
                Err(_) => return,
            },
        };
        let record = &mut self.records[index];
        if !std::mem::replace(&mut record.is_acknowledged, true) {
            self.unacknowledged_count -= 1;
            if let Some(charge) = &self.large_message_charge {
                charge.set_bytes(charge.bytes() - record.content.size_if_large());
            }
            if matches!(record.content, InFlightContent::Allocated(_)) {
                // Free the message now, because an earlier unacknowledged record may keep this one in the list for
                // long.
                record.content =
                    InFlightContent::Copied { lengths: [0; 3], qos: record.qos, retain: false, expires: None };
            }
        }
        while let Some(record) = self.records.pop_front_if(|record| record.is_acknowledged) {
            if let InFlightContent::Copied { lengths, .. } = record.content {
                self.copied_message_bytes.drain(..lengths.iter().sum::<usize>());
            }
        }
        if self.records.len() > COMPACTION_THRESHOLD && self.records.len() > 4 * self.unacknowledged_count {
            self.compact();
        }
        if self.copied_message_bytes.is_empty() && self.copied_message_bytes.capacity() > MAX_KEPT_BYTES {
            self.copied_message_bytes = VecDeque::new();
        }
    }

    /// Removes the acknowledged records. The remaining messages move from the shared buffer to their own allocations.
    fn compact(&mut self) {
        let mut bytes = &*self.copied_message_bytes.make_contiguous();
        for record in &mut self.records {
            let fields = record.content.split_off_fields(&mut bytes);
            if !record.is_acknowledged {
                record.content = InFlightContent::Allocated(record.content.to_message(fields));
            }
        }
        self.records.retain(|record| !record.is_acknowledged);
        self.records.shrink_to_fit();
        self.copied_message_bytes = VecDeque::new();
    }

    /// Returns all unacknowledged messages, in order.
    pub(super) fn into_messages(mut self) -> Vec<SharedInFlight> {
        let mut bytes = &*self.copied_message_bytes.make_contiguous();
        let mut messages = Vec::with_capacity(self.unacknowledged_count);
        for InFlightRecord { share, qos, is_acknowledged: is_done, content, .. } in self.records {
            let fields = content.split_off_fields(&mut bytes);
            if !is_done {
                let message = content.to_message(fields);
                let share = match share {
                    InternedShareLabel::Listed(index) => Arc::clone(&self.interned_shares[index]),
                    InternedShareLabel::Keyed(label) => label,
                };
                messages.push(SharedInFlight { message, qos, share });
            }
        }
        messages
    }
}

impl InFlightContent {
    fn size_if_large(&self) -> u64 {
        let Self::Allocated(message) = self else { return 0 };
        Some(message.topic_bytes().len() + message.properties_and_payload().len())
            .filter(|bytes| *bytes > MAX_COPIED_BYTES)
            .map_or(0, |bytes| bytes as u64)
    }

    /// Splits a copied message's topic, properties and payload off the front of `bytes`.
    fn split_off_fields<'a>(&self, bytes: &mut &'a [u8]) -> [&'a [u8]; 3] {
        match self {
            Self::Allocated(_) => [&[]; 3],
            Self::Copied { lengths, .. } => lengths.map(|length| {
                let (field, rest) = bytes.split_at(length);
                *bytes = rest;
                field
            }),
        }
    }

    fn to_message(&self, [topic, properties, payload]: [&[u8]; 3]) -> Arc<Message> {
        match self {
            Self::Allocated(message) => Arc::clone(message),
            Self::Copied { qos, retain, expires, .. } => {
                let mut message = Message::new(std::str::from_utf8(topic).unwrap_or_default(), properties, payload);
                (message.qos, message.retain, message.expires) = (*qos, *retain, *expires);
                Arc::new(message)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unacknowledged_messages_remain_in_order() {
        let shares: [Arc<str>; 2] = ["$share/a/t".into(), "$share/b/t".into()];
        let large = "x".repeat(MAX_COPIED_BYTES);
        let payloads = ["one", "two", &large, "four", "", "six"];
        let mut in_flight = InFlightMessages::default();
        for (number, payload) in payloads.iter().enumerate() {
            let expiry = Some((number as u32, Wall(1_000_000)));
            let view = MessageView::from_parts("topic", &[], payload.as_bytes(), QoS::ExactlyOnce, true, expiry);
            in_flight.push(10 + number as u64, &view, QoS::AtLeastOnce, &shares[number % 2], &Arc::default());
        }
        // Acknowledge out of order, and include an unknown sequence number.
        [11, 10, 13, 99].into_iter().for_each(|sequence| in_flight.record_received(sequence));
        let remaining = in_flight.into_messages();
        let seen: Vec<_> =
            remaining.iter().map(|shared| (shared.message.payload(), &*shared.share, shared.message.expires)).collect();
        let expected = [2, 4, 5].map(|number: usize| {
            (payloads[number].as_bytes(), &*shares[number % 2], Some(Wall(1_000_000 + number as u64 * 1_000)))
        });
        assert_eq!(seen, expected);
        assert!(remaining.iter().all(|shared| shared.message.topic() == "topic"
            && shared.message.retain
            && shared.qos == QoS::AtLeastOnce));
    }

    #[test]
    fn a_large_message_is_freed_when_it_is_done_and_counts_until_then() {
        let mut in_flight = InFlightMessages::default();
        let share = "$share/a/t".into();
        let [small, large] = [1, 100_000].map(|bytes| Arc::new(Message::new("t", &[], &vec![7; bytes])));
        in_flight.push(0, &MessageView::from_message(&small, Wall(0)), QoS::AtLeastOnce, &share, &Arc::default());
        assert!(!in_flight.exceeds_memory_budget(0));
        in_flight.push(1, &MessageView::from_message(&large, Wall(0)), QoS::AtLeastOnce, &share, &Arc::default());
        assert!(in_flight.exceeds_memory_budget(8 * 99_999) && !in_flight.exceeds_memory_budget(u64::MAX));
        in_flight.record_received(1);
        assert!(Arc::strong_count(&large) == 1 && !in_flight.exceeds_memory_budget(0));
    }

    #[test]
    fn an_empty_buffer_is_small() {
        let mut in_flight = InFlightMessages::default();
        let view = MessageView::from_parts("topic", &[], &[0; 4_000], QoS::AtLeastOnce, false, None);
        for sequence in 0..100 {
            in_flight.push(sequence, &view, QoS::AtLeastOnce, &"$share/a/t".into(), &Arc::default());
        }
        assert!(in_flight.copied_message_bytes.capacity() > MAX_KEPT_BYTES);
        (0..100).for_each(|sequence| in_flight.record_received(sequence));
        assert!(in_flight.copied_message_bytes.capacity() == 0 && in_flight.records.is_empty());
    }
    #[test]
    fn a_slow_acknowledgement_does_not_pin_later_messages() {
        let mut in_flight = InFlightMessages::default();
        let view = MessageView::from_parts("topic", &[], &[7; 1_000], QoS::AtLeastOnce, false, None);
        let share: Arc<str> = "$share/a/t".into();
        for sequence in 0..100_000 {
            in_flight.push(sequence, &view, QoS::AtLeastOnce, &share, &Arc::default());
            if sequence % 30_000 != 0 {
                in_flight.record_received(sequence);
            }
            assert!(in_flight.records.len() <= 2 * COMPACTION_THRESHOLD);
        }
        assert!(in_flight.copied_message_bytes.capacity() < 4_000_000);
        assert_eq!(in_flight.into_messages().len(), 4);
    }
}
