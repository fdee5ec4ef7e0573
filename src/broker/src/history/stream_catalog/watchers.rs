//! Wakes the readers of a stream when it records a message that matches their filters.
//!
//! A reader also learns which offsets had no match while it slept. It skips them without reading, and does not mistake
//! them for missed messages if they are trimmed meanwhile.

use nightjar_base::SessionId;
use nightjar_mqtt::SubscriptionOptions;
use nightjar_router::Router;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

const NO_MATCH: u64 = u64::MAX;
/// The publisher that is given to the router. No watch has this ID.
const NO_PUBLISHER: u64 = 0;

struct Watcher {
    /// The offset of the first match since the reader last asked, or [`NO_MATCH`].
    first_match: AtomicU64,
    wakeup: Arc<Notify>,
}

#[derive(Default)]
struct WatchedStream {
    filters: Router<Arc<Watcher>>,
    /// The latest offsets that were matched against the filters without a gap. A snapshot adds messages unseen.
    examined: Range<u64>,
}

#[derive(Default)]
struct Registry {
    streams: BTreeMap<SessionId, WatchedStream>,
    /// The wakeups of all watches, by ID.
    wakeups: BTreeMap<u64, Arc<Notify>>,
    last_id: u64,
}

/// The filters of this node's stream readers.
#[derive(Default)]
pub(crate) struct StreamWatchers(Mutex<Registry>);

impl StreamWatchers {
    /// Notifies `wakeup` of each message that matches `filter`, until the result is dropped.
    pub(crate) fn watch(self: &Arc<Self>, stream: SessionId, filter: Arc<str>, wakeup: Arc<Notify>) -> StreamWatch {
        let registry = &mut *self.0.lock();
        registry.last_id += 1;
        let (id, watched) = (registry.last_id, registry.streams.entry(stream).or_default());
        registry.wakeups.insert(id, Arc::clone(&wakeup));
        let watcher = Arc::new(Watcher { first_match: NO_MATCH.into(), wakeup });
        watched.filters.subscribe(&filter, None, id, &watcher, SubscriptionOptions::default());
        StreamWatch { watchers: Arc::clone(self), id, stream, filter, watcher, since: watched.examined.end }
    }

    /// Announces a recorded message. The calls for one stream must be in the order of the offsets.
    pub(crate) fn announce(&self, stream: SessionId, offset: u64, topic: &[u8]) {
        let mut registry = self.0.lock();
        let Some(WatchedStream { filters, examined }) = registry.streams.get_mut(&stream) else { return };
        *examined = if examined.end == offset { examined.start } else { offset }..offset + 1;
        for recipient in filters.plan(str::from_utf8(topic).unwrap_or_default(), NO_PUBLISHER).receivers {
            if recipient.handle.first_match.fetch_min(offset, Ordering::Relaxed) == NO_MATCH {
                recipient.handle.wakeup.notify_one();
            }
        }
    }

    /// Wakes every reader, because messages were added without an announcement.
    pub(crate) fn wake_all(&self) {
        self.0.lock().wakeups.values().for_each(|wakeup| wakeup.notify_one());
    }
}

/// The registration of one reader.
pub(crate) struct StreamWatch {
    watchers: Arc<StreamWatchers>,
    id: u64,
    stream: SessionId,
    filter: Arc<str>,
    watcher: Arc<Watcher>,
    /// The first offset that was announced after the last call of [`Self::take_unmatched_offsets`].
    since: u64,
}

impl StreamWatch {
    /// Offsets that were announced since the last call, and that certainly do not match. The next match wakes the
    /// reader again.
    pub(crate) fn take_unmatched_offsets(&mut self) -> Range<u64> {
        let registry = self.watchers.0.lock();
        let examined = registry.streams.get(&self.stream).map_or(0..0, |watched| watched.examined.clone());
        let first_match = self.watcher.first_match.swap(NO_MATCH, Ordering::Relaxed);
        std::mem::replace(&mut self.since, examined.end).max(examined.start)..first_match.min(examined.end)
    }
}

impl Drop for StreamWatch {
    fn drop(&mut self) {
        let mut registry = self.watchers.0.lock();
        registry.wakeups.remove(&self.id);
        let Some(watched) = registry.streams.get_mut(&self.stream) else { return };
        watched.filters.unsubscribe(&self.filter, None, self.id);
        if watched.filters.is_empty() {
            registry.streams.remove(&self.stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_examined_offsets_before_a_match_are_skipped() {
        let (watchers, stream) = (Arc::new(StreamWatchers::default()), SessionId(1));
        let mut watch = watchers.watch(stream, "a/+".into(), Arc::default());
        let announce = |first: u64, topics: &[&str]| {
            (first..).zip(topics).for_each(|(offset, topic)| watchers.announce(stream, offset, topic.as_bytes()));
        };
        announce(5, &["b", "b", "a/1", "b", "a/2", "b"]);
        assert_eq!(watch.take_unmatched_offsets(), 5..7);
        announce(11, &["b", "b"]);
        assert_eq!(watch.take_unmatched_offsets(), 11..13);
        // A snapshot has added the offsets from 14 to 19.
        announce(13, &["b"]);
        announce(20, &["b"]);
        assert_eq!(watch.take_unmatched_offsets(), 20..21);
        drop(watch);
        assert!(watchers.0.lock().streams.is_empty());
    }
}
