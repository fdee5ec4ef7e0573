//! The last Sparkplug B BIRTH message of each edge node and device.
//!
//! Only a BIRTH has the names and data types of the metrics, and it is neither retained nor repeated. The dashboard
//! therefore needs the last one even if no operator was watching when it arrived.

use nightjar_base::Wall;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The memory limit for all stored BIRTH messages. Above the limit, the oldest messages are evicted.
const MAX_TOTAL_BYTES: usize = 16 << 20;
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The approximate memory that a message needs besides its topic and payload.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Whether the topic is that of an NBIRTH or DBIRTH, possibly below a mount point or a bridge's prefix.
pub(crate) fn is_sparkplug_birth_topic(topic: &str) -> bool {
    // This runs for each new route, so the length is tested first.
    topic.len() > "spBv1.0//NBIRTH/".len()
        && topic.as_bytes().contains(&b'B')
        && topic.contains("BIRTH/")
        && topic.contains("spBv1.0/")
}

#[derive(Default)]
pub(crate) struct SparkplugBirths(Mutex<StoredBirths>);

struct BirthMessage {
    /// This message's key in `StoredBirths::topics_by_age`. Newer messages have higher numbers.
    arrival_number: u64,
    arrived_at: Wall,
    payload: Arc<[u8]>,
}

#[derive(Default)]
struct StoredBirths {
    births_by_topic: HashMap<Arc<str>, BirthMessage>,
    topics_by_age: BTreeMap<u64, Arc<str>>,
    total_bytes: usize,
}

impl StoredBirths {
    fn remove(&mut self, topic: &str) {
        if let Some(BirthMessage { arrival_number: number, payload, .. }) = self.births_by_topic.remove(topic) {
            self.topics_by_age.remove(&number);
            self.total_bytes -= ENTRY_OVERHEAD_BYTES + topic.len() + payload.len();
        }
    }
}

impl SparkplugBirths {
    #[cold]
    pub(crate) fn record(&self, topic: &Arc<str>, payload: &[u8], now: Wall) {
        let mut stored = self.0.lock();
        // Remove the previous BIRTH even if the new one is too large to store, because its metric aliases are outdated.
        stored.remove(topic);
        if payload.len() > MAX_MESSAGE_BYTES {
            return;
        }
        let number = stored.topics_by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        stored.topics_by_age.insert(number, Arc::clone(topic));
        stored.births_by_topic.insert(
            Arc::clone(topic),
            BirthMessage { arrival_number: number, arrived_at: now, payload: payload.into() },
        );
        stored.total_bytes += ENTRY_OVERHEAD_BYTES + topic.len() + payload.len();
        while stored.total_bytes > MAX_TOTAL_BYTES
            && let Some(oldest) = stored.topics_by_age.first_key_value().map(|(_, topic)| Arc::clone(topic))
        {
            stored.remove(&oldest);
        }
    }

    pub(crate) fn last_on_topic(&self, topic: &str) -> Option<(Wall, Arc<[u8]>)> {
        self.0.lock().births_by_topic.get(topic).map(|birth| (birth.arrived_at, Arc::clone(&birth.payload)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sparkplug_births_match() {
        assert!(
            is_sparkplug_birth_topic("spBv1.0/g/NBIRTH/n") && is_sparkplug_birth_topic("site/spBv1.0/g/DBIRTH/n/d")
        );
        assert!(
            !is_sparkplug_birth_topic("spBv1.0/g/NDATA/n") && !is_sparkplug_birth_topic("hospital/ward-7/BIRTH/count")
        );
    }

    #[test]
    fn the_oldest_messages_are_forgotten_at_the_limit() {
        let births = SparkplugBirths::default();
        let payload = vec![0; MAX_MESSAGE_BYTES];
        for number in 0..40 {
            births.record(&number.to_string().into(), &payload, Wall(number));
            births.record(&"restarting".into(), b"x", Wall(number));
        }
        assert!(births.0.lock().total_bytes <= MAX_TOTAL_BYTES);
        assert!(births.last_on_topic("0").is_none() && births.last_on_topic("39").is_some());
        assert_eq!(births.last_on_topic("restarting").map(|(at, _)| at), Some(Wall(39)));
        births.record(&"restarting".into(), &[payload, vec![0]].concat(), Wall(50));
        assert!(births.last_on_topic("restarting").is_none());
    }
}
