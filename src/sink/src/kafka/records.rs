//! Turns messages into Kafka records, without I/O.

use crate::Record;
use crate::trial::readable;
use nightjar_base::Wall;
use nightjar_config::{Compression, KafkaTimestamp};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use rskafka::protocol::record::{
    self as kafka, ControlBatchOrRecords, RecordBatch, RecordBatchCompression, RecordBatchTimestampType, RecordHeader,
};

/// An upper bound for the framing of a record and for the headers that all records have, without the topic.
const RECORD_OVERHEAD_BYTES: usize = 185;
/// An upper bound for the name and framing of the Kafka header that carries one MQTT property.
const HEADER_OVERHEAD_BYTES: usize = 24;

fn record_key(record: &Record) -> Option<&str> {
    record.mapped_output.as_ref().and_then(|mapped| mapped.key.as_ref()).map_or(Some(&record.topic), Option::as_deref)
}

/// The bytes that each record needs in addition to the topic and the value.
pub(crate) fn overhead_bytes(record: &Record) -> usize {
    let properties = record.message.properties();
    RECORD_OVERHEAD_BYTES
        + record_key(record).map_or(0, str::len)
        + properties.len()
        + forwarded_in(properties).count() * HEADER_OVERHEAD_BYTES
}

/// The partition that Java's producer chooses for the key. Without a key, the MQTT topic decides.
pub(super) fn choose_partition(record: &Record, count: usize) -> usize {
    let hash = murmur2::murmur2(record_key(record).unwrap_or(&record.topic).as_bytes(), murmur2::KAFKA_SEED);
    (hash & 0x7fff_ffff) as usize % count
}

fn record_headers(record: &Record, id: String) -> Vec<RecordHeader> {
    let header = |key: &str, value: &[u8]| RecordHeader { key: key.to_owned(), value: value.to_vec() };
    let mut headers = vec![
        RecordHeader { key: "mqtt-id".to_owned(), value: id.into_bytes() },
        header("mqtt-topic", record.topic.as_bytes()),
    ];
    headers.extend(record.message.retain.then(|| header("mqtt-retain", b"true")));
    headers.extend(record.content_type().map(|text| header("content-type", text.as_bytes())));
    headers.extend(forwarded_in(record.message.properties()).filter_map(|property| match property {
        Forwarded::PayloadFormat(_) | Forwarded::ContentType(_) => None,
        Forwarded::ResponseTopic(topic) => Some(header("mqtt-response-topic", topic.as_bytes())),
        Forwarded::CorrelationData(data) => Some(header("mqtt-correlation-data", data)),
        // The prefix prevents a device from forging other headers.
        Forwarded::User(name, value) => Some(header(&format!("mqtt-user-{name}"), value.as_bytes())),
    }));
    headers
}

/// The Kafka records of a message. Their `timestamp_delta` is still the Unix time, not relative to the batch.
/// `send_time` replaces the message's time, which then becomes a header.
fn kafka_records(record: &Record, send_time: Option<Wall>) -> impl Iterator<Item = kafka::Record> {
    let first_index = record.mapped_output.as_ref().and_then(|mapped| mapped.first_index);
    let (mut id, is_single) = (record.id(), record.readings().len() == 1 && first_index.is_none());
    (first_index.unwrap_or(0)..).zip(record.readings()).map(move |(index, (time_ns, body))| {
        let time = Wall(time_ns / 1_000_000);
        let mut headers =
            record_headers(record, if is_single { std::mem::take(&mut id) } else { format!("{id}.{index}") });
        headers
            .extend(send_time.map(|_| RecordHeader { key: "mqtt-time".to_owned(), value: time.to_date_time().into() }));
        kafka::Record {
            timestamp_delta: send_time.unwrap_or(time).0.cast_signed(),
            offset_delta: 0,
            key: record_key(record).map(Into::into),
            value: Some(body.to_vec()),
            headers,
        }
    })
}

pub(super) fn build_record_batch<'a>(
    messages: impl Iterator<Item = &'a Record>,
    compression: Option<Compression>,
    send_time: Option<Wall>,
) -> RecordBatch {
    let mut records: Vec<_> = messages.flat_map(|record| kafka_records(record, send_time)).collect();
    let first_timestamp = records.first().map_or(0, |record| record.timestamp_delta);
    let max_timestamp = records.iter().map(|record| record.timestamp_delta).max().unwrap_or(0);
    for (offset, record) in (0..).zip(&mut records) {
        record.offset_delta = offset;
        record.timestamp_delta -= first_timestamp;
    }
    RecordBatch {
        base_offset: 0,
        partition_leader_epoch: -1,
        last_offset_delta: records.last().map_or(0, |record| record.offset_delta),
        first_timestamp,
        max_timestamp,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        records: ControlBatchOrRecords::Records(records),
        compression: match compression {
            None => RecordBatchCompression::NoCompression,
            Some(Compression::Gzip) => RecordBatchCompression::Gzip,
            Some(Compression::Lz4) => RecordBatchCompression::Lz4,
            Some(Compression::Snappy) => RecordBatchCompression::Snappy,
        },
        is_transactional: false,
        timestamp_type: RecordBatchTimestampType::CreateTime,
    }
}

/// The records of a message as text.
pub(crate) fn preview(record: &Record, timestamp: KafkaTimestamp, now: Wall) -> String {
    let describe = |one: kafka::Record| {
        let time = Wall(one.timestamp_delta.cast_unsigned()).to_date_time();
        let mut text = format!("key: {}\ntimestamp: {time}\n", record_key(record).unwrap_or("(none)"));
        text.extend(one.headers.iter().map(|header| format!("header {}: {}\n", header.key, readable(&header.value))));
        format!("{text}value: {}", readable(&one.value.unwrap_or_default()))
    };
    kafka_records(record, (timestamp == KafkaTimestamp::Send).then_some(now))
        .map(describe)
        .collect::<Vec<_>>()
        .join("\n\n")
}
