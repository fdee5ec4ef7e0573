//! Tracks the large messages in memory, so that reading or decoding one again shares the existing allocation.

use crate::large_messages::MAX_INLINE_BYTES;
use nightjar_base::{Wall, fnv1a};
use nightjar_mqtt::Message;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

/// The number of bytes hashed from each end of a payload, and from evenly spaced positions within it.
const HASH_SAMPLE_BYTES: usize = 64;

/// The large in-memory messages of all shards, by content hash. The map only lets equal messages share an allocation,
/// and never affects a shard's state.
static MESSAGES_BY_CONTENT_HASH: LazyLock<Mutex<LoadedMessages>> = LazyLock::new(Mutex::default);

/// Returns an equal message with the same `published` time if one is still in memory. Otherwise registers and returns
/// `message`.
pub(crate) fn intern(message: Arc<Message>, published: Option<Wall>) -> Arc<Message> {
    if message.size() <= MAX_INLINE_BYTES {
        return message;
    }
    let payload = message.payload();
    let spread = payload.iter().step_by(payload.len() / HASH_SAMPLE_BYTES + 1);
    let ends = payload.iter().take(HASH_SAMPLE_BYTES).chain(payload.iter().rev().take(HASH_SAMPLE_BYTES));
    let content = fnv1a(&message.topic_bytes().iter().chain(spread).chain(ends).copied().collect::<Vec<u8>>());
    let other = message.size() as u64 ^ published.map_or(0, |at| at.0 << 28);
    // The lock is released before the comparison, which may cover megabytes.
    let all = || MESSAGES_BY_CONTENT_HASH.lock().unwrap_or_else(PoisonError::into_inner);
    let known = all().get(content, other);
    known.filter(|known| Arc::ptr_eq(known, &message) || *known == message).unwrap_or_else(|| {
        all().register(content, other, &message);
        message
    })
}

/// Returns an equal message if a large one is still in memory, so that many readers of a stream share one copy.
#[must_use]
pub fn share_message(message: Arc<Message>) -> Arc<Message> {
    intern(message, None)
}

/// Weak references to messages, by row number and log index. The index distinguishes versions of a row that can change.
#[derive(Debug, Default)]
pub(crate) struct LoadedMessages(RefCell<WeakMessages>);

#[derive(Debug, Default)]
struct WeakMessages {
    messages: HashMap<(u64, u64), Weak<Message>>,
    /// The map size above which dead weak references are removed.
    sweep_threshold: usize,
}

impl LoadedMessages {
    /// Returns the message if it is still in memory.
    pub(crate) fn get(&self, row: u64, index: u64) -> Option<Arc<Message>> {
        self.0.borrow().messages.get(&(row, index))?.upgrade()
    }

    /// Remembers a message by a weak reference. Called when the message was just read, or when the shard is about to
    /// drop it.
    pub(crate) fn register(&self, row: u64, index: u64, message: &Arc<Message>) {
        let WeakMessages { messages, sweep_threshold } = &mut *self.0.borrow_mut();
        messages.insert((row, index), Arc::downgrade(message));
        if messages.len() > *sweep_threshold {
            messages.retain(|_, message| message.strong_count() > 0);
            *sweep_threshold = 2 * messages.len() + 16;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_message_is_shared_while_it_is_in_use() {
        let loaded = LoadedMessages::default();
        let message = Arc::new(Message::new("t", &[], b"1"));
        loaded.register(7, 1, &message);
        assert!(Arc::ptr_eq(&loaded.get(7, 1).unwrap(), &message));
        assert!(loaded.get(7, 2).is_none());
        drop(message);
        assert!(loaded.get(7, 1).is_none());
        (0..1000).for_each(|row| loaded.register(row, 1, &Arc::new(Message::new("t", &[], b"1"))));
        assert!(loaded.0.borrow().messages.len() < 40, "dead references are removed");
    }
}
