//! The streams that this node knows: the replicated definitions, and those of its own configuration.
//!
//! A definition is a record in the shard of its stream. The node's own configuration applies at once, so that every
//! acknowledged message on its topics is recorded.

pub(crate) mod definition;
pub(crate) mod watchers;

use crate::Broker;
use crate::core::records::{Records, StoredRecord};
use crate::history::stream_catalog::definition::{Definition, StreamSettings};
use crate::history::stream_catalog::watchers::StreamWatchers;
use arc_swap::ArcSwap;
use nightjar_base::{QueueId, Wall};
use nightjar_mqtt::topic;
use nightjar_policy::{Resolver, STREAM_PREFIX, history_stream};
use nightjar_shard::{Expected, Op, Record, stream_id};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

impl StoredRecord for Definition {
    const KEY_PREFIX: &'static str = "stream/";
    const KIND_NAME: &'static str = "stream";

    fn to_record(&self, _: Wall) -> Record {
        // The stored format has sorted keys.
        Record { value: serde_json::json!(self).to_string().into(), expires: None }
    }
}

/// What this node knows of one stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct KnownStream {
    pub(crate) id: QueueId,
    pub(crate) definition: Option<Definition>,
    pub(crate) configured_settings: Option<StreamSettings>,
}

impl KnownStream {
    /// The filters that the stream records, or has recorded.
    pub(crate) fn recorded_filters(&self) -> impl Iterator<Item = &String> {
        let defined = self.definition.iter().flat_map(|definition| &definition.recorded_topics);
        defined.chain(self.configured_settings.iter().flat_map(|settings| &settings.topics))
    }

    pub(crate) fn records_topic(&self, name: &str) -> bool {
        let defined = self.definition.iter().filter(|definition| definition.is_recording());
        let settings = defined.map(|definition| &definition.settings).chain(&self.configured_settings);
        settings.flat_map(|settings| &settings.topics).any(|filter| topic::matches(filter, name))
    }
}

#[derive(Default)]
pub(crate) struct StreamCatalog {
    streams_by_name: ArcSwap<BTreeMap<String, KnownStream>>,
    /// Held during a reload of the catalog, so that an older catalog cannot replace a newer one.
    reload_lock: Mutex<()>,
    pub(crate) watchers: Arc<StreamWatchers>,
    /// The number of QoS 0 messages that were not recorded for lack of space.
    pub(crate) unrecorded_messages: AtomicU64,
    /// The number of messages that were trimmed before this node's readers got them.
    pub(crate) skipped_messages: AtomicU64,
}

impl StreamCatalog {
    pub(crate) fn all(&self) -> Arc<BTreeMap<String, KnownStream>> {
        self.streams_by_name.load_full()
    }

    /// Whether there are no streams. `$stream/` is then an ordinary topic level.
    pub(crate) fn is_empty(&self) -> bool {
        self.streams_by_name.load().is_empty()
    }

    /// The names of the streams that record a topic, or have recorded it.
    pub(crate) fn streams_that_recorded(&self, name: &str) -> Vec<String> {
        let has_recorded = |stream: &KnownStream| stream.recorded_filters().any(|filter| topic::matches(filter, name));
        self.all().iter().filter(|(_, stream)| has_recorded(stream)).map(|(name, _)| name.clone()).collect()
    }

    /// Whether a topic or filter begins with a prefix that reads a stream.
    pub(crate) fn has_stream_prefix(&self, text: &str) -> bool {
        match history_stream(text) {
            Some(name) => self.streams_by_name.load().contains_key(name),
            None => text.starts_with(STREAM_PREFIX) && !self.is_empty(),
        }
    }

    /// Makes `resolver` recognize `filter` as a subscription to a stream, if it is one.
    pub(crate) fn resolver_for<'m>(&self, filter: &str, resolver: Resolver<'m>) -> Resolver<'m> {
        let reads_stream = self.has_stream_prefix(filter);
        Resolver { stream_prefix: reads_stream, history_prefix: reads_stream, ..resolver }
    }
}

pub(crate) fn id_of(broker: &Broker, name: &str) -> QueueId {
    (broker.store.shard_of(&format!("{}{name}", Definition::KEY_PREFIX)), stream_id(name))
}

/// The definitions in the shard of the stream `name`.
pub(crate) fn definitions<'a>(broker: &'a Broker, name: &str) -> Records<'a, Definition> {
    Records::new(broker, id_of(broker, name).0)
}

/// The streams that record a topic.
pub(crate) fn streams_recording_topic(broker: &Broker, topic: &str) -> SmallVec<QueueId, 1> {
    let known = broker.stream_catalog.streams_by_name.load();
    let id = |(name, stream): (&String, &KnownStream)| {
        if stream.definition.is_none() {
            submit_definition(broker, name, stream.configured_settings.as_ref());
        }
        stream.id
    };
    known.iter().filter(|(_, stream)| stream.records_topic(topic)).map(id).collect()
}

/// Submits the definition of a newly configured stream ahead of the stream's first message. The stream then keeps its
/// name even if it is removed from the configuration at once. The retention task would write the definition only up to
/// a second later.
#[cold]
fn submit_definition(broker: &Broker, name: &str, settings: Option<&StreamSettings>) {
    let mut definition = Definition::default();
    let now = broker.clock.now();
    definition.apply_node_configuration(&broker.cluster.own_node_name().unwrap_or_default(), settings, |_| true, now);
    let changes = vec![definitions(broker, name).change(name, Expected::Absent, Some(&definition))];
    let ops = [Op::EnableLedger, Op::ChangeRecords { changes, now }];
    broker.store.submit(&mut ops.map(|op| (id_of(broker, name).0, op)).into(), None);
}

/// Reloads the stream catalog if a stream definition is among the changed records. Other records, such as accounts,
/// logins and replays, are ignored.
pub(crate) fn on_records_changed(broker: &Broker, keys: &[Arc<str>]) {
    if keys.iter().any(|key| key.starts_with(Definition::KEY_PREFIX)) {
        reload_catalog(broker);
    }
}

/// Reads the definitions and the configuration again.
pub(crate) fn reload_catalog(broker: &Broker) {
    let _guard = broker.stream_catalog.reload_lock.lock();
    let mut known: BTreeMap<String, KnownStream> = BTreeMap::new();
    let new = |name: &String| KnownStream { id: id_of(broker, name), definition: None, configured_settings: None };
    for shard in broker.shard_ids() {
        for (name, record) in Records::<Definition>::new(broker, shard).list_encoded("") {
            known.entry(name).or_insert_with_key(new).definition = Definition::from_record(&record);
        }
    }
    for stream in &broker.limits.load().streams {
        known.entry(stream.name.clone()).or_insert_with_key(new).configured_settings = Some(StreamSettings::of(stream));
    }
    if **broker.stream_catalog.streams_by_name.load() != known {
        broker.stream_catalog.streams_by_name.store(Arc::new(known));
        broker.routes.invalidate();
    }
}
