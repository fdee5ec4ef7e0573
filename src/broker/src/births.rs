//! The last Sparkplug B BIRTH message of each edge node and device.
//!
//! Only a BIRTH has the names and data types of the metrics, and it is neither retained nor repeated. The dashboard
//! therefore needs the last one even if no operator was watching when it arrived.

use nightjar_base::Wall;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The memory limit for all messages. Above it, the oldest are evicted.
const MAX_TOTAL_BYTES: usize = 16 << 20;
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The approximate memory that a message needs besides its topic and payload.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Whether the topic is that of an NBIRTH or DBIRTH, possibly below a mount point or a bridge's prefix.
pub(crate) fn is_birth(topic: &str) -> bool {
    // This runs for each new route, so the length is tested first.
    topic.len() > "spBv1.0//NBIRTH/".len()
        && topic.as_bytes().contains(&b'B')
        && topic.contains("BIRTH/")
        && topic.contains("spBv1.0/")
}

#[derive(Default)]
pub(crate) struct Births(Mutex<StoredBirths>);

struct Birth {
    /// The key in `by_age`.
    number: u64,
    arrived: Wall,
    payload: Arc<[u8]>,
}

#[derive(Default)]
struct StoredBirths {
    by_topic: HashMap<Arc<str>, Birth>,
    by_age: BTreeMap<u64, Arc<str>>,
    bytes: usize,
}

impl StoredBirths {
    fn remove(&mut self, topic: &str) {
        if let Some(Birth { number, payload, .. }) = self.by_topic.remove(topic) {
            self.by_age.remove(&number);
            self.bytes -= ENTRY_OVERHEAD_BYTES + topic.len() + payload.len();
        }
    }
}

impl Births {
    #[cold]
    pub(crate) fn record(&self, topic: &Arc<str>, payload: &[u8], now: Wall) {
        let mut stored = self.0.lock();
        // Remove the previous BIRTH even if the new one is too large to store, because its metric aliases are outdated.
        stored.remove(topic);
        if payload.len() > MAX_MESSAGE_BYTES {
            return;
        }
        let number = stored.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        stored.by_age.insert(number, Arc::clone(topic));
        stored.by_topic.insert(Arc::clone(topic), Birth { number, arrived: now, payload: payload.into() });
        stored.bytes += ENTRY_OVERHEAD_BYTES + topic.len() + payload.len();
        while stored.bytes > MAX_TOTAL_BYTES
            && let Some(oldest) = stored.by_age.first_key_value().map(|(_, topic)| Arc::clone(topic))
        {
            stored.remove(&oldest);
        }
    }

    pub(crate) fn last(&self, topic: &str) -> Option<(Wall, Arc<[u8]>)> {
        self.0.lock().by_topic.get(topic).map(|birth| (birth.arrived, Arc::clone(&birth.payload)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sparkplug_births_match() {
        assert!(is_birth("spBv1.0/g/NBIRTH/n") && is_birth("site/spBv1.0/g/DBIRTH/n/d"));
        assert!(!is_birth("spBv1.0/g/NDATA/n") && !is_birth("hospital/ward-7/BIRTH/count"));
    }

    #[test]
    fn the_oldest_messages_are_forgotten_at_the_limit() {
        let births = Births::default();
        let payload = vec![0; MAX_MESSAGE_BYTES];
        for number in 0..40 {
            births.record(&number.to_string().into(), &payload, Wall(number));
            births.record(&"restarting".into(), b"x", Wall(number));
        }
        assert!(births.0.lock().bytes <= MAX_TOTAL_BYTES);
        assert!(births.last("0").is_none() && births.last("39").is_some());
        assert_eq!(births.last("restarting").map(|(at, _)| at), Some(Wall(39)));
        births.record(&"restarting".into(), &[payload, vec![0]].concat(), Wall(50));
        assert!(births.last("restarting").is_none());
    }
}
