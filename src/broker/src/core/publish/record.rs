//! Records a message in its streams.

use crate::Broker;
use crate::core::deliver::queued::QueuedDeliveries;
use crate::core::limits::overload::{self, AllocationKind};
use crate::core::message::MessageView;
use crate::core::routes::route::Route;
use nightjar_base::{QueueId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_shard::Op;
use nightjar_store::Durability;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Whether there is space to record a QoS 0 message in a stream. The message's live subscribers must not wait for disk
/// space because of a stream.
pub(crate) fn has_space_for_qos0(broker: &Broker, bytes: usize) -> bool {
    match broker.store.durability() {
        Durability::Memory => overload::has_memory_for(broker, AllocationKind::Subscription, bytes),
        _ => !broker.resource_pressure.is_disk_low() && !broker.store.lacks_space(),
    }
}

/// Whether a message without the retain flag would be stored. Below the disk watermark, QoS 1 and 2 messages for queues
/// are refused instead.
pub(crate) fn is_stored(broker: &Broker, route: &Route, qos: QoS, payload: &[u8]) -> bool {
    let is_refused = qos > QoS::AtMostOnce && broker.resource_pressure.is_disk_low();
    let is_queued = (qos > QoS::AtMostOnce || route.queues_offline_qos0 || route.upgrades_qos0())
        && (route.has_stored_queues() || route.group_queue_limits.iter().any(Option::is_some));
    let is_recorded = !route.recording_streams.is_empty() && (qos > QoS::AtMostOnce || has_space_for_qos0(broker, 0));
    route.options.forces_retain(false, payload) || (!is_refused && (is_queued || is_recorded || route.delay.is_some()))
}

/// Records a message in `streams`. A stream normally uses the same store operation as the message's queues, so it gets
/// the same durability, deduplication and arrival time.
#[inline(never)]
pub(super) fn record_in_streams(
    broker: &Broker,
    source: &MessageView<'_>,
    streams: &[QueueId],
    queued: &mut QueuedDeliveries,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let is_qos0 = source.qos == QoS::AtMostOnce;
    let retain = source.retain || source.is_retained_by_policy;
    if is_qos0 && !has_space_for_qos0(broker, source.publish_parts().payload.len()) {
        broker.stream_catalog.unrecorded_messages.fetch_add(1, Ordering::Relaxed);
    } else if is_qos0 && queued.is_empty() && source.publication.is_none() {
        let op = |stream| Op::RecordUnacknowledged {
            stream,
            message: Arc::clone(source.message()),
            retain,
            now: queued.now(),
        };
        ops.extend(streams.iter().map(|(shard, stream)| (*shard, op(*stream))));
    } else {
        streams.iter().for_each(|stream| queued.add_stream(*stream, source.qos, retain));
    }
}
