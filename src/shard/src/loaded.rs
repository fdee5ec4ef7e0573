//! Large messages that are in the tables and at the same time in use: whoever reads one again shares it.

use crate::large_messages::THRESHOLD;
use nightjar_base::fnv1a;
use nightjar_mqtt::Message;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// Messages by the number of their row and, where that row can change, the log index that tells its contents apart.
#[derive(Debug, Default)]
pub(crate) struct LoadedMessages(RefCell<Loaded>);

#[derive(Debug, Default)]
struct Loaded {
    messages: HashMap<(u64, u64), Weak<Message>>,
    /// The number of messages at which those that nobody uses any more are forgotten.
    sweep_at: usize,
}

impl LoadedMessages {
    /// The message, if somebody uses it.
    pub(crate) fn get(&self, row: u64, index: u64) -> Option<Arc<Message>> {
        self.0.borrow().messages.get(&(row, index))?.upgrade()
    }

    /// The message itself, or an equal one that came here before and is still in use. For messages without a row, so the
    /// numbers are made of topic and size.
    pub(crate) fn share(&self, message: Arc<Message>) -> Arc<Message> {
        if message.size() <= THRESHOLD {
            return message;
        }
        let (topic, size) = (fnv1a(message.topic_bytes()), message.size() as u64);
        let known = self.get(topic, size).filter(|known| Arc::ptr_eq(known, &message) || *known == message);
        known.unwrap_or_else(|| {
            self.note(topic, size, &message);
            message
        })
    }

    /// Notes a message that was read, or is about to leave memory.
    pub(crate) fn note(&self, row: u64, index: u64, message: &Arc<Message>) {
        let Loaded { messages, sweep_at } = &mut *self.0.borrow_mut();
        messages.insert((row, index), Arc::downgrade(message));
        if messages.len() > *sweep_at {
            messages.retain(|_, message| message.strong_count() > 0);
            *sweep_at = 2 * messages.len() + 16;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_message_is_shared_as_long_as_somebody_uses_it() {
        let loaded = LoadedMessages::default();
        let message = Arc::new(Message::new("t", &[], b"1"));
        loaded.note(7, 1, &message);
        assert!(Arc::ptr_eq(&loaded.get(7, 1).unwrap(), &message));
        assert!(loaded.get(7, 2).is_none());
        drop(message);
        assert!(loaded.get(7, 1).is_none());
        (0..1000).for_each(|row| loaded.note(row, 1, &Arc::new(Message::new("t", &[], b"1"))));
        assert!(loaded.0.borrow().messages.len() < 40, "what is not in use takes no memory");
    }
}
