//! Large messages that are in use: whoever reads or decodes one again shares it.

use crate::large_messages::THRESHOLD;
use nightjar_base::{Wall, fnv1a};
use nightjar_mqtt::Message;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

/// So many bytes at either end of a payload, and so many spread over it, tell messages of one topic and size apart.
const SAMPLE: usize = 64;

/// Those of all shards, by their content. It changes no state: only whether equal messages have one address.
static BY_CONTENT: LazyLock<Mutex<LoadedMessages>> = LazyLock::new(Mutex::default);

/// The message itself, or an equal one that came here before, was `published` at the same time, and is still in use.
pub(crate) fn share(message: Arc<Message>, published: Option<Wall>) -> Arc<Message> {
    if message.size() <= THRESHOLD {
        return message;
    }
    let payload = message.payload();
    let spread = payload.iter().step_by(payload.len() / SAMPLE + 1);
    let ends = payload.iter().take(SAMPLE).chain(payload.iter().rev().take(SAMPLE));
    let content = fnv1a(&message.topic_bytes().iter().chain(spread).chain(ends).copied().collect::<Vec<u8>>());
    let other = message.size() as u64 ^ published.map_or(0, |at| at.0 << 28);
    // Not locked while megabytes are compared.
    let all = || BY_CONTENT.lock().unwrap_or_else(PoisonError::into_inner);
    let known = all().get(content, other);
    known.filter(|known| Arc::ptr_eq(known, &message) || *known == message).unwrap_or_else(|| {
        all().note(content, other, &message);
        message
    })
}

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
