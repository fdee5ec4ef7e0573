//! The part of SUBSCRIBE that concerns `$history/` and `$stream/`.

use crate::core::connection::Connection;
use crate::core::connection::results::ReadResults;
use crate::core::message::STREAM_OFFSET_PROPERTY;
use crate::core::stats;
use crate::history::stream_refusal::StreamRefusal;
use crate::history::streams::readers::ConnectionStreamReaders;
use crate::history::streams::start;
use crate::history::{edits, stream_catalog};
use nightjar_mqtt::Subscribe;
use nightjar_policy::{Name, Resolver};
use nightjar_shard::{Op, StreamPosition};
use std::sync::Arc;

/// How far a requested start offset may lie beyond the end of this node's copy of a stream. The client may have seen
/// the offset on a node that is further ahead.
const MAX_REPLICA_LAG_MESSAGES: u64 = 65_536;

impl Connection {
    /// The start position of a stream subscription, if it needs a new reader. An existing reader keeps its position,
    /// because client libraries repeat their SUBSCRIBE after a reconnect.
    pub(super) fn stream_start_position(
        &self,
        name: &Name<'_>,
        subscribe: &Subscribe,
    ) -> Result<Option<StreamPosition>, StreamRefusal> {
        let broker = &*self.broker;
        let Some((stream, start)) = name.stream() else {
            let topic = name.topic().strip_prefix(self.client.info.mount_point.as_deref().unwrap_or_default());
            if name.is_shared() && topic.is_some_and(|topic| broker.stream_catalog.has_stream_prefix(topic)) {
                return Err(StreamRefusal::Shared);
            }
            return Ok(None);
        };
        if !self.subscriber.rights().may_read_stream(stream) {
            stats::add(|s| &s.denied_subscribe, 1);
            return Err(StreamRefusal::Denied);
        }
        if !broker.stream_catalog.all().contains_key(stream) {
            return Err(StreamRefusal::Unknown);
        }
        if name.is_history() && name.delivered_prefix().is_none() {
            return Err(StreamRefusal::NoFilter);
        }
        match &self.stream_readers {
            Some(readers) if readers.contains(name.stored()) => return Ok(None),
            Some(readers) if readers.is_at_reader_limit() => {
                return Err(StreamRefusal::TooMany);
            }
            _ => {}
        }
        let property = subscribe.properties.user_properties.iter().find(|(name, _)| name == STREAM_OFFSET_PROPERTY);
        let start = start.or(property.map(|(_, value)| value.as_str())).unwrap_or("earliest");
        let (shard, id) = stream_catalog::id_of(broker, stream);
        let lag = if broker.cluster.is_standalone() { 0 } else { MAX_REPLICA_LAG_MESSAGES };
        let offsets = broker.store.lock(shard).stream_offsets(id);
        start::parse_start_position(start, offsets, lag, broker.clock.now()).map(Some)
    }

    /// Resolves the filter of an UNSUBSCRIBE. Its stream may have been created or removed since the SUBSCRIBE.
    pub(super) fn resolve_subscribed_filter<'t>(&self, sent: &'t str) -> Option<Name<'t>> {
        let resolver = self.topic_resolver();
        let as_stream = Resolver { stream_prefix: true, history_prefix: true, ..resolver }.filter(sent).ok();
        let is_reading = |name: &Name<'_>| self.stream_readers.as_ref().is_some_and(|all| all.contains(name.stored()));
        as_stream.filter(is_reading).or_else(|| resolver.filter(sent).ok())
    }

    pub(super) fn add_stream_reader(&mut self, filter: &Arc<str>, start: StreamPosition) {
        let readers = self
            .stream_readers
            .get_or_insert_with(|| ConnectionStreamReaders::spawn(&self.broker, &self.client, &self.subscriber));
        readers.add(Arc::clone(filter), start);
    }

    /// Appends the operations that store the start positions and permissions of stream subscriptions. The SUBACK waits
    /// for them too.
    pub(super) fn store_stream_starts(&self, results: &mut ReadResults, starts: Vec<(Arc<str>, StreamPosition)>) {
        let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue) else { return };
        for (filter, _) in &starts {
            let owner = (&*self.client.client_id, &**filter);
            results.ops.extend(edits::readers::subscribe_ops(&self.broker, owner, &self.subscriber.rights()));
        }
        let op = |(filter, to)| Op::QueueFromStream {
            session: binding.session,
            filter,
            from: None,
            to,
            entries: Vec::new(),
        };
        results.ops.extend(starts.into_iter().map(|start| (binding.shard, op(start))));
    }
}
